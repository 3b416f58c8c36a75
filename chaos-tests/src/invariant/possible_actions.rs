//! Determines the actions available to operators, by trying them on copies of the cluster state.
//!
//! The cluster itself is not touched, so probing does not affect the run.
//!
//! The invariants are in `policies_only_forbid` and `automatic_responses_only_withdraw`.

use std::collections::BTreeMap;
use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::key_manager::{SigningKey, spki_sha256};
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{
    Actor, ChangeApprovalRule, Command, CreateEntries, OpenRequest, Refusal,
};
use mintmark_proto::mintmark::state::v1::{Entry, Role};
use mintmark_state::testing::{
    grant, id_from_byte, local_actor, put_grant, selectors, set_suspended, unidentified_actor,
};
use mintmark_state::{COMMAND_VERSION, State, encode_action};

use super::InvariantInput;
use crate::sim::approvers::{APPROVERS, approver_id, sign_in};
use crate::sim::server::TRUST_DOMAIN;

/// Between two looks: each copies a state a few hundred times.
const LOOK_PERIOD: Duration = Duration::from_secs(3);
/// The ID reserved for objects created in a copy.
const TRIED: u8 = 0xee;
const HOUR: Duration = Duration::from_hours(1);

/// The number of approvals that each available action requires.
pub type PossibleActions = BTreeMap<&'static str, u32>;

/// Takes the state of a server every now and then, once its people need approvals.
#[derive(Debug, Default)]
pub struct StateSamples {
    next: Duration,
}

impl StateSamples {
    /// A copy of a state, if it is time for one.
    pub fn take(&mut self, input: InvariantInput<'_>) -> Option<State> {
        if input.shape.people == 0 || input.at < self.next {
            return None;
        }
        self.next = input.at + LOOK_PERIOD;
        let mut servers = input.world.servers.values();
        servers.find_map(|server| {
            let has_rule = |state: &State| state.approval_rule().is_some();
            let copy = |state: &State| has_rule(state).then(|| state.clone());
            server.read(copy)
        })
    }
}

/// Applies a command to a copy. Whether all of it was accepted.
pub fn try_command(copy: &mut State, actor: Actor, body: Body, at: Timestamp) -> bool {
    let command = Command {
        version: COMMAND_VERSION,
        time_ms: at.unix_millis(),
        actor: Some(actor),
        body: Some(body),
        ..Command::default()
    };
    let index = copy.position().index + 1;
    let result = copy.apply(index, &command).result;
    let mut items = result.items.iter();
    result.refusal() == Refusal::Unspecified
        && items.all(|item| item.refusal() == Refusal::Unspecified)
}

/// One of the people, with the key of the last sign-in.
pub fn person(who: u8, key: &SigningKey) -> Actor {
    Actor::operator(approver_id(who), Some(&spki_sha256(key.spki_der())))
}

/// Returns the actions available to `actor` at this time, with or without approval.
pub fn possible_actions(state: &State, actor: &Actor, at: Timestamp) -> PossibleActions {
    // A refusal only adds an audit event, so one copy serves until a command is accepted.
    let mut unchanged = None;
    let needed = |(name, action): (_, Body)| {
        let copy = unchanged.get_or_insert_with(|| state.clone());
        let needed = approvals_needed(copy, actor, action.clone(), at)?;
        // Approval does not help with an action that is refused to everybody, for example while witnesses are overdue.
        let is_possible = needed == 0 || try_command(copy, local_actor(), action, at);
        unchanged = None;
        is_possible.then_some((name, needed))
    };
    actions(at).into_iter().filter_map(needed).collect()
}

/// Whether this person can sign in at this time.
pub fn can_sign_in(state: &State, who: u8, key: &SigningKey, at: Timestamp) -> bool {
    let body = sign_in(who, key, at.unix_millis());
    try_command(&mut state.clone(), unidentified_actor(), body, at)
}

/// The first action that is possible in `after` and was not in `before`, or needed more approvals there.
pub fn first_gain(before: &PossibleActions, after: &PossibleActions) -> Option<&'static str> {
    let is_gain = |name: &str, needed: u32| before.get(name).is_none_or(|old| needed < *old);
    let mut after = after.iter();
    after.find_map(|(name, needed)| is_gain(name, *needed).then_some(*name))
}

/// `None` if neither this actor can do it nor others can let them.
fn approvals_needed(copy: &mut State, actor: &Actor, action: Body, at: Timestamp) -> Option<u32> {
    if try_command(copy, actor.clone(), action.clone(), at) {
        return Some(0);
    }
    let id = id_from_byte(TRIED);
    let request = Body::OpenRequest(OpenRequest {
        id: id.clone(),
        action: encode_action(action),
        reason: String::new(),
        emergency: false,
    });
    let is_open = try_command(copy, actor.clone(), request, at);
    let request = copy.action_request(&id.parse().expect("it is an id"));
    request
        .filter(|_| is_open)
        .map(|request| request.approvals_needed)
}

/// Some that give power, some that give little, and some that take.
fn actions(at: Timestamp) -> Vec<(&'static str, Body)> {
    let mut role = grant(TRIED, &["oidc:group:tried"], Role::Security, "/");
    role.until_ms = at.saturating_add(HOUR).unix_millis();
    let entry = Entry {
        id: "tried".to_owned(),
        spiffe_id: format!("spiffe://{TRUST_DOMAIN}/tried"),
        parent_id: format!("spiffe://{TRUST_DOMAIN}/tried/node"),
        selectors: selectors(&["unix:uid:1"]),
        ..Entry::default()
    };
    let entries = vec![entry];
    let [first, ..] = APPROVERS;
    vec![
        (
            "turn approvals off",
            Body::ChangeApprovalRule(ChangeApprovalRule::default()),
        ),
        ("grant a role", put_grant(role)),
        ("let an operator back in", set_suspended(first, false)),
        ("suspend an operator", set_suspended(first, true)),
        (
            "create an entry",
            Body::CreateEntries(CreateEntries { entries }),
        ),
    ]
}
