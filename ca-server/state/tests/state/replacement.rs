//! Authorities that an operator has replaced, and the data key that a server took with it.

use std::time::Duration;

use mintmark_proto::mintmark::raft::v1::activate_authority::Ground;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::control_replacement::Order;
use mintmark_proto::mintmark::raft::v1::{
    AcknowledgeBundle, AdmitServer, ControlReplacement, DropDataKeys, ForgetServer, RaiseFormat,
    Refusal, RemoveServer, ReplaceAuthorities, ReplaceDataKey, ResealVaultRecords, RevokeAuthority,
    TaintAuthority, WrapDataKey, acknowledge_bundle::Acknowledgement,
};
use mintmark_proto::mintmark::state::v1::{AuthorityKind, AuthorityState, WrappedDataKey};
use mintmark_queries::replacement_progress::{
    AuthorityKindProgress, ReplacementPhase, replacement_progress,
};
use mintmark_queries::rotation::{RotationStep, due_steps};
use mintmark_state::testing::*;
use mintmark_state::{DataKeyStep, FORMAT_AUTHORITY_REPLACEMENT, State};

const AGENT: &str = "/spire/agent/test/a";
const X509: AuthorityKind = AuthorityKind::X509;
const JWT: AuthorityKind = AuthorityKind::Jwt;
const SECOND: i64 = 1_000;

fn raised() -> TestCluster {
    let mut cluster = TestCluster::with_authorities();
    let format = FORMAT_AUTHORITY_REPLACEMENT;
    cluster.accept(server_actor(1), Body::RaiseFormat(RaiseFormat { format }));
    cluster
}

fn replace(kinds: &[AuthorityKind], keep_old: bool) -> Body {
    Body::ReplaceAuthorities(ReplaceAuthorities {
        kinds: kinds.iter().map(|kind| (*kind).into()).collect(),
        keep_old,
        deadline_seconds: 0,
    })
}

fn control(order: Order) -> Body {
    Body::ControlReplacement(ControlReplacement {
        order: order.into(),
    })
}

fn due(cluster: &TestCluster) -> Vec<RotationStep> {
    due_steps(&cluster.state, 1, cluster.timestamp())
}

/// The acknowledgement of an agent that no longer holds any SVID from an authority tainted so far.
pub fn replaced_everything(cluster: &TestCluster, path: &str) -> Body {
    let item = Acknowledgement {
        agent_id: spiffe_id_text(path),
        sequence: cluster.state.bundle_sequence(),
        streams: true,
        replaced_sequence: cluster.state.position().to_sequence_number(),
        ..Acknowledgement::default()
    };
    Body::AcknowledgeBundle(AcknowledgeBundle {
        acknowledgements: vec![item],
    })
}

/// Carries a step out, as the rotation job does. `n` picks the material of a new authority.
pub fn take(cluster: &mut TestCluster, step: &RotationStep, n: usize) {
    let body = match step {
        RotationStep::Prepare { kind, .. } => {
            let name = format!("new{n}");
            let prepare = cluster.prepare(&name, *kind, n);
            cluster.accept(server_actor(1), prepare);
            prove_authority(&name, 1)
        }
        RotationStep::Publish { id } => publish_authority(id),
        RotationStep::Activate { id, ground } => activate(id, *ground),
        RotationStep::Taint { id } => taint_with_spread(id, spread_seconds(cluster, id, None)),
        RotationStep::Revoke { id } => Body::RevokeAuthority(RevokeAuthority {
            authority_id: id.clone(),
        }),
        other => panic!("{other:?} is not expected"),
    };
    cluster.accept(server_actor(1), body);
}

pub fn progress_of(cluster: &TestCluster) -> Vec<AuthorityKindProgress> {
    let replacement = cluster.state.replacement().unwrap();
    replacement_progress(&cluster.state, replacement, false, cluster.timestamp())
}

fn phase(cluster: &TestCluster, kind: AuthorityKind) -> ReplacementPhase {
    let parts = progress_of(cluster);
    parts.iter().find(|part| part.kind == kind).unwrap().phase
}

fn spread_seconds(cluster: &TestCluster, id: &str, quota: Option<f64>) -> u64 {
    let authority = cluster.state.authority(id).unwrap();
    mintmark_queries::renewal_pace::renewal_spread(
        &cluster.state,
        authority,
        quota,
        cluster.timestamp(),
    )
    .as_secs()
}

fn taint_with_spread(id: &str, spread_seconds: u64) -> Body {
    Body::TaintAuthority(TaintAuthority {
        authority_id: id.into(),
        spread_seconds,
    })
}

#[test]
fn an_authority_is_revoked_only_when_nobody_holds_anything_that_it_signed() {
    let mut cluster = raised();
    assert_eq!(due(&cluster), []);
    cluster.accept(local_actor(), replace(&[X509], false));
    assert_eq!(phase(&cluster, X509), ReplacementPhase::Prepare);
    for _ in 0..2 {
        let step = due(&cluster).remove(0);
        take(&mut cluster, &step, 2);
    }
    assert_eq!(phase(&cluster, X509), ReplacementPhase::Activate);
    assert_eq!(
        due(&cluster),
        [],
        "the agent does not know the new authority yet"
    );
    let sequence = cluster.state.bundle_sequence();
    cluster.accept(server_actor(1), acknowledge(AGENT, sequence));
    let activate = RotationStep::Activate {
        id: "new2".into(),
        ground: Ground::Acknowledged,
    };
    assert_eq!(due(&cluster), std::slice::from_ref(&activate));
    take(&mut cluster, &activate, 0);
    let parts = progress_of(&cluster);
    assert_eq!(
        (parts[0].agents_total, parts[0].agents_done),
        (1, 0),
        "no agent has replaced anything before the taint"
    );

    let taint = RotationStep::Taint { id: "x0".into() };
    assert_eq!(due(&cluster), std::slice::from_ref(&taint));
    take(&mut cluster, &taint, 0);
    assert_eq!(phase(&cluster, X509), ReplacementPhase::Taint);
    cluster.sleep(20 * SECOND);
    let parts = progress_of(&cluster);
    assert_eq!(parts[0].waiting_for, [spiffe_id_text(AGENT)]);
    assert_eq!((parts[0].agents_total, parts[0].agents_done), (1, 0));
    assert_eq!(due(&cluster), [], "the agent still has an SVID of x0");

    let said = replaced_everything(&cluster, AGENT);
    cluster.accept(server_actor(1), said);
    let revoke = RotationStep::Revoke { id: "x0".into() };
    assert_eq!(due(&cluster), std::slice::from_ref(&revoke));
    take(&mut cluster, &revoke, 0);
    assert_eq!(due(&cluster), []);
    assert!(cluster.state.running_replacement().is_none());
    assert_eq!(phase(&cluster, X509), ReplacementPhase::Done);
    let old = cluster.state.authority("x0").unwrap();
    assert_eq!(old.state(), AuthorityState::Revoked);
    let jwt = cluster.state.active_authority(JWT).unwrap();
    assert_eq!(jwt.id, "j0", "the other kind goes on");
    let restored = State::decode(&cluster.state.encode()).unwrap();
    assert!(restored == cluster.state);
}

/// Until `x0` is tainted and `new2` signs.
fn tainted() -> TestCluster {
    let mut cluster = raised();
    cluster.accept(local_actor(), replace(&[X509], false));
    for _ in 0..2 {
        let step = due(&cluster).remove(0);
        take(&mut cluster, &step, 2);
    }
    let sequence = cluster.state.bundle_sequence();
    cluster.accept(server_actor(1), acknowledge(AGENT, sequence));
    for _ in 0..2 {
        let step = due(&cluster).remove(0);
        take(&mut cluster, &step, 0);
    }
    cluster
}

#[test]
fn an_agent_that_is_gone_holds_nothing_up_for_longer_than_its_svid_lives() {
    let mut cluster = tainted();
    cluster.sleep(20 * SECOND);
    assert_eq!(due(&cluster), []);
    let expected = progress_of(&cluster)[0].expected_completion;
    let ends = cluster.node(AGENT).svid_not_after_ms;
    assert!(expected.unix_millis() <= ends, "{expected}");
    cluster.now = ends + 1;
    assert!(
        matches!(&due(&cluster)[..], [RotationStep::Revoke { id } | RotationStep::Retire { id }] if id == "x0")
    );
}

#[test]
fn workloads_have_time_to_take_over_what_they_are_sent() {
    let mut cluster = tainted();
    let said = replaced_everything(&cluster, AGENT);
    cluster.accept(server_actor(1), said);
    assert_eq!(due(&cluster), []);
    cluster.sleep(14 * SECOND);
    assert_eq!(due(&cluster), []);
    cluster.sleep(2 * SECOND);
    assert_eq!(due(&cluster), [RotationStep::Revoke { id: "x0".into() }]);
}

#[test]
fn what_an_agent_said_before_a_taint_does_not_count_for_it() {
    let mut cluster = raised();
    let early = replaced_everything(&cluster, AGENT);
    cluster.accept(server_actor(1), early);
    let taint = TaintAuthority {
        authority_id: "x0".into(),
        spread_seconds: 0,
    };
    cluster.accept(local_actor(), Body::TaintAuthority(taint));
    let holds = |cluster: &TestCluster| {
        let old = cluster.state.authority("x0").unwrap();
        let mut agents = cluster
            .state
            .agents_with_svids_signed_by(old, cluster.timestamp());
        agents.next().is_some()
    };
    assert!(holds(&cluster));
    let late = replaced_everything(&cluster, AGENT);
    cluster.accept(server_actor(1), late);
    assert!(!holds(&cluster));
}

#[test]
fn old_authorities_that_are_kept_are_neither_tainted_nor_revoked() {
    let mut cluster = raised();
    cluster.accept(local_actor(), replace(&[X509], true));
    for _ in 0..2 {
        let step = due(&cluster).remove(0);
        take(&mut cluster, &step, 2);
    }
    let sequence = cluster.state.bundle_sequence();
    cluster.accept(server_actor(1), acknowledge(AGENT, sequence));
    let step = due(&cluster).remove(0);
    take(&mut cluster, &step, 0);
    assert!(cluster.state.running_replacement().is_none());
    assert_eq!(due(&cluster), []);
    let old = cluster.state.authority("x0").unwrap();
    assert_eq!((old.state(), old.tainted), (AuthorityState::Old, false));
}

#[test]
fn a_paused_replacement_takes_no_step_and_an_aborted_one_leaves_the_old_authority() {
    let mut cluster = raised();
    cluster.refuse(local_actor(), control(Order::Abort), Refusal::NoReplacement);
    cluster.accept(local_actor(), replace(&[X509, JWT], false));
    cluster.refuse(
        local_actor(),
        replace(&[X509], false),
        Refusal::ReplacementRuns,
    );
    assert_eq!(
        due(&cluster).len(),
        2,
        "the kinds do not wait for each other"
    );
    cluster.accept(local_actor(), control(Order::Pause));
    assert_eq!(due(&cluster), []);
    cluster.accept(local_actor(), control(Order::Continue));
    assert_eq!(due(&cluster).len(), 2);
    cluster.accept(local_actor(), control(Order::Abort));
    assert_eq!(due(&cluster), []);
    assert_eq!(cluster.state.active_authority(X509).unwrap().id, "x0");
    cluster.refuse(local_actor(), control(Order::Abort), Refusal::NoReplacement);
    cluster.accept(local_actor(), replace(&[JWT], false));
}

#[test]
fn the_format_before_knows_nothing_of_it() {
    let mut cluster = TestCluster::with_authorities();
    let refused = cluster.refuse(local_actor(), replace(&[X509], false), Refusal::Format);
    assert!(refused.detail.contains("format 3"), "{}", refused.detail);
    let taint = TaintAuthority {
        authority_id: "x0".into(),
        spread_seconds: 0,
    };
    cluster.accept(local_actor(), Body::TaintAuthority(taint));
    let tainted = cluster.state.authority("x0").unwrap();
    assert_eq!((tainted.tainted_sequence, tainted.tainted_at_ms), (0, 0));
}

#[test]
fn a_large_fleet_or_a_small_server_has_longer_to_replace_its_svids() {
    let mut cluster = raised();
    assert_eq!(spread_seconds(&cluster, "x0", None), 10);
    for _ in 0..50 {
        let intents: Vec<_> = (0..100).map(|_| cluster.mint_intent("/many")).collect();
        cluster.accept(local_actor(), issue_batch(intents));
    }
    for (quota, seconds) in [
        (None, 33),
        (Some(2.0), 33),
        (Some(0.125), 100),
        (Some(0.001), 1800),
    ] {
        assert_eq!(spread_seconds(&cluster, "x0", quota), seconds, "{quota:?}");
    }
    // A manual taint records no spread.
    cluster.accept(server_actor(1), taint_with_spread("x0", 0));
    let old = cluster.state.authority("x0").unwrap();
    let revocable = mintmark_queries::rotation::revocable_from(&cluster.state, old);
    assert_eq!(revocable.unix_millis() - old.tainted_at_ms, 38_000);
}

#[test]
fn the_revocation_and_its_forecast_follow_the_renewals_and_not_the_spread() {
    let mut cluster = raised();
    cluster.accept(local_actor(), replace(&[X509], false));
    for _ in 0..3 {
        let step = due(&cluster).remove(0);
        take(&mut cluster, &step, 2);
        let sequence = cluster.state.bundle_sequence();
        cluster.accept(server_actor(1), acknowledge(AGENT, sequence));
    }
    cluster.accept(server_actor(1), taint_with_spread("x0", 100));
    cluster.sleep(20 * SECOND);
    assert_eq!(due(&cluster), []);
    let report = replaced_everything(&cluster, AGENT);
    cluster.accept(server_actor(1), report);
    let (revoke, now) = (due(&cluster).remove(0), cluster.timestamp());
    assert_eq!(revoke, RotationStep::Revoke { id: "x0".into() });
    let grace = Duration::from_secs(5);
    assert_eq!(revoke.delay(&cluster.state, now), grace);
    assert_eq!(
        progress_of(&cluster)[0].expected_completion.since(now),
        grace
    );
}

fn wrapped(node_id: u64, version: u32) -> WrappedDataKey {
    WrappedDataKey {
        node_id,
        version,
        wrapped: vec![7; 40],
    }
}

/// Three servers with the data key, of which the third has been removed.
fn without_the_third() -> TestCluster {
    let mut cluster = raised();
    let key = Some(wrapped(1, 1));
    cluster.accept(server_actor(1), Body::WrapDataKey(WrapDataKey { key }));
    for name in ["two", "three"] {
        let admit = AdmitServer {
            server: Some(server(0, name)),
            wrapped_data_key: Some(wrapped(0, 1)),
            ..AdmitServer::default()
        };
        cluster.accept(local_actor(), Body::AdmitServer(admit));
    }
    assert_eq!(due_for_data_key(&cluster), None);
    let node_id = 3;
    cluster.accept(
        local_actor(),
        Body::RemoveServer(RemoveServer {
            node_id,
            ..RemoveServer::default()
        }),
    );
    assert_eq!(due_for_data_key(&cluster), None, "its vote still counts");
    cluster.accept(
        server_actor(1),
        Body::ForgetServer(ForgetServer { node_id }),
    );
    cluster
}

fn due_for_data_key(cluster: &TestCluster) -> Option<DataKeyStep> {
    due(cluster).into_iter().find_map(|step| match step {
        RotationStep::DataKey(step) => Some(step),
        _ => None,
    })
}

#[test]
fn a_server_that_left_costs_the_vault_its_data_key_and_nobody_a_record() {
    let mut cluster = without_the_third();
    assert!(cluster.state.may_data_key_be_exposed());
    // The next authorities wait for it: the log would keep their keys as the removed server could open them.
    assert_eq!(
        due(&cluster),
        [RotationStep::DataKey(DataKeyStep::ReplaceKey)]
    );
    let rekey = |nodes: &[u64], version| {
        let keys = nodes.iter().map(|node| wrapped(*node, version)).collect();
        Body::ReplaceDataKey(ReplaceDataKey { keys })
    };
    cluster.refuse(server_actor(1), rekey(&[1], 2), Refusal::Stale);
    cluster.refuse(server_actor(1), rekey(&[1, 2], 3), Refusal::Stale);
    cluster.accept(server_actor(1), rekey(&[1, 2], 2));
    assert!(!cluster.state.may_data_key_be_exposed());
    let prepares = |step: &RotationStep| matches!(step, RotationStep::Prepare { .. });
    assert_eq!(
        due(&cluster).iter().filter(|step| prepares(step)).count(),
        2
    );

    // Both data keys are there until every record is sealed under the new one.
    let drop = || Body::DropDataKeys(DropDataKeys { before_version: 2 });
    cluster.refuse(server_actor(1), drop(), Refusal::Conflict);
    cluster.refuse(server_actor(1), rekey(&[1, 2], 3), Refusal::Conflict);
    let Some(DataKeyStep::ResealRecords { names }) = due_for_data_key(&cluster) else {
        panic!("{:?}", due_for_data_key(&cluster));
    };
    assert_eq!(names, ["authority/j0", "authority/x0", "log"]);
    let mut records: Vec<_> = names.iter().map(|name| record(name, 2)).collect();
    records.push(record("retired meanwhile", 2));
    let reseal = ResealVaultRecords { records };
    cluster.accept(server_actor(1), Body::ResealVaultRecords(reseal));
    assert!(cluster.state.vault_record("retired meanwhile").is_none());
    assert_eq!(
        due_for_data_key(&cluster),
        Some(DataKeyStep::DropOldVersions { before_version: 2 })
    );
    cluster.accept(server_actor(1), drop());
    assert_eq!(due_for_data_key(&cluster), None);
    for node in [1, 2] {
        let versions = cluster.state.wrapped_data_keys(node).map(|key| key.version);
        assert_eq!(versions.collect::<Vec<_>>(), [2]);
    }
    // A late record that was sealed with a dropped data key could not be decrypted.
    let mut late = cluster.prepare("late", X509, 3);
    if let Body::PrepareAuthority(prepare) = &mut late {
        prepare.key = Some(record("authority/late", 1));
    }
    cluster.refuse(server_actor(1), late, Refusal::Stale);
    let restored = State::decode(&cluster.state.encode()).unwrap();
    assert!(restored == cluster.state);
}

#[test]
fn a_server_that_joins_while_the_data_key_is_replaced_gets_the_new_one() {
    let mut cluster = without_the_third();
    let keys = vec![wrapped(1, 2), wrapped(2, 2)];
    cluster.accept(
        server_actor(1),
        Body::ReplaceDataKey(ReplaceDataKey { keys }),
    );
    let admit = AdmitServer {
        server: Some(server(0, "four")),
        wrapped_data_key: Some(wrapped(0, 1)),
        ..AdmitServer::default()
    };
    cluster.accept(local_actor(), Body::AdmitServer(admit));
    assert_eq!(
        due_for_data_key(&cluster),
        Some(DataKeyStep::WrapForServer { node_id: 4 })
    );
    let key = Some(wrapped(4, 2));
    cluster.accept(server_actor(1), Body::WrapDataKey(WrapDataKey { key }));
    assert!(matches!(
        due_for_data_key(&cluster),
        Some(DataKeyStep::ResealRecords { .. })
    ));
}
