//! Pushes committed changes to the agents that they affect.
//!
//! A stream sends only heartbeats until the hub wakes it. Wake-ups carry no data. The stream reads the state and
//! sends the changes since its last update, so repeated wake-ups are harmless.

#![allow(
    missing_docs,
    reason = "only this repository uses the crate: comments say what a name cannot"
)]

pub mod acknowledgements;
pub mod backlog_reports;
mod hub;
pub mod large_updates;
mod metrics;
pub mod node_reports;
pub mod shared_update;
pub mod update;
mod wake_queue;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mintmark_consensus::{AgentPresenceSource, Consensus};
use mintmark_identity::clock::{Clock, Timestamp};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::agent::v1::NodeReport;
use mintmark_proto::mintmark::cluster::v1::AgentSight;
use mintmark_queries::affected_agents::Urgency;
use mintmark_runtime::host::Host;
use mintmark_runtime::task::Tasks;
use mintmark_runtime::task::periodic::LoopWaker;
use mintmark_state::{EVENTS_MAX, State};
use parking_lot::{Mutex, MutexGuard};

use self::hub::Hub;
use self::large_updates::LargeUpdates;
pub use self::metrics::FanoutMetrics;
use self::node_reports::NodeReports;
use self::shared_update::{SharedUpdate, SharedUpdateCache};
use self::wake_queue::{StreamId, WakeQueue};

/// How long a server can be out of contact with the leader before it is considered stale. A stale server notifies its
/// streams and rejects polls.
pub const LEADER_SILENCE_MAX: Duration = Duration::from_secs(2);
/// How often the hub checks whether this server has lost contact with a quorum.
pub const STALENESS_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Number of events after which every stream is woken, so that each agent's position stays recent enough to resume
/// from.
const EVENTS_PER_ROUND: usize = EVENTS_MAX / 4;
/// Maximum number of streams per agent. An agent needs only one, but streams on lost connections may linger for half a
/// minute.
const STREAMS_MAX: usize = 16;

/// The streams that are open on this server.
#[derive(Debug, Clone)]
pub struct PushStreams(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    clock: Arc<dyn Clock>,
    metrics: FanoutMetrics,
    open: Mutex<OpenStreams>,
    shared_update: SharedUpdateCache,
    large_updates: LargeUpdates,
    /// The result of the hub's last staleness check.
    stale: AtomicBool,
    agents_should_leave: AtomicBool,
    hub_waker: LoopWaker,
}

#[derive(Debug, Default)]
struct OpenStreams {
    by_agent: BTreeMap<SpiffeId, ConnectedAgent>,
    wakes: WakeQueue,
    reports: NodeReports,
    /// When each disconnected agent last had an open stream.
    left: BTreeMap<SpiffeId, Timestamp>,
}

impl OpenStreams {
    fn queue_agent(&mut self, agent: &SpiffeId, urgency: Urgency) {
        let connected = self.by_agent.get(agent).into_iter();
        for id in connected.flat_map(|agent| &agent.streams) {
            self.wakes.push(*id, urgency);
        }
    }
}

#[derive(Debug, Default)]
struct ConnectedAgent {
    /// The host name that the agent reported.
    host: String,
    streams: Vec<StreamId>,
}

/// A guard that keeps an open stream registered until it is dropped.
#[derive(Debug)]
pub struct StreamSubscription {
    push_streams: PushStreams,
    agent: SpiffeId,
    id: StreamId,
    loop_waker: LoopWaker,
}

impl StreamSubscription {
    /// Waits for a change that may affect this agent. Cancel safe.
    pub async fn wait_for_change(&self) {
        self.loop_waker.wait().await;
    }

    pub fn record_report(&self, host_name: String, report: &NodeReport) {
        let reports = &mut self.push_streams.lock().reports;
        reports.record(&self.agent, self.id, host_name, report);
    }

    /// Schedules a wake-up at `deadline`, replacing the previous one.
    pub fn wake_at(&self, deadline: Timestamp) {
        let is_earliest = self
            .push_streams
            .lock()
            .wakes
            .set_deadline(self.id, deadline);
        if is_earliest {
            self.push_streams.0.hub_waker.wake();
        }
    }
}

impl Drop for StreamSubscription {
    fn drop(&mut self) {
        let now = self.push_streams.0.clock.now();
        let mut streams = self.push_streams.lock();
        streams.wakes.remove(self.id);
        streams.reports.close_stream(&self.agent, self.id);
        if let Some(of_agent) = streams.by_agent.get_mut(&self.agent) {
            of_agent.streams.retain(|id| *id != self.id);
            if of_agent.streams.is_empty() {
                streams.by_agent.remove(&self.agent);
                streams.left.insert(self.agent.clone(), now);
            }
        }
    }
}

/// Returns true if the server may be missing changes, given the time since its last contact with a quorum.
#[must_use]
pub fn is_stale(quorum_age: Option<Duration>) -> bool {
    quorum_age.is_none_or(|age| age > LEADER_SILENCE_MAX)
}

impl PushStreams {
    /// Starts the task that wakes streams, initially with no streams registered.
    #[must_use]
    pub fn start(consensus: Consensus, host: &Host, metrics: FanoutMetrics, tasks: &Tasks) -> Self {
        let streams = Self(Arc::new(Shared {
            clock: Arc::clone(&host.clock),
            metrics,
            open: Mutex::default(),
            shared_update: SharedUpdateCache::default(),
            large_updates: LargeUpdates::default(),
            stale: AtomicBool::new(true),
            agents_should_leave: AtomicBool::new(false),
            hub_waker: LoopWaker::new(),
        }));
        consensus.set_agent_presence_source(Arc::new(streams.clone()));
        let hub = Hub::new(streams.clone(), consensus);
        tasks.spawn("push hub", hub.run(tasks.cancellation_token()));
        streams
    }

    /// Registers a stream for `agent` on the host `host_name`, unless the agent already has too many streams.
    #[must_use]
    pub fn subscribe(&self, agent: &SpiffeId, host_name: String) -> Option<StreamSubscription> {
        let streams = &mut *self.lock();
        streams.left.remove(agent);
        let of_agent = streams.by_agent.entry(agent.clone()).or_default();
        if of_agent.streams.len() >= STREAMS_MAX {
            return None;
        }
        let loop_waker = LoopWaker::new();
        let id = streams.wakes.add(loop_waker.clone());
        of_agent.host = host_name;
        of_agent.streams.push(id);
        Some(StreamSubscription {
            push_streams: self.clone(),
            agent: agent.clone(),
            id,
            loop_waker,
        })
    }

    /// Records that a caller proved possession of a key that `agent` has replaced, as a copy of its node would.
    pub fn record_superseded_key(&self, agent: &SpiffeId) {
        self.lock().reports.record_superseded_key(agent);
    }

    /// Records that an agent has resumed. It may have tried its own older key first.
    pub fn record_resumption(&self, agent: &SpiffeId) {
        self.lock().reports.forget_superseded_key(agent);
    }

    /// How many streams are open.
    #[must_use]
    pub fn open_stream_count(&self) -> usize {
        self.lock().wakes.stream_count()
    }

    /// Returns the number of agents with an open stream.
    #[must_use]
    pub fn agent_count(&self) -> usize {
        self.lock().by_agent.len()
    }

    /// Returns the part of the update for this state that is common to all agents.
    #[must_use]
    pub fn shared_update(&self, state: &State) -> Arc<SharedUpdate> {
        self.0.shared_update.get(state)
    }

    /// The bound on large updates in flight.
    #[must_use]
    pub fn large_updates(&self) -> &LargeUpdates {
        &self.0.large_updates
    }

    /// Sets whether agents should look for another server, because this one cannot issue.
    pub fn set_agents_should_leave(&self, should_leave: bool) {
        self.0
            .agents_should_leave
            .store(should_leave, Ordering::SeqCst);
    }

    /// Whether streams report this server as stale. Agents of every release then move to a server that is not, and keep
    /// their stream until they have found one.
    #[must_use]
    pub fn reports_stale(&self, quorum_age: Option<Duration>) -> bool {
        is_stale(quorum_age) || self.0.agents_should_leave.load(Ordering::SeqCst)
    }

    /// Whether the server was stale at the hub's last check. All streams are woken when this value changes.
    #[must_use]
    pub fn was_stale(&self) -> bool {
        self.0.stale.load(Ordering::SeqCst)
    }

    /// Counts entries that were examined to route changes or to build an update.
    pub fn count_visited(&self, count: usize) {
        self.0.metrics.entries_visited.inc_by(count as u64);
    }

    /// Wakes up to `count` queued streams. Returns true if more are waiting.
    fn wake_next(&self, count: usize) -> bool {
        let mut streams = self.lock();
        for waker in std::iter::from_fn(|| streams.wakes.pop()).take(count) {
            self.0.metrics.wakeups.inc();
            waker.wake();
        }
        streams.wakes.has_queued()
    }

    fn lock(&self) -> MutexGuard<'_, OpenStreams> {
        // Every critical section leaves the maps consistent.
        self.0.open.lock()
    }
}

impl AgentPresenceSource for PushStreams {
    fn agent_presence(&self, agents: &[String]) -> Vec<AgentSight> {
        let (now, streams) = (self.0.clock.now(), self.lock());
        let seen = agents.iter().filter_map(|name| {
            let agent = SpiffeId::parse(name).ok()?;
            let connected = streams.by_agent.get(&agent);
            let left = streams.left.get(&agent).copied();
            let last_seen = left.or(connected.map(|_| now));
            let processes = streams.reports.processes(&agent);
            (last_seen.is_some() || !processes.is_empty()).then(|| AgentSight {
                agent_id: name.clone(),
                host: connected
                    .map(|agent| agent.host.clone())
                    .unwrap_or_default(),
                last_seen_ms: last_seen.map_or(0, Timestamp::unix_millis),
                processes,
                connected: connected.is_some(),
                ..AgentSight::default()
            })
        });
        seen.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_is_stale_after_two_seconds_without_its_leader() {
        assert!(!is_stale(Some(Duration::from_secs(2))));
        assert!(is_stale(Some(Duration::from_millis(2_001))));
        assert!(is_stale(None), "it has not heard of one yet");
    }
}
