//! A ban stays with the machine, and a connected cluster has a limited number of nodes.

use mintmark_identity::x509pop::certificate_selector;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{
    AttestNode, BanAgent, EvictAgent, RaiseFormat, Refusal, ReplaceKubernetesNode,
};
use mintmark_proto::mintmark::state::v1::{AttestedNode, Snapshot};
use mintmark_state::testing::*;
use mintmark_state::{
    CLUSTER_NODES_MAX, FORMAT_MACHINE_BANS, FORMAT_TOKENLESS_JOINS, ScheduledPod, State,
};
use prost::Message as _;

fn node(path: &str, instance: &str, selectors: &[&str]) -> AttestNode {
    let body =
        TestCluster::uninitialized().attest(&format!("/spire/agent/{path}"), selectors, path);
    AttestNode {
        instance: instance.to_owned(),
        ..body
    }
}

/// For each machine, the ways in which it can attest.
fn machines() -> Vec<Vec<AttestNode>> {
    let mut machines = Vec::new();
    for (owner, id) in [
        (1, "i-0123abcd"),
        (2, "i-0123abcd"),
        (1, "i-0123456789abcdef0"),
    ] {
        machines.push(vec![
            node(
                &format!("aws_iid/{owner}/{id}"),
                &format!("aws_iid:{owner}/eu-west-1/{id}"),
                &[],
            ),
            node(&format!("aws_iam/{owner}/web/{id}"), "", &[]),
            node(&format!("aws_iam/{owner}/db/{id}"), "", &[]),
        ]);
        let uid = format!("k8s_psat:agent_node_uid:{id}");
        let agent = |kind| node(&format!("k8s_psat/c{owner}/{kind}{id}"), "", &[&uid]);
        machines.push(["", "pod/a", "pod/b"].map(agent).into());
    }
    for method in ["gcp_iit", "azure_imds"] {
        let agent = |name| {
            node(
                &format!("{method}/{name}"),
                &format!("{method}:1/vm#{name}"),
                &[],
            )
        };
        machines.push(["a", "b"].map(agent).into());
    }
    let certificate = certificate_selector(b"web").unwrap().to_string();
    machines.push(
        ["x509pop/a", "x509pop/b"]
            .map(|path| node(path, "", &[&certificate]))
            .into(),
    );
    machines
}

fn attest(cluster: &mut TestCluster, node: &AttestNode) -> Refusal {
    let body = Body::AttestNode(node.clone());
    cluster.apply(unidentified_actor(), body).result.refusal()
}

fn join(cluster: &mut TestCluster, node: &AttestNode) {
    cluster.accept(unidentified_actor(), Body::AttestNode(node.clone()));
}

fn ban(cluster: &mut TestCluster, node: &AttestNode) {
    let agent_id = node.agent_id.clone();
    cluster.accept(local_actor(), Body::BanAgent(BanAgent { agent_id }));
}

fn evict(cluster: &mut TestCluster, node: &AttestNode) {
    let agent_id = node.agent_id.clone();
    cluster.accept(local_actor(), Body::EvictAgent(EvictAgent { agent_id }));
}

fn banned_count(cluster: &TestCluster) -> usize {
    cluster
        .state
        .agent_records()
        .filter(|one| one.banned)
        .count()
}

fn raise(cluster: &mut TestCluster, format: u32) {
    cluster.accept(server_actor(1), Body::RaiseFormat(RaiseFormat { format }));
}

fn with_all_machines(format: u32) -> TestCluster {
    let mut cluster = TestCluster::with_authorities();
    raise(&mut cluster, format);
    for node in machines().concat() {
        join(&mut cluster, &node);
    }
    cluster
}

#[test]
fn a_ban_covers_every_agent_of_its_machine_and_no_other() {
    let all = with_all_machines(FORMAT_MACHINE_BANS);
    for machine in machines() {
        for banned in machine
            .iter()
            .filter(|one| one.attestation_type != "aws_iam")
        {
            let mut cluster = all.clone();
            ban(&mut cluster, banned);
            assert_eq!(banned_count(&cluster), machine.len(), "{banned:?}");
            for other in machine.iter().filter(|one| *one != banned) {
                assert_eq!(attest(&mut cluster, other), Refusal::Banned);
                evict(&mut cluster, other);
                assert_eq!(attest(&mut cluster, other), Refusal::Banned);
            }
            assert!(State::decode(&cluster.state.encode()).unwrap() == cluster.state);
            evict(&mut cluster, banned);
            machine.iter().for_each(|one| join(&mut cluster, one));
        }
    }
}

#[test]
fn the_ban_of_a_session_that_is_named_after_an_instance_spares_its_attested_agents() {
    let impostor = node("aws_iam/1/tenant/i-0123abcd", "", &[]);
    for format in [FORMAT_TOKENLESS_JOINS, FORMAT_MACHINE_BANS] {
        let mut cluster = with_all_machines(format);
        join(&mut cluster, &impostor);
        ban(&mut cluster, &impostor);
        if format < FORMAT_MACHINE_BANS {
            raise(&mut cluster, FORMAT_MACHINE_BANS);
        }
        assert_eq!(banned_count(&cluster), 1);
        assert_eq!(attest(&mut cluster, &impostor), Refusal::Banned);
        for agent in &machines()[0] {
            join(&mut cluster, agent);
            evict(&mut cluster, agent);
            assert_eq!(attest(&mut cluster, agent), Refusal::Banned);
        }
    }
}

#[test]
fn a_ban_of_release_0_4_is_checked_before_proposals_and_extended_by_the_upgrade() {
    let all = with_all_machines(FORMAT_TOKENLESS_JOINS);
    for machine in machines() {
        let mut cluster = all.clone();
        ban(&mut cluster, &machine[0]);
        assert_eq!(banned_count(&cluster), 1);
        let (body, now) = (Body::AttestNode(machine[1].clone()), cluster.timestamp());
        let foreseen = cluster
            .state
            .precheck_command(&unidentified_actor(), &body, now);
        assert_eq!(foreseen.refusal(), Refusal::Banned);
        // A server of 0.4 may propose these, and accepts them.
        if ["aws_iam", "k8s_psat"].contains(&&*machine[1].attestation_type) {
            join(&mut cluster, &machine[1]);
        }
        raise(&mut cluster, FORMAT_MACHINE_BANS);
        assert_eq!(banned_count(&cluster), machine.len());
    }
}

#[test]
fn a_pod_identity_keeps_its_id_and_its_ban_across_sessions() {
    let session = |pod: &str, number: u8| {
        let uuid = format!("5af5e7ac-0000-4000-8000-{number:012}");
        node(&format!("aws_iam/1/web/eks-prod-{pod}-{uuid}"), "", &[])
    };
    let [banned, neighbour, refreshed] = [1, 2, 3].map(|number| session("mintmark-a", number));
    let mut cluster = TestCluster::with_governance();
    join(&mut cluster, &banned);
    join(&mut cluster, &neighbour);
    for owner in [&banned, &neighbour, &refreshed] {
        let (attested, keys) = (
            refreshed.agent_id.parse().unwrap(),
            [owner.csr_spki_sha256.as_slice(), &[]],
        );
        assert_eq!(
            cluster.state.stable_agent_id(&attested, keys).as_str(),
            owner.agent_id
        );
    }
    ban(&mut cluster, &banned);
    assert_eq!(attest(&mut cluster, &refreshed), Refusal::Banned);
    join(&mut cluster, &session("other", 4));
    let mut renewal = AttestNode {
        csr_spki_sha256: sha256_of_text("next"),
        ..neighbour.clone()
    };
    assert_eq!(attest(&mut cluster, &renewal), Refusal::Banned);
    renewal.presented_key_sha256 = neighbour.csr_spki_sha256;
    join(&mut cluster, &renewal);
}

#[test]
fn the_ban_of_an_agent_pod_stops_the_pod_certificates_of_its_node() {
    let mut cluster = TestCluster::with_governance();
    let path = "/spire/agent/k8s_psat/east/n1";
    cluster.create(entry("web", path, "/web", &["k8s:ns:shop"]));
    let pod = ScheduledPod {
        selectors: ["k8s:ns:shop".parse().unwrap()].into(),
        agent_id: test_spiffe_id(path),
        node_selectors: Default::default(),
    };
    let agent = node("k8s_psat/east/pod/a", "", &["k8s_psat:agent_node_uid:n1"]);
    join(&mut cluster, &agent);
    assert!(
        cluster
            .state
            .entry_for_pod(&pod, cluster.timestamp())
            .is_some()
    );
    ban(&mut cluster, &agent);
    assert!(
        cluster
            .state
            .entry_for_pod(&pod, cluster.timestamp())
            .is_none()
    );
}

fn kubernetes_node(cluster: &str, name: &str, uid: &str) -> AttestNode {
    let name = format!("k8s_psat:agent_node_name:{name}");
    let path = format!("k8s_psat/{cluster}/{uid}");
    node(
        &path,
        "",
        &[&name, &format!("k8s_psat:agent_node_uid:{uid}")],
    )
}

#[test]
fn a_ban_stays_when_its_kubernetes_node_registers_again() {
    let mut cluster = TestCluster::with_governance();
    let [first, second] = ["n1", "n2"].map(|uid| kubernetes_node("east", "worker", uid));
    let path = "/spire/agent/k8s_psat/east/n2";
    cluster.create(entry("web", path, "/web", &["k8s:ns:shop"]));
    let pod = ScheduledPod {
        selectors: ["k8s:ns:shop".parse().unwrap()].into(),
        agent_id: test_spiffe_id(path),
        node_selectors: ["k8s_psat:agent_node_name:worker".parse().unwrap()].into(),
    };
    let has_entry = |cluster: &TestCluster| {
        cluster
            .state
            .entry_for_pod(&pod, cluster.timestamp())
            .is_some()
    };
    join(&mut cluster, &first);
    ban(&mut cluster, &first);
    let body = Body::AttestNode(second.clone());
    let detail = cluster
        .refuse(unidentified_actor(), body, Refusal::Banned)
        .detail;
    let command = format!("`mintmark agent delete {}`", first.agent_id);
    assert!(
        detail.contains("same name") && detail.contains(&command),
        "{detail}"
    );
    assert!(!has_entry(&cluster));
    join(&mut cluster, &kubernetes_node("east", "other", "n3"));
    join(&mut cluster, &kubernetes_node("west", "worker", "n4"));
    evict(&mut cluster, &first);
    assert!(has_entry(&cluster));
    join(&mut cluster, &second);
}

#[test]
fn a_ban_reaches_the_earlier_agents_of_a_kubernetes_node_but_not_an_attested_successor() {
    let mut cluster = TestCluster::with_governance();
    let [first, second] = ["n1", "n2"].map(|uid| kubernetes_node("east", "worker", uid));
    join(&mut cluster, &first);
    join(&mut cluster, &second);
    let node = ReplaceKubernetesNode {
        cluster: "east".into(),
        name: "worker".into(),
        uid: "n2".into(),
    };
    cluster.accept(server_actor(1), Body::ReplaceKubernetesNode(node));
    let mut other = cluster.clone();
    ban(&mut other, &second);
    assert_eq!(banned_count(&other), 2);
    ban(&mut cluster, &first);
    assert_eq!(banned_count(&cluster), 1);
    join(&mut cluster, &second);
}

#[test]
fn a_full_cluster_admits_a_node_only_in_place_of_an_expired_one() {
    let east = |name: &str| node(&format!("k8s_psat/east/{name}"), "", &[]);
    let mut cluster = TestCluster::with_authorities();
    raise(&mut cluster, FORMAT_TOKENLESS_JOINS);
    for name in ["east", "west"] {
        cluster.accept(local_actor(), connect_cluster(name, &["/ns"]));
    }
    // Loading the records is much faster than attesting each node.
    let mut snapshot = Snapshot::decode(cluster.state.encode().as_slice()).unwrap();
    snapshot.nodes = Vec::from_iter((2..CLUSTER_NODES_MAX).map(|number| AttestedNode {
        agent_id: spiffe_id_text(&format!("/spire/agent/k8s_psat/east/{number}")),
        attested_at_ms: cluster.timestamp().unix_millis(),
        can_reattest: true,
        ..AttestedNode::default()
    }));
    cluster.state = State::decode(&snapshot.encode_to_vec()).unwrap();
    cluster.join("/spire/agent/k8s_psat/east/running", &[]);
    join(&mut cluster, &east("stolen"));
    ban(&mut cluster, &east("stolen"));
    // Release 0.4 has no limit.
    join(&mut cluster, &east("new"));
    evict(&mut cluster, &east("new"));
    raise(&mut cluster, FORMAT_MACHINE_BANS);
    assert_eq!(attest(&mut cluster, &east("new")), Refusal::Limit);
    join(&mut cluster, &east("2"));
    join(&mut cluster, &node("k8s_psat/west/a", "", &[]));

    cluster.sleep(301_000);
    for number in 0..100 {
        join(&mut cluster, &east(&format!("new{number}")));
    }
    assert_eq!(cluster.state.agent_records().len(), CLUSTER_NODES_MAX + 1);
    assert_eq!(
        (banned_count(&cluster), cluster.state.eviction_count()),
        (1, 1)
    );
    for kept in ["east/running", "west/a"] {
        let agent = test_spiffe_id(&format!("/spire/agent/k8s_psat/{kept}"));
        assert!(cluster.state.is_active_agent(&agent), "{kept}");
    }
}
