//! When new authorities wait for federation partners, which only poll the bundle.

use mintmark_proto::mintmark::raft::v1::activate_authority::Ground;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{
    BeginEpoch, PruneExpired, PutFederation, RaiseFormat, RecordBundlePoll, Refusal, RemoveServer,
    ReplaceAuthorities, TaintAuthority,
};
use mintmark_proto::mintmark::state::v1::{AuthorityKind, BundleEndpoint, LogKey};
use mintmark_queries::rotation::{RotationStep, due_steps};
use mintmark_state::testing::*;
use mintmark_state::{BUNDLE_POLLERS_MAX, FORMAT_GUARDS, FORMAT_RELEASE_0_3, State};
use mintmark_tlog::note::NoteSigner;

use crate::replacement::progress_of;

const X509: AuthorityKind = AuthorityKind::X509;

fn cluster_of_format(format: u32) -> TestCluster {
    let mut cluster = TestCluster::with_authorities();
    cluster.accept(server_actor(1), Body::RaiseFormat(RaiseFormat { format }));
    cluster
}

fn poll(address: &str) -> Body {
    let address = address.to_owned();
    Body::RecordBundlePoll(RecordBundlePoll { address })
}

fn polled() -> TestCluster {
    let mut cluster = cluster_of_format(FORMAT_GUARDS);
    cluster.accept(server_actor(1), poll("192.0.2.1"));
    cluster
}

/// Publishes the successor `next`, and has the agent acknowledge it.
fn publish_successor(cluster: &mut TestCluster) {
    let prepare = cluster.prepare("next", X509, 2);
    for body in [
        prepare,
        prove_authority("next", 1),
        publish_authority("next"),
    ] {
        cluster.accept(server_actor(1), body);
    }
    let sequence = cluster.state.bundle_sequence();
    cluster.accept(
        server_actor(1),
        acknowledge("/spire/agent/test/a", sequence),
    );
}

fn rotate(cluster: &mut TestCluster) {
    let body = ReplaceAuthorities {
        kinds: vec![X509.into()],
        keep_old: false,
        deadline_seconds: 0,
    };
    cluster.accept(local_actor(), Body::ReplaceAuthorities(body));
    publish_successor(cluster);
}

fn restore(cluster: &mut TestCluster) {
    let origin = format!("{TRUST_DOMAIN}/audit/2-0a0b0c0d");
    let signer = NoteSigner::from_seed(&origin, &[8; 32]).unwrap();
    let epoch = BeginEpoch {
        epoch: 2,
        ground: "restored".into(),
        known_until_ms: cluster.state.last_command_time().unix_millis(),
        log_key: Some(LogKey {
            public_key: signer.verifier().public_key().to_vec(),
            origin,
            vault_record: "log".into(),
        }),
        log_key_record: Some(record("log", 1)),
        ..BeginEpoch::default()
    };
    cluster.accept(local_actor(), Body::BeginEpoch(epoch));
}

fn activates(cluster: &TestCluster) -> bool {
    let steps = due_steps(&cluster.state, 1, cluster.timestamp());
    let mut steps = steps.iter();
    steps.any(|step| matches!(step, RotationStep::Activate { id, .. } if id == "next"))
}

fn minutes_until_activation(cluster: &mut TestCluster) -> u32 {
    let mut minutes = 0;
    while !activates(cluster) && minutes < 60 {
        cluster.sleep(MINUTE);
        minutes += 1;
    }
    minutes
}

#[test]
fn a_rotation_waits_three_refresh_periods_only_if_a_partner_polls() {
    for (mut cluster, minutes) in [(cluster_of_format(FORMAT_GUARDS), 0), (polled(), 15)] {
        rotate(&mut cluster);
        cluster.state = State::decode(&cluster.state.encode()).unwrap();
        let progress = progress_of(&cluster);
        let awaited = progress[0].waiting_for == ["federation partners"];
        assert_eq!(awaited, minutes > 0);
        assert_eq!(minutes_until_activation(&mut cluster), minutes);
    }
}

#[test]
fn the_expected_end_of_a_rotation_includes_the_wait_from_the_start() {
    let mut cluster = polled();
    let body = ReplaceAuthorities {
        kinds: vec![X509.into()],
        keep_old: false,
        deadline_seconds: 0,
    };
    cluster.accept(local_actor(), Body::ReplaceAuthorities(body));
    let progress = progress_of(&cluster);
    assert!(progress[0].expected_completion.unix_millis() >= cluster.now + 15 * MINUTE);
}

#[test]
fn before_the_upgrade_is_finished_a_rotation_waits_if_the_cluster_federates() {
    let mut cluster = cluster_of_format(FORMAT_RELEASE_0_3);
    cluster.refuse(server_actor(1), poll("192.0.2.1"), Refusal::Format);
    let federation = PutFederation {
        trust_domain: "partner.test".to_owned(),
        endpoint: Some(BundleEndpoint {
            url: "https://partner.test/".to_owned(),
            spiffe_id: String::new(),
        }),
        ..PutFederation::default()
    };
    cluster.accept(local_actor(), Body::PutFederation(federation));
    rotate(&mut cluster);
    assert_eq!(minutes_until_activation(&mut cluster), 15);
}

#[test]
fn pollers_do_not_delay_the_replacement_of_a_tainted_or_compromised_authority() {
    let taint = Body::TaintAuthority(TaintAuthority {
        authority_id: "x0".to_owned(),
        spread_seconds: 0,
    });
    // A server ID from before the first one counts as a server that has left.
    let compromise = Body::RemoveServer(RemoveServer {
        node_id: 0,
        compromised: true,
    });
    let mut cluster = polled();
    rotate(&mut cluster);
    assert!(!activates(&cluster));
    cluster.accept(local_actor(), taint);
    assert!(activates(&cluster));

    // A successor from before the compromise would be compromised too.
    let mut cluster = polled();
    cluster.accept(local_actor(), compromise);
    rotate(&mut cluster);
    assert!(activates(&cluster));
}

#[test]
fn pollers_do_not_delay_an_activation_beyond_its_deadline() {
    let mut cluster = polled();
    let deadline = cluster.state.forced_activation_time(X509).unwrap();
    cluster.sleep(deadline.unix_millis() - cluster.now - 2 * MINUTE);
    rotate(&mut cluster);
    assert_eq!(minutes_until_activation(&mut cluster), 2);
}

#[test]
fn after_a_restore_the_wait_outlasts_the_backoff_of_partners() {
    let mut cluster = polled();
    cluster.sleep(HOUR);
    restore(&mut cluster);
    publish_successor(&mut cluster);
    assert_eq!(minutes_until_activation(&mut cluster), 25);
}

#[test]
fn a_restored_successor_that_partners_have_fetched_signs_before_it_is_replaced() {
    for (mut cluster, has_partners) in [(cluster_of_format(FORMAT_GUARDS), false), (polled(), true)]
    {
        publish_successor(&mut cluster);
        cluster.sleep(HOUR);
        cluster.accept(server_actor(1), Body::PruneExpired(PruneExpired {}));
        // By the time of the restore, partners have long seen the predecessor retire.
        cluster.sleep(CA_TTL - HOUR - MINUTE);
        restore(&mut cluster);
        assert_eq!(activates(&cluster), has_partners);
        if has_partners {
            cluster.accept(server_actor(1), activate("next", Ground::Acknowledged));
            let next = cluster.state.authority("next").unwrap();
            assert!(cluster.state.may_authority_key_be_exposed(next));
        }
    }
}

#[test]
fn pollers_cause_a_bounded_number_of_commands_and_are_forgotten_after_a_day() {
    let mut cluster = cluster_of_format(FORMAT_GUARDS);
    for _ in 0..3 {
        let mut commands = 0;
        for host in (0..200).chain(0..200) {
            let address = format!("192.0.2.{host}");
            let now = cluster.timestamp();
            if cluster
                .state
                .should_record_bundle_poll(address.parse().unwrap(), now)
            {
                assert!(
                    cluster
                        .accept(server_actor(1), poll(&address))
                        .leaves
                        .is_empty()
                );
                commands += 1;
            }
        }
        assert_eq!(commands, BUNDLE_POLLERS_MAX);
        cluster.sleep(HOUR);
    }
    assert_eq!(
        cluster.state.bundle_pollers(cluster.timestamp()).count(),
        BUNDLE_POLLERS_MAX
    );
    cluster.sleep(24 * HOUR);
    assert_eq!(cluster.state.bundle_pollers(cluster.timestamp()).count(), 0);
}
