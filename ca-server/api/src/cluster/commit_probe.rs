//! Verifies that the cluster can commit by committing a no-op command (docs/design/consensus.md).
//!
//! The command is an empty batch of acknowledgements, which every release accepts from a server and which produces no
//! audit event. Concurrent or frequent requests share a single probe, so callers cannot use probes to flood the log.

use std::sync::Arc;
use std::time::Duration;

use mintmark_consensus::Consensus;
use mintmark_fanout::is_stale;
use mintmark_proto::mintmark::cluster::v1::CommitProbe;
use mintmark_proto::mintmark::raft::v1::{AcknowledgeBundle, Actor, command};
use mintmark_runtime::task::Tasks;
use tokio::sync::{Mutex, oneshot};
use tokio::time::Instant;

use crate::health::micros;

/// How long a result is reused.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Runs a server's commit probes. Clones share the last result.
#[derive(Debug, Clone)]
pub struct CommitProber {
    consensus: Consensus,
    tasks: Tasks,
    last: Arc<Mutex<Option<(Instant, CommitProbe)>>>,
}

impl CommitProber {
    #[must_use]
    pub fn new(consensus: Consensus, tasks: Tasks) -> Self {
        Self {
            consensus,
            tasks,
            last: Arc::default(),
        }
    }

    /// Returns a probe result that is less than a second old.
    pub async fn probe(&self) -> CommitProbe {
        // Without a quorum, the command would just sit in the log and keep the operator waiting.
        if let Some(obstacle) = known_obstacle(&self.consensus) {
            return failed(obstacle);
        }
        let mut last = Arc::clone(&self.last).lock_owned().await;
        if let Some((ended, result)) = &*last
            && ended.elapsed() < PROBE_INTERVAL
        {
            return result.clone();
        }
        // Run the probe in a separate task, so that a caller cannot bypass the limit by disconnecting.
        let (sender, receiver) = oneshot::channel();
        let (consensus, stop) = (self.consensus.clone(), self.tasks.cancellation_token());
        self.tasks.spawn_isolated("commit probe", async move {
            if let Some(result) = stop.run_until_cancelled(commit(&consensus)).await {
                *last = Some((Instant::now(), result.clone()));
                let _ = sender.send(result);
            }
        });
        let result = receiver.await;
        result.unwrap_or_else(|_| failed("the server is shutting down"))
    }
}

fn known_obstacle(consensus: &Consensus) -> Option<&'static str> {
    let raft = consensus.watch_status().borrow().clone();
    let reachable = consensus.reachable_members();
    // A follower commits through its leader, even if it reaches no other voter.
    let leader = raft.leader.filter(|node| *node != consensus.node_id());
    if leader.is_some_and(|node| reachable.contains(&node))
        && !is_stale(consensus.time_since_quorum())
    {
        return None;
    }
    if raft.voters.intersection(&reachable).count() * 2 <= raft.voters.len() {
        return Some("most voters are unreachable");
    }
    raft.leader.is_none().then_some("the cluster has no leader")
}

async fn commit(consensus: &Consensus) -> CommitProbe {
    let body = command::Body::AcknowledgeBundle(AcknowledgeBundle::default());
    let actor = Actor::server(consensus.node_id());
    let started = Instant::now();
    let proposed = consensus.propose(body, actor, None).await;
    CommitProbe {
        committed: proposed.is_ok(),
        duration_us: micros(started.elapsed()),
        error: proposed.err().map(|e| e.to_string()).unwrap_or_default(),
    }
}

fn failed(error: &str) -> CommitProbe {
    CommitProbe {
        error: error.to_owned(),
        ..CommitProbe::default()
    }
}

#[cfg(test)]
mod tests {
    use mintmark_state::State;

    use super::*;
    use crate::testing::TestServer;

    #[tokio::test(start_paused = true)]
    async fn a_probe_commits_one_command_a_second_and_no_audit_event() {
        let server = TestServer::new().await;
        let consensus = server.consensus.clone();
        let prober = CommitProber::new(consensus.clone(), server.serving.clone());
        let counts =
            || consensus.read(|state: &State| (state.position().index, state.audit_size()));
        let (commands, events) = counts();
        let probes = futures_util::future::join_all((0..50).map(|_| prober.probe())).await;
        assert!(probes.iter().all(|probe| probe.committed), "{probes:?}");
        assert_eq!(counts(), (commands + 1, events));
        tokio::time::sleep(PROBE_INTERVAL).await;
        assert!(prober.probe().await.committed);
        assert_eq!(counts(), (commands + 2, events));

        consensus.shutdown().await;
        tokio::time::sleep(PROBE_INTERVAL).await;
        let probe = prober.probe().await;
        assert!(!probe.committed && !probe.error.is_empty(), "{probe:?}");
    }
}
