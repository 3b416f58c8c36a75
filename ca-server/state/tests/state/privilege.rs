//! The privilege model: its answers, their cost, and the guards that `escalation` cannot reach by chance.

use std::cell::Cell;

use mintmark_proto::mintmark::approval::v1::allow_once::Action as Allowed;
use mintmark_proto::mintmark::approval::v1::{AllowOnce, ApprovalRule, CreateKey};
use mintmark_proto::mintmark::raft::v1::actor::Source;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::update_entries::Update;
use mintmark_proto::mintmark::raft::v1::{
    Actor, ChangeApprovalRule, ChangeSecretAccess, CreateApiKey, CreateDelegation, CreateEntries,
    CreateJoinToken, CreateSecret, EnableGovernance, OpenRequest, PutFederation, RaiseFormat,
    RecordSvidPrefix, Refusal, RotateApiKey, UpdateEntries,
};
use mintmark_proto::mintmark::secrets::v1::Secret;
use mintmark_proto::mintmark::state::v1::{ApiKey, Entry, JoinToken, KeyedSecret, Role};
use mintmark_queries::access_paths::{Origin, paths_to};
use mintmark_state::testing::*;
use mintmark_state::{
    FORMAT_GUARDS, Holder, Privilege, SECRETS_PER_TENANT_MAX, State, Target, encode_action,
};

use crate::escalation::world::{
    Attacker, GRACE, HONEST_AGENT, KEYS, OWN_AGENT, SESSION_KEY, Variant, World,
};

/// A cluster of this format with an admin grant for `group:admins`.
pub fn governed(format: u32) -> TestCluster {
    let mut cluster = TestCluster::with_authorities();
    cluster.accept(server_actor(1), Body::RaiseFormat(RaiseFormat { format }));
    let first = Some(grant(0, &["group:admins"], Role::Admin, "/"));
    let enable = Body::EnableGovernance(EnableGovernance { first });
    cluster.accept(local_actor(), enable);
    cluster
}

pub fn create(entry: Entry) -> Body {
    let entries = vec![entry];
    Body::CreateEntries(CreateEntries { entries })
}

pub fn update(entry: Entry) -> Body {
    let updates = vec![Update {
        entry: Some(entry),
        expected_revision: 0,
    }];
    Body::UpdateEntries(UpdateEntries { updates })
}

pub fn marked(entry: Entry) -> Entry {
    Entry {
        admin: true,
        ..entry
    }
}

pub fn create_token(cluster: &TestCluster, token: &str, alias: &str) -> Body {
    Body::CreateJoinToken(CreateJoinToken {
        token: Some(JoinToken {
            token_sha256: sha256_of_text(token),
            expires_at_ms: cluster.now + HOUR,
            alias_spiffe_id: spiffe_id_text(alias),
            ..JoinToken::default()
        }),
        alias_entry: None,
    })
}

fn key_secret(cluster: &TestCluster) -> KeyedSecret {
    KeyedSecret {
        sha256: sha256_of_text(&cluster.index.to_string()),
        created_at_ms: 0,
        until_ms: cluster.now + 24 * HOUR,
    }
}

pub fn create_key(cluster: &TestCluster, key: u8) -> Body {
    let key = Some(ApiKey {
        id: id_from_byte(key),
        label: "ci".into(),
        secrets: vec![key_secret(cluster)],
    });
    Body::CreateApiKey(CreateApiKey { key })
}

pub fn rotate_key(cluster: &TestCluster, key: u8) -> Body {
    Body::RotateApiKey(RotateApiKey {
        id: id_from_byte(key),
        secret: Some(key_secret(cluster)),
        old_until_ms: cluster.now,
    })
}

pub fn create_secret(name: &str, scope: &str) -> Body {
    let secret = Some(Secret {
        name: name.into(),
        scope: scope.into(),
        ..Secret::default()
    });
    let value = Some(record(&format!("secret/{name}/1"), 1));
    Body::CreateSecret(CreateSecret { secret, value })
}

pub fn allow_secret(name: &str, entry_id: &str) -> Body {
    Body::ChangeSecretAccess(ChangeSecretAccess {
        name: name.into(),
        entry_id: entry_id.into(),
        allow: true,
    })
}

/// The refusal of a command or its first item, on a copy of the cluster.
fn outcome(cluster: &TestCluster, actor: &Actor, body: Body) -> Refusal {
    let result = cluster.clone().apply(actor.clone(), body).result;
    let item = result.items.first().map(|item| item.refusal());
    item.unwrap_or(result.refusal())
}

fn own_name(path: &str) -> Entry {
    entry("name", OWN_AGENT, path, &["unix:uid:666"])
}

#[test]
fn paths_lead_from_each_credential_through_attestation_to_a_secret() {
    let mut cluster = TestCluster::with_governance();
    for body in [
        create(entry(
            "exchange",
            HONEST_AGENT,
            "/spire-exchange/7",
            &["unix:uid:1"],
        )),
        create(entry(
            "db",
            "/spire/agent/x509pop/7",
            "/db",
            &["unix:uid:1"],
        )),
        create(entry("twin", "/elsewhere", "/db", &["unix:uid:2"])),
        create_secret("password", "/"),
        allow_secret("password", "db"),
        create_token(&cluster, "leads", "/spire-exchange/7"),
        create_token(&cluster, "does not", "/spire-exchange/8"),
    ] {
        cluster.accept(local_actor(), body);
    }
    let state = &cluster.state;
    let describe = |target| {
        let paths = paths_to(state, target, 10).into_iter().map(|path| {
            let origin = match path.origin {
                Origin::Agent(id) => id.path().to_owned(),
                Origin::JoinToken(_) => "token".to_owned(),
                Origin::Unclaimed(id) => format!("nobody {}", id.path()),
                other => panic!("{other:?}"),
            };
            let steps: Vec<_> = path.steps.iter().map(|step| step.to.path()).collect();
            format!("{origin}: {}", steps.join(" "))
        });
        paths.collect::<Vec<_>>()
    };
    let secret = Target::Secret(state.secrets().next().unwrap());
    let to_secret = [
        "token: /spire/agent/x509pop/7 /db",
        "/spire/agent/test/a: /spire-exchange/7 /spire/agent/x509pop/7 /db",
    ];
    assert_eq!(describe(secret), to_secret);
    let db = test_spiffe_id("/db");
    let to_identity = describe(Target::Identity(&db));
    assert_eq!(to_identity[0], "nobody /elsewhere: /db");
    assert_eq!(to_identity[1..], to_secret);
    assert_eq!(paths_to(state, secret, 1).len(), 1);
    let tokens = state.join_tokens_to(secret).into_iter();
    let tokens: Vec<_> = tokens.map(|token| token.token_sha256.clone()).collect();
    assert_eq!(tokens, [sha256_of_text("leads")]);
}

#[test]
fn a_search_costs_the_smaller_side_of_the_graph() {
    let mut cluster = TestCluster::with_governance();
    let examined = |cluster: &TestCluster, path: &str| {
        let count = Cell::new(0);
        let none = |_: &Privilege<'_>| {
            count.set(count.get() + 1);
            false
        };
        let id = test_spiffe_id(path);
        assert_eq!(
            cluster.state.find_privilege(Holder::Identity(&id), none),
            None
        );
        count.get()
    };
    // Every one of these entries leads to the same role, which the search examines once per step.
    let who = format!("spiffe:id:{}", spiffe_id_text("/app"));
    cluster.accept(
        local_actor(),
        put_grant(grant(1, &[&who], Role::Auditor, "/")),
    );
    let many = |name: &'static str, parent: &'static str| {
        let path = format!("/{name}");
        (0..500).map(move |n| {
            entry(
                &format!("{name}-{n}"),
                parent,
                &path,
                &[&format!("unix:uid:{n}")],
            )
        })
    };
    let entries = many("app", "/nodes").collect();
    cluster.accept(
        local_actor(),
        Body::CreateEntries(CreateEntries { entries }),
    );
    assert!(examined(&cluster, "/nodes") < 5);
    let entries = many("tool", "/tools").map(marked).collect();
    cluster.accept(
        local_actor(),
        Body::CreateEntries(CreateEntries { entries }),
    );
    cluster.create(entry("small", "/small", "/app", &["unix:uid:1"]));
    assert!(examined(&cluster, "/small") < 5);
}

#[test]
fn a_resource_reaches_roles_and_secrets_only_with_allow_roles_and_never_a_delegation() {
    let world = World::new(Variant::Plain);
    let (cluster, state) = (&world.cluster, &world.cluster.state);
    let moved = |id: &str| {
        let old = state.entry(&id.parse().unwrap()).unwrap();
        let parent_id = spiffe_id_text(OWN_AGENT);
        (
            Entry {
                parent_id,
                ..old.into()
            },
            Some(old),
        )
    };
    let cases = [
        ((marked(own_name("/new")), None), true),
        ((own_name("/acme/racks"), None), true),
        ((own_name("/spire-exchange/7"), None), true),
        ((own_name("/acme/db-nodes"), None), true),
        (moved("robot"), true),
        (moved("db"), true),
        ((own_name("/acme/assistant-nodes"), None), false),
    ];
    let relays = [
        (server_actor(1), Source::Kubernetes),
        (local_actor(), Source::Import),
    ];
    for ((entry, existing), is_lifted) in cases {
        for ((relay, source), allow_roles) in
            relays.iter().flat_map(|one| [(one, false), (one, true)])
        {
            let actor = state.limited_actor(relay.clone(), *source, allow_roles);
            let body = existing.map_or_else(|| create(entry.clone()), |_| update(entry.clone()));
            let is_allowed = allow_roles && is_lifted;
            let expected = if is_allowed {
                Refusal::Unspecified
            } else {
                Refusal::OutOfRole
            };
            assert_eq!(outcome(cluster, &actor, body), expected, "{entry:?}");
            let parsed = (&entry).try_into().unwrap();
            let foreseen = state.check_limited_entry(*source, allow_roles, &parsed, existing);
            assert_eq!(foreseen.is_ok(), is_allowed, "{entry:?}");
        }
    }
    // A change that moves nothing is routine, as when a pod joins a service.
    let named = Entry {
        dns_names: vec!["db.example.org".into()],
        ..moved("db").1.unwrap().into()
    };
    let resource = world.actor(Attacker::Resource);
    assert_eq!(
        outcome(cluster, &resource, update(named)),
        Refusal::Unspecified
    );
}

#[test]
fn a_resource_federates_only_without_approvals() {
    let mut world = World::new(Variant::Plain);
    let resource = world.actor(Attacker::Resource);
    let federate = Body::PutFederation(PutFederation {
        trust_domain: "partner.test".into(),
        bundle: br#"{"keys":[]}"#.to_vec(),
        managed_by: "k8s/one".into(),
        ..PutFederation::default()
    });
    let cluster = &mut world.cluster;
    assert!(
        cluster
            .state
            .check_limited_federation(Source::Kubernetes)
            .is_err()
    );
    cluster.refuse(resource.clone(), federate.clone(), Refusal::OutOfRole);
    world.disable_approvals();
    world.cluster.accept(resource, federate);
}

#[test]
fn a_key_that_has_a_role_from_the_start_is_created_after_an_approval() {
    let mut world = World::new(Variant::EveryKeyHasRole);
    let admin = world.actor(Attacker::Admin);
    let cluster = &mut world.cluster;
    cluster.sleep(1_000);
    let create = create_key(cluster, KEYS[3]);
    cluster.refuse(admin.clone(), create.clone(), Refusal::ApprovalNeeded);
    for (request, hours, expected) in [(1, 1, Refusal::Conflict), (2, 24, Refusal::Unspecified)] {
        let action = Some(Allowed::CreateKey(CreateKey {
            label: "ci".into(),
            life_seconds: hours * 3_600,
        }));
        let id = id_from_byte(request);
        let open = Body::OpenRequest(OpenRequest {
            id: id.clone(),
            action: encode_action(Body::AllowOnce(AllowOnce { action })),
            ..OpenRequest::default()
        });
        cluster.accept(admin.clone(), open);
        let approve = cluster.approve(&id, &SESSION_KEY);
        cluster.accept(person_actor(GRACE, &SESSION_KEY), approve);
        let approved = Actor {
            approved_request: id,
            ..admin.clone()
        };
        assert_eq!(outcome(cluster, &approved, create.clone()), expected);
    }
}

#[test]
fn only_its_own_delegation_lets_a_tenant_name_a_node_above_it() {
    let mut world = World::new(Variant::Plain);
    let (admin, tenant) = (world.actor(Attacker::Admin), world.actor(Attacker::Tenant));
    let cluster = &mut world.cluster;
    let token = create_token(cluster, "one", "/acme/assistant-nodes");
    cluster.refuse(admin, token.clone(), Refusal::ApprovalNeeded);
    world.disable_approvals();
    let cluster = &mut world.cluster;
    cluster.refuse(tenant.clone(), token.clone(), Refusal::OutOfRole);
    let delegate = Body::CreateDelegation(CreateDelegation {
        program: spiffe_id_text("/acme/assistant"),
        audience: "mail".into(),
        ..Default::default()
    });
    cluster.accept(tenant.clone(), delegate);
    cluster.accept(local_actor(), set_suspended(GRACE, true));
    cluster.accept(tenant, token);
}

#[test]
fn a_recorded_prefix_is_in_snapshots_and_can_be_withdrawn() {
    let mut cluster = World::new(Variant::Plain).cluster;
    assert_eq!(
        State::decode(&cluster.state.encode()).unwrap(),
        cluster.state
    );
    let rack = test_spiffe_id("/racks/7");
    assert!(cluster.state.ids_leading_to_roles().contains(&rack));
    let record = |prefix: &str| {
        let prefix = prefix.to_owned();
        Body::RecordSvidPrefix(RecordSvidPrefix {
            prefix,
            ..Default::default()
        })
    };
    cluster.refuse(server_actor(1), record("/racks"), Refusal::Invalid);
    cluster.accept(server_actor(1), record(""));
    assert!(!cluster.state.ids_leading_to_roles().contains(&rack));
}

#[test]
fn one_tenant_cannot_use_up_all_secrets() {
    let mut world = World::new(Variant::Plain);
    let (admin, tenant) = (world.actor(Attacker::Admin), world.actor(Attacker::Tenant));
    let cluster = &mut world.cluster;
    // The tenant has one already.
    for n in 1..SECRETS_PER_TENANT_MAX {
        let body = create_secret(&format!("s{n}"), &format!("/acme/{n}"));
        cluster.accept(tenant.clone(), body);
    }
    cluster.refuse(tenant, create_secret("more", "/acme"), Refusal::Limit);
    cluster.accept(admin, create_secret("more", "/acme"));
}

#[test]
fn older_formats_decide_as_before_and_servers_do_not_propose_what_they_misjudge() {
    let mut cluster = governed(FORMAT_GUARDS - 1);
    let key = format!("spiffe:id:{}", spiffe_id_text(&operator_path(KEYS[0])));
    let rule = Some(ApprovalRule {
        approvals: 1,
        ..ApprovalRule::default()
    });
    let page = String::new();
    for body in [
        create_key(&cluster, KEYS[0]),
        create_key(&cluster, KEYS[2]),
        put_grant(grant(1, &[&key], Role::Admin, "/")),
        put_grant(grant(2, &["group:racks"], Role::Tenant, "/spire-exchange")),
        create(marked(entry(
            "rack",
            "/spire/agent/x509pop/7",
            "/rack",
            &["unix:uid:1"],
        ))),
        Body::ChangeApprovalRule(ChangeApprovalRule { rule, page }),
    ] {
        cluster.accept(local_actor(), body);
    }
    for (operator, group) in [(1, "group:admins"), (2, "group:racks")] {
        let sign_in = cluster.sign_in(operator, &[group]);
        cluster.accept(unidentified_actor(), sign_in);
    }
    let mut raised = cluster.clone();
    let format = FORMAT_GUARDS;
    raised.accept(server_actor(1), Body::RaiseFormat(RaiseFormat { format }));
    let token = |alias| create_token(&cluster, "one", alias);
    for (operator, body, later) in [
        (1, rotate_key(&cluster, KEYS[0]), Refusal::ApprovalNeeded),
        (1, rotate_key(&cluster, KEYS[2]), Refusal::Unspecified),
        (
            1,
            create(own_name("/spire-exchange/7")),
            Refusal::ApprovalNeeded,
        ),
        (2, token("/spire-exchange/7"), Refusal::ApprovalNeeded),
        (2, token("/spire-exchange/8"), Refusal::Unspecified),
    ] {
        let (actor, now) = (operator_actor(operator), cluster.timestamp());
        let is_held_back = cluster.state.needs_guards_of_format_7(&actor, &body, now);
        assert_eq!(is_held_back, later != Refusal::Unspecified, "{body:?}");
        assert_eq!(
            outcome(&cluster, &actor, body.clone()),
            Refusal::Unspecified
        );
        assert_eq!(outcome(&raised, &actor, body), later);
    }
    let relay = cluster
        .state
        .limited_actor(server_actor(1), Source::Kubernetes, true);
    assert_eq!(relay, server_actor(1));
}
