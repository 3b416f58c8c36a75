//! Pushes committed changes to the agents that they affect.
//!
//! Always: work for a change is proportional to the agents that it concerns; an idle agent costs nothing.
//! A wake-up carries no data: a woken stream looks at the state and sends what is different from what it
//! sent before, so a lost or doubled wake-up does no harm. Of an agent that has no stream any more, the time of the last
//! one is kept here, for operators, until the agent is forgotten.
//!
//! Not here: what an agent may serve (`state::authorization`), the wire (`api::mintmark_agent`).

pub mod acknowledgements;
pub mod update;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mintmark_consensus::{AgentPresenceSource, Consensus};
use mintmark_identity::clock::{Clock, Timestamp};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::cluster::v1::AgentSight;
use mintmark_runtime::task::Tasks;
use mintmark_runtime::task::periodic::LoopWaker;

use crate::state::{Event, State, StatePosition};

/// After this many events everybody is woken, to learn a position that is still remembered when its stream breaks.
/// A quarter of what the state remembers.
const EVENTS_PER_ROUND: usize = 4096;
/// Streams of one agent, which needs one: those whose connection was lost may linger for half a minute.
const STREAMS_MAX: usize = 16;
/// More entries than this may federate with a trust domain only if its new bundle concerns about everybody.
const FEDERATING_ENTRIES_MAX: usize = 1_000;
/// The state is looked at this often even when nothing says that it changed.
const RECHECK_PERIOD: Duration = Duration::from_secs(10);

/// The streams that are open on this server.
#[derive(Debug, Clone)]
pub struct PushStreams {
    clock: Arc<dyn Clock>,
    stream_count: Arc<Mutex<OpenStreams>>,
}

#[derive(Debug, Default)]
struct OpenStreams {
    by_agent: BTreeMap<SpiffeId, ConnectedAgent>,
    next: u64,
    /// When agents without a stream had their last one.
    left: BTreeMap<SpiffeId, Timestamp>,
}

#[derive(Debug, Default)]
struct ConnectedAgent {
    /// What it says its machine is called.
    host: String,
    /// Its streams by number.
    wakes: BTreeMap<u64, LoopWaker>,
}

/// One open stream; dropping it forgets it.
#[derive(Debug)]
pub struct StreamSubscription {
    push_streams: PushStreams,
    agent: SpiffeId,
    number: u64,
    loop_waker: LoopWaker,
}

impl StreamSubscription {
    /// Waits until something may concern this agent. Cancel safe.
    pub async fn wait_for_change(&self) {
        self.loop_waker.wait().await;
    }
}

impl Drop for StreamSubscription {
    fn drop(&mut self) {
        let now = self.push_streams.clock.now();
        let mut streams = self.push_streams.lock();
        if let Some(of_agent) = streams.by_agent.get_mut(&self.agent) {
            of_agent.wakes.remove(&self.number);
            if of_agent.wakes.is_empty() {
                streams.by_agent.remove(&self.agent);
                streams.left.insert(self.agent.clone(), now);
            }
        }
    }
}

impl PushStreams {
    /// Starts the task that wakes streams. There are none yet.
    #[must_use]
    pub fn start(consensus: Consensus, clock: Arc<dyn Clock>, tasks: &Tasks) -> Self {
        let hub = Self {
            clock,
            stream_count: Arc::default(),
        };
        consensus.set_agent_presence_source(Arc::new(hub.clone()));
        tasks.spawn(
            "push hub",
            hub.clone().run(consensus, tasks.cancellation_token()),
        );
        hub
    }

    /// Registers a stream of `agent` on the machine `host_name`, unless it has too many.
    #[must_use]
    pub fn subscribe(&self, agent: &SpiffeId, host_name: String) -> Option<StreamSubscription> {
        let mut streams = self.lock();
        let number = streams.next;
        streams.next = streams.next.wrapping_add(1);
        let wake = LoopWaker::new();
        streams.left.remove(agent);
        let of_agent = streams.by_agent.entry(agent.clone()).or_default();
        if of_agent.wakes.len() >= STREAMS_MAX {
            return None;
        }
        of_agent.host = host_name;
        of_agent.wakes.insert(number, wake.clone());
        Some(StreamSubscription {
            push_streams: self.clone(),
            agent: agent.clone(),
            number,
            loop_waker: wake,
        })
    }

    /// How many streams are open.
    #[must_use]
    pub fn open_stream_count(&self) -> usize {
        let streams = self.lock();
        streams
            .by_agent
            .values()
            .map(|agent| agent.wakes.len())
            .sum()
    }

    /// How many agents have one.
    #[must_use]
    pub fn agent_count(&self) -> usize {
        self.lock().by_agent.len()
    }

    async fn run(self, consensus: Consensus, token: tokio_util::sync::CancellationToken) {
        let mut applied = consensus.watch_position();
        let mut seen = *applied.borrow_and_update();
        let mut since_round = 0_usize;
        loop {
            let concerned = consensus.read(|state| {
                let position = state.position();
                let concerned = AffectedAgents::since(state, seen, &mut since_round);
                seen = position;
                if matches!(concerned, AffectedAgents::Everybody) {
                    // Everybody is woken rarely, which is often enough to tidy up.
                    self.forget_strangers(state);
                }
                concerned
            });
            self.wake(&concerned);
            tokio::select! {
                biased;
                () = token.cancelled() => return,
                changed = applied.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    applied.borrow_and_update();
                }
                () = tokio::time::sleep(RECHECK_PERIOD) => {}
            }
        }
    }

    /// Agents that the state has forgotten are nobody's business any more.
    fn forget_strangers(&self, state: &State) {
        let mut streams = self.lock();
        let is_known = |agent: &SpiffeId| state.agent_record(agent).is_some();
        streams.left.retain(|agent, _| is_known(agent));
    }

    fn wake(&self, concerned: &AffectedAgents) {
        let streams = self.lock();
        match concerned {
            AffectedAgents::Everybody => {
                let all = streams.by_agent.values();
                all.flat_map(|agent| agent.wakes.values())
                    .for_each(LoopWaker::wake);
            }
            AffectedAgents::Agents(agents) => {
                let of_agents = agents
                    .iter()
                    .filter_map(|agent| streams.by_agent.get(agent));
                of_agents
                    .flat_map(|agent| agent.wakes.values())
                    .for_each(LoopWaker::wake);
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, OpenStreams> {
        // Every critical section leaves the map whole.
        self.stream_count
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

impl AgentPresenceSource for PushStreams {
    fn agent_presence(&self, agents: &[String]) -> Vec<AgentSight> {
        let (now, streams) = (self.clock.now(), self.lock());
        let seen = agents.iter().filter_map(|name| {
            let agent = SpiffeId::parse(name).ok()?;
            let connected = streams.by_agent.get(&agent);
            let left = streams.left.get(&agent).copied();
            let last_seen = left.or(connected.map(|_| now))?;
            Some(AgentSight {
                agent_id: name.clone(),
                host: connected
                    .map(|agent| agent.host.clone())
                    .unwrap_or_default(),
                last_seen_ms: last_seen.unix_millis(),
                connected: connected.is_some(),
                ..AgentSight::default()
            })
        });
        seen.collect()
    }
}

/// Whom the latest events concern.
enum AffectedAgents {
    Everybody,
    Agents(BTreeSet<SpiffeId>),
}

impl AffectedAgents {
    fn since(state: &State, seen: StatePosition, since_round: &mut usize) -> Self {
        // Some events are no longer remembered, and they may have concerned anybody.
        let Ok(events) = state.events_since(seen) else {
            return Self::Everybody;
        };
        let mut agents = BTreeSet::new();
        let mut everybody = false;
        for (_, event) in events {
            *since_round = since_round.saturating_add(1);
            match event {
                Event::EntryChanged(id) => {
                    if let Some(entry) = state.entry(&id) {
                        let parent = &entry.parent_id;
                        agents.extend(state.agents_that_may_serve(parent, &entry.selectors));
                    }
                }
                Event::EntryRemoved {
                    parent, selectors, ..
                } => {
                    agents.extend(state.agents_that_may_serve(&parent, &selectors));
                }
                Event::FederatedBundleChanged(domain) => {
                    let mut entries = state.entries_federating_with(&domain);
                    for entry in entries.by_ref().take(FEDERATING_ENTRIES_MAX) {
                        let parent = &entry.parent_id;
                        agents.extend(state.agents_that_may_serve(parent, &entry.selectors));
                    }
                    everybody |= entries.next().is_some();
                }
                Event::AgentChanged(agent)
                | Event::AgentBanned(agent)
                | Event::AgentRemoved(agent) => {
                    agents.insert(agent);
                }
                Event::AuthorityChanged { .. } | Event::VaultChanged | Event::CheckpointSigned => {}
                // The bundle, the settings, the servers, a tainted authority; and whatever is
                // new and not known here.
                _ => everybody = true,
            }
        }
        if everybody || *since_round >= EVENTS_PER_ROUND {
            *since_round = 0;
            return Self::Everybody;
        }
        Self::Agents(agents)
    }
}
