//! The job that signs checkpoints of the audit log (`mintmark_state::audit`) with the log key.
//!
//! A checkpoint is signed whenever the tree has grown, at most once a second. It covers the size and root that this
//! server has applied, and the state accepts it only if it extends the previous one. [`super::witnesses`] collects
//! cosignatures.

use std::sync::Arc;
use std::time::Duration;

use mintmark_consensus::{Consensus, ProposeError, RaftRole};
use mintmark_proto::mintmark::raft::v1::{Actor, Refusal, SignCheckpoint, command};
use mintmark_proto::mintmark::state::v1::Checkpoint as Record;
use mintmark_runtime::host::Host;
use mintmark_runtime::task::Tasks;
use mintmark_runtime::task::periodic::{LoopWaker, PeriodicSchedule};
use mintmark_state::State;
use mintmark_tlog::Checkpoint;
use mintmark_vault::keyring::{Keyring, KeyringError, SealedRecord};
use thiserror::Error;
use tokio::time::Instant;

/// Minimum interval between checkpoints.
const CHECKPOINT_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// How long a checkpoint must be overdue before a follower signs it, in case the leader is sealed.
const FOLLOWER_SIGNING_DELAY: Duration = Duration::from_secs(15);

/// An error signing a checkpoint.
#[derive(Debug, Error)]
pub enum CheckpointJobError {
    #[error("the log key is not usable")]
    Keyring(#[from] KeyringError),
    /// The checkpoint note could not be signed.
    #[error("the checkpoint cannot be signed: {0}")]
    SigningFailed(String),
    /// The command could not be proposed.
    #[error("the log did not take the checkpoint")]
    Propose(#[from] ProposeError),
    /// The replicated state rejected the checkpoint.
    #[error("the checkpoint was refused: {0}")]
    Refused(String),
}

/// An unsigned checkpoint and the sealed log key.
struct CheckpointDraft {
    checkpoint: Checkpoint,
    record: SealedRecord,
}

/// Prepares the next checkpoint, or returns `None` if the tree has not grown.
fn draft(state: &State, node_id: u64) -> Option<Result<CheckpointDraft, KeyringError>> {
    let key = state.log_key()?;
    let (size, root) = (state.audit_size(), state.audit_root());
    if state
        .latest_checkpoint()
        .is_some_and(|last| last.size >= size)
    {
        return None;
    }
    let checkpoint = Checkpoint {
        origin: key.origin.clone(),
        size,
        root,
    };
    let record = SealedRecord::find(state, node_id, &key.vault_record);
    Some(record.map(|record| CheckpointDraft { checkpoint, record }))
}

pub fn start_signing_checkpoints(
    host: &Host,
    consensus: Consensus,
    keyring: Arc<Keyring>,
    tasks: &Tasks,
) {
    let schedule = PeriodicSchedule::new(
        CHECKPOINT_INTERVAL_MIN,
        LoopWaker::new(),
        tasks.cancellation_token(),
    );
    tasks.spawn(
        "checkpoints",
        run(host.clone(), consensus, keyring, schedule),
    );
}

async fn run(
    host: Host,
    consensus: Consensus,
    keyring: Arc<Keyring>,
    mut schedule: PeriodicSchedule,
) {
    let mut due_since: Option<Instant> = None;
    while schedule.next().await {
        let node_id = keyring.node_id();
        let Some(draft) = consensus.read(|state| draft(state, node_id)) else {
            due_since = None;
            continue;
        };
        let since = *due_since.get_or_insert_with(Instant::now);
        if consensus.role() != RaftRole::Leader && since.elapsed() < FOLLOWER_SIGNING_DELAY {
            continue;
        }
        match sign(&host, &consensus, &keyring, draft).await {
            Ok(()) => due_since = None,
            Err(error) => tracing::debug!(%error, "no checkpoint was signed"),
        }
    }
}

async fn sign(
    host: &Host,
    consensus: &Consensus,
    keyring: &Keyring,
    draft: Result<CheckpointDraft, KeyringError>,
) -> Result<(), CheckpointJobError> {
    let CheckpointDraft { checkpoint, record } = draft?;
    let signer = keyring.log_signer(&checkpoint.origin, &record)?;
    let note = signer
        .sign(&checkpoint.to_text())
        .map_err(|error| CheckpointJobError::SigningFailed(error.to_string()))?;
    let record = Record {
        size: checkpoint.size,
        root: checkpoint.root.to_vec(),
        note: note.to_string(),
        signed_at_ms: host.clock.now().unix_millis(),
    };
    let actor = Actor::server(keyring.node_id());
    let body = command::Body::SignCheckpoint(SignCheckpoint {
        checkpoint: Some(record),
    });
    let result = consensus.propose(body, actor, None).await?.result;
    match result.refusal() {
        Refusal::Unspecified => Ok(()),
        _ => Err(CheckpointJobError::Refused(result.detail)),
    }
}
