//! Which servers issue and which nodes can reach them, judged by the injected faults and by real requests.
//!
//! Nothing here reads the product's health reports, which are under test. Only the leader, the voters and the active
//! authority come from the servers.

use std::collections::BTreeMap;
use std::time::Duration;

use mintmark_proto::mintmark::state::v1::{AuthorityKind, AuthorityState};

use super::consumers::Credential;
use super::faults::ActiveFaults;
use super::run::leader;
use super::world::WorldState;
use crate::server_views::ServerViews;

/// How often the ground truth is updated, and deadlines are checked.
pub const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);
/// The deadline of guarantees 1 and 2, and the extensions that `docs/guarantees.md` lists.
const FAILOVER_LIMIT: Duration = Duration::from_secs(5);
const SLOW_LINKS_EXTENSION: Duration = Duration::from_secs(2);
const UNUSABLE_SERVER_EXTENSION: Duration = Duration::from_secs(3);
/// How long an attempt may hang after its packets were dropped.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(20);
/// Simulated TCP does not retransmit, so a connection can stay dead towards the server while heartbeats still arrive. If there
/// is no other server to call, the agent waits until this one's keep-alive closes it.
const SERVER_KEEP_ALIVE: Duration = Duration::from_secs(60);
/// The maximum delay that an unresponsive server adds if the agent must first refresh its bundle and renew its own SVID.
const SILENT_SERVER_EXTENSION: Duration = Duration::from_secs(10);
/// How long an outage may last before `doctor` must report it.
pub const FINDING_LIMIT: Duration = Duration::from_secs(30);
/// How long servers may take to report a node whose packets are dropped.
const SILENT_NODE_LIMIT: Duration = Duration::from_secs(90);

#[derive(Debug, Default)]
pub struct GroundTruth {
    pub sampled_at: Duration,
    /// The members of the cluster, by machine.
    pub servers: BTreeMap<String, ServerTruth>,
    pub nodes: BTreeMap<String, NodeTruth>,
    /// Since when there has been no fault and no slow link, and every server has issued.
    pub healthy_since: Option<Duration>,
    pub has_slow_conditions: bool,
}

#[derive(Debug, Default)]
pub struct ServerTruth {
    /// The machine's boot count, the leader's term and the number of voters. A change interrupts issuance.
    era: (u64, u64, usize),
    /// Since when no fault has stood between this server and a quorum.
    pub unimpaired_since: Option<Duration>,
    /// When it first issued an SVID after that.
    pub issuing_since: Option<Duration>,
    /// The period in which it was down or failed every request.
    pub outage: Option<Outage>,
    /// How long a proxy's connection has outlasted the start of that outage.
    pub proxy_kept_for: Duration,
}

#[derive(Debug, Default)]
pub struct NodeTruth {
    boot_count: u64,
    /// The servers with a working link to this node, and since when.
    links: BTreeMap<String, Duration>,
    /// Since when the node has been able to reach one server that issues. After dropped packets, this is the time by
    /// which a hanging attempt has ended.
    pub connected_since: Option<Duration>,
    /// The number of servers that it cannot reach, or that do not issue.
    pub unusable_servers: u32,
    /// When packets between the node and each server were last dropped silently.
    dropped_at: BTreeMap<String, Duration>,
    /// When that last happened, or a server's machine was last off.
    any_server_silent_at: Option<Duration>,
    pub attestors_work_since: Option<Duration>,
    /// When the last SVID that its workloads received expires.
    served_until: Option<Duration>,
    /// The period in which its workloads had no valid SVID.
    pub outage: Option<Outage>,
}

/// A failure of service that has not been seen to end.
#[derive(Debug, Clone, Copy)]
pub struct Outage {
    pub since: Duration,
    pub confirmed_at: Duration,
    /// When `doctor` must report it.
    pub due_at: Duration,
}

impl ServerTruth {
    pub fn record_failure(&mut self, at: Duration) {
        let since = self.outage.map_or(at, |outage| outage.since);
        self.outage = Some(Outage {
            since,
            confirmed_at: at,
            due_at: since + FINDING_LIMIT,
        });
    }

    pub fn record_issuance(&mut self, requested_at: Duration, at: Duration) {
        (self.outage, self.proxy_kept_for) = (None, Duration::ZERO);
        if self
            .unimpaired_since
            .is_some_and(|since| since <= requested_at)
        {
            self.issuing_since.get_or_insert(at);
        }
    }
}

/// Keeps `since` at the start of the period in which a condition holds.
fn track(since: &mut Option<Duration>, holds: bool, at: Duration) {
    *since = holds.then(|| since.unwrap_or(at));
}

impl GroundTruth {
    /// Returns when a node must have obtained what it has needed from the servers since `since`, or `None` while it
    /// cannot reach one that issues.
    pub fn failover_deadline(&self, node: &str, since: Duration) -> Option<Duration> {
        let node = self.nodes.get(node)?;
        let slow_links = SLOW_LINKS_EXTENSION * u32::from(self.has_slow_conditions);
        let further_servers = UNUSABLE_SERVER_EXTENSION * node.unusable_servers.saturating_sub(1);
        Some(since.max(node.connected_since?) + FAILOVER_LIMIT + slow_links + further_servers)
    }

    /// Like `failover_deadline`, for an SVID. Any server that was silent may delay its request.
    pub fn issuance_deadline(&self, node: &str, since: Duration) -> Option<Duration> {
        let truth = self.nodes.get(node)?;
        let since = since.max(truth.connected_since?);
        let hangs_until = truth
            .any_server_silent_at
            .map(|at| at.min(since) + SILENT_SERVER_EXTENSION);
        self.failover_deadline(node, since.max(hangs_until.unwrap_or_default()))
    }

    /// Returns the ongoing outages, by machine.
    pub fn outages(&self) -> impl Iterator<Item = (&String, Outage)> {
        let servers = self
            .servers
            .iter()
            .filter_map(|(name, one)| Some((name, one.outage?)));
        servers.chain(
            self.nodes
                .iter()
                .filter_map(|(name, one)| Some((name, one.outage?))),
        )
    }

    pub fn sample(
        &mut self,
        at: Duration,
        members: &[&String],
        faults: &ActiveFaults,
        views: &ServerViews,
        world: &WorldState,
    ) {
        self.sampled_at = at;
        self.has_slow_conditions = faults.has_slow_conditions();
        self.servers.retain(|name, _| members.contains(&name));
        let leader = leader(views)
            .filter(|leader| can_commit(leader, world.time.now().unix_millis(), faults, views));
        let status = leader
            .as_ref()
            .map(|leader| &views.servers()[leader].status);
        let (term, voters) = status.map_or((0, 0), |status| (status.term, status.voters.len()));
        for &name in members {
            let server = self.servers.entry(name.clone()).or_default();
            let is_running = views.servers().contains_key(name);
            let era = (world.machines[name].start_count(), term, voters);
            let is_unimpaired = std::mem::replace(&mut server.era, era) == era
                && is_running
                && leader
                    .as_ref()
                    .is_some_and(|leader| faults.can_talk(name, leader));
            track(&mut server.unimpaired_since, is_unimpaired, at);
            server.issuing_since.take_if(|_| !is_unimpaired);
            if !is_running {
                server.record_failure(at);
            }
        }
        let all_issue = self.servers.values().all(|one| one.issuing_since.is_some());
        track(
            &mut self.healthy_since,
            all_issue && faults.is_empty() && !self.has_slow_conditions,
            at,
        );
        for name in world.agent_ids.keys() {
            let node = self.nodes.entry(name.clone()).or_default();
            node.sample_links(name, at, &self.servers, faults, world);
            node.sample_service(name, at, world);
        }
    }
}

/// Returns true if the leader reaches a majority of the voters, and has an authority to sign with.
fn can_commit(leader: &str, now_ms: i64, faults: &ActiveFaults, views: &ServerViews) -> bool {
    let view = &views.servers()[leader];
    let voters = &view.status.voters;
    let reached = views
        .servers()
        .iter()
        .filter(|(name, one)| voters.contains(&one.node_id) && faults.can_talk(leader, name));
    reached.count() > voters.len() / 2
        && view.authorities.iter().any(|one| {
            (one.kind(), one.state()) == (AuthorityKind::X509, AuthorityState::Active)
                && !one.tainted
                && one.not_after_ms > now_ms
        })
}

impl NodeTruth {
    fn sample_links(
        &mut self,
        name: &str,
        at: Duration,
        servers: &BTreeMap<String, ServerTruth>,
        faults: &ActiveFaults,
        world: &WorldState,
    ) {
        let boot_count = world.machines[name].start_count();
        // A banned agent exits, but its consumers keep running.
        let is_up = std::mem::replace(&mut self.boot_count, boot_count) == boot_count
            && (world.agents.contains_key(name) || world.banned.contains(name));
        let hang_max = if servers.len() == 1 {
            SERVER_KEEP_ALIVE
        } else {
            ATTEMPT_TIMEOUT
        };
        let mut usable_since = Vec::new();
        for (server, truth) in servers {
            if faults.drops_packets(name, server) {
                self.dropped_at.insert(server.clone(), at);
                self.any_server_silent_at = Some(at);
            }
            if is_up && faults.can_talk(name, server) && has_current_pin(name, server, world) {
                let linked_since = *self.links.entry(server.clone()).or_insert(at);
                let dropped_at = self.dropped_at.get(server);
                let linked_since =
                    dropped_at.map_or(linked_since, |at| linked_since.max(*at + hang_max));
                usable_since.extend(truth.issuing_since.map(|since| since.max(linked_since)));
            } else {
                self.links.remove(server);
            }
        }
        // A removed server remains in the agent's configuration.
        let known = world.server_metrics.len();
        if world.servers.len() < known {
            self.any_server_silent_at = Some(at);
        }
        self.unusable_servers = u32::try_from(known - usable_since.len()).unwrap();
        self.connected_since = usable_since.into_iter().min();
    }

    fn sample_service(&mut self, name: &str, at: Duration, world: &WorldState) {
        let attestors_work = world.machines[name]
            .local_faults()
            .borrow()
            .attestor
            .is_none();
        track(&mut self.attestors_work_since, attestors_work, at);
        let consumers = world
            .oracle
            .consumers
            .iter()
            .filter(|(id, _)| id.machine == name);
        let expiry = consumers
            .flat_map(|(_, held)| held)
            .filter_map(Credential::expiry)
            .max();
        self.served_until = self
            .served_until
            .max(expiry.map(|time| time.since(world.time.origin())));
        // Servers do not learn of a failing attestor.
        let since = self
            .served_until
            .zip(self.attestors_work_since)
            .map(|(expiry, working)| expiry.max(working));
        let since = since.filter(|since| *since < at && !world.banned.contains(name));
        self.outage = since.map(|since| Outage {
            since,
            confirmed_at: at,
            due_at: since
                + if self.dropped_at.values().any(|at| *at >= since) {
                    SILENT_NODE_LIMIT
                } else {
                    FINDING_LIMIT
                },
        });
    }
}

/// After a compromise, a node may be unable to authenticate any server until an operator gives it the new pin.
fn has_current_pin(node: &str, server: &str, world: &WorldState) -> bool {
    let both = world.agent_pins.get(node).zip(world.servers.get(server));
    both.is_some_and(|(pin, server)| {
        server.read(|state| {
            state
                .trust_domain_key()
                .is_some_and(|key| key.spki_sha256 == *pin)
        })
    })
}
