//! Batches agents' acknowledgements, and the SVIDs that they present, into log commands.
//!
//! At most one command is proposed per second, containing only changes to agent records. Memory use is one record per
//! agent that has reported since the last command.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mintmark_consensus::{Consensus, ProposeError};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::svid::x509::Serial;
use mintmark_proto::mintmark::agent::v1::agent_message::Begin;
use mintmark_proto::mintmark::raft::v1::acknowledge_bundle::Acknowledgement;
use mintmark_proto::mintmark::raft::v1::{AcknowledgeBundle, Actor, command};
use mintmark_runtime::task::Tasks;
use mintmark_runtime::task::periodic::{LoopWaker, PeriodicSchedule};
use mintmark_state::{FORMAT_AUTHORITY_REPLACEMENT, FORMAT_RELEASE_0_3, State, StatePosition};
use parking_lot::{Mutex, MutexGuard};

/// Minimum interval between commands.
const FLUSH_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum acknowledgements per command.
const COMMAND_MAX: usize = 2_000;
/// Maximum stored length of the version that an agent reports.
const VERSION_MAX: usize = 64;
/// Maximum stored length of the host name that an agent reports.
const HOST_MAX: usize = 128;
/// Length of a pin of the trust-domain key.
const PIN_LENGTH: usize = 32;

/// The acknowledgement of an agent with a push stream.
#[derive(Debug, Clone, Copy)]
pub struct ServedVersion {
    /// The bundle that it serves.
    pub bundle_sequence: u64,
    /// The position up to which the agent holds no SVIDs from tainted authorities, or `None` if it may still hold some.
    pub taint_cleared_up_to: Option<StatePosition>,
    /// Whether the agent authenticated the stream with an ML-DSA SVID.
    pub post_quantum: bool,
}

/// Collects acknowledgements and proposes them in batches.
#[derive(Debug, Clone, Default)]
pub struct AcknowledgementQueue(Arc<Mutex<PendingAcknowledgements>>);

/// Acknowledgements that are not in the log yet.
#[derive(Debug, Default)]
struct PendingAcknowledgements {
    bundles: BTreeMap<SpiffeId, Acknowledgement>,
    /// Serial numbers of pending SVIDs that agents have presented.
    serials: BTreeMap<SpiffeId, Vec<u8>>,
}

impl AcknowledgementQueue {
    /// Creates the queue and starts the task that flushes it.
    #[must_use]
    pub fn start(consensus: Consensus, node_id: u64, tasks: &Tasks) -> Self {
        let acknowledgements = Self::default();
        let schedule =
            PeriodicSchedule::new(FLUSH_INTERVAL, LoopWaker::new(), tasks.cancellation_token());
        let run = acknowledgements.clone().run(consensus, node_id, schedule);
        tasks.spawn("acknowledgements", run);
        acknowledgements
    }

    /// Records an acknowledgement from a push stream.
    pub fn record_from_stream(&self, agent: &SpiffeId, served: ServedVersion, begin: &Begin) {
        self.put(
            agent,
            Acknowledgement {
                sequence: served.bundle_sequence,
                streams: true,
                version: short(&begin.version, VERSION_MAX),
                host: host_name(begin),
                post_quantum: served.post_quantum,
                replaced_sequence: served
                    .taint_cleared_up_to
                    .map_or(0, StatePosition::to_sequence_number),
                configured_pin: begin.configured_pin.clone(),
                ..Default::default()
            },
        );
    }

    /// Records that a polling agent was sent the bundle with this sequence.
    pub fn record_bundle_polled(&self, agent: &SpiffeId, sequence: u64) {
        self.put(
            agent,
            Acknowledgement {
                sequence,
                ..Default::default()
            },
        );
    }

    /// Records the bundle that an agent reports serving.
    pub fn record_bundle_reported(&self, agent: &SpiffeId, sequence: u64) {
        self.put(
            agent,
            Acknowledgement {
                sequence,
                streams: true,
                ..Default::default()
            },
        );
    }

    /// Records that an agent presented its pending SVID, so that the previous one is invalidated soon.
    pub fn record_svid_in_use(&self, agent: &SpiffeId, serial: &Serial) {
        let serial = serial.as_bytes().to_vec();
        self.lock().serials.insert(agent.clone(), serial);
    }

    fn put(&self, agent: &SpiffeId, mut acknowledgement: Acknowledgement) {
        acknowledgement.agent_id = agent.to_string();
        self.lock().bundles.insert(agent.clone(), acknowledgement);
    }

    async fn run(self, consensus: Consensus, node_id: u64, mut schedule: PeriodicSchedule) {
        while schedule.next().await {
            let gathered = self.take(&consensus);
            let acknowledgements = gathered.items();
            if acknowledgements.is_empty() {
                continue;
            }
            let body = AcknowledgeBundle { acknowledgements };
            let actor = Actor::server(node_id);
            let body = command::Body::AcknowledgeBundle(body);
            if let Err(error) = consensus.propose(body, actor, None).await {
                tracing::debug!(%error, "cannot record acknowledgements yet");
                self.put_back(gathered, matches!(error, ProposeError::OutcomeUnknown));
            }
        }
    }

    /// Takes the next batch of acknowledgements that change a record.
    fn take(&self, consensus: &Consensus) -> PendingAcknowledgements {
        let mut waiting = self.lock();
        consensus.read(|state| waiting.retain(state));
        PendingAcknowledgements {
            serials: first(&mut waiting.serials, COMMAND_MAX),
            bundles: first(&mut waiting.bundles, COMMAND_MAX),
        }
    }

    /// Requeues a batch that could not be proposed, unless the agent has since sent newer data. Polls that may already
    /// have been recorded are dropped, because a duplicate would count as a second poll and wrongly confirm receipt of
    /// the first response.
    fn put_back(&self, gathered: PendingAcknowledgements, recorded: bool) {
        let mut waiting = self.lock();
        let kept = gathered
            .bundles
            .into_iter()
            .filter(|(_, one)| one.streams || !recorded);
        for (agent, acknowledgement) in kept {
            waiting.bundles.entry(agent).or_insert(acknowledgement);
        }
        for (agent, serial) in gathered.serials {
            waiting.serials.entry(agent).or_insert(serial);
        }
    }

    fn lock(&self) -> MutexGuard<'_, PendingAcknowledgements> {
        // No critical section leaves the maps inconsistent.
        self.0.lock()
    }
}

impl PendingAcknowledgements {
    /// Drops acknowledgements that would change nothing.
    fn retain(&mut self, state: &State) {
        // Agents have no SVIDs to replace until an authority is tainted, and older formats do not have this field.
        let last_taint = state.latest_taint_log_index();
        self.bundles.retain(|agent, new| {
            state.agent_record(agent).is_some_and(|node| {
                let has_replaced =
                    node.replaced_sequence < last_taint && new.replaced_sequence >= last_taint;
                if !has_replaced {
                    new.replaced_sequence = 0;
                }
                if state.format_version() < FORMAT_AUTHORITY_REPLACEMENT
                    || new.configured_pin.len() > PIN_LENGTH
                {
                    new.configured_pin.clear();
                }
                if state.format_version() < FORMAT_RELEASE_0_3 {
                    new.host.clear();
                }
                let known = if new.streams {
                    node.acknowledged_bundle_sequence
                } else {
                    // A poll acknowledges the bundle that the previous poll delivered.
                    node.delivered_bundle_sequence
                        .min(node.acknowledged_bundle_sequence)
                };
                has_replaced
                    || new.sequence > known
                    || new.post_quantum != node.post_quantum
                    || (!new.version.is_empty()
                        && (new.version != node.agent_version
                            || new.host != node.host
                            || new.configured_pin != node.configured_pin))
            })
        });
        self.serials.retain(|agent, serial| {
            let node = state.agent_record(agent);
            node.is_some_and(|node| node.pending_serial == *serial)
        });
    }

    fn items(&self) -> Vec<Acknowledgement> {
        let serials = self.serials.iter().map(|(agent, serial)| Acknowledgement {
            agent_id: agent.to_string(),
            presented_serial: serial.clone(),
            ..Acknowledgement::default()
        });
        serials.chain(self.bundles.values().cloned()).collect()
    }
}

/// Returns the sanitized host name that an agent reports.
#[must_use]
pub fn host_name(begin: &Begin) -> String {
    short(&begin.host, HOST_MAX)
}

/// Truncates agent-supplied text, identically on every server, and strips control characters.
fn short(text: &str, length_max: usize) -> String {
    let end = text.floor_char_boundary(length_max);
    let shown = text.get(..end).unwrap_or_default().chars();
    shown.filter(|shown| !shown.is_control()).collect()
}

/// Removes and returns the first `count` items of a map.
fn first<V>(map: &mut BTreeMap<SpiffeId, V>, count: usize) -> BTreeMap<SpiffeId, V> {
    let mut taken = std::mem::take(map);
    if let Some(first_left) = taken.keys().nth(count).cloned() {
        *map = taken.split_off(&first_left);
    }
    taken
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use mintmark_proto::mintmark::raft::v1::{AttestNode, RaiseFormat};
    use mintmark_state::testing::{
        TestCluster, acknowledge, server_actor, sha256_of_text, test_spiffe_id, unidentified_actor,
    };

    use super::*;

    #[test]
    fn no_command_follows_the_reattestation_of_an_agent_that_presents_its_svid() {
        const AGENT: &str = "/spire/agent/test/a";
        let own_key = sha256_of_text(&format!("{AGENT} key"));
        for (format, presented_key_sha256, commands) in [
            (9, own_key.clone(), 0),
            (9, sha256_of_text("another key"), 1),
            (9, Vec::new(), 1),
            (8, own_key, 1),
        ] {
            let mut cluster = TestCluster::with_authorities();
            cluster.accept(
                server_actor(1),
                command::Body::RaiseFormat(RaiseFormat { format }),
            );
            // Raising the format publishes a new bundle.
            let sequence = cluster.state.bundle_sequence();
            cluster.accept(server_actor(1), acknowledge(AGENT, sequence));
            let body = AttestNode {
                presented_key_sha256,
                ..cluster.attest(AGENT, &["node:a"], "next key")
            };
            cluster.accept(unidentified_actor(), command::Body::AttestNode(body));
            let queue = AcknowledgementQueue::default();
            queue.record_bundle_reported(&test_spiffe_id(AGENT), cluster.state.bundle_sequence());
            let mut pending = queue.lock();
            pending.retain(&cluster.state);
            assert_eq!(pending.items().len(), commands, "format {format}");
        }
    }

    #[test]
    fn a_poll_that_may_have_been_recorded_is_not_told_twice() {
        let agent = |name: &str| {
            let id = format!("spiffe://example.org/spire/agent/join_token/{name}");
            SpiffeId::parse(&id).unwrap()
        };
        for (recorded, left) in [(true, 1), (false, 2)] {
            let acknowledgements = AcknowledgementQueue::default();
            acknowledgements.record_bundle_polled(&agent("a"), 5);
            let served = ServedVersion {
                post_quantum: false,
                bundle_sequence: 5,
                taint_cleared_up_to: None,
            };
            acknowledgements.record_from_stream(&agent("b"), served, &Begin::default());
            let gathered = std::mem::take(&mut *acknowledgements.lock());
            acknowledgements.put_back(gathered, recorded);
            let waiting = acknowledgements.lock();
            assert_eq!(waiting.bundles.len(), left);
            assert!(waiting.bundles.get(&agent("b")).unwrap().streams);
        }
    }
}
