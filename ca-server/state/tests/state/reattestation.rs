//! Which of an agent's SVIDs stay valid when its node attests again.

use mintmark_proto::mintmark::raft::v1::acknowledge_bundle::Acknowledgement;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{
    AcknowledgeBundle, AttestNode, BanAgent, RaiseFormat, Refusal,
};
use mintmark_state::FORMAT_ATTESTATION_HANDOVER;
use mintmark_state::testing::*;

const AGENT: &str = "/spire/agent/test/a";
const FIRST_KEY: &str = "/spire/agent/test/a key";

fn cluster_in(format: u32) -> TestCluster {
    let mut cluster = TestCluster::with_authorities();
    cluster.accept(server_actor(1), Body::RaiseFormat(RaiseFormat { format }));
    cluster
}

fn attestation(cluster: &TestCluster, presented_key: Option<&str>, key: &str) -> Body {
    Body::AttestNode(AttestNode {
        presented_key_sha256: presented_key.map(sha256_of_text).unwrap_or_default(),
        ..cluster.attest(AGENT, &["node:a"], key)
    })
}

fn issue(cluster: &mut TestCluster, presented_serial: &[u8], key: &str) -> Refusal {
    let intent = cluster.agent_intent(AGENT, presented_serial, key);
    cluster.issue(intent).refusal()
}

fn reattest(cluster: &mut TestCluster, presented_key: Option<&str>, key: &str) {
    cluster.accept(
        unidentified_actor(),
        attestation(cluster, presented_key, key),
    );
    assert_eq!(issue(cluster, &[], key), Refusal::Unspecified);
}

#[track_caller]
fn assert_valid_keys(cluster: &TestCluster, expected: &[&str]) {
    let node = cluster.node(AGENT);
    let svids = [
        (node.current_serial, node.key_spki_sha256),
        (node.pending_serial, node.pending_key_spki_sha256),
    ];
    let valid = svids.into_iter().filter(|(serial, _)| !serial.is_empty());
    assert_eq!(
        Vec::from_iter(valid.map(|(_, key)| key)),
        Vec::from_iter(expected.iter().copied().map(sha256_of_text))
    );
}

#[test]
fn the_presented_svid_is_valid_until_the_next_one_is_used() {
    // An agent that cannot write to its disk keeps its key.
    for key in ["next", FIRST_KEY] {
        let mut cluster = cluster_in(FORMAT_ATTESTATION_HANDOVER);
        let first = cluster.node(AGENT).current_serial;
        // The first response is lost.
        for _ in 0..2 {
            reattest(&mut cluster, Some(FIRST_KEY), key);
            assert_valid_keys(&cluster, &[FIRST_KEY, key]);
            assert_eq!(cluster.node(AGENT).current_serial, first);
        }
        let acknowledgements = vec![Acknowledgement {
            agent_id: spiffe_id_text(AGENT),
            presented_serial: cluster.node(AGENT).pending_serial,
            ..Acknowledgement::default()
        }];
        cluster.accept(
            server_actor(1),
            Body::AcknowledgeBundle(AcknowledgeBundle { acknowledgements }),
        );
        assert_valid_keys(&cluster, &[key]);
        assert_eq!(issue(&mut cluster, &first, "copy"), Refusal::AgentSerial);
    }
}

#[test]
fn attesting_with_the_pending_svid_counts_as_its_use() {
    let mut cluster = cluster_in(FORMAT_ATTESTATION_HANDOVER);
    reattest(&mut cluster, Some(FIRST_KEY), "second");
    reattest(&mut cluster, Some("second"), "third");
    assert_valid_keys(&cluster, &["second", "third"]);
}

#[test]
fn an_attestation_allows_one_svid_for_its_own_key() {
    let mut cluster = cluster_in(FORMAT_ATTESTATION_HANDOVER);
    cluster.accept(
        unidentified_actor(),
        attestation(&cluster, Some(FIRST_KEY), "next"),
    );
    let accepted = ["other", FIRST_KEY, "next", "next"]
        .map(|key| issue(&mut cluster, &[], key) == Refusal::Unspecified);
    assert_eq!(accepted, [false, false, true, false]);
}

#[test]
fn an_attestation_without_the_svid_or_in_an_older_format_invalidates_it_at_once() {
    for (format, presented_key) in [
        (FORMAT_ATTESTATION_HANDOVER, None),
        (FORMAT_ATTESTATION_HANDOVER, Some("superseded")),
        (FORMAT_ATTESTATION_HANDOVER - 1, Some(FIRST_KEY)),
    ] {
        let mut cluster = cluster_in(format);
        reattest(&mut cluster, presented_key, "next");
        assert_valid_keys(&cluster, &["next"]);
    }
}

#[test]
fn a_copy_that_renews_during_the_handover_loses_both_svids_at_the_next_attempt() {
    for key in ["copy", FIRST_KEY] {
        let mut cluster = cluster_in(FORMAT_ATTESTATION_HANDOVER);
        let copied = cluster.node(AGENT).current_serial;
        reattest(&mut cluster, Some(FIRST_KEY), "next");
        assert_eq!(issue(&mut cluster, &copied, key), Refusal::Unspecified);
        reattest(&mut cluster, Some(FIRST_KEY), "next");
        assert_valid_keys(&cluster, &["next"]);
    }
}

#[test]
fn a_ban_at_any_point_of_the_handover_leaves_no_svid() {
    for is_issued in [false, true] {
        let mut cluster = cluster_in(FORMAT_ATTESTATION_HANDOVER);
        let attest = attestation(&cluster, Some(FIRST_KEY), "next");
        cluster.accept(unidentified_actor(), attest.clone());
        if is_issued {
            assert_eq!(issue(&mut cluster, &[], "next"), Refusal::Unspecified);
        }
        let agent_id = spiffe_id_text(AGENT);
        cluster.accept(local_actor(), Body::BanAgent(BanAgent { agent_id }));
        assert_eq!(issue(&mut cluster, &[], "next"), Refusal::Banned);
        cluster.refuse(unidentified_actor(), attest, Refusal::Banned);
        assert_valid_keys(&cluster, &[]);
    }
}
