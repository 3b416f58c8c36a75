//! A connected Kubernetes cluster obtains only what an admin has assigned to it.

use mintmark_identity::entry::EntryId;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::intent::{PodSubject, Subject};
use mintmark_proto::mintmark::raft::v1::update_entries::Update;
use mintmark_proto::mintmark::raft::v1::{
    Actor, BanAgent, ConnectKubernetesCluster, CreateEntries, DeleteEntries,
    DeleteKubernetesCluster, PutFederation, Refusal, RemoveFederation, UpdateEntries,
};
use mintmark_proto::mintmark::state::v1::{BundleEndpoint, Entry, Role};
use mintmark_queries::affected_agents::affected_agents;
use mintmark_queries::entry_delta::{EntryCursor, entry_delta};
use mintmark_state::testing::*;
use mintmark_state::{ScheduledPod, State};

use crate::approvals::{ALICE, BOB, CAROL, Place, needs};

const EAST: &str = "/spire/agent/k8s_psat/east/n1";
const WEST: &str = "/spire/agent/k8s_psat/west/n1";
const VM: &str = "/spire/agent/gcp_iit/vm";
const OK: Refusal = Refusal::Unspecified;
const DENIED: Refusal = Refusal::NotAuthorized;
const POD: &[&str] = &["k8s:ns:shop"];

/// Two clusters that share `/ns`, with an agent each, and a VM.
fn trust_domain() -> TestCluster {
    let mut domain = TestCluster::with_governance();
    domain.accept(local_actor(), connect_cluster("east", &["/east", "/ns"]));
    domain.accept(local_actor(), connect_cluster("west", &["/west", "/ns"]));
    domain.join(EAST, &["k8s_psat:cluster:east", "k8s_psat:agent_ns:any"]);
    domain.join(WEST, &["k8s_psat:cluster:west", "k8s_psat:agent_ns:any"]);
    domain.join(VM, &["gcp_iit:project-id:p"]);
    domain
}

/// Even `allow_roles` must not lift the confinement.
fn resource(domain: &TestCluster, cluster: &str) -> Actor {
    domain.state.resource_actor(server_actor(1), cluster, true)
}

fn send(domain: &mut TestCluster, cluster: &str, body: Body) -> Refusal {
    let result = domain.apply(resource(domain, cluster), body).result;
    result
        .items
        .first()
        .map_or(result.refusal(), |item| item.refusal())
}

fn create(domain: &mut TestCluster, cluster: &str, entry: Entry) -> Refusal {
    let entries = vec![entry];
    send(
        domain,
        cluster,
        Body::CreateEntries(CreateEntries { entries }),
    )
}

fn update(domain: &mut TestCluster, cluster: &str, entry: Entry) -> Refusal {
    let updates = vec![Update {
        entry: Some(entry),
        expected_revision: 0,
    }];
    send(
        domain,
        cluster,
        Body::UpdateEntries(UpdateEntries { updates }),
    )
}

fn deletion(name: &str) -> Body {
    Body::DeleteKubernetesCluster(DeleteKubernetesCluster {
        name: name.to_owned(),
        even_unknown: false,
    })
}

/// Returns whether a node obtains an entry's SVID, and checks that its agent, its kubelet and secrets agree.
fn obtains(domain: &mut TestCluster, agent: &str, id: &str) -> bool {
    let (agent_id, now) = (test_spiffe_id(agent), domain.timestamp());
    let entry = domain
        .state
        .entry(&EntryId::parse(id).unwrap())
        .unwrap()
        .clone();
    let intent = domain.entry_intent(agent, id);
    let by_agent = domain.issue(intent).refusal() == OK;
    let subject = Subject::Pod(PodSubject {
        entry_id: id.to_owned(),
        entry_revision: entry.revision,
        node_selectors: Vec::new(),
        for_proxy: false,
    });
    let mut intent = domain.intent(subject, entry.spiffe_id.to_string());
    intent.requesting_agent = agent_id.to_string();
    let by_kubelet = domain.issue(intent).refusal() == OK;
    let pod = ScheduledPod {
        selectors: entry.selectors.clone(),
        agent_id: agent_id.clone(),
        node_selectors: Default::default(),
    };
    let state = &domain.state;
    let pushed = entry_delta(state, &agent_id, None, now).entries;
    let others = [
        by_kubelet,
        state.is_authorized(&agent_id, &entry, now),
        state.authorized_entries(&agent_id, now).contains(&&entry),
        state.entries_for_pod(&pod, now).any(|one| *one == entry),
        pushed.iter().any(|one| *one.entry == entry),
    ];
    assert_eq!(others, [by_agent; 5], "{agent} {id}");
    by_agent
}

#[test]
fn resources_create_and_update_entries_only_within_the_assignment() {
    let mut domain = trust_domain();
    let grant = grant(
        9,
        &["spiffe:id:spiffe://example.org/east/ops"],
        Role::Admin,
        "/",
    );
    domain.accept(local_actor(), put_grant(grant));
    let id = "k8s.a.b.east";
    let own = || entry(id, EAST, "/east/web", POD);
    let with_dns = |name: &str| Entry {
        dns_names: vec![name.to_owned()],
        ..own()
    };
    let server = "/spire/server";
    let refused = [
        entry(id, EAST, "/west/web", POD),
        entry(id, EAST, "/eastern", POD),
        entry(id, EAST, "/east/ops", POD),
        entry(id, WEST, "/east/web", POD),
        entry(id, "/spire/agent/k8s_psat/east2/n1", "/east/web", POD),
        entry(id, VM, "/east/web", POD),
        entry(id, "/west/nodes", "/east/web", POD),
        entry(id, server, "/east/nodes", &["k8s_psat:cluster:west"]),
        entry(id, server, "/east/nodes", &["gcp_iit:project-id:p"]),
        entry(id, server, "/vms", &["k8s_psat:cluster:east"]),
        with_dns("web.west.test"),
        with_dns("beast.test"),
        Entry {
            admin: true,
            ..own()
        },
        Entry {
            downstream: true,
            ..own()
        },
    ];
    for entry in refused.clone() {
        assert_ne!(create(&mut domain, "east", entry.clone()), OK, "{entry:?}");
    }
    assert_eq!(create(&mut domain, "east", own()), OK);
    for entry in refused {
        assert_ne!(update(&mut domain, "east", entry.clone()), OK, "{entry:?}");
    }
    for entry in [
        with_dns("Web.East.test"),
        with_dns("*.east.test"),
        entry(id, "/east/nodes", "/ns/shop", POD),
        entry(id, server, "/east/nodes", &["k8s_psat:cluster:east"]),
    ] {
        assert_eq!(update(&mut domain, "east", entry.clone()), OK, "{entry:?}");
    }
}

#[test]
fn the_whole_trust_domain_includes_no_foreign_agent() {
    let mut domain = trust_domain();
    domain.accept(local_actor(), connect_cluster("east", &["/"]));
    let foreign = entry("k8s.a.b.east", VM, "/db", POD);
    assert_eq!(create(&mut domain, "east", foreign), DENIED);
}

#[test]
fn resources_cannot_take_over_or_delete_other_entries() {
    let mut domain = trust_domain();
    let of_west = entry("k8s.a.b.west", WEST, "/ns/shop", POD);
    assert_eq!(create(&mut domain, "west", of_west), OK);
    domain.create(entry("by-admin", EAST, "/east/db", POD));
    // The last ID is what a UID with a dot produces.
    for id in ["k8s.a.b.west", "by-admin", "k8s.a.b.prod.east"] {
        let taken = entry(id, EAST, "/ns/shop", POD);
        assert_eq!(create(&mut domain, "east", taken.clone()), DENIED);
        assert_ne!(update(&mut domain, "east", taken), OK);
        let ids = vec![id.to_owned()];
        assert_ne!(
            send(
                &mut domain,
                "east",
                Body::DeleteEntries(DeleteEntries { ids })
            ),
            OK
        );
    }
    assert_eq!(domain.state.entry_count(), 2);
    assert_eq!(
        send(&mut domain, "east", connect_cluster("east", &["/"])),
        DENIED
    );
    assert_eq!(send(&mut domain, "east", deletion("west")), DENIED);
}

#[test]
fn matching_selectors_give_a_node_nothing_outside_its_assignment() {
    let mut domain = trust_domain();
    domain.create(entry(
        "all",
        "/spire/server",
        "/ns/nodes",
        &["k8s_psat:agent_ns:any"],
    ));
    domain.create(entry("db", "/ns/nodes", "/west/db", POD));
    assert!(obtains(&mut domain, WEST, "db"));
    assert!(!obtains(&mut domain, EAST, "db"));

    let shared = entry("k8s.a.b.west", "/ns/nodes", "/ns/shop", POD);
    assert_eq!(create(&mut domain, "west", shared), OK);
    assert!(obtains(&mut domain, WEST, "k8s.a.b.west"));
    assert!(!obtains(&mut domain, EAST, "k8s.a.b.west"));
}

#[test]
fn an_assigned_identity_does_not_lead_to_its_unassigned_children() {
    let mut domain = trust_domain();
    domain.create(entry("db", "/east/hosts", "/db", POD));
    let link = entry("k8s.a.b.east", EAST, "/east/hosts", POD);
    assert_eq!(create(&mut domain, "east", link), OK);
    assert!(!obtains(&mut domain, EAST, "db"));
}

#[test]
fn narrowing_applies_to_existing_entries() {
    let mut domain = trust_domain();
    domain.create(entry("hosts", EAST, "/ns/hosts", POD));
    for (id, parent, path) in [
        ("k8s.1.b.east", EAST, "/east/web"),
        ("k8s.2.b.east", EAST, "/ns/shop"),
        ("k8s.3.b.east", "/ns/hosts", "/east/web"),
    ] {
        assert_eq!(
            create(&mut domain, "east", entry(id, parent, path, POD)),
            OK
        );
    }
    assert!(obtains(&mut domain, EAST, "k8s.2.b.east"));
    assert!(obtains(&mut domain, EAST, "k8s.3.b.east"));
    domain.accept(local_actor(), connect_cluster("east", &["/east"]));
    assert!(obtains(&mut domain, EAST, "k8s.1.b.east"));
    assert!(!obtains(&mut domain, EAST, "k8s.2.b.east"));
    assert!(!obtains(&mut domain, EAST, "k8s.3.b.east"));
}

#[test]
fn a_new_assignment_is_pushed_to_the_agents_of_that_cluster() {
    let mut domain = trust_domain();
    domain.create(entry("db", EAST, "/db", POD));
    let (agent, now) = (test_spiffe_id(EAST), domain.timestamp());
    for (path, count) in [("/db", 1), ("/east", 0)] {
        let position = domain.state.position();
        domain.accept(local_actor(), connect_cluster("east", &[path]));
        let woken = affected_agents(&domain.state, position, now, now).unwrap();
        assert_eq!(woken.agents.into_keys().collect::<Vec<_>>(), [&agent]);
        let delta = entry_delta(
            &domain.state,
            &agent,
            Some(EntryCursor::at(position, now)),
            now,
        );
        assert_eq!((delta.complete, delta.entries.len()), (true, count));
    }
    let cursor = EntryCursor::at(domain.state.position(), now);
    domain.create(entry("other", EAST, "/other", POD));
    assert!(
        entry_delta(&domain.state, &agent, Some(cursor), now)
            .entries
            .is_empty()
    );
}

#[test]
fn a_deleted_cluster_obtains_nothing_and_keeps_its_bans() {
    let mut domain = trust_domain();
    let banned = "/spire/agent/k8s_psat/east/banned";
    domain.join(banned, &[]);
    let agent_id = spiffe_id_text(banned);
    domain.accept(local_actor(), Body::BanAgent(BanAgent { agent_id }));
    domain.create(entry("web", EAST, "/east/web", POD));
    domain.accept(local_actor(), deletion("east"));
    domain.refuse(local_actor(), deletion("east"), Refusal::NotFound);
    domain.refuse(local_actor(), deletion("typo"), Refusal::NotFound);

    let active = [EAST, WEST].map(|agent| domain.state.is_active_agent(&test_spiffe_id(agent)));
    assert_eq!(active, [false, true]);
    assert!(domain.node(banned).banned);
    assert!(!obtains(&mut domain, EAST, "web"));
    let late = entry("k8s.a.b.east", EAST, "/east/web", POD);
    assert_eq!(create(&mut domain, "east", late), DENIED);

    // An attestation that was verified just before the deletion.
    let attest = Body::AttestNode(domain.attest(EAST, &[], "late"));
    domain.accept(unidentified_actor(), attest);
    let intent = domain.agent_intent(EAST, &[], "late");
    let refusal = domain.issue(intent).detail;
    assert!(
        refusal.contains("mintmark kubernetes create east"),
        "{refusal}"
    );
    let restored = State::decode(&domain.state.encode()).unwrap();
    assert!(restored == domain.state);

    domain.accept(local_actor(), connect_cluster("east", &["/east"]));
    assert!(obtains(&mut domain, EAST, "web"));
}

#[test]
fn resources_manage_only_assigned_federations_under_their_own_name() {
    let mut domain = trust_domain();
    let put = |partner: &str, manager: &str| {
        Body::PutFederation(PutFederation {
            trust_domain: format!("partner-of-{partner}.test"),
            endpoint: Some(BundleEndpoint {
                url: "https://partner.test/".to_owned(),
                spiffe_id: String::new(),
            }),
            managed_by: manager.to_owned(),
            ..PutFederation::default()
        })
    };
    assert_eq!(send(&mut domain, "east", put("west", "k8s/east")), DENIED);
    assert_eq!(send(&mut domain, "east", put("east", "")), DENIED);
    assert_eq!(send(&mut domain, "west", put("west", "k8s/west")), OK);
    for manager in ["", "k8s/west", "k8s/east"] {
        let remove = Body::RemoveFederation(RemoveFederation {
            trust_domain: "partner-of-west.test".to_owned(),
            managed_by: manager.to_owned(),
            ..RemoveFederation::default()
        });
        assert_ne!(send(&mut domain, "east", remove), OK, "{manager}");
    }
}

#[test]
fn a_cluster_from_the_configuration_file_is_confined_once_it_is_connected() {
    let mut domain = trust_domain();
    let id = "k8s.a.b.own";
    assert_eq!(create(&mut domain, "own", entry(id, VM, "/db", POD)), OK);
    assert!(obtains(&mut domain, VM, id));
    domain.accept(local_actor(), connect_cluster("own", &["/own"]));
    assert!(!obtains(&mut domain, VM, id));
}

#[test]
fn an_assignment_that_could_not_work_is_refused() {
    let mut domain = trust_domain();
    for body in [
        connect_cluster("../etc", &["/a"]),
        connect_cluster("prod.eu", &["/a"]),
        connect_cluster("North", &["/a"]),
        connect_cluster("north", &[]),
        connect_cluster("north", &["north"]),
        connect_cluster("north", &["/spire/agent"]),
        Body::ConnectKubernetesCluster(ConnectKubernetesCluster::default()),
    ] {
        domain.refuse(local_actor(), body, Refusal::Invalid);
    }
}

#[test]
fn only_admins_connect_clusters_and_security_can_delete_them() {
    let mut domain = trust_domain();
    for (byte, role, scope) in [(1, Role::Tenant, "/east"), (2, Role::Security, "/")] {
        let who = format!("group:{byte}");
        domain.accept(local_actor(), put_grant(grant(byte, &[&who], role, scope)));
        domain.accept(unidentified_actor(), domain.sign_in(byte, &[&who]));
        let connect = connect_cluster("north", &["/east"]);
        domain.refuse(operator_actor(byte), connect, Refusal::OutOfRole);
    }
    domain.refuse(operator_actor(1), deletion("east"), Refusal::OutOfRole);
    domain.accept(operator_actor(2), deletion("east"));
}

#[test]
fn connecting_needs_approval_and_a_pending_request_does_not_undo_a_deletion() {
    let mut place = Place::new(needs(1));
    let (alice, connect) = (place.actor(ALICE), connect_cluster("east", &["/east"]));
    place
        .cluster
        .refuse(alice, connect.clone(), Refusal::ApprovalNeeded);
    place.ask(ALICE, 1, connect);
    place.approve(BOB, 1);
    let is_deleted = |place: &Place| {
        place
            .cluster
            .state
            .connected_cluster("east")
            .unwrap()
            .is_deleted()
    };
    assert!(!is_deleted(&place));

    place.ask(ALICE, 2, connect_cluster("east", &["/"]));
    place.cluster.accept(place.actor(CAROL), deletion("east"));
    let (bob, approval) = place.approval(BOB, 2);
    place.cluster.apply(bob, approval);
    assert!(is_deleted(&place));
}

#[test]
fn resources_give_nothing_to_the_nodes_of_others() {
    let mut domain = trust_domain();
    let own = "/spire/agent/k8s_psat/own/n1";
    domain.join(own, &["k8s_psat:cluster:own"]);
    let planted = entry("k8s.a.static.east", "/ns/logs", "/ns/other", POD);
    assert_eq!(create(&mut domain, "east", planted), OK);
    for (id, agent) in [("e", EAST), ("o", own), ("v", VM), ("w", WEST)] {
        domain.create(entry(id, agent, "/ns/logs", POD));
        let is_served = obtains(&mut domain, agent, "k8s.a.static.east");
        assert_eq!(is_served, agent == EAST, "{agent}");
    }
}
