//! Operator commands that control the replacement of authorities. The signer's rotation job performs the steps.
//!
//! The commands are idempotent, and are only proposed if the cluster format supports them.

use mintmark_access::proposer::Proposer;
use mintmark_proto::mintmark::cluster::v1::ReplaceAuthoritiesRequest;
use mintmark_proto::mintmark::raft::v1::control_replacement::Order;
use mintmark_proto::mintmark::raft::v1::{ControlReplacement, ReplaceAuthorities, command};
use mintmark_proto::mintmark::state::v1::AuthorityKind;
use mintmark_queries::rotation::ROTATED_KINDS;
use mintmark_state::State;

use crate::request::RequestGuard;
use crate::request::error::ApiError;

/// The allowed deadlines, in seconds. A shorter one would skip agents that are connected.
const DEADLINE_RANGE: std::ops::RangeInclusive<u64> = 10..=86_400;

/// Specifies which authorities to replace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplacementRequest {
    kinds: Vec<AuthorityKind>,
    keep_old: bool,
    deadline_seconds: u64,
}

impl ReplacementRequest {
    /// Creates a request for the given kinds, or for all kinds if the list is empty.
    ///
    /// # Errors
    /// If a kind is not supported, or the deadline is out of range.
    pub fn from_wire(request: &ReplaceAuthoritiesRequest) -> Result<Self, ApiError> {
        let deadline_seconds = request.deadline_seconds;
        if deadline_seconds != 0 && !DEADLINE_RANGE.contains(&deadline_seconds) {
            return Err(ApiError::invalid("deadline", "must be between 10s and 24h"));
        }
        let kinds: Vec<AuthorityKind> = request.kinds().collect();
        if kinds.iter().any(|kind| !ROTATED_KINDS.contains(kind)) {
            return Err(ApiError::invalid("kinds", "contains an unsupported kind"));
        }
        let named = |kind: &AuthorityKind| kinds.is_empty() || kinds.contains(kind);
        Ok(Self {
            kinds: ROTATED_KINDS.into_iter().filter(named).collect(),
            keep_old: request.keep_old,
            deadline_seconds,
        })
    }
}

/// Starts a replacement, or resumes an identical replacement that is already in progress. Returns true if a new
/// replacement was started.
///
/// # Errors
/// If a different replacement is in progress, or the command fails.
pub async fn start_replacement(
    guard: &RequestGuard,
    proposer: Proposer,
    replacement_request: ReplacementRequest,
    idempotency_key: Option<[u8; 16]>,
) -> Result<bool, ApiError> {
    let running = |state: &State| {
        let running = state.running_replacement()?;
        let same = running
            .kinds()
            .eq(replacement_request.kinds.iter().copied())
            && running.keep_old == replacement_request.keep_old
            && [0, running.deadline_seconds].contains(&replacement_request.deadline_seconds);
        Some((same, running.paused))
    };
    match guard.consensus.read(running) {
        Some((true, false)) => return Ok(false),
        Some((true, true)) => {
            control_replacement(guard, proposer, Order::Continue, idempotency_key).await?;
            return Ok(false);
        }
        None if replacement_request.keep_old => guard.check_bundle_has_room(&[])?,
        // The state machine updates the deadline, or rejects a conflicting replacement.
        Some((false, _)) | None => {}
    }
    let body = command::Body::ReplaceAuthorities(ReplaceAuthorities {
        kinds: replacement_request
            .kinds
            .into_iter()
            .map(i32::from)
            .collect(),
        keep_old: replacement_request.keep_old,
        deadline_seconds: replacement_request.deadline_seconds,
    });
    guard.propose(proposer, body, idempotency_key).await?;
    Ok(true)
}

/// Pauses, resumes or aborts the running replacement.
///
/// # Errors
/// Fails if no replacement is running or the command fails.
pub async fn control_replacement(
    guard: &RequestGuard,
    proposer: Proposer,
    order: Order,
    idempotency_key: Option<[u8; 16]>,
) -> Result<(), ApiError> {
    let order = order.into();
    let body = command::Body::ControlReplacement(ControlReplacement { order });
    guard.propose(proposer, body, idempotency_key).await?;
    Ok(())
}
