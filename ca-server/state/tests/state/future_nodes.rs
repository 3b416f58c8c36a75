//! What approvers, the site policy and `explain` see of nodes that can attest later, and who may lift a ban.

use mintmark_proto::mintmark::approval::v1::action_request::State as RequestState;
use mintmark_proto::mintmark::exchange::v1::TokenIssuer;
use mintmark_proto::mintmark::kubernetes::v1::Cluster;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{
    BanAgent, ChangePolicy, CreateEntries, EvictAgent, LostBan, OpenRequest, PutTokenIssuer,
    RaiseFormat, ReadmitInstance, RecordSvidPrefix, Refusal, RestoreInstance,
};
use mintmark_proto::mintmark::state::v1::Role;
use mintmark_queries::access_paths::{Origin, paths_to};
use mintmark_records::request_text::describe_request;
use mintmark_state::changes::{
    LEADS_TO, LEADS_TO_TRUNCATED, PRIVILEGES, REACHED_BY, SECRETS, values_after,
};
use mintmark_state::testing::*;
use mintmark_state::{FORMAT_FUTURE_NODES, FORMAT_GUARDS, State, Target, encode_action};

use crate::escalation::machines::{EAST, EK, LAPTOP, REPLAYED, STOLEN, TPM, VM, enrol};
use crate::escalation::world::{
    Attacker, CANDIDATE, CANDIDATE_NODES, GRACE, HONEST_AGENT, ISSUER, OWN_AGENT, OWN_REPOSITORY,
    SESSION_KEY, Variant, World,
};
use crate::privilege::{allow_secret, create, marked, update};

pub fn promotion() -> Body {
    let who = format!("spiffe:id:{}", spiffe_id_text(CANDIDATE));
    put_grant(grant(0x70, &[&who], Role::Admin, "/"))
}

pub fn evict(agent: &str) -> Body {
    let agent_id = spiffe_id_text(agent);
    Body::EvictAgent(EvictAgent { agent_id })
}

fn ban(agent: &str) -> Body {
    let agent_id = spiffe_id_text(agent);
    Body::BanAgent(BanAgent { agent_id })
}

fn open(id: u8, action: Body) -> Body {
    Body::OpenRequest(OpenRequest {
        id: id_from_byte(id),
        action: encode_action(action),
        ..OpenRequest::default()
    })
}

/// Opens an admin's request, and returns the text for its approvers.
pub fn request(world: &mut World, id: u8, action: Body) -> String {
    world.cluster.sleep(1_000);
    world
        .cluster
        .accept(world.actor(Attacker::Admin), open(id, action));
    let request = world
        .cluster
        .state
        .action_request(&id_from_byte(id).parse().unwrap())
        .unwrap();
    describe_request(&request.action, &request.changes)
        .unwrap()
        .join("\n")
}

fn state_of(world: &World, id: u8) -> RequestState {
    let id = id_from_byte(id).parse().unwrap();
    world.cluster.state.action_request(&id).unwrap().state()
}

fn approve(world: &mut World, id: u8) -> RequestState {
    let approve = world.cluster.approve(&id_from_byte(id), &SESSION_KEY);
    world
        .cluster
        .accept(person_actor(GRACE, &SESSION_KEY), approve);
    state_of(world, id)
}

fn alias(id: &str, selectors: &[&str]) -> Body {
    create(entry(id, "/spire/server", CANDIDATE_NODES, selectors))
}

fn allow(items: &[&str]) -> Body {
    Body::RecordSvidPrefix(RecordSvidPrefix {
        allow_list: items.iter().map(ToString::to_string).collect(),
        ..RecordSvidPrefix::default()
    })
}

fn policy_input(world: &World, body: &Body, field: &str) -> Vec<String> {
    let changes = world
        .cluster
        .state
        .changes_of(&world.actor(Attacker::Admin), body);
    values_after(&changes[0], field).to_vec()
}

fn origins(state: &State, target: Target<'_>) -> Vec<String> {
    let paths = paths_to(state, target, 100).into_iter();
    let origins = paths.map(|path| match path.origin {
        Origin::Agent(id) => id.path().to_owned(),
        Origin::Admitted(one) => format!("{}:{}", one.kind_and_id().0, one.kind_and_id().1),
        Origin::FutureNode => format!(
            "node-alias:{}",
            path.steps[0].entry().unwrap().selectors.first().unwrap()
        ),
        other => format!("{other:?}"),
    });
    origins.collect()
}

#[test]
fn each_kind_of_future_node_voids_a_request_and_is_shown_to_approvers_policies_and_explain() {
    let mut start = World::new(Variant::Plain);
    start.cluster.accept(
        local_actor(),
        alias("vms", &[VM.selector, "aws_iid:tag:team:ci"]),
    );
    let (hash, candidate) = (hex::encode(EK), test_spiffe_id(CANDIDATE));
    for (body, kind, id) in [
        (
            alias("laptop", &[LAPTOP.selector]),
            "node-alias",
            LAPTOP.selector,
        ),
        (enrol("ci"), "tpm", &hash),
        (allow(&[VM.selector]), "allow-list", VM.selector),
        (
            connect_cluster("west", &["/ci"]),
            "kubernetes-cluster",
            "west",
        ),
    ] {
        let mut world = start.clone();
        let before = request(&mut world, 1, promotion());
        world.cluster.accept(server_actor(1), body);
        assert_eq!(state_of(&world, 1), RequestState::Void, "{kind}");
        let after = request(&mut world, 2, promotion());
        assert!(
            after.matches(id).count() > before.matches(id).count(),
            "{after}"
        );
        let (name, state) = (format!("{kind}:{id}"), &world.cluster.state);
        for body in [promotion(), allow_secret("acme", "candidate")] {
            assert!(
                policy_input(&world, &body, REACHED_BY).contains(&name),
                "{name}"
            );
        }
        assert!(
            origins(state, Target::Identity(&candidate)).contains(&name),
            "{name}"
        );
        assert_eq!(State::decode(&state.encode()).unwrap(), *state);
        // Neither the nodes that were shown nor unrelated ones void a request.
        for machine in [TPM, VM, EAST] {
            let attest = machine.attestation(&world.cluster);
            world.cluster.apply(unidentified_actor(), attest);
        }
        let others = ["aws_iid:account_id:1", "gcp_iit:project-id:ci"];
        world.cluster.accept(server_actor(1), allow(&others));
        world
            .cluster
            .accept(local_actor(), connect_cluster("north", &["/cinema"]));
        assert_eq!(approve(&mut world, 2), RequestState::Done, "{kind}");
    }
}

#[test]
fn a_long_allow_list_does_not_push_an_alias_out_of_a_request() {
    let mut world = World::new(Variant::Plain);
    let items = Vec::from_iter((0..300).map(|n| format!("aws_iid:account_id:{n}")));
    world.cluster.accept(
        server_actor(1),
        allow(&Vec::from_iter(items.iter().map(String::as_str))),
    );
    world
        .cluster
        .accept(local_actor(), alias("vms", &["aws_iid:tag:team:ci"]));
    let text = request(&mut world, 1, promotion());
    assert!(
        text.contains("aws_iid:tag:team:ci") && text.contains("more that are not shown"),
        "{text}"
    );
    assert_eq!(
        policy_input(&world, &promotion(), REACHED_BY)
            .last()
            .unwrap(),
        "truncated"
    );
}

#[test]
fn every_entry_that_leads_to_a_privilege_shows_the_cluster_that_receives_it() {
    let mut world = World::new(Variant::Plain);
    let assignment = connect_cluster("east", &["/acme/robot", "/acme/web"]);
    world.cluster.accept(local_actor(), assignment);
    let under_east = |id, path| entry(id, "/acme/db-nodes", path, &["unix:uid:1"]);
    let agents = ["k8s_psat:agent_ns:mintmark"];
    let alias = create(entry("new", "/spire/server", "/acme/robot-nodes", &agents));
    let text = request(&mut world, 1, alias.clone());
    assert!(text.contains("Kubernetes cluster east"), "{text}");
    for body in [
        alias,
        create(under_east("new", "/acme/robot-nodes")),
        create(under_east("new", "/acme/robot")),
        update(under_east("web", "/acme/web")),
    ] {
        let nodes = policy_input(&world, &body, REACHED_BY);
        assert!(
            nodes.contains(&"kubernetes-cluster:east".into()),
            "{body:?}"
        );
    }
    let plain = create(under_east("new", "/acme/plain"));
    assert!(policy_input(&world, &plain, REACHED_BY).is_empty());
}

#[test]
fn many_accounts_neither_exhaust_the_walk_nor_make_a_request_too_large() {
    let mut world = World::new(Variant::Plain);
    let items = Vec::from_iter((0..150).map(|n| format!("aws_iid:account_id:{n:012}")));
    let items = Vec::from_iter(items.iter().map(String::as_str));
    world.cluster.accept(server_actor(1), allow(&items));
    let mut entries = Vec::new();
    for n in 0..80 {
        let (vm, uid) = (format!("/spire/agent/aws_iid/{n}"), ["unix:uid:1"]);
        world
            .cluster
            .create(entry(&format!("vm{n}"), &vm, CANDIDATE, &uid));
        entries.push(marked(entry(&format!("tool{n}"), &vm, "/tool", &uid)));
    }
    assert!(!policy_input(&world, &promotion(), REACHED_BY).contains(&"truncated".into()));
    let batch = Body::CreateEntries(CreateEntries { entries });
    let admin = world.actor(Attacker::Admin);
    let changes = world.cluster.state.changes_of(&admin, &batch);
    assert_eq!(values_after(&changes[79], REACHED_BY), ["truncated"]);
    assert!(request(&mut world, 1, batch).contains(items[149]));
}

#[test]
fn explain_names_the_one_role_whose_users_can_take_an_agent_id() {
    let mut cluster = World::new(Variant::Plain).cluster;
    let roles = ["1:role/team/web", "1:role/db", "2:role/web"];
    let roles = roles.map(|role| format!("aws_iam:iamrole:arn:aws:iam::{role}"));
    cluster.accept(
        server_actor(1),
        allow(&roles.each_ref().map(String::as_str)),
    );
    let (agent, id) = ("/spire/agent/aws_iam/1/web/task", test_spiffe_id("/task"));
    cluster.join(agent, &[&roles[0]]);
    cluster.create(entry("task", agent, "/task", &["unix:uid:1"]));
    let expected = [agent, &format!("allow-list:{}", roles[0])];
    assert_eq!(origins(&cluster.state, Target::Identity(&id)), expected);
}

#[test]
fn a_restored_ban_with_another_method_still_shows_what_lifting_it_gives() {
    let mut world = World::new(Variant::Plain);
    let restore = Body::RestoreInstance(RestoreInstance {
        instance: VM.instance.into(),
        banned_agent_id: spiffe_id_text(TPM.agent),
    });
    world.cluster.accept(local_actor(), restore);
    assert_eq!(
        policy_input(&world, &evict(TPM.agent), PRIVILEGES),
        ["role security in /"]
    );
}

#[test]
fn a_node_that_may_return_voids_the_requests_that_it_reaches() {
    let instance = REPLAYED.instance.to_owned();
    let readmit = Body::ReadmitInstance(ReadmitInstance { instance });
    for (machine, body) in [(STOLEN, evict(STOLEN.agent)), (REPLAYED, readmit)] {
        for (selector, expected) in [
            (machine.selector, RequestState::Void),
            (VM.selector, RequestState::Open),
        ] {
            let mut world = World::new(Variant::Plain);
            world
                .cluster
                .accept(local_actor(), alias("old", &[selector]));
            request(&mut world, 1, promotion());
            world.cluster.accept(local_actor(), body.clone());
            assert_eq!(state_of(&world, 1), expected, "{body:?}");
        }
    }
}

#[test]
fn lifting_the_ban_of_an_agent_pod_is_a_grant_to_the_pods_of_its_node() {
    let agent = "/spire/agent/k8s_psat/home/pod/a";
    for (node, is_own) in [("home/n1", true), ("home/n2", false), ("away/n1", false)] {
        let mut world = World::new(Variant::Plain);
        let (cluster, parent) = (&mut world.cluster, format!("/spire/agent/k8s_psat/{node}"));
        cluster.join(agent, &["k8s_psat:agent_node_uid:n1"]);
        cluster.create(entry("pod", &parent, CANDIDATE, &["k8s:ns:ci"]));
        cluster.accept(local_actor(), ban(agent));
        let ids = policy_input(&world, &evict(agent), LEADS_TO);
        assert_eq!(ids.contains(&spiffe_id_text(CANDIDATE)), is_own, "{node}");
        request(&mut world, 1, promotion());
        world.cluster.accept(local_actor(), evict(agent));
        assert_eq!(state_of(&world, 1) == RequestState::Void, is_own, "{node}");
    }
}

#[test]
fn lifting_a_ban_needs_an_admin_and_an_approval_of_that_ban() {
    let mut world = World::new(Variant::Plain);
    let (admin, security) = (
        world.actor(Attacker::Admin),
        world.actor(Attacker::Security),
    );
    let unban = || evict(STOLEN.agent);
    world.cluster.accept(security.clone(), evict(OWN_AGENT));
    world
        .cluster
        .refuse(admin.clone(), unban(), Refusal::ApprovalNeeded);
    world
        .cluster
        .refuse(security.clone(), open(1, unban()), Refusal::OutOfRole);
    for id in [1, 2] {
        let text = request(&mut world, id, unban());
        assert!(
            text.contains("lift the ban") && text.contains("gives the role security"),
            "{text}"
        );
    }
    assert_eq!(approve(&mut world, 1), RequestState::Done);
    world
        .cluster
        .accept(unidentified_actor(), STOLEN.attestation(&world.cluster));
    world.cluster.accept(security.clone(), ban(STOLEN.agent));
    assert_eq!(approve(&mut world, 2), RequestState::Void);
    world.disable_approvals();
    world.cluster.refuse(security, unban(), Refusal::OutOfRole);
    let logged = leaves(&world.cluster.accept(admin, unban()));
    assert_eq!(
        Vec::from_iter(logged.iter().map(|leaf| &*leaf.action)),
        ["agent.unban", "agent.evict"]
    );
    assert!(logged[0].change.as_ref().unwrap().governed);
}

#[test]
fn a_ban_from_a_restore_keeps_the_earlier_certificate_and_shows_what_lifting_it_gives() {
    let mut world = World::new(Variant::Plain);
    let cluster = &mut world.cluster;
    let [old, new] = ["a", "b"].map(|digit| format!("x509pop:certificate:{}", digit.repeat(64)));
    cluster.join(LAPTOP.agent, &[&old]);
    cluster.accept(local_actor(), ban(LAPTOP.agent));
    cluster.accept(local_actor(), enrol("robots"));
    let mut epoch = next_epoch(&cluster.state);
    for (agent, certificate_selector) in [(LAPTOP.agent, new.clone()), (TPM.agent, String::new())] {
        let agent_id = spiffe_id_text(agent);
        epoch.bans.push(LostBan {
            agent_id,
            certificate_selector,
            node_name_selector: String::new(),
        });
    }
    cluster.accept(local_actor(), Body::BeginEpoch(epoch));
    for certificate in [old, new] {
        let attest = cluster.attest("/spire/agent/x509pop/renamed", &[&certificate], "key");
        cluster.refuse(
            unidentified_actor(),
            Body::AttestNode(attest),
            Refusal::Banned,
        );
    }
    assert_eq!(
        policy_input(&world, &evict(TPM.agent), PRIVILEGES),
        ["role security in /"]
    );
}

#[test]
fn an_assignment_or_an_issuer_shows_what_it_gives() {
    let mut world = World::new(Variant::Plain);
    let input = |scope, field| policy_input(&world, &connect_cluster("east", &[scope]), field);
    assert_eq!(
        input("/empty", LEADS_TO),
        ["/empty", "/empty/*"].map(spiffe_id_text)
    );
    assert_eq!(input("/acme/db", SECRETS), ["payments"]);
    assert_eq!(input("/acme/robot", PRIVILEGES), ["role security in /"]);
    assert_eq!(input("/racks", PRIVILEGES), ["mark admin"]);
    assert!(input("/acme", LEADS_TO_TRUNCATED).is_empty());
    assert_eq!(input("/", LEADS_TO_TRUNCATED), ["true"]);
    world.cluster.accept(
        local_actor(),
        create(entry("job", ISSUER, "/job", &[OWN_REPOSITORY])),
    );
    let issuer = world
        .cluster
        .state
        .token_issuers()
        .next()
        .map(TokenIssuer::from);
    let replace = Body::PutTokenIssuer(PutTokenIssuer {
        issuer,
        replace: true,
    });
    assert_eq!(
        policy_input(&world, &replace, LEADS_TO),
        [spiffe_id_text("/job")]
    );
}

#[test]
fn only_a_pure_narrowing_of_a_cluster_skips_approvals_and_the_policy() {
    let mut world = World::new(Variant::Plain);
    let admin = world.actor(Attacker::Admin);
    let text = "package mintmark".to_owned();
    world
        .cluster
        .accept(local_actor(), Body::ChangePolicy(ChangePolicy { text }));
    let widenings: [fn(&mut Cluster); 8] = [
        |one| one.identities.push("/eastern".into()),
        |one| one.dns_suffixes.push("test".into()),
        |one| one.federates_with.push("other.test".into()),
        |one| one.name = "west".into(),
        |one| one.namespace = "other".into(),
        |one| one.class_name = "other".into(),
        |one| one.cluster_domain = "other".into(),
        |one| one.signer_name = "example.org/other".into(),
    ];
    let narrowing = connect_cluster("east", &["/east/shop"]);
    for widen in widenings {
        let mut body = narrowing.clone();
        if let Body::ConnectKubernetesCluster(connect) = &mut body {
            widen(connect.cluster.as_mut().unwrap());
        }
        world
            .cluster
            .refuse(admin.clone(), body, Refusal::ApprovalNeeded);
    }
    world.cluster.accept(admin, narrowing);
}

#[test]
fn explain_lists_a_cluster_and_its_agents_only_within_its_assignment() {
    let mut world = World::new(Variant::Plain);
    world.boot_machines();
    let cluster = &mut world.cluster;
    let readers = |state: &State| {
        origins(
            state,
            Target::Secret(state.secret(&"payments".parse().unwrap()).unwrap()),
        )
    };
    assert_eq!(readers(&cluster.state), [HONEST_AGENT]);
    // The entry that the cluster is denied is found first, and has the same parent.
    cluster.create(entry(
        "replica",
        "/acme/db-nodes",
        "/east/db",
        &["unix:uid:1"],
    ));
    cluster.accept(local_actor(), allow_secret("payments", "replica"));
    for origin in [EAST.agent, "kubernetes-cluster:east"] {
        assert!(
            readers(&cluster.state).contains(&origin.to_owned()),
            "{origin}"
        );
    }
    // Neither an entry nor an agent is needed.
    cluster.create(entry(
        "pod",
        "/spire/agent/k8s_psat/east/2",
        "/east/pod",
        &["k8s:ns:a"],
    ));
    for id in ["/east/new", "/east/pod"].map(test_spiffe_id) {
        assert_eq!(
            origins(&cluster.state, Target::Identity(&id)),
            ["kubernetes-cluster:east"]
        );
    }
}

#[test]
fn format_7_holds_back_what_it_misjudges_and_its_requests_survive_unless_they_hid_a_node() {
    let mut world = World::in_format(Variant::Plain, FORMAT_GUARDS);
    request(&mut world, 1, promotion());
    let who = format!("spiffe:id:{}", spiffe_id_text("/acme/web"));
    request(
        &mut world,
        2,
        put_grant(grant(0x71, &[&who], Role::Auditor, "/")),
    );
    let (admin, mut old) = (world.actor(Attacker::Admin), world.cluster.clone());
    let format = FORMAT_FUTURE_NODES;
    world
        .cluster
        .accept(local_actor(), Body::RaiseFormat(RaiseFormat { format }));
    assert_eq!(approve(&mut world, 1), RequestState::Void);
    assert_eq!(approve(&mut world, 2), RequestState::Done);

    let text = "package mintmark".to_owned();
    old.accept(local_actor(), Body::ChangePolicy(ChangePolicy { text }));
    for (body, needed) in [
        (evict(STOLEN.agent), Some(format)),
        (evict(OWN_AGENT), None),
        (connect_cluster("east", &["/acme"]), Some(format)),
        (connect_cluster("east", &["/east/shop"]), None),
    ] {
        assert_eq!(
            old.state.format_for_guards(&admin, &body, old.timestamp()),
            needed
        );
        assert_eq!(
            old.state
                .format_for_guards(&local_actor(), &body, old.timestamp()),
            None
        );
    }
    let logged = leaves(&old.accept(admin, evict(STOLEN.agent)));
    assert!(logged.len() == 1 && logged[0].change.is_none());
}
