//! Incremental updates, sent only to the agents that the state reports as affected, keep every agent equal to a full
//! recomputation. Work is counted, not timed.

use std::collections::{BTreeMap, BTreeSet};

use mintmark_fanout::shared_update::SharedUpdateCache;
use mintmark_fanout::update::{AgentSyncState, position_from_wire};
use mintmark_identity::bundle::Bundle;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::mintmark::agent::v1::{Node, Update};
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{
    BanAgent, CreateEntries, DeleteEntries, EvictAgent, PruneExpired, PutFederation, PutGrant,
    RemoveFederation, UpdateEntries, update_entries,
};
use mintmark_proto::mintmark::state::v1::{Entry, Role};
use mintmark_queries::affected_agents::{Urgency, affected_agents, agents_with_changed_privileges};
use mintmark_queries::privileged_ids::{PrivilegedIds, may_outdate_privileged_ids, privileged_ids};
use mintmark_runtime::testing::sample_or_exhaustive;
use mintmark_state::testing::*;
use mintmark_state::{ENTRY_BATCH_MAX, EVENTS_MAX, NAME_CONFLICTS_MAX, State, StatePosition};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

const SERVER: &str = "/spire/server";
const DOMAINS: [&str; 2] = ["one.test", "two.test"];
const NODE_SELECTORS: [&[&str]; 4] = [&["rack:1"], &["rack:2"], &["rack:1", "zone:1"], &["zone:1"]];

fn agent_path(number: usize) -> String {
    format!("/spire/agent/test/n{number}")
}

/// An agent's cache.
#[derive(Debug, Default, PartialEq)]
struct Cache {
    /// Revision, and whether it is shared.
    entries: BTreeMap<String, (u64, bool)>,
    bundles: BTreeMap<String, u64>,
    node: Node,
    privileged_ids: BTreeSet<String>,
}

impl Cache {
    /// Recomputes everything, without the change log and the indexes that updates use.
    fn expected(state: &State, agent: &SpiffeId, now: Timestamp) -> Self {
        let mut cache = Self::default();
        cache
            .bundles
            .insert(TRUST_DOMAIN.into(), state.bundle_sequence());
        let privileged = state.ids_leading_to_roles();
        for entry in state.authorized_entries(agent, now) {
            if privileged.contains(&entry.spiffe_id) {
                cache.privileged_ids.insert(entry.spiffe_id.to_string());
            }
            let holders = state.agents_that_may_serve(&entry.parent_id, &entry.selectors);
            let is_shared = holders
                .iter()
                .any(|id| id != agent && state.is_active_agent(id) && !state.is_departed_agent(id));
            cache
                .entries
                .insert(entry.id.to_string(), (entry.revision, is_shared));
            for domain in &entry.federates_with {
                let sequence = state.federated_bundle(domain).and_then(|one| one.sequence);
                cache
                    .bundles
                    .extend(sequence.map(|sequence| (domain.to_string(), sequence)));
            }
        }
        let conflicts = state.node_name_conflicts(agent, now);
        let namesakes: BTreeSet<_> = conflicts.iter().map(|one| one.agent.to_string()).collect();
        cache.node = Node {
            names: state
                .node_names_of_agent(agent)
                .map(ToString::to_string)
                .collect(),
            namesakes: namesakes.into_iter().take(NAME_CONFLICTS_MAX).collect(),
            replaced: false,
        };
        cache
    }

    fn apply(&mut self, update: &Update) {
        if update.complete {
            *self = Self::default();
        }
        for id in &update.removed_entry_ids {
            self.entries.remove(id);
        }
        let shared: BTreeSet<_> = update.shared_entry_ids.iter().collect();
        for entry in &update.entries {
            self.entries.insert(
                entry.id.clone(),
                (entry.revision, shared.contains(&entry.id)),
            );
        }
        for name in &update.removed_bundles {
            self.bundles.remove(name);
        }
        for bundle in &update.bundles {
            self.bundles
                .insert(bundle.trust_domain.clone(), bundle.sequence);
        }
        if let Some(node) = &update.node {
            self.node = node.clone();
        }
        if let Some(list) = &update.privileged_ids {
            self.privileged_ids = list.spiffe_ids.iter().cloned().collect();
        }
    }
}

#[derive(Default)]
struct Agent {
    cache: Cache,
    position: Option<StatePosition>,
    stream: Option<AgentSyncState>,
    is_woken: bool,
}

/// A server's state, its hub, and its agents.
struct Fleet {
    cluster: TestCluster,
    shared: SharedUpdateCache,
    agents: Vec<Agent>,
    dispatched: (StatePosition, Timestamp),
    privileged_ids: PrivilegedIds,
    visited: usize,
    wakeups: usize,
    entries_sent: usize,
    complete_updates: usize,
}

impl Fleet {
    fn new(size: usize, selectors: impl Fn(usize) -> &'static [&'static str]) -> Self {
        let cluster = TestCluster::with_governance();
        let mut fleet = Self {
            dispatched: (cluster.state.position(), cluster.timestamp()),
            privileged_ids: privileged_ids(&cluster.state),
            cluster,
            shared: SharedUpdateCache::default(),
            agents: Vec::new(),
            visited: 0,
            wakeups: 0,
            entries_sent: 0,
            complete_updates: 0,
        };
        for number in 0..size {
            fleet.join(selectors(number));
        }
        fleet
    }

    fn join(&mut self, selectors: &[&str]) {
        let number = self.agents.len();
        self.cluster.join(&agent_path(number), selectors);
        self.agents.push(Agent::default());
        self.connect(number);
    }

    fn has_valid_svid(&self, number: usize) -> bool {
        let id = test_spiffe_id(&agent_path(number));
        let expiry = self
            .cluster
            .state
            .agent_svid_expiry(&id, self.cluster.timestamp());
        expiry.is_some()
    }

    fn connect(&mut self, number: usize) {
        if !self.has_valid_svid(number) {
            return;
        }
        let (state, now) = (&self.cluster.state, self.cluster.timestamp());
        let (id, seen) = (
            test_spiffe_id(&agent_path(number)),
            self.agents[number].position,
        );
        let seen = seen.map(|position| crate::fanout_resume::resume_point(state, position));
        let opened =
            AgentSyncState::default().resume(state, self.shared.get(state), &id, seen, now);
        let (mut stream, news) = opened.unwrap();
        self.visited += stream.take_entries_visited();
        self.agents[number].stream = Some(stream);
        self.deliver(number, &news.into_wire());
    }

    fn deliver(&mut self, number: usize, update: &Update) {
        self.entries_sent += update.entries.len();
        self.complete_updates += usize::from(update.complete);
        self.agents[number].cache.apply(update);
        self.agents[number].position = update.position.as_ref().map(position_from_wire);
    }

    /// Simulates a stream that has been woken.
    fn poll(&mut self, number: usize) {
        let is_accepted = self.has_valid_svid(number);
        let agent = &mut self.agents[number];
        agent.is_woken = false;
        agent.stream.take_if(|_| !is_accepted);
        let Some(stream) = &mut agent.stream else {
            return;
        };
        let (state, now) = (&self.cluster.state, self.cluster.timestamp());
        let id = test_spiffe_id(&agent_path(number));
        let news = stream.next_update(state, self.shared.get(state), &id, now);
        self.wakeups += 1;
        self.visited += stream.take_entries_visited();
        if let Some(update) = news.map(|news| news.into_wire()) {
            let removed = &update.removed_entry_ids;
            let held = &agent.cache.entries;
            assert!(
                removed.iter().all(|id| held.contains_key(id)),
                "leaks {removed:?}"
            );
            self.deliver(number, &update);
        }
    }

    /// Simulates the hub.
    fn dispatch(&mut self) {
        let (state, now) = (&self.cluster.state, self.cluster.timestamp());
        let (position, time) = self.dispatched;
        let affected = affected_agents(state, position, time, now).ok();
        self.visited += affected.as_ref().map_or(0, |affected| affected.visited);
        let before = std::mem::replace(&mut self.privileged_ids, privileged_ids(state));
        let changed = agents_with_changed_privileges(state, &before, &self.privileged_ids);
        for (number, agent) in self.agents.iter_mut().enumerate() {
            let id = test_spiffe_id(&agent_path(number));
            agent.is_woken |= changed.agents.contains_key(&id);
            let deadline = agent
                .stream
                .as_ref()
                .and_then(AgentSyncState::name_conflict_expiry);
            agent.is_woken |= affected
                .as_ref()
                .is_none_or(|all| all.agents.contains_key(&id))
                || deadline.is_some_and(|deadline| deadline <= now);
        }
        self.dispatched = (state.position(), now);
    }

    fn settle(&mut self) {
        self.dispatch();
        for number in 0..self.agents.len() {
            if self.agents[number].is_woken {
                self.poll(number);
            }
        }
    }

    fn check(&self) {
        for (number, agent) in self.agents.iter().enumerate() {
            if agent.stream.is_some() && self.has_valid_svid(number) {
                let id = test_spiffe_id(&agent_path(number));
                let expected = Cache::expected(&self.cluster.state, &id, self.cluster.timestamp());
                assert_eq!(agent.cache, expected, "agent {number}");
            }
        }
    }

    /// Returns the entries visited, the streams woken and the entries sent for `change`.
    fn cost(&mut self, change: impl FnOnce(&mut Self)) -> (usize, usize, usize) {
        self.settle();
        (self.visited, self.wakeups, self.entries_sent) = (0, 0, 0);
        change(self);
        self.settle();
        (self.visited, self.wakeups, self.entries_sent)
    }

    /// Creates or updates an entry. The state may refuse it, for example as a duplicate.
    fn put(&mut self, entry: Entry) {
        let body = match self.cluster.state.entry(&entry.id.parse().unwrap()) {
            Some(_) => Body::UpdateEntries(UpdateEntries {
                updates: vec![update_entries::Update {
                    expected_revision: 0,
                    entry: Some(entry),
                }],
            }),
            None => Body::CreateEntries(CreateEntries {
                entries: vec![entry],
            }),
        };
        self.command(body);
    }

    fn put_many(&mut self, parent: &str, numbers: std::ops::Range<usize>) {
        let entries =
            numbers.map(|n| entry(&format!("w{n}"), parent, &format!("/w{n}"), &["unix:uid:1"]));
        for batch in entries.collect::<Vec<_>>().chunks(ENTRY_BATCH_MAX) {
            let entries = batch.to_vec();
            self.command(Body::CreateEntries(CreateEntries { entries }));
        }
    }

    /// Gives an agent a node name, as its join token would.
    fn name(&mut self, number: usize, name: &str) {
        let agent = agent_path(number);
        let selector = format!("spiffe_id:{}", spiffe_id_text(&agent));
        self.put(entry(
            &format!("name{number:04}"),
            &agent,
            name,
            &[&selector],
        ));
    }

    fn delete(&mut self, id: String) {
        self.command(Body::DeleteEntries(DeleteEntries { ids: vec![id] }));
    }

    fn ban(&mut self, number: usize) {
        let agent_id = spiffe_id_text(&agent_path(number));
        self.command(Body::BanAgent(BanAgent { agent_id }));
    }

    fn command(&mut self, body: Body) {
        self.cluster.apply(local_actor(), body);
    }
}

#[derive(Debug, Clone)]
enum Step {
    /// Entry number, parent, identity, selectors, TTL in seconds, federated trust domain.
    Put(usize, usize, usize, usize, Option<i64>, Option<usize>),
    Delete(usize),
    Name(usize, usize),
    DeleteName(usize),
    Attest(usize, usize),
    Ban(usize),
    Evict(usize),
    PutBundle(usize),
    EndFederation(usize),
    Sleep(i64),
    Prune,
    InstallSnapshot,
    Disconnect(usize),
    Connect(usize),
    Poll(usize),
    Dispatch,
    Settle,
}

/// Agents that can be the parent of an entry.
const PARENT_AGENTS: usize = 3;

fn step(agents: usize) -> impl Strategy<Value = Step> {
    let (ttl, domain) = (
        prop::option::weighted(0.3, 1..30_i64),
        prop::option::weighted(0.3, 0..2_usize),
    );
    let put = (0..7_usize, 0..9_usize, 0..4_usize, 0..4_usize, ttl, domain);
    prop_oneof![
        16 => put.prop_map(|(a, b, c, d, e, f)| Step::Put(a, b, c, d, e, f)),
        4 => (0..7_usize).prop_map(Step::Delete),
        3 => (0..agents, 0..2_usize).prop_map(|(agent, name)| Step::Name(agent, name)),
        1 => (0..agents).prop_map(Step::DeleteName),
        4 => (0..agents, 0..4_usize).prop_map(|(agent, selectors)| Step::Attest(agent, selectors)),
        1 => (0..agents).prop_map(Step::Ban),
        1 => (0..agents).prop_map(Step::Evict),
        2 => (0..2_usize).prop_map(Step::PutBundle),
        1 => (0..2_usize).prop_map(Step::EndFederation),
        4 => (1..12_000_i64).prop_map(Step::Sleep),
        1 => Just(Step::Sleep(31 * MINUTE)),
        1 => Just(Step::Prune),
        1 => Just(Step::InstallSnapshot),
        3 => (0..agents).prop_map(Step::Disconnect),
        3 => (0..agents).prop_map(Step::Connect),
        3 => (0..agents).prop_map(Step::Poll),
        2 => Just(Step::Dispatch),
        8 => Just(Step::Settle),
    ]
}

fn put_bundle(fleet: &mut Fleet, domain: usize) {
    let bundle = Bundle {
        sequence: Some(fleet.cluster.index),
        ..Bundle::empty(TrustDomain::parse(DOMAINS[domain]).unwrap())
    };
    fleet.command(Body::PutFederation(PutFederation {
        trust_domain: DOMAINS[domain].into(),
        bundle: bundle.to_document(),
        ..PutFederation::default()
    }));
}

fn run(fleet: &mut Fleet, step: &Step) {
    match *step {
        Step::Put(number, parent, identity, selectors, ttl, domain) => {
            let parent = match parent {
                0..PARENT_AGENTS => agent_path(parent),
                3 | 4 => SERVER.to_owned(),
                _ => format!("/id{}", parent - 5),
            };
            let (id, path) = (format!("e{number}"), format!("/id{identity}"));
            fleet.put(Entry {
                expires_at_seconds: ttl.map_or(0, |ttl| fleet.cluster.now / 1000 + ttl),
                federates_with: domain.map(|one| DOMAINS[one].into()).into_iter().collect(),
                ..entry(&id, &parent, &path, NODE_SELECTORS[selectors])
            });
        }
        Step::Delete(number) => fleet.delete(format!("e{number}")),
        Step::Name(agent, name) => fleet.name(agent, &format!("/id{name}")),
        Step::DeleteName(agent) => fleet.delete(format!("name{agent:04}")),
        Step::Attest(agent, selectors) => {
            let path = agent_path(agent);
            let record = fleet.cluster.state.agent_record(&test_spiffe_id(&path));
            if record.is_none_or(|record| !record.banned) {
                fleet.cluster.join(&path, NODE_SELECTORS[selectors]);
            }
        }
        Step::Ban(agent) => fleet.ban(agent),
        Step::Evict(agent) => fleet.command(Body::EvictAgent(EvictAgent {
            agent_id: spiffe_id_text(&agent_path(agent)),
        })),
        Step::PutBundle(domain) => put_bundle(fleet, domain),
        Step::EndFederation(domain) => fleet.command(Body::RemoveFederation(RemoveFederation {
            trust_domain: DOMAINS[domain].into(),
            ..RemoveFederation::default()
        })),
        Step::Sleep(millis) => fleet.cluster.sleep(millis),
        Step::Prune => {
            fleet
                .cluster
                .accept(server_actor(1), Body::PruneExpired(PruneExpired {}));
        }
        Step::InstallSnapshot => {
            fleet.cluster.state = State::decode(&fleet.cluster.state.encode()).unwrap();
        }
        Step::Disconnect(agent) => fleet.agents[agent].stream = None,
        Step::Connect(agent) => fleet.connect(agent),
        Step::Poll(agent) => fleet.poll(agent),
        Step::Dispatch => fleet.dispatch(),
        Step::Settle => {
            fleet.settle();
            fleet.check();
        }
    }
}

fn run_all(mut fleet: Fleet, steps: &[Step]) {
    (0..DOMAINS.len()).for_each(|domain| put_bundle(&mut fleet, domain));
    steps.iter().for_each(|step| run(&mut fleet, step));
    run(&mut fleet, &Step::Settle);
    (0..fleet.agents.len()).for_each(|agent| fleet.connect(agent));
    fleet.check();
}

fn seeded(cases: u32) -> ProptestConfig {
    ProptestConfig {
        cases,
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    }
}

proptest! {
    #![proptest_config(seeded(sample_or_exhaustive(100, 1_000)))]

    #[test]
    fn incremental_updates_equal_a_full_recomputation(steps in prop::collection::vec(step(PARENT_AGENTS), 0..80)) {
        run_all(Fleet::new(PARENT_AGENTS, |number| NODE_SELECTORS[number]), &steps);
    }
}

proptest! {
    #![proptest_config(seeded(sample_or_exhaustive(20, 100)))]

    #[test]
    fn caches_match_the_state_with_more_name_conflicts_than_are_reported(steps in prop::collection::vec(step(14), 0..60)) {
        let mut fleet = Fleet::new(14, |number| NODE_SELECTORS[number % 4]);
        (0..14).for_each(|agent| fleet.name(agent, "/id0"));
        run_all(fleet, &steps);
    }
}

/// Agents that share entries through the node alias `/cluster`.
fn sharing(agents: usize, entries: usize) -> Fleet {
    let mut fleet = Fleet::new(agents, |_| &["rack:1"]);
    fleet.put(entry("alias", SERVER, "/cluster", &["rack:1"]));
    fleet.put_many("/cluster", 0..entries);
    fleet.settle();
    fleet
}

#[test]
fn the_cost_of_a_change_does_not_depend_on_the_number_of_entries() {
    let costs = [10, 1_000].map(|entries| {
        let mut fleet = sharing(5, entries);
        let costs = [
            fleet.cost(|fleet| fleet.put_many("/cluster", 5_000..5_001)),
            fleet.cost(|fleet| fleet.delete("w0".into())),
            fleet.cost(|fleet| fleet.put_many(&agent_path(0), 6_000..6_001)),
            // Agents that can attest again do so for every renewal, and then reconnect.
            fleet.cost(|fleet| {
                fleet.cluster.join(&agent_path(0), &["rack:1", "pod:2"]);
                fleet.connect(0);
            }),
            fleet.cost(|fleet| {
                let intent = fleet.cluster.entry_intent(&agent_path(0), "w1");
                fleet.cluster.issue(intent);
            }),
        ];
        fleet.check();
        costs
    });
    assert_eq!(costs[0], costs[1]);
    let woken_and_sent = costs[0].map(|(_, woken, sent)| (woken, sent));
    assert_eq!(woken_and_sent, [(5, 5), (5, 0), (1, 1), (1, 0), (0, 0)]);
}

#[test]
fn entries_are_resent_only_when_sharing_starts_or_ends() {
    let mut fleet = sharing(1, 100);
    let is_shared = |fleet: &Fleet| fleet.agents[0].cache.entries["w0"].1;
    assert!(!is_shared(&fleet));
    let (_, _, sent) = fleet.cost(|fleet| fleet.join(&["rack:1"]));
    assert_eq!((sent, is_shared(&fleet)), (200, true));
    let (_, _, sent) = fleet.cost(|fleet| fleet.join(&["rack:1"]));
    assert_eq!(sent, 100, "only to the new agent");
    assert_eq!(fleet.cost(|fleet| fleet.ban(2)).2, 0);
    let (_, _, sent) = fleet.cost(|fleet| fleet.ban(1));
    assert_eq!((sent, is_shared(&fleet)), (100, false));
}

#[test]
fn a_departed_node_shares_no_entries_until_it_returns() {
    for reconnects in [false, true] {
        let mut fleet = sharing(2, 3);
        let is_shared = |fleet: &mut Fleet| {
            if reconnects {
                fleet.connect(0);
            }
            fleet.settle();
            fleet.agents[0].cache.entries["w0"].1
        };
        fleet.agents[1].stream = None;
        fleet.cluster.sleep(40 * 60_000);
        fleet.cluster.join(&agent_path(0), &["rack:1"]);
        assert!(is_shared(&mut fleet));
        fleet.cluster.sleep(40 * 60_000);
        run(&mut fleet, &Step::Prune);
        assert!(!is_shared(&mut fleet));
        fleet.cluster.join(&agent_path(1), &["rack:1"]);
        assert!(is_shared(&mut fleet));
    }
}

#[test]
fn another_node_name_conflict_has_constant_cost() {
    let costs = [20, 200].map(|size| {
        let mut fleet = Fleet::new(size, |_| &["rack:1"]);
        (0..size).for_each(|agent| fleet.name(agent, "/node"));
        fleet.put_many("/node", 0..3);
        let cost = fleet.cost(|fleet| {
            fleet.join(&["rack:1"]);
            fleet.name(size, "/node");
        });
        fleet.check();
        let (state, now) = (&fleet.cluster.state, fleet.cluster.timestamp());
        let entry = state.entry(&"w0".parse().unwrap()).unwrap();
        assert!(state.is_authorized(&test_spiffe_id(&agent_path(size)), entry, now));
        assert!(!state.is_authorized(&test_spiffe_id("/spire/agent/test/a"), entry, now));
        assert_eq!(
            fleet.agents[size].cache.node.namesakes.len(),
            NAME_CONFLICTS_MAX
        );
        cost
    });
    assert_eq!(costs[0], costs[1]);
    assert_eq!(costs[0].1, 1, "only the new agent is woken");
}

#[test]
fn a_stream_that_lags_behind_the_history_gets_a_complete_update() {
    let mut fleet = sharing(2, 2);
    fleet.delete("w0".into());
    fleet.put_many("/elsewhere", 10..EVENTS_MAX + 20);
    fleet.complete_updates = 0;
    fleet.settle();
    fleet.check();
    assert_eq!(fleet.complete_updates, 2);
    // The index of the change log has dropped its oldest items, and still works.
    assert_eq!(fleet.cost(|fleet| fleet.put_many("/cluster", 5..6)).2, 2);
    fleet.check();
}

#[test]
fn a_ban_is_more_urgent_than_a_change_for_the_whole_fleet() {
    let mut fleet = sharing(100, 1);
    fleet.put_many("/cluster", 1..2);
    fleet.ban(50);
    let (position, now) = fleet.dispatched;
    let affected = affected_agents(&fleet.cluster.state, position, now, now).unwrap();
    let urgency = |number| affected.agents[&test_spiffe_id(&agent_path(number))];
    assert_eq!(
        (urgency(50), urgency(0)),
        (Urgency::Denial, Urgency::Broadcast)
    );
}

#[test]
fn only_the_agents_that_serve_an_identity_learn_that_it_leads_to_an_admin() {
    let mut fleet = Fleet::new(20, |_| &["rack:1"]);
    let exchangeable = "/spire-exchange/rack/7";
    fleet.put(entry("svid", &agent_path(3), exchangeable, &["unix:uid:1"]));
    let admin = Entry {
        admin: true,
        ..entry(
            "admin",
            "/spire/agent/x509pop/rack/7",
            "/admin",
            &["unix:uid:0"],
        )
    };
    let (_, wakeups, _) = fleet.cost(|fleet| fleet.put(admin));
    assert_eq!(wakeups, 1);
    let listed = &fleet.agents[3].cache.privileged_ids;
    assert_eq!(Vec::from_iter(listed), [&spiffe_id_text(exchangeable)]);
    fleet.check();

    let (position, _) = fleet.dispatched;
    fleet.put_many(&agent_path(3), 0..10);
    let state = &fleet.cluster.state;
    assert!(!may_outdate_privileged_ids(
        state,
        &fleet.privileged_ids,
        position
    ));

    fleet.cost(|fleet| fleet.delete("admin".to_owned()));
    assert!(fleet.agents[3].cache.privileged_ids.is_empty());

    let who = format!("spiffe:id:{}", spiffe_id_text("/w4"));
    let put = PutGrant {
        grant: Some(grant(9, &[&who], Role::Admin, "/")),
    };
    let (_, wakeups, _) = fleet.cost(|fleet| fleet.command(Body::PutGrant(put)));
    assert_eq!(
        (wakeups, fleet.agents[3].cache.privileged_ids.len()),
        (1, 1)
    );
    fleet.check();
}
