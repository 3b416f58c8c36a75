//! Audits reads through the admin socket, which bypasses roles once governance is enabled. Changes have their own audit
//! events.
//!
//! Each action is recorded at most once a minute. A background task writes the events, so responses do not wait for the
//! log and do not need a quorum.

use std::collections::BTreeMap;
use std::time::Duration;

use mintmark_access::Action;
use mintmark_consensus::Consensus;
use mintmark_proto::mintmark::raft::v1::{Actor, RecordSocketUse, actor, command};
use mintmark_runtime::task::Tasks;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// Minimum interval between events for the same action.
const RECORD_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of uses waiting to be recorded.
const QUEUE_MAX: usize = 64;

/// A handle for recording uses of the admin socket. Clones share one queue.
#[derive(Debug, Clone)]
pub struct AdminSocketUseRecorder(mpsc::Sender<Action>);

impl AdminSocketUseRecorder {
    /// Starts the writer task.
    #[must_use]
    pub fn start(consensus: Consensus, tasks: &Tasks) -> Self {
        let (queue, uses) = mpsc::channel(QUEUE_MAX);
        tasks.spawn(
            "private socket",
            write(consensus, uses, tasks.cancellation_token()),
        );
        Self(queue)
    }

    /// Queues a use of this action.
    pub fn record(&self, action: Action) {
        // If the queue is full, it is fine to drop this use, since others from the same minute are about to be
        // recorded.
        let _ = self.0.try_send(action);
    }
}

async fn write(
    consensus: Consensus,
    mut uses: mpsc::Receiver<Action>,
    token: tokio_util::sync::CancellationToken,
) {
    let mut written: BTreeMap<Action, Instant> = BTreeMap::new();
    while let Some(Some(action)) = token.run_until_cancelled(uses.recv()).await {
        let is_told = |at: &Instant| at.elapsed() < RECORD_INTERVAL;
        if written.get(&action).is_some_and(is_told) {
            continue;
        }
        let actor = Actor {
            kind: actor::Kind::Local.into(),
            ..Actor::default()
        };
        let name = action.name();
        let body = command::Body::RecordSocketUse(RecordSocketUse {
            action: name.to_owned(),
        });
        match consensus.propose(body, actor, None).await {
            Ok(_) => drop(written.insert(action, Instant::now())),
            Err(error) => {
                tracing::warn!(%error, name, "cannot record a use of the admin socket in the audit log")
            }
        }
    }
}
