//! Which entry a pod gets whose kubelet asks.

use mintmark_identity::selector::Selectors;
use mintmark_proto::mintmark::raft::v1::acknowledge_bundle::Acknowledgement;
use mintmark_proto::mintmark::raft::v1::activate_authority::Ground;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::intent::{PodSubject, Subject};
use mintmark_proto::mintmark::raft::v1::{
    AcknowledgeBundle, BanAgent, DeleteEntries, Intent, ItemResult, Refusal, ReplaceAuthorities,
    TaintAuthority,
};
use mintmark_proto::mintmark::state::v1::AuthorityKind;
use mintmark_queries::rotation::{RotationStep, due_steps};
use mintmark_state::ScheduledPod;
use mintmark_state::testing::*;

const AGENT: &str = "/spire/agent/k8s_psat/prod/n1";
const OTHER: &str = "/spire/agent/k8s_psat/prod/n2";

fn parsed(texts: &[&str]) -> Selectors {
    texts.iter().map(|text| text.parse().unwrap()).collect()
}

/// A pod of the service account `web`, on a node that has no agent.
fn pod(agent: &str) -> ScheduledPod {
    ScheduledPod {
        selectors: parsed(&["k8s:ns:shop", "k8s:sa:web", "k8s:pod-name:web-1"]),
        agent_id: test_spiffe_id(agent),
        node_selectors: parsed(&["k8s_psat:cluster:prod"]),
    }
}

/// A cluster with an entry for all nodes of a Kubernetes cluster, and one for the pod below it.
pub fn cluster() -> TestCluster {
    let mut cluster = TestCluster::with_governance();
    let nodes = entry(
        "nodes",
        "/spire/server",
        "/nodes",
        &["k8s_psat:cluster:prod"],
    );
    let web = entry("web", "/nodes", "/web", &["k8s:ns:shop", "k8s:sa:web"]);
    for entry in [nodes, web] {
        assert_eq!(cluster.create(entry).refusal(), Refusal::Unspecified);
    }
    cluster
}

pub fn issue(cluster: &mut TestCluster, change: impl FnOnce(&mut Intent)) -> ItemResult {
    let subject = Subject::Pod(PodSubject {
        entry_id: "web".into(),
        entry_revision: 1,
        node_selectors: vec!["k8s_psat:cluster:prod".into()],
        for_proxy: false,
    });
    let mut intent = cluster.intent(subject, spiffe_id_text("/web"));
    intent.requesting_agent = spiffe_id_text(AGENT);
    change(&mut intent);
    cluster.issue(intent)
}

#[test]
fn a_pod_gets_the_entry_that_an_agent_would_name_first() {
    let mut cluster = cluster();
    let found = |cluster: &TestCluster, pod: &ScheduledPod| {
        let entry = cluster.state.entry_for_pod(pod, cluster.timestamp());
        entry.map(|entry| entry.id.to_string())
    };
    assert_eq!(found(&cluster, &pod(AGENT)).as_deref(), Some("web"));
    cluster.sleep(MINUTE);
    cluster.create(entry("later", "/nodes", "/later", &["k8s:ns:shop"]));
    assert_eq!(found(&cluster, &pod(AGENT)).as_deref(), Some("web"));

    let elsewhere = ScheduledPod {
        node_selectors: parsed(&["k8s_psat:cluster:test"]),
        ..pod(AGENT)
    };
    assert_eq!(found(&cluster, &elsewhere), None);
    let other = ScheduledPod {
        selectors: parsed(&["k8s:ns:other", "k8s:sa:web"]),
        ..pod(AGENT)
    };
    assert_eq!(found(&cluster, &other), None);
    cluster.create(entry("one", AGENT, "/one", &["k8s:ns:other"]));
    assert_eq!(found(&cluster, &other).as_deref(), Some("one"));
    let moved = ScheduledPod {
        agent_id: test_spiffe_id(OTHER),
        ..other
    };
    assert_eq!(found(&cluster, &moved), None, "the entry is for one node");
}

#[test]
fn an_svid_for_a_pod_is_of_its_entry_and_in_the_log() {
    let mut cluster = cluster();
    let item = issue(&mut cluster, |_| {});
    assert_eq!(item.refusal(), Refusal::Unspecified, "{}", item.detail);
    let issuance = cluster.decoded_leaves().pop().unwrap().issuance.unwrap();
    assert_eq!(
        (issuance.basis.as_str(), issuance.entry_id.as_str()),
        ("pod", "web")
    );
    assert_eq!(issuance.agent, spiffe_id_text(AGENT));

    let mut refusal = |change: fn(&mut Intent)| issue(&mut cluster, change).refusal();
    let good = Refusal::Unspecified;
    assert_ne!(
        refusal(|one| one.spiffe_id = spiffe_id_text("/nodes")),
        good
    );
    assert_ne!(
        refusal(|one| one.requesting_agent = spiffe_id_text("/web")),
        good
    );
    assert_ne!(refusal(|one| one.not_after_ms += HOUR), good);
    let without_node = |one: &mut Intent| {
        if let Some(Subject::Pod(pod)) = &mut one.subject {
            pod.node_selectors.clear();
        }
    };
    assert_eq!(refusal(without_node), Refusal::NotAuthorized);

    let entries = DeleteEntries {
        ids: vec!["web".into()],
    };
    cluster.accept(local_actor(), Body::DeleteEntries(entries));
    assert_eq!(issue(&mut cluster, |_| {}).refusal(), Refusal::NotFound);
}

#[test]
fn pods_on_the_node_of_a_banned_agent_get_nothing() {
    let mut cluster = cluster();
    cluster.join(AGENT, &["k8s_psat:agent_sa:agent"]);
    assert_eq!(issue(&mut cluster, |_| {}).refusal(), Refusal::Unspecified);
    let agent_id = spiffe_id_text(AGENT);
    cluster.accept(local_actor(), Body::BanAgent(BanAgent { agent_id }));
    assert_eq!(
        issue(&mut cluster, |_| {}).refusal(),
        Refusal::NotAuthorized
    );
    let now = cluster.timestamp();
    assert!(cluster.state.entry_for_pod(&pod(AGENT), now).is_none());
}

fn due(cluster: &TestCluster) -> Vec<RotationStep> {
    due_steps(&cluster.state, 1, cluster.timestamp())
}

/// Replaces the active authority by this one, and checks that it waits for the files of pods first.
fn replace_after_waiting(cluster: &mut TestCluster, id: &str, key: usize, keep_old: bool) {
    let kinds = vec![AuthorityKind::X509.into()];
    let replace = ReplaceAuthorities {
        kinds,
        keep_old,
        deadline_seconds: 0,
    };
    cluster.accept(local_actor(), Body::ReplaceAuthorities(replace));
    let prepare = cluster.prepare(id, AuthorityKind::X509, key);
    cluster.accept(server_actor(1), prepare);
    cluster.accept(server_actor(1), prove_authority(id, 1));
    cluster.accept(server_actor(1), publish_authority(id));
    let sequence = cluster.state.bundle_sequence();
    cluster.accept(
        server_actor(1),
        acknowledge("/spire/agent/test/a", sequence),
    );
    assert_eq!(due(cluster), [], "pods do not know it yet");
    let progress = crate::replacement::progress_of(cluster).remove(0);
    assert_eq!(progress.waiting_for, ["trust bundle files in pods"]);
    let deadline = progress.deadline.unwrap().unix_millis();
    assert_eq!(deadline, cluster.now + 3 * MINUTE);
    cluster.sleep(3 * MINUTE);
    let ground = Ground::Acknowledged;
    let step = RotationStep::Activate {
        id: id.to_owned(),
        ground,
    };
    assert_eq!(due(cluster), [step]);
    cluster.accept(server_actor(1), activate(id, ground));
}

#[test]
fn a_second_replacement_waits_for_pods_that_have_certificates_of_the_first_authority() {
    let mut cluster = cluster();
    assert_eq!(issue(&mut cluster, |_| {}).refusal(), Refusal::Unspecified);
    replace_after_waiting(&mut cluster, "x1", 2, true);
    replace_after_waiting(&mut cluster, "x2", 3, true);
}

#[test]
fn an_authority_is_replaced_no_sooner_than_the_files_of_pods_can_be() {
    let mut cluster = cluster();
    assert_eq!(issue(&mut cluster, |_| {}).refusal(), Refusal::Unspecified);
    replace_after_waiting(&mut cluster, "x1", 2, false);

    let taint = due(&cluster);
    let [RotationStep::Taint { id, .. }] = taint.as_slice() else {
        panic!("{taint:?}");
    };
    let authority_id = id.clone();
    let taint = TaintAuthority {
        authority_id,
        ..TaintAuthority::default()
    };
    cluster.accept(server_actor(1), Body::TaintAuthority(taint));
    let sequence = cluster.state.position().to_sequence_number();
    let done = Acknowledgement {
        agent_id: spiffe_id_text("/spire/agent/test/a"),
        sequence: cluster.state.bundle_sequence(),
        streams: true,
        replaced_sequence: sequence,
        ..Acknowledgement::default()
    };
    let acknowledgements = vec![done];
    let done = AcknowledgeBundle { acknowledgements };
    cluster.accept(server_actor(1), Body::AcknowledgeBundle(done));
    cluster.sleep(30 * MINUTE);
    assert_eq!(due(&cluster), [], "the pod still has its certificate");
    cluster.sleep(HOUR);
    let id = "x0".to_owned();
    assert_eq!(due(&cluster).first(), Some(&RotationStep::Retire { id }));
}

#[test]
fn the_wait_for_pods_ends_before_the_active_authority_expires() {
    let mut cluster = cluster();
    assert_eq!(issue(&mut cluster, |_| {}).refusal(), Refusal::Unspecified);
    cluster.now = cluster.state.authority("x0").unwrap().not_after_ms - 2 * MINUTE;
    let prepare = cluster.prepare("x1", AuthorityKind::X509, 2);
    for body in [prepare, prove_authority("x1", 1), publish_authority("x1")] {
        cluster.accept(server_actor(1), body);
    }
    let activates = |step: &RotationStep| matches!(step, RotationStep::Activate { .. });
    assert!(!due(&cluster).iter().any(activates));
    cluster.sleep(MINUTE);
    assert!(due(&cluster).iter().any(activates));
}
