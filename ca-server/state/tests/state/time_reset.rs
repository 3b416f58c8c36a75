//! A new epoch sets cluster time back, without reviving anything and without leaving future times behind.

use std::collections::BTreeSet;

use mintmark_proto::mintmark::raft::v1::activate_authority::Ground;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{
    Actor, AppendAuthorities, BeginEpoch, PruneExpired, RecordResume, Refusal, RemoveServer,
    RevokeAuthority,
};
use mintmark_proto::mintmark::state::v1::{
    Authority, AuthorityKind, AuthorityState, Grant, Role, Snapshot,
};
use mintmark_state::State;
use mintmark_state::testing::*;
use prost::Message as _;

const AGENT: &str = "/spire/agent/test/a";
const YEAR: i64 = 365 * 24 * HOUR;

/// Runs a year ahead, which prunes everything that expires.
pub fn jump_ahead(cluster: &mut TestCluster) {
    cluster.sleep(YEAR);
    cluster.accept(server_actor(1), Body::PruneExpired(PruneExpired {}));
}

/// A recovery gives the server a new ID.
pub fn current_server(cluster: &TestCluster) -> Actor {
    server_actor(cluster.state.servers().next().unwrap().node_id)
}

fn cold_start(cluster: &mut TestCluster, id: &str) {
    for body in [
        cluster.prepare(id, AuthorityKind::X509, 5),
        activate(id, Ground::ColdStart),
    ] {
        cluster.accept(current_server(cluster), body);
    }
}

fn recovery(cluster: &TestCluster) -> BeginEpoch {
    let epoch = next_epoch(&cluster.state);
    BeginEpoch {
        only_server: Some(server(cluster.state.first_server_id(epoch.epoch), "one")),
        reset_time_ms: Some(cluster.now),
        ..epoch
    }
}

/// Corrects the clock after [`jump_ahead`], and recovers.
pub fn reset_time(cluster: &mut TestCluster) {
    cluster.sleep(MINUTE - YEAR);
    let applied = cluster.accept(local_actor(), Body::BeginEpoch(recovery(cluster)));
    assert!(
        leaves(&applied)
            .iter()
            .all(|leaf| leaf.time_ms == cluster.now)
    );
    assert_eq!(cluster.state.last_command_time(), cluster.timestamp());
    assert!(State::decode(&cluster.state.encode()).unwrap() == cluster.state);
}

#[test]
fn future_authorities_are_revoked_and_agents_resume_under_a_new_one() {
    let mut cluster = TestCluster::with_governance();
    jump_ahead(&mut cluster);
    cluster.start_authority("future", AuthorityKind::X509, 2);
    reset_time(&mut cluster);
    assert_eq!(
        cluster.state.authority("future").unwrap().state(),
        AuthorityState::Revoked
    );
    let unknown = Authority {
        not_before_ms: cluster.now + HOUR,
        ..cluster.authority("lost", AuthorityKind::X509, 4)
    };
    assert_eq!(
        cluster
            .state
            .lost_authorities(&[unknown], cluster.timestamp()),
        []
    );

    cold_start(&mut cluster, "x1");
    assert_eq!(
        cluster.state.authority("x1").unwrap().prepared_at_ms,
        cluster.now
    );
    let key = format!("{AGENT} key");
    let resume = RecordResume {
        agent_id: spiffe_id_text(AGENT),
        key_spki_sha256: sha256_of_text(&key),
        ..RecordResume::default()
    };
    cluster.accept(unidentified_actor(), Body::RecordResume(resume));
    let mut intent = cluster.agent_intent(AGENT, &[], &key);
    intent.authority_id = "x1".into();
    assert_eq!(
        cluster.issue_by(current_server(&cluster), intent).refusal(),
        Refusal::Unspecified
    );
}

#[test]
fn only_the_validity_of_signatures_remains_in_the_future() {
    let mut cluster = TestCluster::with_governance();
    jump_ahead(&mut cluster);
    cluster.start_authority("future", AuthorityKind::X509, 2);
    cluster.accept(
        unidentified_actor(),
        Body::AttestNode(cluster.attest(AGENT, &[], "key")),
    );
    let mut intent = cluster.agent_intent(AGENT, &[], "key");
    intent.authority_id = "future".into();
    assert_eq!(cluster.issue(intent).refusal(), Refusal::Unspecified);
    let temporary = Grant {
        until_ms: cluster.now + HOUR,
        ..grant(1, &["group:b"], Role::Auditor, "/")
    };
    cluster.accept(local_actor(), put_grant(temporary));
    cluster.accept(unidentified_actor(), cluster.sign_in(1, &["group:b"]));
    cluster.accept(local_actor(), connect_cluster("east", &["/east"]));
    reset_time(&mut cluster);

    let mut snapshot = Snapshot::decode(&*cluster.state.encode()).unwrap();
    assert_eq!(snapshot.grants[1].until_ms, cluster.now + HOUR);
    // The record of the reset itself has the old time.
    snapshot
        .audit_storage
        .as_mut()
        .unwrap()
        .clock_resets
        .clear();
    let text = format!("{snapshot:#?}");
    let future = text.lines().filter_map(|line| {
        let (field, value) = line.trim().split_once("_ms: ")?;
        let time: i64 = value.trim_end_matches(',').parse().ok()?;
        (time > cluster.now + CA_TTL).then_some(field)
    });
    assert_eq!(
        BTreeSet::from_iter(future),
        ["last_svid_not_after", "not_after", "not_before"].into()
    );
}

#[test]
fn a_compromise_under_the_wrong_clock_covers_the_same_keys_afterwards() {
    let mut cluster = TestCluster::with_governance();
    jump_ahead(&mut cluster);
    cluster.start_authority("stolen", AuthorityKind::X509, 2);
    cluster.accept(
        local_actor(),
        Body::RemoveServer(RemoveServer {
            node_id: 0,
            compromised: true,
        }),
    );
    cluster.sleep(1);
    cluster.start_authority("later", AuthorityKind::Jwt, 3);
    reset_time(&mut cluster);
    cold_start(&mut cluster, "x1");
    let state = &cluster.state;
    let is_compromised = |id| state.is_authority_compromised(state.authority(id).unwrap());
    assert_eq!(
        ["x0", "stolen", "later", "x1"].map(is_compromised),
        [true, true, false, false]
    );
}

#[test]
fn suspensions_and_revoked_authorities_survive_pruning_under_the_wrong_clock() {
    let mut cluster = TestCluster::with_governance();
    cluster.accept(unidentified_actor(), cluster.sign_in(1, &["group:admins"]));
    cluster.accept(local_actor(), set_suspended(1, true));
    let revoked = cluster.authority("foreign", AuthorityKind::X509, 7);
    let append = Body::AppendAuthorities(AppendAuthorities {
        authorities: vec![revoked.clone()],
    });
    cluster.accept(local_actor(), append.clone());
    let authority_id = revoked.id.clone();
    cluster.accept(
        local_actor(),
        Body::RevokeAuthority(RevokeAuthority { authority_id }),
    );
    jump_ahead(&mut cluster);
    reset_time(&mut cluster);

    cluster.accept(local_actor(), append);
    assert_eq!(cluster.state.foreign_authorities().count(), 0);
    assert!(!cluster.state.may_readmit_authority(&revoked));
    assert!(cluster.state.operators().next().unwrap().suspended);
}

#[test]
fn a_refused_epoch_leaves_the_time_alone() {
    let mut cluster = TestCluster::with_governance();
    jump_ahead(&mut cluster);
    let future = cluster.timestamp();
    cluster.sleep(-YEAR);
    for body in [
        BeginEpoch {
            only_server: None,
            ..recovery(&cluster)
        },
        BeginEpoch {
            ground: String::new(),
            ..recovery(&cluster)
        },
        BeginEpoch {
            reset_time_ms: Some(future.unix_millis()),
            ..recovery(&cluster)
        },
    ] {
        cluster.refuse(local_actor(), Body::BeginEpoch(body), Refusal::Invalid);
        assert_eq!(cluster.state.last_command_time(), future);
    }
}

#[test]
fn readers_of_the_log_learn_of_the_reset_and_of_every_restore() {
    let mut cluster = TestCluster::with_governance();
    let vkey = cluster.state.log_verifier().unwrap().to_string();
    jump_ahead(&mut cluster);
    let (first, future) = (cluster.state.audit_size(), cluster.now);
    reset_time(&mut cluster);
    let reset = cluster.state.audit_storage().clock_resets[0];
    assert_eq!(
        (reset.first, reset.from_ms, reset.to_ms),
        (first, future, cluster.now)
    );

    cluster.sleep(HOUR);
    let restore = BeginEpoch {
        reset_time_ms: None,
        ..recovery(&cluster)
    };
    cluster.accept(local_actor(), Body::BeginEpoch(restore));
    let gaps = cluster.state.restore_gaps();
    let periods = Vec::from_iter(gaps.iter().map(|gap| gap.since_ms..gap.until_ms));
    assert_eq!(periods, [0..reset.to_ms, reset.to_ms..cluster.now]);
    assert_eq!(gaps[0].vkey, vkey);

    // Skipping the number of an unknown epoch also loses that epoch's own gap.
    cluster.accept(local_actor(), Body::BeginEpoch(next_epoch(&cluster.state)));
    let gaps = cluster.state.restore_gaps();
    assert_eq!((gaps.len(), gaps[1].since_ms), (2, 0));
}
