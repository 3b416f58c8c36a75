//! The job that signs checkpoints of the audit log (`mintmark_state::audit`) with the log key.
//!
//! A checkpoint is signed whenever the tree has grown, at most once per second. It contains the tree size and root that
//! this server has applied. The state machine accepts a checkpoint only if it extends the previous checkpoint.
//! [`super::witnesses`] collects cosignatures.

use std::time::Duration;

use mintmark_consensus::{Consensus, ProposeError, RaftRole};
use mintmark_proto::mintmark::raft::v1::{Actor, Refusal, SignCheckpoint, command};
use mintmark_runtime::task::Tasks;
use mintmark_runtime::task::periodic::{LoopWaker, PeriodicSchedule};
use mintmark_signer::{AuditLogKey, KeyringError};
use mintmark_state::State;
use thiserror::Error;
use tokio::time::Instant;

/// Minimum interval between checkpoints.
const CHECKPOINT_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Delay before a follower signs an overdue checkpoint. Followers take over because a sealed leader cannot sign.
const FOLLOWER_SIGNING_DELAY: Duration = Duration::from_secs(15);

/// An error signing a checkpoint.
#[derive(Debug, Error)]
enum CheckpointJobError {
    #[error("the audit log's signing key is unusable")]
    Keyring(#[from] KeyringError),
    /// The command could not be proposed.
    #[error("failed to commit the checkpoint")]
    Propose(#[from] ProposeError),
    /// The replicated state rejected the checkpoint.
    #[error("the checkpoint was rejected: {0}")]
    Refused(String),
}

/// Returns true if the tree has grown since the last checkpoint.
fn is_due(state: &State) -> bool {
    let signed_size = state.latest_checkpoint().map(|last| last.size);
    state.log_key().is_some() && signed_size.is_none_or(|size| size < state.audit_size())
}

pub fn start_signing_checkpoints(consensus: Consensus, log_key: AuditLogKey, tasks: &Tasks) {
    let schedule = PeriodicSchedule::new(
        CHECKPOINT_INTERVAL_MIN,
        LoopWaker::new(),
        tasks.cancellation_token(),
    );
    tasks.spawn("checkpoints", run(consensus, log_key, schedule));
}

async fn run(consensus: Consensus, log_key: AuditLogKey, mut schedule: PeriodicSchedule) {
    let mut due_since: Option<Instant> = None;
    while schedule.next().await {
        if !consensus.read(is_due) {
            due_since = None;
            continue;
        }
        let since = *due_since.get_or_insert_with(Instant::now);
        if consensus.role() != RaftRole::Leader && since.elapsed() < FOLLOWER_SIGNING_DELAY {
            continue;
        }
        match sign(&consensus, &log_key).await {
            Ok(()) => due_since = None,
            Err(error) => tracing::debug!(%error, "failed to sign a checkpoint"),
        }
    }
}

async fn sign(consensus: &Consensus, log_key: &AuditLogKey) -> Result<(), CheckpointJobError> {
    let body = command::Body::SignCheckpoint(SignCheckpoint {
        checkpoint: Some(log_key.sign_checkpoint()?),
    });
    let actor = Actor::server(consensus.node_id());
    let result = consensus.propose(body, actor, None).await?.result;
    match result.refusal() {
        Refusal::Unspecified => Ok(()),
        _ => Err(CheckpointJobError::Refused(result.detail)),
    }
}
