//! Cloud VMs and TPMs after a restore.

use mintmark_proto::mintmark::node::v1::TpmEnrolment;
use mintmark_proto::mintmark::raft::v1::{AttestNode, CreateTpmEnrolments};

use super::*;

const VM: &str = "/spire/agent/gcp_iit/vm";

fn attest(cluster: &TestCluster, path: &str, key: &str, is_fresh: bool) -> Body {
    Body::AttestNode(AttestNode {
        instance: "gcp_iit:project/1#zone/name".into(),
        can_reattest: is_fresh,
        ..cluster.attest(path, &[], key)
    })
}

#[test]
fn an_identity_document_that_was_used_after_the_backup_stays_used() {
    for is_fresh in [false, true] {
        let old = TestCluster::with_governance();
        let mut now = old.clone();
        now.accept(unidentified_actor(), attest(&now, VM, "a", is_fresh));
        let (once, by_hand) = restored(&old, &now);
        assert!(by_hand.is_empty(), "{by_hand:?}");
        // The second restore of the same backup reads the log of the first.
        for mut cluster in [restored(&old, &once).0, once] {
            let replayed = attest(&cluster, VM, "b", false);
            cluster.refuse(unidentified_actor(), replayed, Refusal::EvidenceUsed);
            cluster.accept(unidentified_actor(), attest(&cluster, VM, "a", true));
        }
    }
}

#[test]
fn a_ban_after_the_backup_covers_an_instance_that_the_backup_lacks() {
    let old = TestCluster::with_governance();
    let mut now = old.clone();
    now.accept(unidentified_actor(), attest(&now, VM, "a", true));
    let agent_id = spiffe_id_text(VM);
    now.accept(local_actor(), Body::BanAgent(BanAgent { agent_id }));
    let (once, by_hand) = restored(&old, &now);
    assert!(by_hand.is_empty(), "{by_hand:?}");
    for mut cluster in [restored(&old, &once).0, once] {
        for path in [VM, "/spire/agent/gcp_iit/renamed"] {
            let again = attest(&cluster, path, "b", true);
            cluster.refuse(unidentified_actor(), again, Refusal::Banned);
        }
    }
}

#[test]
fn a_key_that_was_replaced_after_the_backup_does_not_return() {
    let mut old = TestCluster::with_governance();
    let impostor = attest(&old, VM, "stolen", false);
    old.accept(unidentified_actor(), impostor.clone());
    let mut now = old.clone();
    let own = attest(&now, VM, "own", true);
    now.accept(unidentified_actor(), own.clone());
    let (mut cluster, _) = restored(&old, &now);
    assert!(!cluster.state.is_active_agent(&test_spiffe_id(VM)));
    cluster.refuse(unidentified_actor(), impostor, Refusal::EvidenceUsed);
    cluster.accept(unidentified_actor(), own);
}

#[test]
fn an_enrolment_that_was_deleted_or_renamed_after_the_backup_is_deleted() {
    let enrol = |cluster: &mut TestCluster, byte: u8, name: &str| {
        let enrolments = vec![TpmEnrolment {
            ek_sha256: vec![byte; 32],
            name: name.to_owned(),
        }];
        let body = Body::CreateTpmEnrolments(CreateTpmEnrolments { enrolments });
        cluster.accept(local_actor(), body);
    };
    let path = |byte: u8| format!("/spire/agent/tpm/{}", hex::encode([byte; 32]));
    let mut old = TestCluster::with_governance();
    for byte in 1..=3 {
        enrol(&mut old, byte, "db");
        let body = AttestNode {
            ek_sha256: vec![byte; 32],
            ..old.attest(&path(byte), &[], "a")
        };
        old.accept(unidentified_actor(), Body::AttestNode(body));
    }
    let mut now = old.clone();
    for ek_sha256 in [vec![2; 32], vec![3; 32]] {
        let body = Body::DeleteTpmEnrolment(DeleteTpmEnrolment { ek_sha256 });
        now.accept(local_actor(), body);
    }
    enrol(&mut now, 3, "web");
    let (cluster, _) = restored(&old, &now);
    for (byte, is_kept) in [(1, true), (2, false), (3, false)] {
        let state = &cluster.state;
        assert_eq!(state.tpm_enrolment(&[byte; 32]).is_some(), is_kept);
        assert_eq!(state.is_active_agent(&test_spiffe_id(&path(byte))), is_kept);
    }
}

#[test]
fn a_ban_after_the_backup_holds_for_every_method() {
    let ek_sha256 = vec![1; 32];
    for method in ["aws_iid", "aws_iam", "gcp_iit", "azure_imds", "tpm"] {
        let path = format!("/spire/agent/{method}/{}", hex::encode(&ek_sha256));
        let join = |cluster: &TestCluster, key: &str| {
            let mut body = cluster.attest(&path, &[], key);
            match method {
                "aws_iam" => {}
                "tpm" => body.ek_sha256.clone_from(&ek_sha256),
                _ => body.instance = format!("{method}:1/vm#hint"),
            }
            Body::AttestNode(body)
        };
        for is_in_backup in [false, true] {
            let mut old = TestCluster::with_governance();
            let enrolments = vec![TpmEnrolment {
                ek_sha256: ek_sha256.clone(),
                name: String::new(),
            }];
            let enrol = Body::CreateTpmEnrolments(CreateTpmEnrolments { enrolments });
            old.accept(local_actor(), enrol);
            if is_in_backup {
                old.accept(unidentified_actor(), join(&old, "a"));
            }
            let mut now = old.clone();
            // With a known agent, this is a key replacement, which a restore repeats as an eviction.
            now.accept(unidentified_actor(), join(&now, "b"));
            let agent_id = spiffe_id_text(&path);
            now.accept(local_actor(), Body::BanAgent(BanAgent { agent_id }));
            let (mut cluster, by_hand) = restored(&old, &now);
            assert!(by_hand.is_empty(), "{method}: {by_hand:?}");
            for key in ["a", "b", "c"] {
                cluster.refuse(unidentified_actor(), join(&cluster, key), Refusal::Banned);
            }
        }
    }
}

#[test]
fn a_ban_after_the_backup_covers_the_other_ids_of_its_machine() {
    let join = |cluster: &TestCluster, path: &str, key: &str| {
        let mut body = cluster.attest(&format!("/spire/agent/{path}"), &[], key);
        match body.attestation_type.as_str() {
            "aws_iid" => body.instance = "aws_iid:1/eu-west-1/i-0123abcd".into(),
            "k8s_psat" => body.selectors = selectors(&["k8s_psat:agent_node_uid:n1"]),
            _ => {}
        }
        Body::AttestNode(body)
    };
    for (banned, other) in [
        ("aws_iid/vm", "aws_iam/1/web/i-0123abcd"),
        ("aws_iam/1/web/i-0123abcd", "aws_iid/vm"),
        ("k8s_psat/east/pod/a", "k8s_psat/east/pod/b"),
        (
            "aws_iam/1/web/eks-prod-agent-00000000-0000-0000-0000-000000000001",
            "aws_iam/1/web/eks-prod-agent-00000000-0000-0000-0000-000000000002",
        ),
    ] {
        for is_in_backup in [false, true] {
            let mut old = TestCluster::with_governance();
            // The ban of a role session spares an instance that has already attested.
            if is_in_backup && other != "aws_iid/vm" {
                old.accept(unidentified_actor(), join(&old, other, "a"));
            }
            let mut now = old.clone();
            now.accept(unidentified_actor(), join(&now, banned, "b"));
            let agent_id = spiffe_id_text(&format!("/spire/agent/{banned}"));
            now.accept(local_actor(), Body::BanAgent(BanAgent { agent_id }));
            let (once, by_hand) = restored(&old, &now);
            assert!(by_hand.is_empty(), "{banned}: {by_hand:?}");
            for mut cluster in [restored(&old, &once).0, once] {
                cluster.refuse(
                    unidentified_actor(),
                    join(&cluster, other, "c"),
                    Refusal::Banned,
                );
            }
        }
    }
}

#[test]
fn a_ban_after_the_backup_covers_the_name_of_its_kubernetes_node() {
    let join = |cluster: &TestCluster, uid: &str| {
        let facts = [
            "k8s_psat:agent_node_name:worker",
            &format!("k8s_psat:agent_node_uid:{uid}"),
        ];
        Body::AttestNode(cluster.attest(&format!("/spire/agent/k8s_psat/east/{uid}"), &facts, uid))
    };
    let old = TestCluster::with_governance();
    let mut now = old.clone();
    now.accept(unidentified_actor(), join(&now, "n1"));
    let agent_id = spiffe_id_text("/spire/agent/k8s_psat/east/n1");
    now.accept(local_actor(), Body::BanAgent(BanAgent { agent_id }));
    let once = restored(&old, &now).0;
    for mut cluster in [restored(&old, &once).0, once] {
        cluster.refuse(unidentified_actor(), join(&cluster, "n2"), Refusal::Banned);
    }
}
