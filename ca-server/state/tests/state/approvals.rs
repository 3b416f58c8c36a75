//! Critical actions that others approve.

use std::collections::BTreeMap;

use mintmark_identity::key_manager::{KeyAlgorithm, SigningKey};
use mintmark_proto::mintmark::approval::v1::action_request::State as RequestState;
use mintmark_proto::mintmark::approval::v1::allow_once::Action as Allowed;
use mintmark_proto::mintmark::approval::v1::{
    ActionRequest, AllowOnce, ApprovalRule, ConfirmRestore, JoinNode, MintSvid,
};
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{
    Actor, AdmitServer, BanAgent, ChangeApprovalRule, ChangeSettings, ConfirmGrant, CreateApiKey,
    CreateJoinToken, DenyAction, EnableGovernance, OpenRequest, PruneExpired, RaiseFormat, Refusal,
    RemoveServer, RotateApiKey, TaintAuthority, WithholdAccess,
};
use mintmark_proto::mintmark::state::v1::{
    ApiKey, Entry, Grant, JoinToken, KeyedSecret, Provider, Role,
};
use mintmark_state::testing::approval_log::ApprovalLog;
use mintmark_state::testing::*;
use mintmark_state::{OPEN_REQUESTS_PER_REQUESTER_MAX, State, encode_action};

pub const ALICE: u8 = 0xa1;
pub const BOB: u8 = 0xb0;
pub const CAROL: u8 = 0xc0;
const DAY: i64 = 24 * HOUR;

/// A cluster with two admins, an operator with the security role, and their session keys.
pub struct Place {
    pub cluster: TestCluster,
    keys: Vec<(u8, &'static str, SigningKey)>,
}

impl Place {
    pub fn new(rule: ApprovalRule) -> Self {
        Self::in_format(mintmark_state::FORMAT_NEWEST, rule)
    }

    pub fn in_format(format: u32, rule: ApprovalRule) -> Self {
        let mut cluster = TestCluster::with_authorities();
        cluster.accept(server_actor(1), Body::RaiseFormat(RaiseFormat { format }));
        let first = Some(grant(0, &["group:admins"], Role::Admin, "/"));
        let enable = Body::EnableGovernance(EnableGovernance { first });
        cluster.accept(local_actor(), enable);
        let security = grant(1, &["group:security"], Role::Security, "/");
        cluster.accept(local_actor(), put_grant(security));
        let people = [
            (ALICE, "group:admins"),
            (BOB, "group:admins"),
            (CAROL, "group:security"),
        ];
        let key = || SigningKey::generate(KeyAlgorithm::EcP256).unwrap();
        let mut place = Self {
            cluster,
            keys: people.map(|(who, group)| (who, group, key())).into(),
        };
        place.sign_in();
        place.cluster.accept(local_actor(), change_rule(Some(rule)));
        place.cluster.sleep(1_000);
        place
    }

    /// Starts a new session for every operator.
    pub fn sign_in(&mut self) {
        self.cluster.sleep(1_000);
        for (who, group, key) in &self.keys {
            let sign_in = self.cluster.sign_in_person(*who, group, key);
            self.cluster.accept(unidentified_actor(), sign_in);
        }
    }

    pub fn key(&self, who: u8) -> &SigningKey {
        let mut keys = self.keys.iter();
        keys.find(|(one, ..)| *one == who)
            .map(|(.., key)| key)
            .unwrap()
    }

    pub fn actor(&self, who: u8) -> Actor {
        person_actor(who, self.key(who))
    }

    /// Opens an approval request for `action`.
    pub fn ask(&mut self, who: u8, request: u8, action: Body) {
        let actor = self.actor(who);
        self.cluster.accept(actor, open(request, action));
        self.cluster.sleep(1_000);
    }

    pub fn approval(&self, who: u8, request: u8) -> (Actor, Body) {
        let body = self.cluster.approve(&id_from_byte(request), self.key(who));
        (self.actor(who), body)
    }

    pub fn approve(&mut self, who: u8, request: u8) {
        let (actor, body) = self.approval(who, request);
        self.cluster.accept(actor, body);
    }

    pub fn refuse_approval(&mut self, who: u8, request: u8, refusal: Refusal) -> String {
        let (actor, body) = self.approval(who, request);
        self.cluster.refuse(actor, body, refusal).detail
    }

    pub fn request(&self, request: u8) -> &ActionRequest {
        let id = id_from_byte(request).parse().unwrap();
        self.cluster.state.action_request(&id).unwrap()
    }

    pub fn is_tainted(&self) -> bool {
        self.cluster.state.authority("x0").unwrap().tainted
    }

    pub fn prune(&mut self) {
        let body = Body::PruneExpired(PruneExpired {});
        self.cluster.accept(server_actor(1), body);
    }
}

pub fn needs(approvals: u32) -> ApprovalRule {
    ApprovalRule {
        approvals,
        ..ApprovalRule::default()
    }
}

pub fn change_rule(rule: Option<ApprovalRule>) -> Body {
    Body::ChangeApprovalRule(ChangeApprovalRule {
        rule,
        ..ChangeApprovalRule::default()
    })
}

pub fn open(request: u8, action: Body) -> Body {
    Body::OpenRequest(OpenRequest {
        id: id_from_byte(request),
        action: encode_action(action),
        reason: "its key leaked".into(),
        emergency: false,
    })
}

pub fn taint() -> Body {
    Body::TaintAuthority(TaintAuthority {
        authority_id: "x0".into(),
        spread_seconds: 0,
    })
}

pub fn deny(request: u8) -> Body {
    let id = id_from_byte(request);
    Body::DenyAction(DenyAction { id })
}

#[test]
fn the_last_approval_carries_the_action_out() {
    let mut place = Place::new(needs(2));
    let alice = place.actor(ALICE);
    let refused = place
        .cluster
        .refuse(alice, taint(), Refusal::ApprovalNeeded);
    assert_eq!(
        refused.detail,
        "this action requires approval by another operator"
    );
    place.ask(ALICE, 1, taint());
    place.refuse_approval(ALICE, 1, Refusal::OutOfRole);
    place.approve(CAROL, 1);
    place.refuse_approval(CAROL, 1, Refusal::Conflict);
    assert!(!place.is_tainted());
    place.approve(BOB, 1);
    assert!(place.is_tainted());
    assert_eq!(place.request(1).state(), RequestState::Done);
    let leaves = place.cluster.decoded_leaves();
    let is_taint = |leaf: &&Leaf| leaf.action == "authority.taint" && leaf.decision == "accepted";
    let leaf = leaves.iter().find(is_taint).unwrap();
    assert_eq!(leaf.actor, spiffe_id_text(&operator_path(ALICE)));
    assert_eq!(leaf.approval.as_ref().unwrap().request, id_from_byte(1));
    place.refuse_approval(BOB, 1, Refusal::Conflict);
    let restored = State::decode(&place.cluster.state.encode()).unwrap();
    assert!(restored == place.cluster.state);
}

#[test]
fn an_approval_counts_only_by_a_person_with_an_old_right_and_a_new_sign_in() {
    let mut place = Place::new(needs(1));
    place.ask(ALICE, 1, taint());
    // The right comes after the request.
    let key = SigningKey::generate(KeyAlgorithm::EcP256).unwrap();
    place.cluster.accept(
        local_actor(),
        put_grant(grant(2, &["group:new"], Role::Security, "/")),
    );
    let sign_in = place.cluster.sign_in_person(0xd0, "group:new", &key);
    place.cluster.accept(unidentified_actor(), sign_in);
    place.keys.push((0xd0, "group:new", key));
    let detail = place.refuse_approval(0xd0, 1, Refusal::OutOfRole);
    assert!(detail.contains("before the request"), "{detail}");
    // An old grant that is for others now is a new one.
    place.cluster.accept(
        local_actor(),
        put_grant(grant(1, &["group:new"], Role::Security, "/")),
    );
    place.refuse_approval(0xd0, 1, Refusal::OutOfRole);
    // A tool has no key that is its own.
    let sign_in = place.cluster.sign_in(0xe0, &["group:admins"]);
    place.cluster.accept(unidentified_actor(), sign_in);
    let body = place.cluster.approve(&id_from_byte(1), place.key(BOB));
    place
        .cluster
        .refuse(operator_actor(0xe0), body.clone(), Refusal::OutOfRole);
    // Another operator's signature does not help, and neither does the admin socket.
    place
        .cluster
        .refuse(local_actor(), body.clone(), Refusal::OutOfRole);
    place.ask(BOB, 2, taint());
    let Body::ApproveAction(mut other) = body else {
        panic!("it is one");
    };
    other.id = id_from_byte(2);
    let bob = place.actor(BOB);
    let refused = place.cluster.apply(bob, Body::ApproveAction(other)).result;
    assert_eq!(refused.refusal(), Refusal::OutOfRole, "{}", refused.detail);

    place.cluster.sleep(11 * MINUTE);
    place.refuse_approval(BOB, 1, Refusal::SignInTooOld);
    assert!(!place.is_tainted());
    // Carol has no role any more.
    place.keys.retain(|(who, ..)| *who != CAROL);
    place.sign_in();
    place.approve(BOB, 1);
    assert!(place.is_tainted());
}

/// After a change of provider, a person could be two: by the old session and by a new one.
#[test]
fn changing_the_provider_invalidates_sessions() {
    let mut place = Place::new(needs(1));
    let provider = |issuer: &str, place: &Place| {
        let mut settings = place.cluster.state.settings().unwrap().clone();
        settings.provider = Some(Provider {
            issuer: issuer.into(),
            client_id: "mintmark".into(),
            groups_claim: "groups".into(),
            ..Provider::default()
        });
        Body::ChangeSettings(ChangeSettings {
            settings: Some(settings),
            ..ChangeSettings::default()
        })
    };
    let first = provider("https://one.example.org", &place);
    place.cluster.accept(local_actor(), first);
    place.ask(ALICE, 1, taint());
    let same = provider("https://one.example.org", &place);
    place.cluster.accept(local_actor(), same);
    assert_eq!(place.request(1).state(), RequestState::Open);
    let other = provider("https://other.example.org", &place);
    place.cluster.accept(local_actor(), other);
    assert_eq!(place.request(1).state(), RequestState::Void);
    let alice = place.actor(ALICE);
    place
        .cluster
        .refuse(alice, open(2, taint()), Refusal::OutOfRole);
}

#[test]
fn one_changed_byte_is_another_action() {
    let mut place = Place::new(needs(1));
    place.ask(ALICE, 1, taint());
    let (bob, body) = place.approval(BOB, 1);
    let Body::ApproveAction(good) = body else {
        panic!("it is one");
    };
    for byte in [0, 31, 63] {
        let mut changed = good.clone();
        changed.signature[byte] ^= 1;
        let body = Body::ApproveAction(changed);
        place
            .cluster
            .refuse(bob.clone(), body, Refusal::NotAuthorized);
    }
    // The approval of one request is worth nothing for the same action in another one.
    place.ask(ALICE, 2, taint());
    let mut replayed = good.clone();
    replayed.id = id_from_byte(2);
    let body = Body::ApproveAction(replayed);
    place
        .cluster
        .refuse(bob.clone(), body, Refusal::NotAuthorized);
    place.cluster.accept(bob, Body::ApproveAction(good));
    assert!(place.is_tainted());
}

#[test]
fn an_approval_is_void_once_its_approver_loses_access() {
    let mut place = Place::new(needs(2));
    place.ask(ALICE, 1, taint());
    place.approve(CAROL, 1);
    // Who comes back has to approve again.
    place
        .cluster
        .accept(local_actor(), set_suspended(CAROL, true));
    place
        .cluster
        .accept(local_actor(), set_suspended(CAROL, false));
    place.approve(BOB, 1);
    assert!(!place.is_tainted());
    place.sign_in();
    place.approve(CAROL, 1);
    assert!(place.is_tainted());

    let mut place = Place::new(needs(2));
    place.ask(ALICE, 1, taint());
    place.approve(CAROL, 1);
    place.cluster.accept(local_actor(), end_grant(1));
    place.approve(BOB, 1);
    assert!(!place.is_tainted(), "her grant has ended");
    place
        .cluster
        .accept(local_actor(), set_suspended(ALICE, true));
    assert_eq!(place.request(1).state(), RequestState::Void);

    let mut place = Place::new(needs(1));
    place.ask(ALICE, 1, taint());
    let body = Body::WithholdAccess(WithholdAccess {
        operator_id: id_from_byte(ALICE),
        rule: "many".into(),
    });
    place.cluster.accept(server_actor(1), body);
    assert_eq!(place.request(1).state(), RequestState::Void, "a rule");
}

#[test]
fn a_request_is_void_when_what_it_is_about_has_changed() {
    let mut place = Place::new(needs(1));
    place.ask(ALICE, 1, taint());
    place.cluster.accept(local_actor(), taint());
    place.approve(BOB, 1);
    assert_eq!(place.request(1).state(), RequestState::Void);
    // An action that would fail cannot be submitted for approval.
    let alice = place.actor(ALICE);
    let missing = Body::TaintAuthority(TaintAuthority {
        authority_id: "x9".into(),
        spread_seconds: 0,
    });
    place
        .cluster
        .refuse(alice, open(2, missing), Refusal::NotFound);
    // A restore brings no request back.
    place.ask(ALICE, 3, change_rule(None));
    place
        .cluster
        .accept(local_actor(), change_rule(Some(needs(1))));
    assert_eq!(place.request(3).state(), RequestState::Void);
}

#[test]
fn withdrawing_from_one_party_never_waits() {
    let mut place = Place::new(needs(1));
    let carol = place.actor(CAROL);
    let ban = Body::BanAgent(BanAgent {
        agent_id: spiffe_id_text("/spire/agent/test/a"),
    });
    place.cluster.accept(carol.clone(), ban);
    place.cluster.accept(carol, set_suspended(BOB, true));
    let alice = place.actor(ALICE);
    place.cluster.refuse(
        alice.clone(),
        set_suspended(BOB, false),
        Refusal::ApprovalNeeded,
    );
    // A shorter grant takes something away, a longer one gives it.
    let until = |days: i64, place: &Place| {
        let mut grant = grant(1, &["group:security"], Role::Security, "/");
        grant.until_ms = place.cluster.now + days * DAY;
        put_grant(grant)
    };
    let (short, long) = (until(1, &place), until(2, &place));
    place.cluster.accept(alice.clone(), short);
    place
        .cluster
        .refuse(alice.clone(), long, Refusal::ApprovalNeeded);
    place.cluster.accept(alice, end_grant(1));
}

#[test]
fn only_privileged_entries_need_approval() {
    let mut place = Place::new(needs(1));
    let alice = place.actor(ALICE);
    let create = |entry: Entry| {
        Body::CreateEntries(mintmark_proto::mintmark::raft::v1::CreateEntries {
            entries: vec![entry],
        })
    };
    let plain = entry("web", "/acme/node", "/acme/web", &["unix:uid:7"]);
    place.cluster.accept(alice.clone(), create(plain));
    let marked = Entry {
        admin: true,
        ..entry("ops", "/acme/node", "/ops", &["unix:uid:0"])
    };
    let marked = create(marked);
    place
        .cluster
        .refuse(alice, marked.clone(), Refusal::ApprovalNeeded);
    place.ask(ALICE, 1, marked.clone());
    place.approve(BOB, 1);
    assert!(place.cluster.state.entry(&"ops".parse().unwrap()).is_some());
    // An SVID of a marked entry is not a person, so its requests need two approvers.
    let twin = create(entry("ops2", "/acme/node", "/ops", &["unix:uid:9"]));
    place.cluster.accept(admin_actor("/ops"), open(2, twin));
    place.cluster.sleep(1_000);
    place.approve(BOB, 2);
    assert_eq!(place.request(2).state(), RequestState::Open);
    place.approve(CAROL, 2);
    assert_eq!(place.request(2).state(), RequestState::Done);
    // There is such an entry already.
    place.ask(ALICE, 3, marked);
    place.approve(BOB, 3);
    assert_eq!(place.request(3).state(), RequestState::Failed);
}

/// A token or secret that hands on a role gives it, like a grant.
#[test]
fn an_indirect_role_grant_needs_approval() {
    let mut place = Place::new(needs(1));
    let marked = Entry {
        admin: true,
        ..entry("ops", "/acme/node", "/ops", &["unix:uid:0"])
    };
    place.cluster.create(marked);
    let token = |cluster: &TestCluster, alias: &str| {
        Body::CreateJoinToken(CreateJoinToken {
            token: Some(JoinToken {
                token_sha256: sha256_of_text(alias),
                alias_spiffe_id: spiffe_id_text(alias),
                expires_at_ms: cluster.now + HOUR,
                ..JoinToken::default()
            }),
            alias_entry: None,
        })
    };
    let alice = place.actor(ALICE);
    let harmless = token(&place.cluster, "/acme/other");
    place.cluster.accept(alice.clone(), harmless);
    let leading = token(&place.cluster, "/acme/node");
    let alone = Refusal::ApprovalNeeded;
    place.cluster.refuse(alice, leading.clone(), alone);
    let action = Some(Allowed::JoinNode(JoinNode {
        alias_spiffe_id: spiffe_id_text("/acme/node"),
        ttl_seconds: 3_600,
        token_sha256: Vec::new(),
    }));
    place.ask(ALICE, 1, Body::AllowOnce(AllowOnce { action }));
    place.approve(BOB, 1);
    let alice = Actor {
        approved_request: id_from_byte(1),
        ..place.actor(ALICE)
    };
    place.cluster.accept(alice, leading);
    assert_eq!(place.request(1).state(), RequestState::Done);

    let secret = |cluster: &TestCluster, text: &str| KeyedSecret {
        sha256: sha256_of_text(text),
        created_at_ms: 0,
        until_ms: cluster.now + DAY,
    };
    let key = ApiKey {
        id: id_from_byte(7),
        label: "deployments".into(),
        secrets: vec![secret(&place.cluster, "old")],
    };
    let alice = place.actor(ALICE);
    let create = Body::CreateApiKey(CreateApiKey { key: Some(key) });
    place.cluster.accept(alice.clone(), create);
    let rotate = |cluster: &TestCluster, text: &str| {
        Body::RotateApiKey(RotateApiKey {
            id: id_from_byte(7),
            secret: Some(secret(cluster, text)),
            old_until_ms: cluster.now,
        })
    };
    let next = rotate(&place.cluster, "next");
    place.cluster.accept(alice.clone(), next);
    let selector = format!("key:id:{}", id_from_byte(7));
    let given = put_grant(grant(3, &[&selector], Role::Admin, "/"));
    place.cluster.accept(local_actor(), given);
    let next = rotate(&place.cluster, "third");
    place.cluster.refuse(alice, next, alone);
}

#[test]
fn an_svid_is_minted_once_for_one_approval() {
    let mut place = Place::new(needs(1));
    let mut intent = place.cluster.mint_intent("/acme/web");
    let allowed = Body::AllowOnce(AllowOnce {
        action: Some(Allowed::Mint(MintSvid {
            spiffe_id: spiffe_id_text("/acme/web"),
            spki_sha256: intent.spki_sha256.clone(),
            ..MintSvid::default()
        })),
    });
    place.ask(ALICE, 1, allowed);
    let alice = Actor {
        approved_request: id_from_byte(1),
        ..place.actor(ALICE)
    };
    let batch = issue_batch(vec![intent.clone()]);
    place
        .cluster
        .refuse(alice.clone(), batch.clone(), Refusal::Conflict);
    place.approve(BOB, 1);
    let other = place.cluster.mint_intent("/acme/db");
    let other = issue_batch(vec![other]);
    place
        .cluster
        .refuse(alice.clone(), other, Refusal::Conflict);
    let bob = Actor {
        approved_request: id_from_byte(1),
        ..place.actor(BOB)
    };
    place.cluster.refuse(bob, batch.clone(), Refusal::NotFound);
    place.cluster.accept(alice.clone(), batch);
    intent.serial = place.cluster.next_serial();
    let again = issue_batch(vec![intent]);
    place.cluster.refuse(alice, again, Refusal::Conflict);
}

#[test]
fn a_temporary_role_needs_admin_approval() {
    let mut place = Place::new(needs(1));
    let wish = |place: &Place, who: u8, hours: i64| {
        let own = format!("spiffe:id:{}", spiffe_id_text(&operator_path(who)));
        let mut grant = grant(7, &[&own], Role::Admin, "/");
        grant.until_ms = place.cluster.now + hours * HOUR;
        put_grant(grant)
    };
    let carol = place.actor(CAROL);
    let (long, others) = (wish(&place, CAROL, 25), wish(&place, BOB, 8));
    for refused in [long, others] {
        place
            .cluster
            .refuse(carol.clone(), open(1, refused), Refusal::OutOfRole);
    }
    let wish = wish(&place, CAROL, 8);
    place.ask(CAROL, 1, wish);
    place.approve(BOB, 1);
    let id = test_spiffe_id(&operator_path(CAROL));
    let is_admin = |cluster: &TestCluster| {
        let roles = cluster.state.roles_by_id(&id, cluster.timestamp());
        roles.iter().any(|one| one.role.name() == "admin")
    };
    assert!(is_admin(&place.cluster));
    place.cluster.sleep(8 * HOUR);
    assert!(!is_admin(&place.cluster));
}

#[test]
fn without_a_second_person_an_action_waits_and_can_be_stopped() {
    let rule = ApprovalRule {
        delay_seconds: 1_800,
        ..ApprovalRule::default()
    };
    let mut place = Place::new(rule);
    place.ask(ALICE, 1, taint());
    place.cluster.sleep(29 * MINUTE);
    place.prune();
    assert!(!place.is_tainted());
    let carol = place.actor(CAROL);
    place.cluster.accept(carol, deny(1));
    place.cluster.sleep(2 * MINUTE);
    place.prune();
    assert!(!place.is_tainted());
    place.ask(ALICE, 2, taint());
    place.cluster.sleep(30 * MINUTE);
    place.prune();
    assert!(place.is_tainted());
}

#[test]
fn an_emergency_is_done_at_once_and_confirmed_by_somebody_else() {
    let mut place = Place::new(needs(1));
    let urgent = |request: u8, action: Body| {
        let Body::OpenRequest(body) = open(request, action) else {
            panic!("it is one");
        };
        Body::OpenRequest(OpenRequest {
            emergency: true,
            ..body
        })
    };
    let alice = place.actor(ALICE);
    let rule = urgent(1, change_rule(None));
    place
        .cluster
        .refuse(alice.clone(), rule, Refusal::OutOfRole);
    place.cluster.accept(alice.clone(), urgent(2, taint()));
    assert!(place.is_tainted());
    assert_eq!(
        place.cluster.state.unconfirmed_and_overdue_emergencies(),
        (1, 0)
    );
    place.cluster.sleep(DAY);
    place.prune();
    assert_eq!(
        place.cluster.state.unconfirmed_and_overdue_emergencies(),
        (1, 1)
    );
    let leaves = place.cluster.decoded_leaves();
    assert!(
        leaves
            .iter()
            .any(|leaf| leaf.action == "request.unconfirmed")
    );
    place.sign_in();
    place.refuse_approval(ALICE, 2, Refusal::OutOfRole);
    place.approve(CAROL, 2);
    assert_eq!(
        place.cluster.state.unconfirmed_and_overdue_emergencies(),
        (0, 0)
    );
    // A copied SVID is no sign-in, and some clusters allow no emergencies.
    let mut place = Place::new(needs(1));
    place.cluster.sleep(11 * MINUTE);
    let alice = place.actor(ALICE);
    let late = urgent(3, taint());
    place
        .cluster
        .refuse(alice.clone(), late, Refusal::SignInTooOld);
    let strict = ApprovalRule {
        forbids_emergencies: true,
        ..needs(1)
    };
    place
        .cluster
        .accept(local_actor(), change_rule(Some(strict)));
    place.sign_in();
    place
        .cluster
        .refuse(alice, urgent(4, taint()), Refusal::OutOfRole);
    assert!(!place.is_tainted());
}

/// Otherwise one person could make another approver in an emergency, and change everything with that one's approval.
#[test]
fn nobody_approves_by_a_role_from_an_unconfirmed_emergency() {
    let mut place = Place::new(needs(1));
    let mut given = grant(7, &["group:new"], Role::Admin, "/");
    given.until_ms = place.cluster.now + 8 * HOUR;
    let alice = place.actor(ALICE);
    let urgent = Body::OpenRequest(OpenRequest {
        id: id_from_byte(1),
        action: encode_action(put_grant(given)),
        reason: "nobody else is awake".into(),
        emergency: true,
    });
    place.cluster.accept(alice, urgent);
    let key = SigningKey::generate(KeyAlgorithm::EcP256).unwrap();
    place.keys.push((0xd0, "group:new", key));
    place.sign_in();
    place.ask(ALICE, 2, change_rule(None));
    place.refuse_approval(0xd0, 1, Refusal::OutOfRole);
    place.refuse_approval(0xd0, 2, Refusal::OutOfRole);
    place.approve(CAROL, 1);
    place.approve(0xd0, 2);
    assert!(place.cluster.state.approval_rule().is_none());
}

/// The grant by which Carol approves, with other dates.
fn carols_grant(until_ms: i64, review_by_ms: i64) -> Body {
    put_grant(Grant {
        until_ms,
        review_by_ms,
        ..grant(1, &["group:security"], Role::Security, "/")
    })
}

#[test]
fn a_grant_that_an_emergency_extended_approves_only_after_the_confirmation() {
    // Carol had her role before the emergency, so she can confirm it as well.
    for confirming in [BOB, CAROL] {
        let mut place = Place::new(needs(1));
        let (alice, now) = (place.actor(ALICE), place.cluster.now);
        place
            .cluster
            .accept(local_actor(), carols_grant(now + HOUR, 0));
        let urgent = Body::OpenRequest(OpenRequest {
            id: id_from_byte(1),
            action: encode_action(carols_grant(now + 8 * HOUR, 0)),
            reason: "the night is not over".into(),
            emergency: true,
        });
        place.cluster.accept(alice, urgent);
        place.cluster.sleep(2 * HOUR);
        place.sign_in();
        place.ask(ALICE, 2, taint());
        place.refuse_approval(CAROL, 2, Refusal::OutOfRole);
        place.approve(confirming, 1);
        place.approve(CAROL, 2);
        assert!(place.is_tainted());
    }
}

/// A review can be confirmed again and again, but an end stays.
#[test]
fn turning_the_end_of_a_grant_into_a_review_needs_an_approval() {
    let mut place = Place::new(needs(1));
    let (alice, end) = (place.actor(ALICE), place.cluster.now + DAY);
    place.cluster.accept(local_actor(), carols_grant(end, 0));
    for longer in [carols_grant(0, end), carols_grant(end + DAY, end - HOUR)] {
        place
            .cluster
            .refuse(alice.clone(), longer, Refusal::ApprovalNeeded);
    }
    place
        .cluster
        .accept(alice.clone(), carols_grant(end, end - HOUR));
    place.cluster.accept(alice, carols_grant(end - HOUR, 0));
}

#[test]
fn a_narrower_scope_never_waits_and_a_wider_one_does() {
    let mut place = Place::new(needs(1));
    let alice = place.actor(ALICE);
    let with_scope = |scope| put_grant(grant(9, &["group:shop"], Role::Tenant, scope));
    place.cluster.accept(local_actor(), with_scope("/shop"));
    place.cluster.accept(alice.clone(), with_scope("/shop/web"));
    for other in ["/shop", "/bank"] {
        let refusal = Refusal::ApprovalNeeded;
        place
            .cluster
            .refuse(alice.clone(), with_scope(other), refusal);
    }
}

#[test]
fn a_lapsed_grant_that_is_confirmed_approves_only_later_requests() {
    let mut place = Place::new(needs(2));
    let now = place.cluster.now;
    let confirm = |days: i64| {
        Body::ConfirmGrant(ConfirmGrant {
            id: id_from_byte(1),
            review_by_ms: now + days * DAY,
        })
    };
    place
        .cluster
        .accept(local_actor(), carols_grant(0, now + MINUTE));
    place.cluster.sleep(2 * MINUTE);
    place.ask(ALICE, 1, taint());
    place.cluster.accept(local_actor(), confirm(1));
    place.sign_in();
    place.refuse_approval(CAROL, 1, Refusal::OutOfRole);
    // A review in time changes nothing.
    place.ask(ALICE, 2, taint());
    place.cluster.accept(local_actor(), confirm(2));
    place.approve(CAROL, 2);
}

#[test]
fn a_confirmed_restore_withdraws_only_the_authorities_that_were_approved() {
    let mut place = Place::new(needs(1));
    for (request, authority) in [(1, "x9"), (2, "x0")] {
        let action = Some(Allowed::ConfirmRestore(ConfirmRestore {
            epoch: 2,
            denials_sha256: sha256_of_text(authority),
            denials: 1,
            authorities: vec![authority.into()],
        }));
        place.ask(ALICE, request, Body::AllowOnce(AllowOnce { action }));
        place.approve(BOB, request);
    }
    let [for_another, for_this] = [1, 2].map(|request| Actor {
        approved_request: id_from_byte(request),
        ..place.actor(ALICE)
    });
    let mut epoch = crate::epoch::epoch(&place.cluster);
    epoch.revoked_authorities = vec!["x0".into()];
    let begin = Body::BeginEpoch(epoch);
    for body in [taint(), begin.clone()] {
        place
            .cluster
            .refuse(for_another.clone(), body, Refusal::Conflict);
    }
    assert!(!place.is_tainted());
    place.cluster.accept(for_this.clone(), taint());
    assert!(place.is_tainted());
    assert_eq!(place.request(2).state(), RequestState::Approved);
    place.cluster.accept(for_this, begin);
    assert_eq!(place.cluster.state.epoch(), 2);
}

#[test]
fn a_confirmed_restore_narrows_an_entry_only_without_its_claims_and_subject() {
    use crate::privilege::update;

    let mut place = Place::new(needs(1));
    let plain = entry("web", "/nodes", "/web", &["unix:uid:1"]);
    let with = |jwt_claims: &str, subject: &str| Entry {
        jwt_claims: jwt_claims.into(),
        subject: subject.into(),
        ..plain.clone()
    };
    place.cluster.create(with(r#"{"a":1}"#, "O=a"));
    let action = Some(Allowed::ConfirmRestore(ConfirmRestore {
        epoch: 2,
        denials_sha256: sha256_of_text("web"),
        denials: 1,
        authorities: Vec::new(),
    }));
    place.ask(ALICE, 1, Body::AllowOnce(AllowOnce { action }));
    place.approve(BOB, 1);
    let approved = Actor {
        approved_request: id_from_byte(1),
        ..place.actor(ALICE)
    };
    for kept in [with(r#"{"a":1}"#, ""), with("", "O=a")] {
        place
            .cluster
            .refuse(approved.clone(), update(kept), Refusal::Conflict);
    }
    place.cluster.accept(approved, update(plain));
    assert_eq!(place.request(1).state(), RequestState::Approved);
}

#[test]
fn emergencies_that_nobody_confirms_are_bounded() {
    let mut place = Place::new(needs(1));
    let alice = place.actor(ALICE);
    let until_ms = place.cluster.now + HOUR;
    let urgent = |request: u8| {
        let given = Grant {
            until_ms,
            ..grant(100 + request, &["group:new"], Role::Auditor, "/")
        };
        Body::OpenRequest(OpenRequest {
            id: id_from_byte(request),
            action: encode_action(put_grant(given)),
            reason: String::new(),
            emergency: true,
        })
    };
    let most = u8::try_from(OPEN_REQUESTS_PER_REQUESTER_MAX).unwrap();
    for request in 0..most {
        place.cluster.accept(alice.clone(), urgent(request));
    }
    place.cluster.refuse(alice, urgent(most), Refusal::Limit);
}

#[test]
fn zero_approvals_cannot_be_written_down() {
    let mut place = Place::new(needs(1));
    let rules = [
        ApprovalRule::default(),
        needs(6),
        ApprovalRule {
            delay_seconds: 59,
            ..ApprovalRule::default()
        },
        ApprovalRule {
            delay_seconds: 600,
            ..needs(1)
        },
    ];
    for rule in rules {
        place
            .cluster
            .refuse(local_actor(), change_rule(Some(rule)), Refusal::Invalid);
    }
    let alice = place.actor(ALICE);
    place
        .cluster
        .refuse(alice, change_rule(None), Refusal::ApprovalNeeded);
    place.cluster.accept(local_actor(), change_rule(None));
    let alice = place.actor(ALICE);
    place
        .cluster
        .refuse(alice.clone(), taint(), Refusal::OutOfRole);
    place
        .cluster
        .refuse(alice, open(1, taint()), Refusal::Conflict);
}

#[test]
fn requests_are_bounded_and_end() {
    let mut place = Place::new(needs(1));
    let alice = place.actor(ALICE);
    let most = u8::try_from(OPEN_REQUESTS_PER_REQUESTER_MAX).unwrap();
    for request in 0..most {
        place.cluster.accept(alice.clone(), open(request, taint()));
    }
    place
        .cluster
        .refuse(alice.clone(), open(most, taint()), Refusal::Limit);
    // The same again is the same request; another action is not.
    place.cluster.accept(alice.clone(), open(0, taint()));
    place
        .cluster
        .refuse(alice.clone(), open(0, change_rule(None)), Refusal::Conflict);
    let bob = place.actor(BOB);
    place
        .cluster
        .refuse(bob, open(0, taint()), Refusal::Conflict);
    place.cluster.accept(alice, deny(1));
    assert_eq!(place.request(1).state(), RequestState::Denied);
    place.cluster.sleep(9 * HOUR);
    place.prune();
    assert_eq!(place.request(0).state(), RequestState::Expired);
    place.cluster.sleep(91 * DAY);
    place.prune();
    assert_eq!(place.cluster.state.action_requests().count(), 0);
}

#[test]
fn an_older_cluster_has_no_approvals() {
    let mut cluster = TestCluster::with_authorities();
    let format = 4;
    cluster.accept(server_actor(1), Body::RaiseFormat(RaiseFormat { format }));
    let first = Some(grant(0, &["group:admins"], Role::Admin, "/"));
    let enable = EnableGovernance { first };
    cluster.accept(local_actor(), Body::EnableGovernance(enable));
    cluster.refuse(local_actor(), change_rule(Some(needs(1))), Refusal::Format);
}

/// A small generator, so that a failure has a number.
struct Draws(u64);

impl Draws {
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        (self.0 >> 33) % end
    }

    fn one_of<T: Copy>(&mut self, all: &[T]) -> T {
        let place = usize::try_from(self.below(all.len() as u64)).unwrap();
        all[place]
    }
}

/// People ask, approve, deny, elevate, and are suspended in any order. The log shows no critical action that was not
/// approved as its rule demands.
#[test]
fn whatever_people_do_the_log_shows_the_approvals() {
    let mut carried_out = 0;
    for seed in 1..60 {
        let mut draws = Draws(seed);
        let rules = [
            needs(1),
            needs(2),
            ApprovalRule {
                delay_seconds: 60,
                ..ApprovalRule::default()
            },
        ];
        let mut place = Place::new(draws.one_of(&rules));
        let people = [ALICE, BOB, CAROL];
        for step in 0..80_u8 {
            let who = draws.one_of(&people);
            let actor = place.actor(who);
            let requests = place.cluster.state.action_requests();
            let waiting = requests.filter(|one| one.state() == RequestState::Open);
            let waiting: Vec<String> = waiting.map(|one| one.id.clone()).collect();
            let request = match waiting.len() {
                0 => id_from_byte(0xff),
                count => {
                    let place = usize::try_from(draws.below(count as u64)).unwrap();
                    waiting[place].clone()
                }
            };
            let action = match draws.below(5) {
                0 => taint(),
                1 => set_suspended(draws.one_of(&people), false),
                2 => change_rule(Some(draws.one_of(&rules))),
                _ => {
                    let own = format!("spiffe:id:{}", spiffe_id_text(&operator_path(who)));
                    let mut grant = grant(100 + step, &[&own], Role::Security, "/");
                    grant.until_ms = place.cluster.now + HOUR;
                    put_grant(grant)
                }
            };
            let (actor, body) = match draws.below(20) {
                0..=5 => (actor, open(step, action)),
                6..=13 => (actor, place.cluster.approve(&request, place.key(who))),
                14 => (actor, Body::DenyAction(DenyAction { id: request })),
                15 => (actor, set_suspended(draws.one_of(&people), true)),
                16 => (local_actor(), set_suspended(who, false)),
                17 => (server_actor(1), Body::PruneExpired(PruneExpired {})),
                18 => (actor, action),
                _ => {
                    let key = place.key(who);
                    let group = if who == CAROL {
                        "group:security"
                    } else {
                        "group:admins"
                    };
                    (
                        unidentified_actor(),
                        place.cluster.sign_in_person(who, group, key),
                    )
                }
            };
            place.cluster.apply(actor, body);
            place.cluster.sleep(5_000);
        }
        let (mut log, mut own_grants) = (ApprovalLog::default(), BTreeMap::new());
        for leaf in place.cluster.decoded_leaves() {
            if leaf.action == "grant.create" {
                own_grants.insert(leaf.subject.replace("grant/", ""), leaf.actor.clone());
            }
            let may_approve = |who: &str, grant: &str| match grant {
                first if first == id_from_byte(0) => !who.ends_with(&id_from_byte(CAROL)),
                second if second == id_from_byte(1) => who.ends_with(&id_from_byte(CAROL)),
                // An operator granted a role to themselves, with the approval of others.
                own => own_grants.get(own).is_some_and(|holder| holder == who),
            };
            let judged = log.read(&leaf, may_approve, |_| true);
            judged.unwrap_or_else(|error| panic!("seed {seed}, leaf {}: {error}", leaf.index));
        }
        carried_out += log.carried_out();
    }
    assert!(carried_out > 100, "{carried_out}");
}

#[test]
fn a_compromise_voids_pending_requests_and_all_sessions_but_the_reporters() {
    let mut place = Place::new(needs(1));
    let admit = AdmitServer {
        server: Some(server(0, "two")),
        ..AdmitServer::default()
    };
    place
        .cluster
        .accept(server_actor(1), Body::AdmitServer(admit));
    place.ask(BOB, 1, taint());
    place.ask(
        ALICE,
        2,
        Body::RemoveServer(RemoveServer {
            node_id: 2,
            compromised: true,
        }),
    );
    place.approve(BOB, 2);
    let (state, now) = (&place.cluster.state, place.cluster.timestamp());
    assert!(state.server(2).unwrap().compromised);
    assert_eq!(place.request(1).state(), RequestState::Void);
    assert_ne!(place.request(2).state(), RequestState::Void);
    let signed_in = state.operators().filter(|one| now < one.session_until);
    assert_eq!(
        Vec::from_iter(signed_in.map(|one| one.id.to_string())),
        [id_from_byte(ALICE)]
    );
}
