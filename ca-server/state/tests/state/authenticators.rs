//! Approving with a security key, a phone or a computer.

use mintmark_governance::testing::SoftwareAuthenticator;
use mintmark_governance::webauthn::{ApprovalPageOrigin, registration_challenge};
use mintmark_identity::key_manager::KeyAlgorithm;
use mintmark_proto::mintmark::approval::v1::{ApprovalRule, Assertion, NewAuthenticator};
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{
    AddAuthenticator, ApproveAction, ChangeApprovalRule, RaiseFormat, Refusal,
    WithdrawAuthenticator,
};
use mintmark_state::testing::*;
use mintmark_state::{FORMAT_NEWEST, FORMAT_RELEASE_0_3, State};

use super::approvals::{ALICE, BOB, CAROL, Place, needs, taint};

pub const PAGE: &str = "https://approvals.example.org";

pub fn page() -> ApprovalPageOrigin {
    ApprovalPageOrigin::parse(PAGE).unwrap()
}

pub fn change_rule(rule: Option<ApprovalRule>, page: &str) -> Body {
    let page = page.to_owned();
    Body::ChangeApprovalRule(ChangeApprovalRule { rule, page })
}

fn needs_authenticator() -> Option<ApprovalRule> {
    Some(ApprovalRule {
        demands_authenticators: true,
        ..needs(1)
    })
}

/// Returns the assertion of this person's authenticator.
fn answer(who: u8, authenticator: &SoftwareAuthenticator, challenge: &[u8; 32]) -> Assertion {
    let signed = authenticator.sign(challenge);
    Assertion {
        credential_id: vec![who; 16],
        authenticator_data: signed.authenticator_data,
        client_data: signed.client_data,
        signature: signed.signature,
    }
}

pub fn add(who: u8, authenticator: &SoftwareAuthenticator) -> Body {
    let challenge = registration_challenge(&spiffe_id_text(&operator_path(who)));
    let authenticator = Some(NewAuthenticator {
        name: "blue key".into(),
        public_key: authenticator.public_key().to_vec(),
        assertion: Some(answer(who, authenticator, &challenge)),
    });
    Body::AddAuthenticator(AddAuthenticator { authenticator })
}

/// The approval that a browser sends, without any session.
pub fn approve(place: &Place, who: u8, authenticator: &SoftwareAuthenticator, request: u8) -> Body {
    let action = place.cluster.state.action_sha256(place.request(request));
    Body::ApproveAction(ApproveAction {
        id: id_from_byte(request),
        assertion: Some(answer(who, authenticator, &action)),
        ..ApproveAction::default()
    })
}

pub fn withdraw(place: &Place) -> Body {
    let mut all = place.cluster.state.authenticators();
    let id = all.next().unwrap().id.clone();
    Body::WithdrawAuthenticator(WithdrawAuthenticator { id })
}

/// A cluster that accepts approvals from Bob's authenticator only.
fn place() -> (Place, SoftwareAuthenticator) {
    let mut place = Place::new(needs(1));
    place.cluster.accept(local_actor(), change_rule(None, PAGE));
    place.sign_in();
    let key = SoftwareAuthenticator::new(page());
    let bob = place.actor(BOB);
    place.cluster.accept(bob, add(BOB, &key));
    let strict = change_rule(needs_authenticator(), "");
    place.cluster.accept(local_actor(), strict);
    place.cluster.sleep(1_000);
    (place, key)
}

#[test]
fn an_authenticator_approves_one_action_for_its_owner() {
    let (mut place, key) = place();
    place.ask(ALICE, 1, taint());
    place.refuse_approval(BOB, 1, Refusal::AuthenticatorNeeded);
    place.ask(ALICE, 2, taint());
    let mut other = approve(&place, BOB, &key, 2);
    if let Body::ApproveAction(body) = &mut other {
        body.id = id_from_byte(1);
    }
    let nobody = unidentified_actor();
    place
        .cluster
        .refuse(nobody.clone(), other, Refusal::NotAuthorized);
    let approval = approve(&place, BOB, &key, 1);
    place.cluster.accept(nobody, approval);
    assert!(place.is_tainted());
    let leaves = place.cluster.decoded_leaves();
    let leaf = leaves.iter().find(|leaf| leaf.action == "request.approve");
    let owner = spiffe_id_text(&operator_path(BOB));
    assert_eq!(leaf.unwrap().actor, owner);
    let restored = State::decode(&place.cluster.state.encode()).unwrap();
    assert!(restored == place.cluster.state);
}

#[test]
fn what_is_withdrawn_approves_nothing_and_never_comes_back() {
    let (mut place, key) = place();
    let mut two = needs_authenticator().unwrap();
    two.approvals = 2;
    place
        .cluster
        .accept(local_actor(), change_rule(Some(two), ""));
    place.ask(ALICE, 1, taint());
    let approval = approve(&place, BOB, &key, 1);
    place.cluster.accept(unidentified_actor(), approval);
    let body = withdraw(&place);
    let carol = place.actor(CAROL);
    place.cluster.accept(carol, body.clone());
    assert_eq!(place.request(1).approvals.len(), 0);
    let approval = approve(&place, BOB, &key, 1);
    place
        .cluster
        .refuse(unidentified_actor(), approval, Refusal::NotAuthorized);
    place.cluster.refuse(local_actor(), body, Refusal::Conflict);
    place.cluster.accept(local_actor(), change_rule(None, ""));
    place.sign_in();
    let bob = place.actor(BOB);
    place
        .cluster
        .refuse(bob, add(BOB, &key), Refusal::AlreadyExists);
    // Another operator cannot register it either.
    let alice = place.actor(ALICE);
    place
        .cluster
        .refuse(alice, add(ALICE, &key), Refusal::AlreadyExists);
}

#[test]
fn an_authenticator_counts_only_while_its_owner_is_signed_in_and_on_the_cluster_s_page() {
    let (mut place, key) = place();
    place.ask(ALICE, 1, taint());
    let elsewhere = ApprovalPageOrigin::parse("https://approvals.example.com").unwrap();
    let foreign = SoftwareAuthenticator::new(elsewhere);
    let unknown = approve(&place, CAROL, &foreign, 1);
    let nobody = unidentified_actor();
    place
        .cluster
        .refuse(nobody.clone(), unknown, Refusal::NotAuthorized);
    let approval = approve(&place, BOB, &key, 1);
    place
        .cluster
        .accept(local_actor(), set_suspended(BOB, true));
    place.cluster.refuse(nobody, approval, Refusal::SignedOut);
    assert!(!place.is_tainted());
}

#[test]
fn somebody_else_approves_a_new_authenticator_while_approvals_are_on() {
    let mut place = Place::new(needs(1));
    let mut rule = needs(1);
    rule.demands_authenticators = true;
    let without_page = change_rule(Some(rule), "");
    place
        .cluster
        .refuse(local_actor(), without_page, Refusal::Invalid);
    let with_page = change_rule(Some(needs(1)), PAGE);
    place.cluster.accept(local_actor(), with_page);
    place.cluster.sleep(1_000);
    let key = SoftwareAuthenticator::new(page());
    let carol = place.actor(CAROL);
    place
        .cluster
        .refuse(carol, add(CAROL, &key), Refusal::ApprovalNeeded);
    place.ask(CAROL, 1, add(CAROL, &key));
    place.approve(BOB, 1);
    assert_eq!(place.cluster.state.authenticators().len(), 1);
}

#[test]
fn an_rsa_authenticator_is_refused_as_by_release_0_3_until_the_format_is_raised() {
    let mut place = Place::in_format(FORMAT_RELEASE_0_3, needs(1));
    place.cluster.accept(local_actor(), change_rule(None, PAGE));
    place.sign_in();
    let key = SoftwareAuthenticator::with_algorithm(page(), KeyAlgorithm::Rsa2048);
    let bob = place.actor(BOB);
    place
        .cluster
        .refuse(bob.clone(), add(BOB, &key), Refusal::NotAuthorized);
    let format = FORMAT_NEWEST;
    place
        .cluster
        .accept(server_actor(1), Body::RaiseFormat(RaiseFormat { format }));
    place.cluster.accept(bob, add(BOB, &key));
    place
        .cluster
        .accept(local_actor(), change_rule(needs_authenticator(), ""));
    place.cluster.sleep(1_000);
    place.ask(ALICE, 1, taint());
    let approval = approve(&place, BOB, &key, 1);
    place.cluster.accept(unidentified_actor(), approval);
    assert!(place.is_tainted());
    let restored = State::decode(&place.cluster.state.encode()).unwrap();
    assert!(restored == place.cluster.state);
}
