//! For invariants that no bug in `tests/bugs` violates, checks that they detect violations and
//! accept valid behaviour.

use std::path::Path;
use std::time::Duration;

use mintmark_consensus::{RaftRole, RaftStatus};
use mintmark_identity::validity::SVID_BACKDATE;
use mintmark_proto::mintmark::audit::v1::{Issuance, Leaf};
use mintmark_proto::mintmark::state::v1::{Authority, AuthorityKind, AuthorityState};
use mintmark_runtime::disk::{Disk as _, MODE_SECRET};
use mintmark_state::StatePosition;
use mintmark_tlog::{Frontier, leaf_hash};
use prost::Message as _;

use super::{Invariant, InvariantInput, suspended_operators_hear_nothing};
use crate::oracle::{
    AttestationAttempt, AttestationOutcome, EntrySeen, OperatorAnswer, OrderRecord,
};
use crate::server_views::{ServerView, ServerViews};
use crate::sim::agent::RACER_PREFIX;
use crate::sim::machine::SimMachine;
use crate::sim::operator::OperatorOrder;
use crate::sim::plan::scripts::Script;
use crate::sim::remote_operator::RoleTrial;
use crate::sim::role_changes::RoleChange;
use crate::sim::server::SINK_PATH;
use crate::sim::workload_secrets::SECRET_VALUE;
use crate::sim::world::SharedWorld;

const SERVER: &str = "server-1";
const OTHER: &str = "server-2";
const AGENT: &str = "agent-1";
const AGENT_ID: &str = "spiffe://sim.example/spire/agent/one";

/// A fixture that builds an invariant's input and returns its verdict.
struct Scene(SharedWorld);

impl Scene {
    fn new() -> Self {
        let world = SharedWorld::new();
        world.lock().oracle.audited_at = seconds(100);
        Self(world)
    }

    fn step(&self, property: &mut dyn Invariant, servers: &ServerViews) -> Result<(), String> {
        self.look(servers, |seen| property.after_step(seen))
    }

    fn end(&self, property: &mut dyn Invariant) -> Result<(), String> {
        self.look(&ServerViews::default(), |seen| property.at_end(seen))
    }

    fn look<T>(&self, servers: &ServerViews, look: impl FnOnce(InvariantInput<'_>) -> T) -> T {
        look(InvariantInput {
            at: Duration::ZERO,
            shape: &Script::Faults.plan(1).shape,
            servers,
            world: &self.0.lock(),
        })
    }

    /// The log, as this server gives it.
    fn logged(&self, server: &str, leaves: impl IntoIterator<Item = Leaf>) {
        let leaves = leaves.into_iter().enumerate().map(|(index, leaf)| {
            let index = index as u64;
            Leaf { index, ..leaf }.encode_to_vec()
        });
        let logs = &mut self.0.lock().oracle.leaves;
        logs.insert(server.to_owned(), leaves.collect());
    }

    /// Records an operator call that starts a second after the previous one and takes half a second.
    fn record_call(&self, order: OperatorOrder, answer: OperatorAnswer) {
        let asked = &mut self.0.lock().oracle.record_order;
        let invoked = seconds(asked.len() as u64);
        asked.push(OrderRecord {
            machine: SERVER.to_owned(),
            order,
            invoked,
            answered: Some((invoked + Duration::from_millis(500), answer)),
        });
    }
}

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn server(node_id: u64) -> ServerView {
    ServerView {
        life: 1,
        node_id,
        status: RaftStatus::default(),
        position: StatePosition::default(),
        audit_size: 0,
        audit_root: Frontier::default().root().to_vec(),
        released: 0,
        checkpoint: None,
        bundle_sequence: 0,
        snapshots_installed: 0,
        table_sizes: [0; 4],
        authorities: Vec::new(),
        servers: [].into(),
        server_left_at_ms: 0,
        agents: Vec::new(),
        command_time_ms: 0,
    }
}

/// Of three servers, this one leads, and another takes its log.
fn leader(node_id: u64, term: u64, last_log_index: u64) -> ServerView {
    let follower = node_id % 3 + 1;
    let status = RaftStatus {
        role: RaftRole::Leader,
        term,
        last_log_index: Some(last_log_index),
        voters: [1, 2, 3].into(),
        replicated_through: [(follower, Some(last_log_index))].into(),
        ..RaftStatus::default()
    };
    ServerView {
        status,
        ..server(node_id)
    }
}

fn accepted(action: &str, subject: &str) -> Leaf {
    Leaf {
        action: action.to_owned(),
        subject: subject.to_owned(),
        decision: "accepted".to_owned(),
        ..Leaf::default()
    }
}

/// Of an SVID that lives so long.
fn issued(lives: Duration) -> Leaf {
    Leaf {
        issuance: Some(Issuance {
            kind: "x509".to_owned(),
            authority_id: "a".to_owned(),
            not_after_ms: i64::try_from(lives.as_millis()).unwrap(),
            entry_id: "e".to_owned(),
            entry_revision: 1,
            ..Issuance::default()
        }),
        ..accepted("x509.issue", "spiffe://sim.example/a")
    }
}

fn authority(state: AuthorityState, lives: Duration) -> Authority {
    Authority {
        id: "a".to_owned(),
        kind: AuthorityKind::X509.into(),
        state: state.into(),
        not_after_ms: i64::try_from(lives.as_millis()).unwrap(),
        ..Authority::default()
    }
}

#[test]
fn a_leader_that_gives_way_to_a_smaller_id_is_noticed() {
    let scene = Scene::new();
    for (first, second, is_right) in [(2, 3, true), (3, 2, false)] {
        let mut property = super::one_leader_at_a_time::OneLeaderAtATime::default();
        for (node, is_right) in [(first, true), (second, is_right)] {
            let views = ServerViews::of([(SERVER, leader(node, 5, 1))]);
            assert_eq!(scene.step(&mut property, &views).is_ok(), is_right);
        }
    }
}

#[test]
fn a_leader_without_what_was_applied_is_noticed() {
    let scene = Scene::new();
    for (last_log_index, is_right) in [(10, true), (9, false)] {
        let mut property = super::leaders_have_what_is_applied::LeadersHaveWhatIsApplied::default();
        let mut before = leader(1, 3, 10);
        before.status.applied_log_index = Some(10);
        scene
            .step(&mut property, &ServerViews::of([(SERVER, before)]))
            .unwrap();
        let views = ServerViews::of([(OTHER, leader(2, 4, last_log_index))]);
        assert_eq!(scene.step(&mut property, &views).is_ok(), is_right);
    }
}

#[test]
fn one_id_of_two_servers_is_noticed() {
    let scene = Scene::new();
    for (other, is_right) in [(2, true), (1, false)] {
        let mut property = super::node_ids_are_fresh::NodeIdsAreFresh::default();
        let views = ServerViews::of([(SERVER, server(1)), (OTHER, server(other))]);
        assert_eq!(scene.step(&mut property, &views).is_ok(), is_right);
    }
}

#[test]
fn another_log_and_another_root_are_noticed() {
    let leaf = accepted("agent.ban", AGENT_ID);
    let mut tree = Frontier::default();
    tree.push(leaf_hash(&leaf.encode_to_vec()));
    let has = |root: &[u8]| {
        let view = ServerView {
            audit_size: 1,
            audit_root: root.to_vec(),
            ..server(1)
        };
        ServerViews::of([(SERVER, view)])
    };
    let right = has(&tree.root());
    let scene = Scene::new();
    scene.logged(SERVER, [leaf.clone()]);
    scene.logged(OTHER, [leaf]);
    let mut property = super::audit_log_is_one::AuditLogIsOne::default();
    scene.step(&mut property, &right).unwrap();
    scene.end(&mut property).unwrap();
    scene.step(&mut property, &has(&[0; 32])).unwrap_err();

    let mut property = super::audit_log_is_one::AuditLogIsOne::default();
    scene.step(&mut property, &has(&[0; 32])).unwrap();
    scene.end(&mut property).unwrap_err();

    scene.logged(OTHER, [accepted("agent.ban", "another")]);
    let mut property = super::audit_log_is_one::AuditLogIsOne::default();
    scene.step(&mut property, &right).unwrap();
    scene.end(&mut property).unwrap_err();
}

#[test]
fn a_change_without_a_leaf_is_noticed() {
    let scene = Scene::new();
    let agent = AGENT_ID.to_owned();
    scene.record_call(OperatorOrder::Ban { agent }, OperatorAnswer::Done);
    let property = &mut super::changes_are_in_the_log::ChangesAreInTheLog;
    scene.logged(SERVER, [accepted("agent.ban", AGENT_ID)]);
    scene.end(property).unwrap();
    scene.logged(SERVER, [accepted("agent.ban", "another")]);
    scene.end(property).unwrap_err();
}

#[test]
fn a_secret_that_is_given_more_often_than_logged_is_noticed() {
    let scene = Scene::new();
    let property = &mut super::released_secrets_are_in_the_log::ReleasedSecretsAreInTheLog;
    let give = || {
        let value = SECRET_VALUE.to_vec();
        scene.0.lock().oracle.record_secret(seconds(1), "db", value);
    };
    let leaf = || accepted("secret.release", "secret/db");
    give();
    scene.end(property).unwrap_err();
    scene.logged(SERVER, [leaf()]);
    scene.end(property).unwrap();
    give();
    scene.end(property).unwrap_err();
    scene.logged(SERVER, [leaf(), leaf()]);
    scene.end(property).unwrap();
}

#[test]
fn an_svid_that_lives_longer_than_its_entry_says_is_noticed() {
    let scene = Scene::new();
    let entry = EntrySeen {
        id: "e".to_owned(),
        revision: 1,
        ttl_seconds: 10,
    };
    let key = "e".to_owned();
    scene.record_call(
        OperatorOrder::ReadEntry { key },
        OperatorAnswer::Entry(entry),
    );
    let property = &mut super::svids_live_as_entries_say::SvidsLiveAsEntriesSay;
    scene.logged(SERVER, [issued(SVID_BACKDATE + seconds(10))]);
    scene.end(property).unwrap();
    scene.logged(SERVER, [issued(SVID_BACKDATE + seconds(12))]);
    scene.end(property).unwrap_err();
}

#[test]
fn an_svid_that_outlives_its_authority_is_noticed() {
    let scene = Scene::new();
    let view = ServerView {
        authorities: vec![authority(AuthorityState::Active, seconds(20))],
        ..server(1)
    };
    let mut property = super::svids_end_with_their_authority::SvidsEndWithTheirAuthority::default();
    scene
        .step(&mut property, &ServerViews::of([(SERVER, view)]))
        .unwrap();
    scene.logged(SERVER, [issued(seconds(20))]);
    scene.end(&mut property).unwrap();
    scene.logged(SERVER, [issued(seconds(21))]);
    scene.end(&mut property).unwrap_err();
}

#[test]
fn an_authority_that_leaves_before_its_last_svid_is_noticed() {
    let scene = Scene::new();
    let view = ServerView {
        authorities: vec![authority(AuthorityState::Retired, seconds(60))],
        bundle_sequence: 2,
        command_time_ms: 30_000,
        ..server(1)
    };
    let mut property = super::bundles_keep_live_authorities::BundlesKeepLiveAuthorities::default();
    scene
        .step(&mut property, &ServerViews::of([(SERVER, view)]))
        .unwrap();
    scene.logged(SERVER, [issued(seconds(30))]);
    scene.end(&mut property).unwrap();
    scene.logged(SERVER, [issued(seconds(31))]);
    scene.end(&mut property).unwrap_err();
}

#[test]
fn a_token_that_lets_in_two_keys_is_noticed() {
    for (second, is_right) in [
        (AttestationOutcome::TokenUsed, true),
        (AttestationOutcome::Admitted, false),
    ] {
        let scene = Scene::new();
        let racers = [1, 2].map(|n| format!("{RACER_PREFIX}{n}"));
        scene.record_call(
            OperatorOrder::RacersToken(racers.to_vec()),
            OperatorAnswer::Done,
        );
        let attempts = racers
            .into_iter()
            .zip([AttestationOutcome::Admitted, second]);
        let attempts = attempts
            .zip([2, 4])
            .map(|((machine, outcome), at)| AttestationAttempt {
                machine,
                invoked: seconds(at),
                answered: Some((seconds(at + 1), outcome)),
            });
        scene.0.lock().oracle.attempts.extend(attempts);
        let property = &mut super::token_calls_are_linearizable::TokenCallsAreLinearizable;
        assert_eq!(scene.end(property).is_ok(), is_right);
    }
}

#[test]
fn an_agent_that_is_not_banned_any_more_is_noticed() {
    for banned in [true, false] {
        let scene = Scene::new();
        let agent = AGENT_ID.to_owned();
        let known = (AGENT.to_owned(), agent.clone());
        scene.0.lock().agent_ids.extend([known]);
        scene.record_call(
            OperatorOrder::AgentToken(AGENT.to_owned()),
            OperatorAnswer::Done,
        );
        let ban = OperatorOrder::Ban {
            agent: agent.clone(),
        };
        scene.record_call(ban, OperatorAnswer::Done);
        scene.record_call(
            OperatorOrder::ReadAgent { agent },
            OperatorAnswer::Agent { banned },
        );
        let property = &mut super::agent_calls_are_linearizable::AgentCallsAreLinearizable;
        assert_eq!(scene.end(property).is_ok(), banned);
    }
}

#[test]
fn an_authority_that_goes_back_is_noticed() {
    use AuthorityState::{Active, Published};
    for (states, is_right) in [([Published, Active], true), ([Active, Published], false)] {
        let scene = Scene::new();
        for state in states {
            let all = vec![authority(state, seconds(60))];
            scene.record_call(
                OperatorOrder::ReadAuthorities,
                OperatorAnswer::Authorities(all),
            );
        }
        let property = &mut super::authority_calls_are_linearizable::AuthorityCallsAreLinearizable;
        assert_eq!(scene.end(property).is_ok(), is_right);
    }
}

#[test]
fn a_copy_that_lacks_a_leaf_is_noticed() {
    let scene = Scene::new();
    let machine = SimMachine::new(SERVER, 1, scene.0.time.clone());
    let known = (SERVER.to_owned(), machine.clone());
    scene.0.lock().machines.extend([known]);
    let leaf = accepted("agent.ban", AGENT_ID);
    scene.logged(SERVER, [leaf.clone(), leaf]);
    for (copied, is_right) in [([0, 1], true), ([0, 2], false), ([0, 0], false)] {
        let lines = copied.map(|index| format!("{{\"index\":{index}}}\n"));
        let copy = lines.concat();
        let written =
            machine
                .disk()
                .write_atomic(Path::new(SINK_PATH), copy.as_bytes(), MODE_SECRET);
        written.unwrap();
        let property = &mut super::sinks_miss_nothing::SinksMissNothing::default();
        assert_eq!(scene.end(property).is_ok(), is_right, "{copied:?}");
    }
}

#[test]
fn an_evicted_agent_that_gets_something_or_stops_issuing_is_noticed() {
    let property = &mut super::evicted_agents_get_nothing::EvictedAgentsGetNothing;
    let log = |last: &[&str]| {
        let scene = Scene::new();
        let actions = ["agent.attest", "agent.evict"].iter().chain(last);
        scene.logged(SERVER, actions.map(|action| accepted(action, AGENT_ID)));
        scene
    };
    assert_eq!(log(&[]).end(property), Ok(()));
    assert_eq!(log(&["agent.attest", "agent.resume"]).end(property), Ok(()));
    for action in ["agent.resume", "agent.adopt", "cluster.hold"] {
        assert!(log(&[action]).end(property).is_err(), "{action}");
    }
}

#[test]
fn a_suspended_operator_who_is_answered_or_reads_on_is_noticed() {
    let suspended = |answer_after: u64, heard: Option<u64>| {
        let scene = Scene::new();
        let who = SERVER.to_owned();
        let suspend = OperatorOrder::Rule(RoleChange::Suspend { who });
        scene.record_call(suspend, OperatorAnswer::Done);
        for _ in 1..answer_after {
            scene.record_call(list(), OperatorAnswer::Refused(String::new()));
        }
        scene.record_call(list(), OperatorAnswer::Listed(Vec::new()));
        let key = ("ab".to_owned(), "secret".to_owned());
        let heard = heard.into_iter().collect();
        {
            let mut world = scene.0.lock();
            world.api_keys.insert(SERVER.to_owned(), key);
            world.oracle.heard_leaves.insert(SERVER.to_owned(), heard);
        }
        let suspension = accepted("operator.suspend", "operator/ab");
        let after = accepted("entry.create", "web");
        let leaves = [accepted("entry.create", "db"), suspension, after];
        let numbered = (0..)
            .zip(leaves)
            .map(|(index, leaf)| Leaf { index, ..leaf });
        scene.logged(SERVER, numbered);
        scene.end(&mut suspended_operators_hear_nothing::SuspendedOperatorsHearNothing)
    };
    assert_eq!(suspended(1, Some(1)), Ok(()), "within a second");
    assert!(suspended(2, None).is_err());
    assert!(suspended(1, Some(2)).is_err());
}

fn list() -> OperatorOrder {
    OperatorOrder::Try {
        server: OTHER.to_owned(),
        trial: RoleTrial::List { is_fresh: false },
    }
}
