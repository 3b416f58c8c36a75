//! Leaves of what somebody reads by the private socket, once people have roles: it is the way around them.
//!
//! Always: a kind of question leaves one leaf a minute at most, however often it is asked; a task writes them, so the answer
//! does not wait for the log, and is given without a quorum too.
//!
//! Not here: changes by that socket, whose own leaves name it.

use std::collections::BTreeMap;
use std::time::Duration;

use mintmark_consensus::Consensus;
use mintmark_proto::mintmark::raft::v1::{Actor, RecordSocketUse, actor, command};
use mintmark_runtime::task::Tasks;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::policy::Action;

/// Between two leaves of one kind.
const RECORD_INTERVAL: Duration = Duration::from_secs(60);
/// Uses that wait to be written.
const QUEUE_MAX: usize = 64;

/// Takes note of uses. A clone writes to the same log.
#[derive(Debug, Clone)]
pub struct AdminSocketUseRecorder(mpsc::Sender<Action>);

impl AdminSocketUseRecorder {
    /// Starts the task that writes.
    #[must_use]
    pub fn start(consensus: Consensus, tasks: &Tasks) -> Self {
        let (queue, uses) = mpsc::channel(QUEUE_MAX);
        tasks.spawn(
            "private socket",
            write(consensus, uses, tasks.cancellation_token()),
        );
        Self(queue)
    }

    /// Notes that somebody asked for this.
    pub fn record(&self, action: Action) {
        // With a full queue, others of the same minute are on their way.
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
                tracing::warn!(%error, name, "a use of the private socket is not in the log")
            }
        }
    }
}
