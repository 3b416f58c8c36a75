//! Servers that serve agents and sign, but never vote.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::disallowed_methods,
    reason = "tests"
)]

use chaos_tests::real_processes::cluster::WAIT_MAX;
use chaos_tests::real_processes::membership::{VOTER, join, machine, of_members, status};
use chaos_tests::real_processes::operator::Frozen;
use chaos_tests::real_processes::{init_cluster, wait};

#[test]
fn a_non_voter_issues_nothing_without_the_voters_and_can_recover_the_cluster() {
    let mut cluster = init_cluster::start_cluster(&[VOTER]);
    join(&mut cluster, "edge", &["--non-voter"]);
    cluster.kill(VOTER);
    let edge = machine(&cluster, "edge");
    wait::wait_until("the last probe has expired", WAIT_MAX, || {
        (status(&cluster, "edge")["commit"]["result"] == "failed").then_some(())
    });
    assert!(!edge.runs("mintmark cluster status").contains("issuing"));
    edge.is_told("quorum", "critical");

    cluster.stop("edge");
    edge.runs("mintmark cluster recover --config server.toml --accept-lost-denials");
    cluster.start("edge");
    cluster.wait_until_issuing(Some("edge"));
    let recovered = &status(&cluster, "edge")["members"][0];
    assert_eq!(
        [&recovered["voter"], &recovered["non_voter"]],
        [true, false]
    );
}

#[test]
fn a_frozen_non_voter_is_reported_at_once_and_holds_up_a_rotation_until_it_is_removed() {
    let mut cluster = init_cluster::start_cluster(&[VOTER]);
    join(&mut cluster, "edge", &["--non-voter"]);
    let voter = machine(&cluster, VOTER);
    voter.is_rid_of("quorum");
    let _frozen = Frozen::new(cluster.pid("edge"));
    let findings = voter.findings();
    let quorum = findings.iter().find(|one| one["id"] == "quorum").unwrap();
    assert_eq!(quorum["severity"], "warning", "{quorum}");

    let started = voter.runs("mintmark authority rotate --kind x509 2>&1");
    for phrase in ["long requests", "authority rotate --keep-old"] {
        assert!(started.contains(phrase), "{started}");
    }
    let rotation = || voter.runs("mintmark authority rotate --status");
    let blocked = wait::wait_until("the rotation names the server", WAIT_MAX, || {
        Some(rotation()).filter(|shown| shown.contains("no response from edge"))
    });
    assert!(
        blocked.contains("edge (server/2, unreachable)"),
        "{blocked}"
    );
    assert!(blocked.contains("; deadline "), "{blocked}");
    voter.runs(blocked.split('`').nth(1).unwrap());
    wait::wait_until("the rotation continues", WAIT_MAX, || {
        (!rotation().contains("server/2")).then_some(())
    });
}

#[test]
fn a_surviving_non_voter_is_stopped_before_a_voter_recovers_the_cluster() {
    let mut cluster = init_cluster::start_cluster(&[VOTER]);
    join(&mut cluster, "edge", &["--non-voter"]);
    // Recovery probes the API, which a new server serves only after the voter has committed its SVID.
    let addresses = of_members(&cluster, "api_address");
    let address = addresses[1].as_str().unwrap();
    let handshake = format!("openssl s_client -connect {address} </dev/null 2>&1 || true");
    wait::wait_until("the non-voter serves its API", WAIT_MAX, || {
        let shown = machine(&cluster, "edge").runs(&handshake);
        shown.contains("BEGIN CERTIFICATE").then_some(())
    });
    cluster.stop(VOTER);
    let recover = "mintmark cluster recover --config server.toml --accept-lost-denials";
    let refused = machine(&cluster, VOTER).fails(recover);
    let (first_advice, _) = refused.split_once("token server").unwrap();
    assert!(first_advice.contains("including non-voters"), "{refused}");
    cluster.stop("edge");
    machine(&cluster, VOTER).runs(recover);
    cluster.start(VOTER);
    cluster.wait_until_issuing(Some(VOTER));
}
