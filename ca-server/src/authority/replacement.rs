//! What operators order about the replacement of authorities.
//!
//! Always: the same order again changes nothing; nothing is proposed that the cluster's format does not know.
//!
//! Not here: the steps, which the rotation job takes (`rotation`).

use mintmark_proto::mintmark::raft::v1::control_replacement::Order;
use mintmark_proto::mintmark::raft::v1::{Actor, ControlReplacement, ReplaceAuthorities, command};
use mintmark_proto::mintmark::state::v1::AuthorityKind;

use super::rotation::plan::ROTATED_KINDS;
use crate::request::RequestGuard;
use crate::request::error::ApiError;
use crate::state::{FORMAT_AUTHORITY_REPLACEMENT, State};

/// What is to be replaced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplacementRequest {
    kinds: Vec<AuthorityKind>,
    keep_old: bool,
}

impl ReplacementRequest {
    /// These kinds, or all when there are none.
    ///
    /// # Errors
    /// When there are no authorities of a kind.
    pub fn new(kinds: Vec<AuthorityKind>, keep_old: bool) -> Result<Self, ApiError> {
        if kinds.iter().any(|kind| !ROTATED_KINDS.contains(kind)) {
            return Err(ApiError::invalid("kinds", "has one that is not offered"));
        }
        let named = |kind: &AuthorityKind| kinds.is_empty() || kinds.contains(kind);
        Ok(Self {
            kinds: ROTATED_KINDS.into_iter().filter(named).collect(),
            keep_old,
        })
    }
}

/// Starts the replacement, or goes on with the same one. Returns whether it began now.
///
/// # Errors
/// When another one is under way, or the cluster does not take it.
pub async fn start_replacement(
    guard: &RequestGuard,
    actor: Actor,
    replacement_request: ReplacementRequest,
    idempotency_key: Option<[u8; 16]>,
) -> Result<bool, ApiError> {
    guard.check_cluster_format(FORMAT_AUTHORITY_REPLACEMENT)?;
    let running = |state: &State| {
        let running = state.running_replacement()?;
        let same = running
            .kinds()
            .eq(replacement_request.kinds.iter().copied())
            && running.keep_old == replacement_request.keep_old;
        Some((same, running.paused))
    };
    match guard.consensus.read(running) {
        Some((true, false)) => return Ok(false),
        Some((true, true)) => {
            control_replacement(guard, actor, Order::Continue, idempotency_key).await?;
            return Ok(false);
        }
        // The state refuses a different one, and says which there is.
        Some((false, _)) | None => {}
    }
    let body = command::Body::ReplaceAuthorities(ReplaceAuthorities {
        kinds: replacement_request
            .kinds
            .into_iter()
            .map(i32::from)
            .collect(),
        keep_old: replacement_request.keep_old,
    });
    guard.propose(actor, body, idempotency_key).await?;
    Ok(true)
}

/// Pauses, continues or aborts it.
///
/// # Errors
/// When there is none, or the cluster does not take it.
pub async fn control_replacement(
    guard: &RequestGuard,
    actor: Actor,
    order: Order,
    idempotency_key: Option<[u8; 16]>,
) -> Result<(), ApiError> {
    guard.check_cluster_format(FORMAT_AUTHORITY_REPLACEMENT)?;
    let order = order.into();
    let body = command::Body::ControlReplacement(ControlReplacement { order });
    guard.propose(actor, body, idempotency_key).await?;
    Ok(())
}
