//! Verifies and records approvals.
//!
//! Operators cannot approve their own requests. An approver must be a user who had the required permission before the
//! request was opened and still has it. The signature is valid only for this request, and must be made either with the
//! session key of a recent sign-in or by an authenticator with user verification.

use mintmark_governance::approval::{RequestId, logged_key_and_signature, verify_approval};
use mintmark_governance::grant::Grant;
use mintmark_governance::operator::Operator;
use mintmark_governance::role::Permission;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::key_manager::spki_sha256;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::approval::v1::action_request::State as RequestState;
use mintmark_proto::mintmark::approval::v1::allow_once::Action as Allowed;
use mintmark_proto::mintmark::approval::v1::{ActionRequest, Approval, Assertion};
use mintmark_proto::mintmark::raft::v1::actor::Kind;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{Actor, ApproveAction, CommandResult};

use super::requests::parse_request_id;
use super::{decode_action, is_person};
use crate::State;
use crate::cluster::epoch::EpochHistory;
use crate::core::apply_context::ApplyContext;
use crate::core::format::FORMAT_POST_QUANTUM;
use crate::core::refusals::{CommandRefusal, Decision};
use crate::governance::operators::{Operators, operator_selectors};

/// Maximum length of a public key or a signature in bytes.
const KEY_BYTES_MAX: usize = 128;
const POST_QUANTUM_KEY_BYTES_MAX: usize = 4_096;

impl Operators {
    /// Returns the signed-in user who sent the command. Fails for tools and other actors.
    pub(super) fn approving_person(&self, actor: &Actor) -> Decision<&Operator> {
        let id = SpiffeId::parse(&actor.spiffe_id).ok();
        let id = id.filter(|_| actor.kind() == Kind::Operator);
        let operator = id.and_then(|id| self.get(&id.operator()?));
        operator
            .filter(|operator| is_person(operator))
            .ok_or_else(CommandRefusal::only_people_approve)
    }
}

impl EpochHistory {
    /// Requires a recent sign-in, so that a stolen session key cannot be used to approve requests. Signing in is
    /// impossible while issuance is on hold, so the last sign-in is sufficient for confirming a restore.
    pub(super) fn check_recent_sign_in(
        &self,
        operator: &Operator,
        now: Timestamp,
        request: &ActionRequest,
    ) -> Decision<()> {
        let ends_hold = || match decode_action(&request.action) {
            Some(Body::AllowOnce(one)) => matches!(one.action, Some(Allowed::ConfirmRestore(_))),
            _ => false,
        };
        match operator.is_sign_in_fresh(now) || self.hold().is_some() && ends_hold() {
            true => Ok(()),
            false => Err(CommandRefusal::sign_in_too_old()),
        }
    }
}

impl State {
    pub(super) fn approve_action(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &ApproveAction,
    ) -> Decision<CommandResult> {
        let (id, approval) = self.check_approval(context.actor, body, context.now)?;
        // Approvals from an authenticator have no session, but the audit log must still identify the approver.
        let approver = Actor {
            kind: Kind::Operator.into(),
            spiffe_id: approval.operator.clone(),
            ..Actor::default()
        };
        self.on_behalf_of(context, &approver, |state, context| {
            state.add_approval(context, &id, approval);
        });
        Ok(CommandResult::default())
    }

    /// Validates an approval without changing the state.
    pub(crate) fn check_approval(
        &self,
        actor: &Actor,
        body: &ApproveAction,
        now: Timestamp,
    ) -> Decision<(RequestId, Approval)> {
        self.check_governance_enabled()?;
        let id = parse_request_id(&body.id)?;
        let request = self.approvals.requests.get(&id);
        let request = request.ok_or_else(|| CommandRefusal::no_request(id))?;
        let has_expired = request.expires_at_ms <= now.unix_millis();
        if request.confirm_by_ms == 0 && (request.state() != RequestState::Open || has_expired) {
            return Err(CommandRefusal::request_ended(id));
        }
        let approval = match &body.assertion {
            Some(assertion) => self.authenticator_approval(assertion, request, now)?,
            None => self.session_approval(actor, body, request, now)?,
        };
        Ok((id, approval))
    }

    /// Validates an approval signed with the session key of a recent sign-in.
    fn session_approval(
        &self,
        actor: &Actor,
        body: &ApproveAction,
        request: &ActionRequest,
        now: Timestamp,
    ) -> Decision<Approval> {
        let operator = self.operators.approving_person(actor)?;
        self.check_approver(&actor.spiffe_id, request, now)?;
        if self.approvals.requires_authenticators() {
            return Err(CommandRefusal::authenticator_needed());
        }
        self.epochs.check_recent_sign_in(operator, now, request)?;
        check_first_approval(request, &actor.spiffe_id)?;
        let length_max = match self.format_version() >= FORMAT_POST_QUANTUM {
            true => POST_QUANTUM_KEY_BYTES_MAX,
            false => KEY_BYTES_MAX,
        };
        let is_short = body.public_key.len().max(body.signature.len()) <= length_max;
        let is_of_session =
            is_short && operator.session_key_sha256 == Some(spki_sha256(&body.public_key));
        let action = self.action_sha256(request);
        if !is_of_session || verify_approval(&body.public_key, &action, &body.signature).is_err() {
            return Err(CommandRefusal::wrong_signature());
        }
        Ok(Approval {
            operator: actor.spiffe_id.clone(),
            public_key: body.public_key.clone(),
            signature: body.signature.clone(),
            ..Approval::default()
        })
    }

    /// Validates an approval signed by an authenticator. User verification takes the place of a recent sign-in.
    fn authenticator_approval(
        &self,
        assertion: &Assertion,
        request: &ActionRequest,
        now: Timestamp,
    ) -> Decision<Approval> {
        let authenticator = self.usable_authenticator(assertion, now)?;
        let operator = &authenticator.operator;
        self.check_approver(operator, request, now)?;
        check_first_approval(request, operator)?;
        let action = self.action_sha256(request);
        self.verify_assertion(assertion, &authenticator.public_key, &action)?;
        Ok(Approval {
            operator: operator.clone(),
            public_key: authenticator.public_key.clone(),
            signature: assertion.signature.clone(),
            authenticator_data: assertion.authenticator_data.clone(),
            client_data: assertion.client_data.clone(),
            ..Approval::default()
        })
    }

    /// Records an approval, and executes the action if it was the last one required.
    fn add_approval(&mut self, context: &mut ApplyContext<'_>, id: &RequestId, approval: Approval) {
        let known = self.approvals.requests.get(id);
        let is_confirmation = known.is_some_and(|request| request.confirm_by_ms != 0);
        let leaf = match is_confirmation {
            true => "request.confirm",
            false => "request.approve",
        };
        let leaf_index = self.append_request_leaf(context, leaf, id, |change| {
            [change.public_key, change.signature] =
                logged_key_and_signature(&approval.public_key, &approval.signature);
        });
        let Some(request) = self.approvals.requests.get_mut(id) else {
            return;
        };
        request.approvals.push(Approval {
            at_ms: context.now.unix_millis(),
            leaf_index,
            ..approval
        });
        if is_confirmation {
            request.confirm_by_ms = 0;
            request.overdue = false;
        } else if self
            .action_request(id)
            .is_some_and(|one| self.has_enough_approvals(one, context.now))
        {
            self.execute_request(context, id);
        }
    }

    /// Returns true if enough of the approvers are still authorized.
    fn has_enough_approvals(&self, request: &ActionRequest, now: Timestamp) -> bool {
        let approvals = request.approvals.iter();
        let counting =
            approvals.filter(|one| self.check_approver(&one.operator, request, now).is_ok());
        counting.count() >= request.approvals_needed as usize
    }

    /// Returns true if an approved request can no longer be used, because an approver is no longer authorized or their
    /// authenticator was revoked. Emergencies and requests whose delay has elapsed do not need approvals.
    #[must_use]
    pub fn has_lost_approvals(&self, request: &ActionRequest, now: Timestamp) -> bool {
        let is_due = request.due_at_ms != 0 && request.due_at_ms <= now.unix_millis();
        request.state() == RequestState::Approved
            && !request.emergency
            && !is_due
            && !self.has_enough_approvals(request, now)
    }

    /// Checks that the approver is not the requester, and has held a suitable role since before the request was opened.
    pub(super) fn check_approver(
        &self,
        approver: &str,
        request: &ActionRequest,
        now: Timestamp,
    ) -> Decision<()> {
        if request.requester == approver {
            return Err(CommandRefusal::own_request());
        }
        let opened_at = Timestamp::from_unix_millis(request.opened_at_ms);
        let permission = match request.by_admins_only {
            true => Permission::GrantPrivileges,
            false => Permission::Approve,
        };
        let id = SpiffeId::parse(approver).ok();
        let operator = id.as_ref().and_then(|id| self.operator(&id.operator()?));
        let operator = operator.filter(|one| !one.suspended && is_person(one));
        let shown = id
            .zip(operator)
            .map(|(id, one)| operator_selectors(&id, one));
        let shown = shown.unwrap_or_default();
        let mut grants = self.grants.held_by(&shown, now);
        let counts = |one: &Grant| {
            one.role.allows(permission)
                && self.approvals.held_since(one) < opened_at
                && !self.approvals.is_unconfirmed(one, request)
        };
        match grants.any(counts) {
            true => Ok(()),
            false if request.by_admins_only => Err(CommandRefusal::only_admins_approve()),
            false => Err(CommandRefusal::no_role_to_approve()),
        }
    }
}

/// Rejects a second approval by the same operator.
fn check_first_approval(request: &ActionRequest, approver: &str) -> Decision<()> {
    let mut approvals = request.approvals.iter();
    match approvals.any(|one| one.operator == approver) {
        true => Err(CommandRefusal::approved_already()),
        false => Ok(()),
    }
}
