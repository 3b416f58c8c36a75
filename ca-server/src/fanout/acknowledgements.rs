//! What agents serve, and with which SVID they were seen, on its way into the log.
//!
//! Always: acknowledgements are gathered and go into one command a second at most; only what raises a
//! record is sent. Memory is one record for each agent that said something since the last command.
//!
//! Not here: what follows from an acknowledgement (`state::acknowledgements`).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mintmark_consensus::{Consensus, ProposeError};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::svid::x509::Serial;
use mintmark_proto::mintmark::agent::v1::agent_message::Begin;
use mintmark_proto::mintmark::raft::v1::acknowledge_bundle::Acknowledgement;
use mintmark_proto::mintmark::raft::v1::{AcknowledgeBundle, Actor, command};
use mintmark_runtime::task::Tasks;
use mintmark_runtime::task::periodic::{LoopWaker, PeriodicSchedule};

use crate::state::{FORMAT_AUTHORITY_REPLACEMENT, FORMAT_WITHDRAWALS, State, StatePosition};

/// The shortest time between two commands.
const FLUSH_INTERVAL: Duration = Duration::from_secs(1);
/// Acknowledgements in one command.
const COMMAND_MAX: usize = 2_000;
/// The longest version that is kept; it comes from the agent.
const VERSION_MAX: usize = 64;
/// The longest name of a machine that is kept; it comes from the agent too.
const HOST_MAX: usize = 128;
/// Length of a pin of the trust-domain key.
const PIN_LENGTH: usize = 32;

/// What an agent with a push stream says.
#[derive(Debug, Clone, Copy)]
pub struct ServedVersion {
    /// The bundle that it serves.
    pub bundle_sequence: u64,
    /// Whatever was tainted up to here, it holds no SVID of it any more; `None` when it may.
    pub taint_cleared_up_to: Option<StatePosition>,
}

/// Collects acknowledgements and proposes them in batches.
#[derive(Debug, Clone, Default)]
pub struct AcknowledgementQueue(Arc<Mutex<PendingAcknowledgements>>);

/// What is not in the log yet.
#[derive(Debug, Default)]
struct PendingAcknowledgements {
    bundles: BTreeMap<SpiffeId, Acknowledgement>,
    /// Serial numbers of pending SVIDs that agents were seen with.
    serials: BTreeMap<SpiffeId, Vec<u8>>,
}

impl AcknowledgementQueue {
    /// An empty collection, and the task that proposes it.
    #[must_use]
    pub fn start(consensus: Consensus, node_id: u64, tasks: &Tasks) -> Self {
        let acknowledgements = Self::default();
        let schedule =
            PeriodicSchedule::new(FLUSH_INTERVAL, LoopWaker::new(), tasks.cancellation_token());
        let run = acknowledgements.clone().run(consensus, node_id, schedule);
        tasks.spawn("acknowledgements", run);
        acknowledgements
    }

    /// An agent with a push stream says what it serves.
    pub fn record_from_stream(&self, agent: &SpiffeId, served: ServedVersion, begin: &Begin) {
        self.put(
            agent,
            Acknowledgement {
                sequence: served.bundle_sequence,
                streams: true,
                version: short(&begin.version, VERSION_MAX),
                host: host_name(begin),
                replaced_sequence: served
                    .taint_cleared_up_to
                    .map_or(0, StatePosition::to_sequence_number),
                configured_pin: begin.configured_pin.clone(),
                ..Default::default()
            },
        );
    }

    /// A polling agent was given the bundle of this sequence.
    pub fn record_bundle_polled(&self, agent: &SpiffeId, sequence: u64) {
        self.put(
            agent,
            Acknowledgement {
                sequence,
                ..Default::default()
            },
        );
    }

    /// An agent says which bundle it serves.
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

    /// An agent was seen with its pending SVID: the one before must not count for long.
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
                tracing::debug!(%error, "acknowledgements are not recorded yet");
                self.put_back(gathered, matches!(error, ProposeError::OutcomeUnknown));
            }
        }
    }

    /// Takes what would change a record.
    fn take(&self, consensus: &Consensus) -> PendingAcknowledgements {
        let mut waiting = self.lock();
        consensus.read(|state| waiting.retain(state));
        PendingAcknowledgements {
            serials: first(&mut waiting.serials, COMMAND_MAX),
            bundles: first(&mut waiting.bundles, COMMAND_MAX),
        }
    }

    /// Keeps what could not be proposed, unless the agent said something newer meanwhile. A poll
    /// that may have been recorded is not kept: told twice, it would pass for two, and the second
    /// poll is what says that the answer to the first arrived.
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
        // Every critical section leaves the maps whole.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl PendingAcknowledgements {
    /// Forgets what would change nothing.
    fn retain(&mut self, state: &State) {
        // Before anything is tainted, agents have nothing to replace; and an older format does not know it.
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
                if state.format_version() < FORMAT_WITHDRAWALS {
                    new.host.clear();
                }
                let known = if new.streams {
                    node.acknowledged_bundle_sequence
                } else {
                    // A poll acknowledges what the poll before it delivered.
                    node.delivered_bundle_sequence
                        .min(node.acknowledged_bundle_sequence)
                };
                has_replaced
                    || new.sequence > known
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

/// What an agent says its machine is called.
#[must_use]
pub fn host_name(begin: &Begin) -> String {
    short(&begin.host, HOST_MAX)
}

/// What an agent says of itself, as it is kept. Every server takes as many bytes.
fn short(text: &str, length_max: usize) -> String {
    let end = text.floor_char_boundary(length_max);
    let shown = text.get(..end).unwrap_or_default().chars();
    shown.filter(|shown| !shown.is_control()).collect()
}

/// Takes at most `count` out of a map, and leaves the rest.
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

    use super::*;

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
