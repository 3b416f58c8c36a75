//! Shows and changes the witness settings of the audit log.
//!
//! A policy with an invalid witness URL is rejected before it is proposed. `mintmark_audit::witnesses` contacts the
//! witnesses, and `mintmark_state::witnesses` defines what happens when they are unavailable.

use mintmark_access::proposer::Proposer;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::cluster::v1::{ChangeWitnessesRequest, Witnesses};
use mintmark_proto::mintmark::raft::v1::{ChangeWitnesses, command};
use mintmark_proto::mintmark::state::v1::WitnessSettings;
use mintmark_runtime::http::address::BaseUrl;
use mintmark_state::{DEFAULT_QUORUM_OUTAGE_MAX, DEFAULT_RENEWAL_GRACE, State};
use mintmark_tlog::witness_policy::WitnessPolicy;

use crate::request::RequestGuard;
use crate::request::error::ApiError;

/// Applies the fields that are set. An empty request changes nothing, but catches up with the leader so that the status
/// is current.
///
/// # Errors
/// Fails if the change is invalid or there is no quorum.
pub(crate) async fn change_witnesses(
    guard: &RequestGuard,
    proposer: Proposer,
    request: ChangeWitnessesRequest,
) -> Result<(), ApiError> {
    if let Some(policy) = &request.policy {
        check_addresses(policy)?;
    }
    if request == ChangeWitnessesRequest::default() {
        let read = guard.consensus.read_index().await;
        return read.map(drop).map_err(|_| ApiError::StaleState);
    }
    let body = command::Body::ChangeWitnesses(ChangeWitnesses {
        mode: request.mode,
        policy: request.policy,
        limit_seconds: request.limit_seconds,
        grace_seconds: request.grace_seconds,
    });
    guard.propose(proposer, body, None).await.map(drop)
}

fn check_addresses(policy: &[u8]) -> Result<(), ApiError> {
    let policy =
        WitnessPolicy::parse(policy).map_err(|error| ApiError::invalid("policy", error))?;
    for witness in policy.witnesses() {
        let url = witness.url.as_deref().unwrap_or_default();
        if let Err(error) = url.parse::<BaseUrl>() {
            let problem = format!("names the witness {} with a URL that {error}", witness.name);
            return Err(ApiError::invalid("policy", problem));
        }
    }
    Ok(())
}

/// Returns the witness status, or `None` before the cluster is initialized.
#[must_use]
pub fn witness_status(state: &State, now: Timestamp) -> Option<Witnesses> {
    let record = state.witness_status().cloned().unwrap_or_default();
    let settings = record.settings.unwrap_or_else(|| WitnessSettings {
        limit_seconds: DEFAULT_QUORUM_OUTAGE_MAX.as_secs(),
        grace_seconds: DEFAULT_RENEWAL_GRACE.as_secs(),
        ..WitnessSettings::default()
    });
    let missing = state
        .quorum_missing_duration(now)
        .unwrap_or_default()
        .as_secs();
    Some(Witnesses {
        log_vkey: state.log_verifier()?.to_string(),
        asked_since_ms: record.asked_since_ms,
        quorum_at_ms: record.quorum_at_ms,
        quorum_size: record.quorum_size,
        witnesses: record.witnesses,
        is_late: missing > settings.limit_seconds,
        missing_seconds: missing,
        settings: Some(settings),
    })
}
