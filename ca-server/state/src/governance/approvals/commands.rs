//! Descriptions of the commands that request, approve and govern critical actions.

use mintmark_governance::approval::RequestId;
use mintmark_governance::role::Permission;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::approval::v1::AllowOnce;
use mintmark_proto::mintmark::approval::v1::allow_once::Action as Allowed;
use mintmark_proto::mintmark::audit::v1::{Change, Leaf};
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{
    Actor, AddAuthenticator, ApproveAction, ChangeApprovalRule, ChangePolicy, CommandResult,
    DenyAction, OpenRequest, WithdrawAuthenticator,
};
use prost::Message as _;

use super::authenticators::authenticator_id;
use super::{
    audit_action_and_subject, authenticator_leaf_subject, decode_action, request_leaf_subject,
    rule_subject,
};
use crate::State;
use crate::audit::changes::objects::approval_rule_fields;
use crate::audit::changes::{Fields, created, diff};
use crate::core::after_restore::{AfterRestore, Withdrawal};
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::command::{
    Needs, ReplicatedCommand, Review, ReviewedCommand, Rules, Sender, described,
};
use crate::core::format::{FORMAT_GUARDS, FORMAT_NON_VOTERS, FORMAT_RELEASE_0_3};
use crate::core::refusals::{CommandRefusal, Decision};

impl ReplicatedCommand for ChangeApprovalRule {
    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_RELEASE_0_3,
            senders: vec![Sender::Server],
            permission: Needs::Everywhere(Permission::GrantPrivileges),
            review: Review::Required(self),
            after_restore: AfterRestore::Replayed(&[Withdrawal::ApprovalRuleChange]),
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "approvals.change", "approvals".to_owned())
    }

    fn apply(&self, state: &mut State, context: &mut ApplyContext<'_>) -> Decision<CommandResult> {
        state.change_approval_rule(context, self)
    }
}

impl ReviewedCommand for ChangeApprovalRule {
    fn is_critical(&self, _: &State) -> bool {
        true
    }

    fn is_governed_by_policy(&self, _: &State) -> bool {
        true
    }

    fn is_allowed_in_emergency(&self, _: Timestamp) -> bool {
        false
    }

    fn affected_objects(&self, state: &State) -> Decision<Vec<u8>> {
        let rule = state.approval_rule().copied().unwrap_or_default();
        let mut bytes = rule.encode_to_vec();
        bytes.extend(state.approvals.page.as_bytes());
        Ok(bytes)
    }

    fn changes(&self, state: &State, _: &Actor) -> Vec<Change> {
        let old_page = &state.approvals.page;
        let page = if self.page.is_empty() {
            old_page
        } else {
            &self.page
        };
        let before = Some(approval_rule_fields(state.approval_rule(), old_page));
        let after = Some(approval_rule_fields(self.rule.as_ref(), page));
        vec![diff("approvals.change", rule_subject(self), before, after)]
    }
}

impl ReplicatedCommand for OpenRequest {
    fn rules(&self) -> Rules<'_> {
        let action_format = match decode_action(&self.action) {
            // All releases reject undecodable and nested requests. Don't recurse into a nested request, since the depth
            // would be unbounded.
            None | Some(Body::OpenRequest(_)) => FORMAT_RELEASE_0_3,
            Some(action) => described(&action).rules().min_format,
        };
        Rules {
            min_format: action_format.max(FORMAT_RELEASE_0_3),
            senders: vec![Sender::Server, Sender::Admin],
            permission: Needs::InAnyScope(Permission::Read),
            review: Review::Required(self),
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "request.open", request_leaf_subject(&self.id))
    }

    fn apply(&self, state: &mut State, context: &mut ApplyContext<'_>) -> Decision<CommandResult> {
        state.open_request(context, self)
    }
}

impl ReviewedCommand for OpenRequest {
    fn is_critical(&self, _: &State) -> bool {
        false
    }

    fn is_governed_by_policy(&self, state: &State) -> bool {
        let is_known = |id: RequestId| state.approvals.requests.contains_key(&id);
        !self.id.parse().is_ok_and(is_known)
            && decode_action(&self.action).is_some_and(|one| state.is_governed_by_policy(&one))
    }

    fn is_allowed_in_emergency(&self, _: Timestamp) -> bool {
        false
    }

    fn affected_objects(&self, _: &State) -> Decision<Vec<u8>> {
        Ok(Vec::new())
    }

    fn changes(&self, _: &State, _: &Actor) -> Vec<Change> {
        // Servers evaluate the policy against the requested action instead, and the changes are recorded in that
        // action's audit events when it runs.
        Vec::new()
    }
}

impl ReplicatedCommand for ApproveAction {
    fn rules(&self) -> Rules<'_> {
        let senders = match self.assertion {
            // The authenticator identifies its owner.
            Some(_) => vec![Sender::Server, Sender::Unauthenticated],
            None => vec![Sender::Server],
        };
        Rules {
            min_format: FORMAT_RELEASE_0_3,
            senders,
            permission: Needs::Everywhere(Permission::Approve),
            review: Review::Exempt,
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "request.approve", request_leaf_subject(&self.id))
    }

    fn apply(&self, state: &mut State, context: &mut ApplyContext<'_>) -> Decision<CommandResult> {
        state.approve_action(context, self)
    }
}

impl ReplicatedCommand for DenyAction {
    fn rules(&self) -> Rules<'_> {
        // `deny_action` checks that the request is the caller's own, or that the caller may approve.
        Rules {
            min_format: FORMAT_RELEASE_0_3,
            senders: vec![Sender::Server, Sender::Admin],
            permission: Needs::InAnyScope(Permission::Read),
            review: Review::Exempt,
            after_restore: AfterRestore::EndsWithEpoch,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "request.deny", request_leaf_subject(&self.id))
    }

    fn apply(&self, state: &mut State, context: &mut ApplyContext<'_>) -> Decision<CommandResult> {
        state.deny_action(context, self)
    }
}

impl ReplicatedCommand for AllowOnce {
    fn rules(&self) -> Rules<'_> {
        let min_format = match &self.action {
            Some(Allowed::AdmitServer(server)) if server.non_voter => FORMAT_NON_VOTERS,
            Some(Allowed::RotateKey(key)) if (key.life_seconds, key.overlap_seconds) != (0, 0) => {
                FORMAT_GUARDS
            }
            Some(Allowed::CreateKey(_)) => FORMAT_GUARDS,
            _ => FORMAT_RELEASE_0_3,
        };
        Rules {
            min_format,
            senders: vec![Sender::Server],
            permission: Needs::NoRole,
            review: Review::Required(self),
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        let (action, subject) = audit_action_and_subject(self);
        leaf_with_subject(context, action, subject.to_owned())
    }

    fn apply(&self, _: &mut State, _: &mut ApplyContext<'_>) -> Decision<CommandResult> {
        Err(CommandRefusal::invalid(
            "this command is valid only in an approval request",
        ))
    }
}

impl ReviewedCommand for AllowOnce {
    fn is_critical(&self, state: &State) -> bool {
        match &self.action {
            Some(Allowed::JoinNode(token)) => {
                state.token_gives_privileges(&token.alias_spiffe_id, &token.token_sha256)
            }
            Some(Allowed::RotateKey(key)) => state.key_gives_privileges(&key.id),
            Some(Allowed::CreateKey(_)) => state.new_key_gives_privileges(None),
            _ => true,
        }
    }

    fn is_governed_by_policy(&self, _: &State) -> bool {
        true
    }

    fn is_allowed_in_emergency(&self, _: Timestamp) -> bool {
        matches!(
            self.action,
            Some(Allowed::Mint(_) | Allowed::ConfirmRestore(_) | Allowed::PrepareAuthority(_))
        )
    }

    fn affected_objects(&self, _: &State) -> Decision<Vec<u8>> {
        Ok(Vec::new())
    }

    fn changes(&self, state: &State, _: &Actor) -> Vec<Change> {
        let action = self.action.iter();
        action.flat_map(|one| state.allowed_changes(one)).collect()
    }
}

impl ReplicatedCommand for AddAuthenticator {
    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_RELEASE_0_3,
            senders: vec![Sender::Server],
            permission: Needs::Everywhere(Permission::Approve),
            review: Review::Required(self),
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        // The ID is only determined when the command is applied.
        leaf_with_subject(context, "authenticator.add", String::new())
    }

    fn apply(&self, state: &mut State, context: &mut ApplyContext<'_>) -> Decision<CommandResult> {
        state.add_authenticator(context, self)
    }
}

impl ReviewedCommand for AddAuthenticator {
    fn is_critical(&self, _: &State) -> bool {
        true
    }

    fn is_governed_by_policy(&self, _: &State) -> bool {
        true
    }

    fn is_allowed_in_emergency(&self, _: Timestamp) -> bool {
        false
    }

    fn affected_objects(&self, _: &State) -> Decision<Vec<u8>> {
        Ok(Vec::new())
    }

    fn changes(&self, _: &State, _: &Actor) -> Vec<Change> {
        let new = self.authenticator.clone().unwrap_or_default();
        let subject = authenticator_leaf_subject(&authenticator_id(&new.public_key));
        let fields = Fields::default()
            .text("name", &new.name)
            .digest("public_key_sha256", &new.public_key);
        vec![created("authenticator.add", subject, fields)]
    }
}

impl ReplicatedCommand for WithdrawAuthenticator {
    fn rules(&self) -> Rules<'_> {
        // `withdraw_authenticator` checks who owns the authenticator.
        Rules {
            min_format: FORMAT_RELEASE_0_3,
            senders: vec![Sender::Server, Sender::Admin],
            permission: Needs::InAnyScope(Permission::Read),
            review: Review::Exempt,
            after_restore: AfterRestore::Replayed(&[Withdrawal::AuthenticatorWithdrawal]),
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(
            context,
            "authenticator.withdraw",
            authenticator_leaf_subject(&self.id),
        )
    }

    fn apply(&self, state: &mut State, context: &mut ApplyContext<'_>) -> Decision<CommandResult> {
        state.withdraw_authenticator(context, self)
    }
}

impl ReplicatedCommand for ChangePolicy {
    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_RELEASE_0_3,
            senders: vec![Sender::Server],
            permission: Needs::Everywhere(Permission::GrantPrivileges),
            review: Review::Required(self),
            after_restore: AfterRestore::Replayed(&[Withdrawal::PolicyChange]),
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "policy.change", "policy".to_owned())
    }

    fn apply(&self, state: &mut State, context: &mut ApplyContext<'_>) -> Decision<CommandResult> {
        state.change_policy(context, self)
    }
}

impl ReviewedCommand for ChangePolicy {
    fn is_critical(&self, _: &State) -> bool {
        true
    }

    fn is_governed_by_policy(&self, _: &State) -> bool {
        // A faulty policy must not block its own repair.
        false
    }

    fn is_allowed_in_emergency(&self, _: Timestamp) -> bool {
        false
    }

    fn affected_objects(&self, state: &State) -> Decision<Vec<u8>> {
        Ok(state.policy().revision.to_be_bytes().to_vec())
    }

    fn changes(&self, state: &State, _: &Actor) -> Vec<Change> {
        let fields = |text: &str| Some(Fields::default().list("text", text.lines()));
        let (before, after) = (fields(&state.policy().text), fields(&self.text));
        vec![diff("policy.change", "policy", before, after)]
    }
}
