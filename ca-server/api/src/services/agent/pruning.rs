//! Evicts the agents of terminated VMs, for each attestor that has pruning enabled.
//!
//! Only the leader queries the cloud provider, and an agent is evicted only if its instance is explicitly reported as
//! terminated.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mintmark_attestation::registry::Attestors;
use mintmark_attestation::{NodeAttestor, PRUNE_BATCH_MAX};
use mintmark_consensus::Consensus;
use mintmark_identity::clock::{Clock, Timestamp};
use mintmark_proto::mintmark::raft::v1::{Actor, PruneAgents, command, prune_agents};
use mintmark_runtime::job_failures::{JobFailures, ServerJob};
use mintmark_runtime::task::periodic::{LoopWaker, PeriodicSchedule};
use mintmark_state::State;
use tokio_util::sync::CancellationToken;

/// Cloud APIs are eventually consistent, and may report a new VM as missing.
const AGENT_AGE_MIN: Duration = Duration::from_secs(300);

/// Maximum delay before a new leader starts pruning. Waiting for a full interval would starve pruning during frequent
/// leader changes.
const FOLLOWER_INTERVAL: Duration = Duration::from_secs(30);

/// The agents on each instance, keyed by the instance name from the attestor.
type Candidates = BTreeMap<String, Vec<prune_agents::Agent>>;

/// Runs until `stop` is cancelled. Returns immediately if no attestor has pruning enabled.
pub async fn prune_terminated_agents(
    consensus: Consensus,
    attestors: Attestors,
    clock: Arc<dyn Clock>,
    job_failures: JobFailures,
    stop: CancellationToken,
) {
    let pruning = || {
        attestors
            .iter()
            .filter(|one| one.prune_interval().is_some())
    };
    let Some(interval) = pruning().filter_map(NodeAttestor::prune_interval).min() else {
        return;
    };
    let mut schedule = PeriodicSchedule::new(interval, LoopWaker::new(), stop.clone());
    let pruning: Vec<_> = pruning().collect();
    while schedule.next().await {
        if !is_leader(&consensus) {
            schedule.delay_next_run(FOLLOWER_INTERVAL);
        }
        let mut failure = None;
        for attestor in &pruning {
            let round = prune(&consensus, *attestor, clock.now());
            let Some(round) = stop.run_until_cancelled(round).await else {
                return;
            };
            if let Err(error) = round {
                let method = attestor.method();
                tracing::warn!(method, error, "cannot check for terminated VMs");
                failure = Some(format!(
                    "agents of terminated VMs may remain listed, because {method} cannot check for them: {error}"
                ));
            }
        }
        match failure {
            Some(reason) => job_failures.record_failure(ServerJob::AgentPruning, reason),
            None => job_failures.clear_failure(ServerJob::AgentPruning),
        }
    }
}

fn is_leader(consensus: &Consensus) -> bool {
    consensus.leader() == Some(consensus.node_id())
}

/// Checks every agent of one attestor. If a batch fails, the remaining batches are still checked, since they may belong
/// to a different account.
async fn prune(
    consensus: &Consensus,
    attestor: &dyn NodeAttestor,
    now: Timestamp,
) -> Result<(), String> {
    if !is_leader(consensus) {
        return Ok(());
    }
    let mut candidates = consensus.read(|state| candidates(state, attestor.method(), now));
    let instances: Vec<_> = candidates.keys().cloned().collect();
    let mut outcome = Ok(());
    for batch in instances.chunks(PRUNE_BATCH_MAX) {
        if !is_leader(consensus) {
            break;
        }
        let terminated = attestor.terminated(batch).await.unwrap_or_else(|error| {
            outcome = Err(error.to_string());
            Vec::new()
        });
        let agents = terminated.iter().filter_map(|one| candidates.remove(one));
        let agents: Vec<_> = agents.flatten().collect();
        if agents.is_empty() {
            continue;
        }
        let count = agents.len();
        let body = command::Body::PruneAgents(PruneAgents { agents });
        let actor = Actor::server(consensus.node_id());
        // The next round finds the same agents again.
        match consensus.propose(body, actor, None).await {
            Ok(_) => tracing::info!(count, "evicted the agents of terminated VMs"),
            Err(error) => tracing::debug!(%error, "cannot evict the agents of terminated VMs yet"),
        }
    }
    outcome
}

fn candidates(state: &State, method: &str, now: Timestamp) -> Candidates {
    let (prefix, mut found) = (format!("{method}:"), Candidates::new());
    for record in state.agent_records().filter(|record| !record.banned) {
        let age = now.since(Timestamp::from_unix_millis(record.attested_at_ms));
        if let Some(instance) = record.instance.strip_prefix(&prefix)
            && age >= AGENT_AGE_MIN
        {
            let agents = found.entry(instance.to_owned()).or_default();
            agents.push(prune_agents::Agent {
                agent_id: record.agent_id.clone(),
                attested_at_ms: record.attested_at_ms,
            });
        }
    }
    found
}

#[cfg(test)]
mod tests;
