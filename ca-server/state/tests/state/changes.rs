//! What approvers, the site policy and auditors see of a change, and when an approval stops counting.

use std::collections::BTreeSet;

use mintmark_governance::testing::SoftwareAuthenticator;
use mintmark_proto::mintmark::approval::v1 as approval;
use mintmark_proto::mintmark::approval::v1::action_request::State as RequestState;
use mintmark_proto::mintmark::approval::v1::allow_once::Action as Allowed;
use mintmark_proto::mintmark::audit::v1::{Change, Leaf};
use mintmark_proto::mintmark::exchange::v1::{TokenIssuer, TokenPlatform};
use mintmark_proto::mintmark::node::v1::TpmEnrolment;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{self as raft, Actor, Refusal, update_entries};
use mintmark_proto::mintmark::secrets::v1::Secret;
use mintmark_proto::mintmark::state::v1::{
    ApiKey, AuthorityKind, BundleEndpoint, Entry, JoinToken, KeyedSecret, Provider, Role,
};
use mintmark_queries::request_text::describe_request;
use mintmark_state::changes::{
    ChangeAssembler, RecordedChange, entry_after, entry_before, values_after,
};
use mintmark_state::testing::*;
use mintmark_state::{FORMAT_GUARDS, LEAF_LENGTH_MAX, command_name, every_command};

use super::approvals::{ALICE, BOB, CAROL, Place, change_rule, needs, open, taint};
use super::authenticators;

const KEY: u8 = 7;
const INSTANCE: &str = "aws_iid:1/eu-west-1/i-1";
const OFFLINE_KEY: usize = 5;
const OFFLINE_ROOT: usize = 6;

fn create(entry: Entry) -> Body {
    let entries = vec![entry];
    Body::CreateEntries(raft::CreateEntries { entries })
}

fn update(entry: Entry) -> Body {
    let updates = vec![update_entries::Update {
        entry: Some(entry),
        expected_revision: 0,
    }];
    Body::UpdateEntries(raft::UpdateEntries { updates })
}

fn token(cluster: &TestCluster, name: &str, alias: &str) -> Body {
    Body::CreateJoinToken(raft::CreateJoinToken {
        token: Some(JoinToken {
            token_sha256: sha256_of_text(name),
            alias_spiffe_id: spiffe_id_text(alias),
            expires_at_ms: cluster.now + HOUR,
            ..JoinToken::default()
        }),
        alias_entry: None,
    })
}

fn key_secret(cluster: &TestCluster, text: &str) -> KeyedSecret {
    KeyedSecret {
        sha256: sha256_of_text(text),
        created_at_ms: 0,
        until_ms: cluster.now + HOUR,
    }
}

fn create_key(cluster: &TestCluster, id: u8) -> Body {
    let key = Some(ApiKey {
        id: id_from_byte(id),
        label: "deployments".into(),
        secrets: vec![key_secret(cluster, &format!("first of {id}"))],
    });
    Body::CreateApiKey(raft::CreateApiKey { key })
}

fn rotate_key(cluster: &TestCluster) -> Body {
    Body::RotateApiKey(raft::RotateApiKey {
        id: id_from_byte(KEY),
        secret: Some(key_secret(cluster, "next")),
        old_until_ms: cluster.now,
    })
}

fn allow_secret() -> Body {
    Body::ChangeSecretAccess(raft::ChangeSecretAccess {
        name: "password".into(),
        entry_id: "db".into(),
        allow: true,
    })
}

fn set_policy(place: &mut Place) {
    let text = "package mintmark".to_owned();
    let body = Body::ChangePolicy(raft::ChangePolicy { text });
    place.cluster.accept(local_actor(), body);
}

fn provider(place: &Place, issuer: &str) -> Body {
    let mut settings = place.cluster.state.settings().unwrap().clone();
    settings.provider = Some(Provider {
        issuer: issuer.into(),
        client_id: "mintmark".into(),
        groups_claim: "groups".into(),
        ..Provider::default()
    });
    Body::ChangeSettings(raft::ChangeSettings {
        settings: Some(settings),
        expected_revision: 0,
    })
}

/// Returns a cluster in which each action of `allowed_actions` needs an approval and can succeed.
fn cluster_requiring_approvals(format: u32) -> Place {
    let mut place = Place::in_format(format, needs(1));
    let ops = Entry {
        admin: true,
        ..entry("ops", "/node", "/ops", &["unix:uid:0"])
    };
    let secret = Body::CreateSecret(raft::CreateSecret {
        secret: Some(Secret {
            name: "password".into(),
            scope: "/".into(),
            ..Secret::default()
        }),
        value: Some(record("secret/password/1", 1)),
    });
    let key_holder = format!("key:id:{}", id_from_byte(KEY));
    for body in [
        create(ops),
        create(entry("db", "/node", "/payments/db", &["unix:uid:1"])),
        secret,
        create_key(&place.cluster, KEY),
        put_grant(grant(3, &[&key_holder], Role::Admin, "/")),
        put_grant(grant(4, &["flow:key"], Role::Auditor, "/")),
        authenticators::change_rule(Some(needs(1)), authenticators::PAGE),
    ] {
        place.cluster.accept(local_actor(), body);
    }
    place.cluster.sleep(1_000);
    place
}

/// Builds the command that carries out an allowed action. A new kind of action does not compile without one.
fn command_for_action(action: &Allowed, cluster: &mut TestCluster) -> Body {
    match action {
        Allowed::Mint(_) => {
            let mut intent = cluster.mint_intent("/web");
            intent.spki_sha256 = sha256_of_text("minted key");
            issue_batch(vec![intent])
        }
        Allowed::AdmitServer(_) => token(cluster, "server", "/spire/server"),
        Allowed::JoinNode(_) => token(cluster, "node", "/node"),
        Allowed::Backup(backup) => Body::NoteBackup(raft::NoteBackup {
            recipients: backup.recipients.clone(),
            is_complete: false,
        }),
        Allowed::PrepareAuthority(_) => cluster.prepare("x1", AuthorityKind::X509, 2),
        Allowed::ConfirmRestore(_) => Body::BeginEpoch(crate::epoch::epoch(cluster)),
        Allowed::RotateKey(_) => rotate_key(cluster),
        Allowed::CreateKey(_) => create_key(cluster, 8),
    }
}

fn allowed_actions() -> Vec<Allowed> {
    vec![
        Allowed::Mint(approval::MintSvid {
            spiffe_id: spiffe_id_text("/web"),
            spki_sha256: sha256_of_text("minted key"),
            dns_names: vec!["web.example.org".into()],
            ..Default::default()
        }),
        Allowed::AdmitServer(approval::AdmitServer {
            ttl_seconds: 3_600,
            non_voter: false,
        }),
        Allowed::JoinNode(approval::JoinNode {
            alias_spiffe_id: spiffe_id_text("/node"),
            ttl_seconds: 3_600,
            token_sha256: Vec::new(),
        }),
        Allowed::Backup(approval::CreateBackup {
            recipients: vec!["age1first".into(), "age1second".into()],
        }),
        Allowed::PrepareAuthority(approval::PrepareAuthority {
            kind: AuthorityKind::X509.into(),
        }),
        Allowed::ConfirmRestore(approval::ConfirmRestore {
            epoch: 2,
            denials: 1,
            ..Default::default()
        }),
        Allowed::RotateKey(approval::RotateKey {
            id: id_from_byte(KEY),
            life_seconds: 3_600,
            overlap_seconds: 60,
        }),
        Allowed::CreateKey(approval::CreateKey {
            label: "deployments".into(),
            life_seconds: 3_600,
        }),
    ]
}

fn once(action: &Allowed) -> Body {
    let action = Some(action.clone());
    Body::AllowOnce(approval::AllowOnce { action })
}

/// Returns the actor and the command with which Alice uses request 1.
fn using(place: &mut Place, action: &Allowed) -> (Actor, Body) {
    let alice = Actor {
        approved_request: id_from_byte(1),
        ..place.actor(ALICE)
    };
    let actor = place
        .cluster
        .state
        .actor_carrying_out(alice, action.clone());
    (actor, command_for_action(action, &mut place.cluster))
}

fn assembled(leaves: impl IntoIterator<Item = Leaf>) -> Vec<Leaf> {
    let mut assembler = ChangeAssembler::default();
    let events = leaves.into_iter().flat_map(|leaf| assembler.push(leaf));
    events.collect()
}

fn text_of(place: &Place, request: u8) -> String {
    let request = place.request(request);
    let lines = describe_request(&request.action, &request.changes);
    lines.unwrap().join("\n")
}

/// Returns governed commands that succeed in this order.
fn governed_commands(cluster: &TestCluster) -> Vec<Body> {
    let issuer = |audience: &str| {
        let issuer = Some(TokenIssuer {
            name: "github".into(),
            platform: TokenPlatform::Github.into(),
            url: "https://token.actions.githubusercontent.com".into(),
            audience: audience.into(),
            ..TokenIssuer::default()
        });
        let replace = true;
        Body::PutTokenIssuer(raft::PutTokenIssuer { issuer, replace })
    };
    let federation = |url: &str| {
        Body::PutFederation(raft::PutFederation {
            trust_domain: "partner.test".into(),
            endpoint: Some(BundleEndpoint {
                url: url.into(),
                spiffe_id: String::new(),
            }),
            ..Default::default()
        })
    };
    let confirm = |hours: i64| {
        Body::ConfirmGrant(raft::ConfirmGrant {
            id: id_from_byte(9),
            review_by_ms: cluster.now + hours * HOUR,
        })
    };
    let mut settings = cluster.state.settings().unwrap().clone();
    settings.jwt_issuer = "https://issuer.example.org".into();
    let long = Entry {
        dns_names: (0..50).map(|n| format!("host{n}.example.org")).collect(),
        ..entry("alias", "/elsewhere", "/node", &["unix:uid:2"])
    };
    let authenticator = SoftwareAuthenticator::new(authenticators::page());
    vec![
        allow_secret(),
        create(entry("alias", "/elsewhere", "/other", &["unix:uid:2"])),
        update(long),
        put_grant(grant(9, &["oidc:sub:192"], Role::Tenant, "/acme")),
        put_grant(grant(9, &["oidc:sub:192"], Role::Tenant, "/")),
        confirm(5),
        confirm(9),
        issuer("one"),
        issuer("two"),
        federation("https://one.partner.test/"),
        federation("https://two.partner.test/"),
        set_suspended(CAROL, false),
        authenticators::add(ALICE, &authenticator),
        Body::AppendAuthorities(raft::AppendAuthorities {
            authorities: vec![
                cluster.authority("s-x", AuthorityKind::X509, 7),
                cluster.authority("s-j", AuthorityKind::Jwt, 8),
            ],
        }),
        Body::ChangeSettings(raft::ChangeSettings {
            settings: Some(settings),
            expected_revision: 0,
        }),
        Body::ChangeWitnesses(raft::ChangeWitnesses {
            limit_seconds: Some(7_200),
            ..Default::default()
        }),
        Body::CreateTpmEnrolments(raft::CreateTpmEnrolments {
            enrolments: vec![TpmEnrolment {
                ek_sha256: vec![1; 32],
                name: "rack-1".into(),
            }],
        }),
        connect_cluster("east", &["/east"]),
        Body::ReadmitInstance(raft::ReadmitInstance {
            instance: INSTANCE.into(),
        }),
        Body::MigrateKek(raft::MigrateKek {
            to_key_services: true,
            cancel: false,
        }),
        Body::ImportAuthority(raft::ImportAuthority {
            chain: [OFFLINE_KEY, OFFLINE_ROOT]
                .map(|n| key_material(n).certificate.clone())
                .into(),
            allow_exposed_key: false,
        }),
        change_rule(None),
    ]
}

/// Creates the instance and the CSR that two of the governed commands refer to.
fn prepare_governed_commands(cluster: &mut TestCluster) {
    let joined = raft::RestoreInstance {
        instance: INSTANCE.into(),
        ..Default::default()
    };
    cluster.accept(local_actor(), Body::RestoreInstance(joined));
    let request = raft::RequestAuthority {
        csr: b"csr".to_vec(),
        public_key_spki: key_material(OFFLINE_KEY).spki.clone(),
        key: Some(record("authority/offline", 1)),
        ..raft::RequestAuthority::default()
    };
    cluster.accept(local_actor(), Body::RequestAuthority(request));
}

/// Requests, approves and carries out an action. Checks that the log has exactly what the policy was given.
fn check_dry_run_input(place: &mut Place, request: u8, body: &Body) {
    let alice = Actor {
        policy_revision: 1,
        policy_approvals: 1,
        ..place.actor(ALICE)
    };
    assert!(place.cluster.state.is_subject_to_policy(&alice, body));
    let live = place.cluster.state.changes_of(&alice, body);
    assert!(!live.is_empty(), "{body:?}");
    let live = live.into_iter().map(|change| RecordedChange {
        requested_at: place.cluster.timestamp(),
        change: Change {
            governed: true,
            ..change
        },
    });
    let live: Vec<_> = live.collect();
    let known = place.cluster.leaves.len();
    place.cluster.accept(alice, open(request, body.clone()));
    let name = format!("meanwhile{request}");
    place
        .cluster
        .create(entry(&name, "/node", &format!("/{name}"), &["unix:uid:1"]));
    place.cluster.sleep(1_000);
    place.approve(BOB, request);
    if let Body::AllowOnce(one) = body {
        let (actor, command) = using(place, one.action.as_ref().unwrap());
        place.cluster.accept(actor, command);
    }
    let events = assembled(place.cluster.decoded_leaves().split_off(known));
    let tried = events.iter().filter_map(RecordedChange::from_leaf);
    let tried: Vec<_> = tried.filter(|one| one.change.governed).collect();
    // The policy looks fields up by name.
    let [tried, live] = [tried, live].map(|mut all| {
        for one in &mut all {
            one.change.fields.sort_by(|a, b| a.field.cmp(&b.field));
        }
        all
    });
    assert_eq!(tried, live, "{body:?}");
}

#[test]
fn a_dry_run_gets_the_input_of_the_live_policy_for_every_governed_command() {
    let mut covered = BTreeSet::new();
    let mut place = cluster_requiring_approvals(FORMAT_GUARDS);
    set_policy(&mut place);
    prepare_governed_commands(&mut place.cluster);
    for (request, body) in (1..).zip(governed_commands(&place.cluster)) {
        check_dry_run_input(&mut place, request, &body);
        covered.insert(command_name(&body));
    }
    for action in allowed_actions() {
        let mut place = cluster_requiring_approvals(FORMAT_GUARDS);
        set_policy(&mut place);
        check_dry_run_input(&mut place, 1, &once(&action));
        let command = command_for_action(&action, &mut place.cluster);
        covered.extend([command_name(&once(&action)), command_name(&command)]);
    }
    // There is no later format to raise to. The leaf has the action and the subject, and the command has nothing else.
    covered.insert("RaiseFormat");
    for body in every_command() {
        let is_governed = place
            .cluster
            .state
            .is_subject_to_policy(&place.actor(ALICE), &body);
        assert!(
            !is_governed || covered.contains(command_name(&body)),
            "{body:?}"
        );
    }
}

#[test]
fn the_policy_sees_the_identities_and_secrets_that_a_change_leads_to() {
    let mut place = cluster_requiring_approvals(FORMAT_GUARDS);
    place.cluster.accept(local_actor(), allow_secret());
    let alice = place.actor(ALICE);
    let below = ["/ops", "/payments/db"].map(spiffe_id_text);
    let alias = create(entry("mine", "/elsewhere", "/node", &["unix:uid:9"]));
    for body in [alias, token(&place.cluster, "mine", "/node")] {
        let changes = place.cluster.state.changes_of(&alice, &body);
        let reached = values_after(&changes[0], "leads_to");
        assert!(below.iter().all(|id| reached.contains(id)), "{reached:?}");
        assert_eq!(values_after(&changes[0], "secrets"), ["password"]);
    }
    let moved = update(entry("db", "/elsewhere", "/misc", &["unix:uid:9"]));
    let changes = place.cluster.state.changes_of(&alice, &moved);
    assert_eq!(values_after(&changes[0], "secrets"), ["password"]);

    for n in 0..200 {
        let name = format!("e{n}");
        let child = entry(&name, "/node", &format!("/{name}"), &["unix:uid:1"]);
        place.cluster.create(child);
    }
    let body = token(&place.cluster, "mine", "/node");
    let changes = place.cluster.state.changes_of(&alice, &body);
    assert_eq!(values_after(&changes[0], "leads_to_truncated"), ["true"]);
}

#[test]
fn the_policy_governs_access_to_secrets_from_format_7() {
    for (format, refusal) in [(6, Refusal::Unspecified), (7, Refusal::Stale)] {
        let mut place = cluster_requiring_approvals(format);
        set_policy(&mut place);
        let alice = place.actor(ALICE);
        assert!(
            place
                .cluster
                .state
                .is_subject_to_policy(&alice, &allow_secret())
        );
        let applied = place.cluster.apply(alice, allow_secret());
        assert_eq!(applied.result.refusal(), refusal);
    }
}

#[test]
fn approvers_read_and_sign_the_entry_before_and_after() {
    let mut place = cluster_requiring_approvals(FORMAT_GUARDS);
    let changed = Entry {
        admin: true,
        expires_at_seconds: 2_051_222_400,
        dns_names: vec!["vault.example.org".into()],
        x509_svid_ttl_seconds: 600,
        federates_with: vec!["partner.test".into()],
        ..entry("ops", "/node", "/ops", &["unix:uid:0"])
    };
    place.ask(ALICE, 1, update(changed));
    let text = text_of(&place, 1);
    for line in [
        "effect on entry ops:",
        "dns_names: (none) -> vault.example.org",
        "expires_at: (none) -> 2035-01-01T00:00:00Z",
        "x509_svid_ttl_seconds: (none) -> 600",
        "federates_with: (none) -> partner.test",
    ] {
        assert!(text.contains(line), "{line} is not in\n{text}");
    }
    let mut stripped = place.request(1).clone();
    stripped.changes.clear();
    let state = &place.cluster.state;
    assert_ne!(
        state.action_sha256(&stripped),
        state.action_sha256(place.request(1))
    );
}

#[test]
fn a_request_from_before_the_upgrade_can_be_read_and_approved() {
    let mut place = cluster_requiring_approvals(6);
    let marked = Entry {
        admin: true,
        dns_names: vec!["vault.example.org".into()],
        ..entry("db", "/node", "/payments/db", &["unix:uid:1"])
    };
    place.ask(ALICE, 1, update(marked));
    assert!(place.request(1).changes.is_empty());
    let logged = place.cluster.decoded_leaves();
    assert!(logged.iter().all(|leaf| leaf.change.is_none()));
    let format = FORMAT_GUARDS;
    let upgrade = Body::RaiseFormat(raft::RaiseFormat { format });
    place.cluster.accept(local_actor(), upgrade);
    assert!(text_of(&place, 1).contains("dns_names = vault.example.org"));
    place.approve(BOB, 1);
    assert_eq!(place.request(1).state(), RequestState::Done);
}

#[test]
fn the_log_has_the_whole_entry_however_large_it_is() {
    let mut cluster = TestCluster::with_governance();
    let small = entry("web", "/node", "/web", &["unix:uid:1"]);
    let large = Entry {
        dns_names: (0..60).map(|n| format!("host{n}.example.org")).collect(),
        hint: "h".repeat(1_000),
        expires_at_seconds: 2_051_222_400,
        jwt_svid_ttl_seconds: 90,
        store_svid: true,
        ..small.clone()
    };
    cluster.create(small.clone());
    let applied = cluster.accept(local_actor(), update(large.clone()));
    assert!(
        applied
            .leaves
            .iter()
            .all(|one| one.len() <= LEAF_LENGTH_MAX)
    );
    let names_entry = |leaf: Leaf| leaf.entry.unwrap().spiffe_id == small.spiffe_id;
    assert!(leaves(&applied).into_iter().all(names_entry));
    let events = assembled(leaves(&applied));
    assert_eq!(events.len(), 1);
    assert_eq!(entry_before(&events[0]), Some(small));
    assert_eq!(entry_after(&events[0]), Some(large));
}

#[test]
fn the_log_names_neither_an_unused_token_nor_a_user() {
    let mut place = cluster_requiring_approvals(FORMAT_GUARDS);
    let body = token(&place.cluster, "s3cret", "/other");
    place.cluster.accept(local_actor(), body);
    let hinted = Entry {
        hint: "for /spire/agent/join_token/s3cret".into(),
        ..entry("web", "/node", "/web", &["unix:uid:1"])
    };
    let personal = put_grant(grant(9, &["oidc:sub:192"], Role::Auditor, "/"));
    let applied = [create(hinted), personal].map(|body| place.cluster.accept(local_actor(), body));
    let logged = format!("{:?}", applied.each_ref().map(leaves));
    assert!(
        !logged.contains("s3cret") && !logged.contains("sub:"),
        "{logged}"
    );
    assert!(logged.contains(&format!("operator/{}", id_from_byte(CAROL))));
}

#[test]
fn an_approval_covers_everyone_who_can_obtain_the_identity() {
    let holder = format!("spiffe:id:{}", spiffe_id_text("/ci/robot"));
    let marked = Entry {
        admin: true,
        ..entry("new", "/ci/node", "/ci/robot", &["unix:uid:5"])
    };
    for action in [
        put_grant(grant(9, &[&holder], Role::Admin, "/")),
        create(marked),
    ] {
        for way in 0..4 {
            let mut place = Place::new(needs(1));
            let known = entry("robot", "/ci/node", "/ci/robot", &["unix:uid:1"]);
            place.cluster.create(known);
            let body = token(&place.cluster, "known", "/ci/node");
            place.cluster.accept(local_actor(), body);
            place.ask(ALICE, 1, action.clone());
            let text = text_of(&place, 1);
            assert!(text.contains("through entry robot:"), "{text}");
            assert!(text.contains("through unused join token"), "{text}");
            let (body, outcome) = match way {
                0 => (
                    create(entry("x", "/bob", "/ci/robot", &["unix:uid:2"])),
                    RequestState::Void,
                ),
                1 => (
                    create(entry("x", "/bob", "/ci/node", &["unix:uid:2"])),
                    RequestState::Void,
                ),
                2 => (token(&place.cluster, "bob", "/ci/node"), RequestState::Void),
                _ => (
                    create(entry("x", "/bob", "/web", &["unix:uid:2"])),
                    RequestState::Done,
                ),
            };
            let bob = place.actor(BOB);
            place.cluster.accept(bob, body);
            // A new entry voids it at once, so deleting the entry again does not help.
            assert_eq!(place.request(1).state() == RequestState::Void, way < 2);
            if way >= 2 {
                place.approve(BOB, 1);
            }
            assert_eq!(place.request(1).state(), outcome, "{way} {action:?}");
        }
    }
}

#[test]
fn a_role_for_an_api_key_is_void_once_the_key_has_another_secret() {
    let mut place = Place::new(needs(1));
    let body = create_key(&place.cluster, KEY);
    place.cluster.accept(local_actor(), body);
    let holder = format!("key:id:{}", id_from_byte(KEY));
    place.ask(ALICE, 1, put_grant(grant(9, &[&holder], Role::Admin, "/")));
    let (bob, body) = (place.actor(BOB), rotate_key(&place.cluster));
    place.cluster.accept(bob, body);
    place.approve(BOB, 1);
    assert_eq!(place.request(1).state(), RequestState::Void);
}

#[test]
fn a_request_shows_the_roles_that_it_gives_and_is_void_once_they_grow() {
    let robot = format!("spiffe:id:{}", spiffe_id_text("/ci/robot"));
    let key = format!("key:id:{}", id_from_byte(KEY));
    let mint = Allowed::Mint(approval::MintSvid {
        spiffe_id: spiffe_id_text("/ci/robot"),
        ..Default::default()
    });
    for (holder, action) in [
        (
            &robot,
            create(entry("robot", "/ci/node", "/ci/robot", &["unix:uid:1"])),
        ),
        (&robot, once(&mint)),
        (&key, once(&allowed_actions().remove(6))),
    ] {
        let mut place = Place::new(needs(1));
        let role = |id, role| put_grant(grant(id, &[holder], role, "/"));
        place.cluster.accept(local_actor(), role(8, Role::Auditor));
        place.ask(ALICE, 1, action);
        assert!(text_of(&place, 1).contains("gives the role auditor in /"));
        place.cluster.accept(local_actor(), role(9, Role::Admin));
        place.approve(BOB, 1);
        assert_eq!(place.request(1).state(), RequestState::Void);
    }
}

#[test]
fn workloads_that_come_and_go_under_a_node_do_not_void_its_token() {
    let action = allowed_actions().remove(2);
    for (change, refusal) in [
        (
            create(entry("job", "/node", "/job", &["unix:uid:1"])),
            Refusal::Unspecified,
        ),
        (
            Body::DeleteEntries(raft::DeleteEntries {
                ids: vec!["db".into()],
            }),
            Refusal::Unspecified,
        ),
        (allow_secret(), Refusal::Conflict),
    ] {
        let mut place = approved(FORMAT_GUARDS, &action);
        place.cluster.accept(local_actor(), change);
        let (actor, body) = using(&mut place, &action);
        assert_eq!(place.cluster.apply(actor, body).result.refusal(), refusal);
    }
}

#[test]
fn a_minted_svid_leads_to_the_workloads_of_the_node_that_it_attests() {
    let mut place = Place::new(needs(1));
    let host = "/spire/agent/x509pop/db-host";
    place
        .cluster
        .create(entry("db", host, "/payments/db", &["unix:uid:1"]));
    let mint = once(&Allowed::Mint(approval::MintSvid {
        spiffe_id: spiffe_id_text("/spire-exchange/db-host"),
        ..Default::default()
    }));
    let changes = place.cluster.state.changes_of(&place.actor(ALICE), &mint);
    assert!(values_after(&changes[0], "leads_to").contains(&spiffe_id_text("/payments/db")));
}

#[test]
fn a_batch_shares_one_budget_however_few_identities_it_finds() {
    let mut place = Place::new(needs(1));
    let batch = |parent: &str, path: &str, count: usize| {
        let entry = |n| {
            entry(
                &format!("{}{n}", &path[1..]),
                parent,
                path,
                &[&format!("unix:uid:{n}")],
            )
        };
        let entries = (0..count).map(entry).collect();
        Body::CreateEntries(raft::CreateEntries { entries })
    };
    place
        .cluster
        .accept(local_actor(), batch("/node", "/replica", 1_000));
    let changes = place
        .cluster
        .state
        .changes_of(&place.actor(ALICE), &batch("/mine", "/node", 100));
    let is_whole = |one: &&Change| values_after(one, "leads_to_truncated").is_empty();
    assert_eq!(changes.iter().filter(is_whole).count(), 10);
}

#[test]
fn the_log_has_the_fields_of_a_secret() {
    let place = cluster_requiring_approvals(FORMAT_GUARDS);
    let mut logged = place.cluster.decoded_leaves().into_iter();
    let created = logged.find(|leaf| leaf.action == "secret.create").unwrap();
    assert_eq!(values_after(&created.change.unwrap(), "scope"), ["/"]);
}

/// The ways in which Carol's approval can stop counting.
const LOSSES: [fn(&mut Place) -> Body; 6] = [
    |_| set_suspended(CAROL, true),
    |_| end_grant(1),
    |_| put_grant(grant(1, &["group:security"], Role::Auditor, "/")),
    |_| {
        Body::WithholdAccess(raft::WithholdAccess {
            operator_id: id_from_byte(CAROL),
            rule: "many".into(),
        })
    },
    |place| authenticators::withdraw(place),
    |place| {
        let moved = place
            .cluster
            .sign_in_person(CAROL, "group:others", place.key(CAROL));
        let role = put_grant(grant(5, &["group:others"], Role::Auditor, "/"));
        place.cluster.accept(local_actor(), role);
        moved
    },
];

/// Returns a cluster in which Carol has approved Alice's request 1 with an authenticator.
fn approved(format: u32, action: &Allowed) -> Place {
    let mut place = cluster_requiring_approvals(format);
    let key = SoftwareAuthenticator::new(authenticators::page());
    place.ask(CAROL, 2, authenticators::add(CAROL, &key));
    place.approve(BOB, 2);
    place.ask(ALICE, 1, once(action));
    let approval = authenticators::approve(&place, CAROL, &key, 1);
    place.cluster.accept(unidentified_actor(), approval);
    assert_eq!(place.request(1).state(), RequestState::Approved);
    place
}

#[test]
fn approvals_are_counted_again_when_they_are_used() {
    for action in allowed_actions() {
        let mut place = approved(FORMAT_GUARDS, &action);
        let (actor, body) = using(&mut place, &action);
        place.cluster.accept(actor, body);
        for lose in LOSSES {
            let mut place = approved(FORMAT_GUARDS, &action);
            let loss = lose(&mut place);
            place.cluster.accept(local_actor(), loss);
            let (actor, body) = using(&mut place, &action);
            place.cluster.refuse(actor, body, Refusal::Conflict);
            place.prune();
            assert_eq!(place.request(1).state(), RequestState::Void);
        }
    }
}

#[test]
fn an_approval_ends_with_the_grant_of_its_approver() {
    let action = allowed_actions().remove(1);
    let mut place = approved(FORMAT_GUARDS, &action);
    let mut ending = grant(1, &["group:security"], Role::Security, "/");
    ending.until_ms = place.cluster.now + MINUTE;
    place.cluster.accept(local_actor(), put_grant(ending));
    let is_lost = |place: &Place| {
        let now = place.cluster.timestamp();
        place
            .cluster
            .state
            .has_lost_approvals(place.request(1), now)
    };
    assert!(!is_lost(&place));
    place.cluster.sleep(MINUTE);
    assert!(is_lost(&place));
    let (actor, body) = using(&mut place, &action);
    place.cluster.refuse(actor, body, Refusal::Conflict);
}

#[test]
fn before_format_7_only_the_proposing_server_counts_again() {
    let action = allowed_actions().remove(1);
    let mut place = approved(6, &action);
    place
        .cluster
        .accept(local_actor(), set_suspended(CAROL, true));
    let now = place.cluster.timestamp();
    assert!(
        place
            .cluster
            .state
            .has_lost_approvals(place.request(1), now)
    );
    let (actor, body) = using(&mut place, &action);
    place.cluster.accept(actor, body);
}

fn emergency(request: u8, action: Body) -> Body {
    let Body::OpenRequest(mut body) = open(request, action) else {
        unreachable!();
    };
    body.emergency = true;
    Body::OpenRequest(body)
}

#[test]
fn emergencies_and_delays_have_no_approvals_to_lose() {
    let action = allowed_actions().remove(0);
    let mut place = cluster_requiring_approvals(FORMAT_GUARDS);
    let alice = place.actor(ALICE);
    place.cluster.accept(alice, emergency(1, once(&action)));
    let (actor, body) = using(&mut place, &action);
    place.cluster.accept(actor, body);

    let mut place = Place::new(approval::ApprovalRule {
        delay_seconds: 60,
        ..Default::default()
    });
    place.ask(ALICE, 1, once(&action));
    place.cluster.sleep(MINUTE);
    place.prune();
    place.prune();
    let (actor, body) = using(&mut place, &action);
    place.cluster.accept(actor, body);
}

#[test]
fn a_new_secret_lasts_no_longer_than_was_approved() {
    let action = Allowed::RotateKey(approval::RotateKey {
        id: id_from_byte(KEY),
        life_seconds: 60,
        overlap_seconds: 0,
    });
    let mut place = approved(FORMAT_GUARDS, &action);
    let (actor, for_an_hour) = using(&mut place, &action);
    place.cluster.refuse(actor, for_an_hour, Refusal::Conflict);
}

#[test]
fn the_provider_is_not_replaced_while_an_emergency_is_unconfirmed() {
    let mut place = Place::new(needs(1));
    let first = provider(&place, "https://one.example.org");
    place.cluster.accept(local_actor(), first);
    let other = provider(&place, "https://other.example.org");
    let alice = place.actor(ALICE);
    place.cluster.accept(alice.clone(), emergency(1, taint()));
    let Body::ChangeSettings(asked) = &other else {
        unreachable!();
    };
    let predicted = |actor: &Actor| {
        let settings = asked.settings.as_ref().unwrap();
        place
            .cluster
            .state
            .precheck_settings(actor, settings)
            .refusal()
    };
    assert_eq!(predicted(&alice), Refusal::Conflict);
    assert_eq!(predicted(&local_actor()), Refusal::Unspecified);

    place.ask(ALICE, 2, other.clone());
    let text = text_of(&place, 2);
    assert!(text.contains("oidc.issuer: https://one.example.org -> https://other.example.org"));
    assert!(text.contains("suspended users can sign in again"), "{text}");
    place.approve(BOB, 2);
    assert_eq!(place.request(2).state(), RequestState::Failed);
    place.approve(BOB, 1);
    place.ask(ALICE, 3, other);
    place.approve(BOB, 3);
    assert_eq!(place.request(3).state(), RequestState::Done);
}
