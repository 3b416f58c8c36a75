//! State shared between the simulated processes and the driver.
//!
//! It is a single value behind a lock that is never held across an await. Processes report here and
//! take their orders from here, so both follow the simulation's event order.
//!
//! It is evaluated by `run` and `crate::oracle`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use mintmark_consensus::Consensus;
use mintmark_identity::key_manager::SigningKey;
use mintmark_identity::statement::TrustDomainKeyPin;
use mintmark_runtime::metrics::Metrics;
use node_agent::cache::cache_file::SavedCachePosition;
use node_agent::cache::state::AgentState;
use tokio::runtime::Handle;
use tokio::sync::watch;

use super::approvers;
use super::archive::bucket::Bucket;
use super::clock::SimTime;
use super::ground_truth::GroundTruth;
use super::key_services::KeyServices;
use super::machine::SimMachine;
use super::operator::OperatorOrder;
use super::partner::PartnerState;
use super::server::FIRST_SERVER;
use super::shell::Terminal;
use super::token_callers::TokenCallers;
use super::trace::EventTrace;
use super::verifier::VerifierState;
use super::witness::WitnessSetup;
use crate::oracle::Oracle;

/// Everything that is shared. A clone is the same world.
#[derive(Clone)]
pub struct SharedWorld {
    pub time: SimTime,
    inner: Arc<Mutex<WorldState>>,
}

/// The state behind the lock.
#[derive(Default)]
pub struct WorldState {
    pub time: SimTime,
    /// All machines, by name.
    pub machines: BTreeMap<String, SimMachine>,
    /// Servers that run, by machine.
    pub servers: BTreeMap<String, Consensus>,
    /// The metrics of the latest server of each machine.
    pub server_metrics: BTreeMap<String, Metrics>,
    /// The state from which each running agent serves, by machine.
    pub agents: BTreeMap<String, watch::Receiver<Arc<AgentState>>>,
    /// The cache position that the latest agent on each machine has persisted.
    pub kept: BTreeMap<String, watch::Receiver<Option<SavedCachePosition>>>,
    /// The runtime of the latest process on each machine.
    pub runtimes: BTreeMap<String, Handle>,
    /// Tokens of agents, by machine, once they are made.
    pub agent_tokens: BTreeMap<String, String>,
    /// SPIFFE IDs of agents, by machine, once their token is made.
    pub agent_ids: BTreeMap<String, String>,
    /// Machines whose agent was banned, or is about to be.
    pub banned: BTreeSet<String>,
    /// Machines whose server joins as a non-voter.
    pub non_voters: BTreeSet<String>,
    /// Tokens and pin of joining servers, by machine, once they are made.
    pub server_tokens: BTreeMap<String, (String, String)>,
    /// Id and secret of the API keys of people, by machine, once they are made.
    pub api_keys: BTreeMap<String, (String, String)>,
    /// The people who approve critical actions, with their keys.
    pub approver_keys: Vec<(u8, SigningKey)>,
    /// The queue of operator orders for each machine.
    pub orders: BTreeMap<String, VecDeque<OperatorOrder>>,
    /// Processes that exited since the driver last checked, with their reasons.
    pub ended: Vec<(String, String)>,
    /// The federation partner, once it is invited.
    pub partner: Option<PartnerState>,
    /// In runs that have them.
    pub key_services: Option<Arc<KeyServices>>,
    /// In runs that archive the audit log in a bucket.
    pub bucket: Option<Arc<Bucket>>,
    /// The pin in each agent's configuration, by machine.
    pub agent_pins: BTreeMap<String, TrustDomainKeyPin>,
    /// Removed servers that are recovered into a cluster of their own, and whether each has started.
    pub revived: BTreeMap<String, bool>,
    /// When the driver last requested a run of `doctor` on every server.
    pub doctor_requested_at: Option<Duration>,
    /// How many unseal checks `doctor` has requested: one for each run and server.
    pub unseal_checks: u64,
    /// The server whose configuration has no `[join]`.
    pub founder: Option<String>,
    /// Machines that run a shell, but not their server.
    pub stopped: BTreeSet<String>,
    /// Servers that were asked to shut down gracefully, until they have.
    pub terminating: BTreeSet<String>,
    pub token_callers: TokenCallers,
    pub terminal: Terminal,
    /// Why an agent has exited, or why the servers refuse it, by machine.
    pub agent_errors: BTreeMap<String, String>,
    /// The partner of a history, which is a real server.
    pub partner_server: Option<Consensus>,
    pub witness: WitnessSetup,
    pub verifier: VerifierState,
    /// In a history, approvers act only during faults.
    pub are_approvers_busy: bool,
    pub truth: GroundTruth,
    /// The recorded observations.
    pub oracle: Oracle,
    pub trace: EventTrace,
}

impl WorldState {
    /// The machine of the agent with this SPIFFE ID.
    pub fn machine_of(&self, agent_id: &str) -> Option<&str> {
        let mut known = self.agent_ids.iter();
        known
            .find(|(_, id)| *id == agent_id)
            .map(|(name, _)| &**name)
    }
}

impl SharedWorld {
    /// A world with nothing in it.
    pub fn new() -> Self {
        let state = WorldState {
            approver_keys: approvers::make_keys(),
            founder: Some(FIRST_SERVER.to_owned()),
            ..WorldState::default()
        };
        Self {
            time: state.time.clone(),
            inner: Arc::new(Mutex::new(state)),
        }
    }

    /// Looks at it, or changes it.
    pub fn lock(&self) -> MutexGuard<'_, WorldState> {
        self.inner.lock().unwrap()
    }

    /// Notes an event.
    pub fn trace_event(&self, who: &str, what: &str) {
        let at = self.time.elapsed();
        self.lock().trace.add(at, who, what);
    }

    /// Records the start of a process on a machine.
    pub fn record_process_start(&self, name: &str) {
        let runtimes = &mut self.lock().runtimes;
        runtimes.insert(name.to_owned(), Handle::current());
    }

    /// Logs each process's poll count. If two runs of one seed diverge, these counts differ long
    /// before their behaviour does.
    pub fn log_polls(&self) {
        if !tracing::enabled!(target: "polls", tracing::Level::TRACE) {
            return;
        }
        for (name, runtime) in &self.lock().runtimes {
            let metrics = runtime.metrics();
            let (polls, spawned) = (metrics.worker_poll_count(0), metrics.spawned_tasks_count());
            tracing::trace!(target: "polls", name, polls, spawned);
        }
    }

    pub fn machine(&self, name: &str) -> SimMachine {
        self.lock().machines[name].clone()
    }

    /// Waits until something is there.
    pub async fn wait_for<T>(&self, mut look: impl FnMut(&mut WorldState) -> Option<T>) -> T {
        loop {
            if let Some(found) = look(&mut self.lock()) {
                return found;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

impl Default for SharedWorld {
    fn default() -> Self {
        Self::new()
    }
}
