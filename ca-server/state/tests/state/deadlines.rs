//! Rotations and the response to a compromise, while nodes are offline or servers are busy.

use std::collections::BTreeSet;

use mintmark_proto::mintmark::raft::v1::acknowledge_bundle::Acknowledgement;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{
    AcknowledgeBundle, AdmitServer, ChangeSettings, RaiseFormat, RecordBundlePoll, Refusal,
    RemoveServer, ReplaceAuthorities, RetireAuthority,
};
use mintmark_proto::mintmark::state::v1::{AuthorityKind, AuthorityState, Settings};
use mintmark_queries::compromise::{is_distrusted, stranded_agents, unfinished_response};
use mintmark_queries::renewal_pace::is_routine_taint;
use mintmark_queries::replacement_progress::replacement_progress;
use mintmark_queries::rotation::{RotationStep, due_steps};
use mintmark_state::testing::*;
use mintmark_state::{FORMAT_GUARDS, FORMAT_RENEWAL_PROGRESS, FORMAT_ROTATION_DEADLINES, State};

use crate::replacement::{progress_of, replaced_everything, take};

const ONLINE: &str = "/spire/agent/test/a";
const FORMATS: [u32; 2] = [FORMAT_GUARDS, FORMAT_ROTATION_DEADLINES];

fn fleet(format: u32, offline: usize) -> TestCluster {
    let mut cluster = TestCluster::with_authorities();
    cluster.accept(server_actor(1), Body::RaiseFormat(RaiseFormat { format }));
    for number in 0..offline {
        cluster.join(&format!("/spire/agent/test/off-{number}"), &["node:off"]);
    }
    cluster.sleep(1_000);
    cluster
}

fn rotate(deadline_seconds: u64, keep_old: bool) -> Body {
    Body::ReplaceAuthorities(ReplaceAuthorities {
        kinds: vec![AuthorityKind::X509.into()],
        keep_old,
        deadline_seconds,
    })
}

fn compromise() -> Body {
    Body::RemoveServer(RemoveServer {
        node_id: 0,
        compromised: true,
    })
}

fn renews(cluster: &TestCluster) -> Body {
    replaced_everything(cluster, ONLINE)
}

fn never_renews(cluster: &TestCluster) -> Body {
    acknowledge(ONLINE, cluster.state.bundle_sequence())
}

fn polls(cluster: &TestCluster) -> Body {
    acknowledge_bundle_streaming(ONLINE, cluster.state.bundle_sequence(), false)
}

/// Acts as the rotation job and the online agent. Returns the seconds until the end, if it comes within the limit.
fn run(cluster: &mut TestCluster, agent: fn(&TestCluster) -> Body, limit: i64) -> Option<i64> {
    for second in 0..limit {
        if cluster.state.running_replacement().is_none()
            && unfinished_response(&cluster.state).is_none()
        {
            return Some(second);
        }
        cluster.sleep(1_000);
        let report = agent(cluster);
        cluster.accept(server_actor(1), report);
        for step in due_steps(&cluster.state, 1, cluster.timestamp()) {
            if step != RotationStep::TrustDomainKey {
                let key = cluster.state.all_authorities().count();
                take(cluster, &step, key);
            }
        }
    }
    None
}

fn is_revoked(cluster: &TestCluster, id: &str) -> bool {
    cluster.state.authority(id).unwrap().state() == AuthorityState::Revoked
}

#[test]
fn a_compromise_ends_with_every_key_revoked_although_a_node_is_offline() {
    for format in FORMATS {
        let mut cluster = fleet(format, 1);
        let pending = cluster.prepare("x1", AuthorityKind::X509, 2);
        cluster.accept(server_actor(1), pending);
        cluster.accept(local_actor(), compromise());
        assert_eq!(run(&mut cluster, renews, 55), None);
        assert!(stranded_agents(&cluster.state).is_empty());
        assert!(run(&mut cluster, renews, 30).is_some());
        assert!(["x0", "x1", "j0"].iter().all(|id| is_revoked(&cluster, id)));
        let stranded = stranded_agents(&cluster.state);
        assert_eq!(stranded, [&cluster.node("/spire/agent/test/off-0")]);
    }
}

#[test]
fn a_compromise_gives_slow_agents_three_minutes_and_no_more() {
    for agent in [never_renews, polls] {
        let mut cluster = fleet(FORMAT_ROTATION_DEADLINES, 1);
        cluster.accept(local_actor(), compromise());
        let took = run(&mut cluster, agent, 300).unwrap();
        assert!(took >= 240, "{took}");
    }
}

#[test]
fn the_audit_log_names_every_skipped_node() {
    for start in [compromise(), rotate(10, false), rotate(10, true)] {
        let mut cluster = fleet(FORMAT_ROTATION_DEADLINES, 50);
        cluster.accept(local_actor(), start);
        run(&mut cluster, renews, 90).unwrap();
        let leaves = cluster.decoded_leaves().into_iter();
        let named: BTreeSet<String> = leaves.flat_map(|leaf| leaf.missing).collect();
        assert_eq!(named.len(), 50);
        assert!(named.iter().all(|name| name.contains("/off-")));
    }
}

#[test]
fn a_rotation_ends_when_its_forecast_says() {
    for (format, offline) in [(FORMATS[0], 1), (FORMATS[1], 1), (FORMATS[1], 0)] {
        let mut cluster = fleet(format, offline);
        cluster.accept(local_actor(), rotate(0, false));
        let (state, now) = (&cluster.state, cluster.timestamp());
        let parts = replacement_progress(state, state.replacement().unwrap(), offline > 0, now);
        let forecast = (parts[0].expected_completion.unix_millis() - cluster.now) / 1_000;
        let took = run(&mut cluster, renews, 150).unwrap();
        assert!(took.abs_diff(forecast) <= 5, "{took} s, not {forecast} s");
        assert!(is_revoked(&cluster, "x0"));
    }
}

#[test]
fn a_rotation_skips_an_agent_that_stops_halfway_but_not_one_that_polls() {
    let took = |agent: fn(&TestCluster) -> Body| {
        let mut cluster = fleet(FORMAT_ROTATION_DEADLINES, 0);
        cluster.accept(local_actor(), rotate(20, false));
        run(&mut cluster, agent, 60)
    };
    assert!(took(never_renews).unwrap() >= 35);
    assert_eq!(took(polls), None);
}

#[test]
fn a_stalled_rotation_from_before_the_upgrade_can_be_given_a_deadline() {
    let mut cluster = fleet(FORMAT_GUARDS, 1);
    cluster.refuse(local_actor(), rotate(10, true), Refusal::Format);
    cluster.accept(local_actor(), rotate(0, true));
    assert_eq!(run(&mut cluster, renews, 20), None);
    assert!(!progress_of(&cluster)[0].is_stalled);
    assert_eq!(run(&mut cluster, renews, 20), None);
    assert!(progress_of(&cluster)[0].is_stalled);

    let format = FORMAT_ROTATION_DEADLINES;
    cluster.accept(server_actor(1), Body::RaiseFormat(RaiseFormat { format }));
    cluster.refuse(local_actor(), rotate(10, false), Refusal::ReplacementRuns);
    cluster.accept(local_actor(), rotate(10, true));
    cluster.state = State::decode(&cluster.state.encode()).unwrap();
    assert_eq!(run(&mut cluster, renews, 5), Some(1));
    assert!(!cluster.state.authority("x0").unwrap().tainted);
}

#[test]
fn a_server_that_is_down_does_not_outlast_a_short_lived_authority() {
    let mut cluster = fleet(FORMAT_GUARDS, 0);
    let down = AdmitServer {
        server: Some(server(0, "down")),
        ..AdmitServer::default()
    };
    let prepare = cluster.prepare("x1", AuthorityKind::X509, 2);
    for body in [Body::AdmitServer(down), prepare, prove_authority("x1", 1)] {
        cluster.accept(server_actor(1), body);
    }
    let settings = Some(Settings {
        ca_ttl_seconds: 12,
        x509_svid_ttl_seconds: 2,
        jwt_svid_ttl_seconds: 2,
        agent_svid_ttl_seconds: 2,
        ..settings()
    });
    cluster.accept(
        local_actor(),
        Body::ChangeSettings(ChangeSettings {
            settings,
            expected_revision: 0,
        }),
    );
    assert_eq!(due_steps(&cluster.state, 1, cluster.timestamp()), []);
    cluster.sleep(2_000);
    let publish = RotationStep::Publish { id: "x1".into() };
    assert_eq!(due_steps(&cluster.state, 1, cluster.timestamp()), [publish]);
}

#[test]
fn a_compromised_authority_that_was_only_retired_is_distrusted() {
    let mut cluster = fleet(FORMAT_GUARDS, 0);
    let prepare = cluster.prepare("x1", AuthorityKind::X509, 2);
    let authority_id = "x1".to_owned();
    for body in [
        prepare,
        Body::RetireAuthority(RetireAuthority { authority_id }),
    ] {
        cluster.accept(server_actor(1), body);
    }
    let distrusted =
        |state: &State| ["x0", "x1"].map(|id| is_distrusted(state, state.authority(id).unwrap()));
    assert_eq!(distrusted(&cluster.state), [false, false]);
    cluster.accept(local_actor(), compromise());
    assert_eq!(distrusted(&cluster.state), [false, true]);
}

#[test]
fn a_compromise_skips_pods_and_partners_and_names_them() {
    let mut cluster = crate::pods::cluster();
    let issued = crate::pods::issue(&mut cluster, |_| {});
    assert_eq!(issued.refusal(), Refusal::Unspecified);
    let address = "192.0.2.1".to_owned();
    cluster.accept(
        server_actor(1),
        Body::RecordBundlePoll(RecordBundlePoll { address }),
    );
    cluster.accept(local_actor(), compromise());
    run(&mut cluster, renews, 300).unwrap();
    let leaves = cluster.decoded_leaves().into_iter();
    let named: BTreeSet<String> = leaves.flat_map(|leaf| leaf.missing).collect();
    assert_eq!(Vec::from_iter(named), ["partner/192.0.2.1", "pods"]);
}

#[test]
fn a_late_activation_shortens_the_wait_for_renewals_by_at_most_half() {
    for (outage, expected) in [(150, 145), (220, 95)] {
        let mut cluster = fleet(FORMAT_ROTATION_DEADLINES, 0);
        cluster.accept(local_actor(), compromise());
        cluster.sleep(outage * 1_000);
        let took = run(&mut cluster, never_renews, 200).unwrap();
        assert!(took.abs_diff(expected) <= 5, "{took}");
    }
}

fn awaits_capacity(_: &TestCluster) -> Body {
    Body::AcknowledgeBundle(AcknowledgeBundle {
        acknowledgements: vec![Acknowledgement {
            agent_id: spiffe_id_text(ONLINE),
            awaits_capacity: true,
            ..Acknowledgement::default()
        }],
    })
}

/// Returns a cluster whose old authority has just been tainted, with these agents besides [`ONLINE`].
fn tainted_by(start: Body, others: &[String]) -> TestCluster {
    let mut cluster = fleet(FORMAT_RENEWAL_PROGRESS, 0);
    for path in others {
        cluster.join(path, &["node:other"]);
    }
    cluster.accept(local_actor(), start);
    for _ in 0..5 {
        for path in others {
            cluster.accept(
                server_actor(1),
                acknowledge(path, cluster.state.bundle_sequence()),
            );
        }
        run(&mut cluster, never_renews, 1);
    }
    assert!(cluster.state.authority("x0").unwrap().tainted);
    cluster
}

fn other_agents() -> Vec<String> {
    Vec::from_iter((0..9).map(|number| format!("/spire/agent/test/other-{number}")))
}

#[test]
fn a_rotation_waits_for_busy_servers_and_then_one_deadline_for_a_stuck_agent() {
    let mut cluster = tainted_by(rotate(0, false), &[]);
    assert_eq!(run(&mut cluster, awaits_capacity, 600), None);
    let part = progress_of(&cluster).remove(0);
    assert!(part.awaits_capacity && part.is_stalled && part.agents_at_risk == 0);
    cluster.state = State::decode(&cluster.state.encode()).unwrap();
    let took = run(&mut cluster, never_renews, 130).unwrap();
    assert!(took >= 120, "{took}");
}

#[test]
fn each_agent_that_finishes_restarts_the_deadline_only_once() {
    let others = other_agents();
    let mut cluster = tainted_by(rotate(20, false), &others);
    for path in others.iter().skip(1) {
        assert_eq!(run(&mut cluster, renews, 20), None);
        cluster.accept(server_actor(1), replaced_everything(&cluster, path));
    }
    // Neither a finished agent nor a new one counts.
    assert_eq!(run(&mut cluster, renews, 10), None);
    let newcomer = "/spire/agent/test/new";
    cluster.accept(
        unidentified_actor(),
        Body::AttestNode(cluster.attest(newcomer, &["node:new"], "key")),
    );
    cluster.accept(server_actor(1), replaced_everything(&cluster, newcomer));
    assert!(run(&mut cluster, awaits_capacity, 18).is_some());
}

#[test]
fn a_compromise_keeps_its_deadline_and_reports_whether_busy_servers_will_meet_it() {
    let others = other_agents();
    for (finished, at_risk) in [(1, 7), (5, 0)] {
        let mut cluster = tainted_by(compromise(), &others);
        for path in others.iter().take(finished) {
            cluster.accept(server_actor(1), replaced_everything(&cluster, path));
        }
        let forecast = |cluster: &TestCluster| {
            let response = unfinished_response(&cluster.state).unwrap();
            replacement_progress(&cluster.state, &response, false, cluster.timestamp())[0]
                .agents_at_risk
        };
        run(&mut cluster, never_renews, 25);
        assert_eq!(forecast(&cluster), 0, "the servers are not the cause");
        run(&mut cluster, awaits_capacity, 25);
        assert_eq!(forecast(&cluster), at_risk);
        assert!(run(&mut cluster, awaits_capacity, 135).is_some());
    }
}

#[test]
fn a_compromise_ends_the_patience_of_a_running_rotation() {
    let is_routine = |state: &State| is_routine_taint(state, state.authority("x0").unwrap());
    let mut cluster = tainted_by(rotate(0, false), &[]);
    assert!(is_routine(&cluster.state));
    cluster.accept(local_actor(), compromise());
    assert!(!is_routine(&cluster.state));
    run(&mut cluster, awaits_capacity, 185);
    assert!(is_revoked(&cluster, "x0"));
}

#[test]
fn an_older_format_records_no_progress() {
    let mut cluster = fleet(FORMAT_RENEWAL_PROGRESS - 1, 0);
    cluster.accept(local_actor(), rotate(0, false));
    run(&mut cluster, renews, 30).unwrap();
    assert_eq!(cluster.state.renewal_progress().completed_at_ms, 0);
    cluster.refuse(server_actor(1), awaits_capacity(&cluster), Refusal::Format);
}
