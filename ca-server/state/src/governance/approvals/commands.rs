//! Descriptions of the commands that request, approve and govern critical actions.

use mintmark_governance::approval::RequestId;
use mintmark_governance::role::Permission;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::approval::v1::AllowOnce;
use mintmark_proto::mintmark::approval::v1::allow_once::Action as Allowed;
use mintmark_proto::mintmark::audit::v1::{Change, Leaf};
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{
    Actor, AddAuthenticator, ApproveAction, ChangeApprovalRule, ChangePolicy, DenyAction,
    OpenRequest, WithdrawAuthenticator,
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
    Apply, Needs, ReplicatedCommand, Review, ReviewedCommand, Rules, Sender, When,
};
use crate::core::format::{FORMAT_GUARDS, FORMAT_NON_VOTERS, FORMAT_RELEASE_0_3};
use crate::core::refusals::{CommandRefusal, Decision};

impl ReplicatedCommand for ChangeApprovalRule {
    const APPLY: Apply<Self> = State::change_approval_rule;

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
}

impl ReviewedCommand for ChangeApprovalRule {
    const CRITICAL: When<Self> = When::Always;
    const GOVERNED_BY_POLICY: When<Self> = When::Always;
    const ALLOWED_IN_EMERGENCY: When<Self, Timestamp> = When::Never;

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
    const APPLY: Apply<Self> = State::open_request;

    fn rules(&self) -> Rules<'_> {
        let action_format = match decode_action(&self.action) {
            // All releases reject undecodable and nested requests. Don't recurse into a nested request, since the depth
            // would be unbounded.
            None | Some(Body::OpenRequest(_)) => FORMAT_RELEASE_0_3,
            Some(action) => action.rules().min_format,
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
}

impl ReviewedCommand for OpenRequest {
    const CRITICAL: When<Self> = When::Never;
    const GOVERNED_BY_POLICY: When<Self> = When::If(|body, state| {
        let is_known = |id: RequestId| state.approvals.requests.contains_key(&id);
        !body.id.parse().is_ok_and(is_known)
            && decode_action(&body.action).is_some_and(|one| state.is_governed_by_policy(&one))
    });
    const ALLOWED_IN_EMERGENCY: When<Self, Timestamp> = When::Never;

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
    const APPLY: Apply<Self> = State::approve_action;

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
}

impl ReplicatedCommand for DenyAction {
    const APPLY: Apply<Self> = State::deny_action;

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
}

impl ReplicatedCommand for AllowOnce {
    const APPLY: Apply<Self> = |_, _, _| {
        Err(CommandRefusal::invalid(
            "this command is valid only in an approval request",
        ))
    };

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
}

impl ReviewedCommand for AllowOnce {
    const CRITICAL: When<Self> = When::If(|body, state| match &body.action {
        Some(Allowed::JoinNode(token)) => {
            state.token_gives_privileges(&token.alias_spiffe_id, &token.token_sha256)
        }
        Some(Allowed::RotateKey(key)) => state.key_gives_privileges(&key.id),
        Some(Allowed::CreateKey(_)) => state.new_key_gives_privileges(None),
        _ => true,
    });
    const GOVERNED_BY_POLICY: When<Self> = When::Always;
    const ALLOWED_IN_EMERGENCY: When<Self, Timestamp> = When::If(|body, _| {
        matches!(
            body.action,
            Some(Allowed::Mint(_) | Allowed::ConfirmRestore(_) | Allowed::PrepareAuthority(_))
        )
    });

    fn affected_objects(&self, _: &State) -> Decision<Vec<u8>> {
        Ok(Vec::new())
    }

    fn changes(&self, state: &State, _: &Actor) -> Vec<Change> {
        let action = self.action.iter();
        action.flat_map(|one| state.allowed_changes(one)).collect()
    }
}

impl ReplicatedCommand for AddAuthenticator {
    const APPLY: Apply<Self> = State::add_authenticator;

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
}

impl ReviewedCommand for AddAuthenticator {
    const CRITICAL: When<Self> = When::Always;
    const GOVERNED_BY_POLICY: When<Self> = When::Always;
    const ALLOWED_IN_EMERGENCY: When<Self, Timestamp> = When::Never;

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
    const APPLY: Apply<Self> = State::withdraw_authenticator;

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
}

impl ReplicatedCommand for ChangePolicy {
    const APPLY: Apply<Self> = State::change_policy;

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
}

impl ReviewedCommand for ChangePolicy {
    const CRITICAL: When<Self> = When::Always;
    /// A faulty policy must not block its own repair.
    const GOVERNED_BY_POLICY: When<Self> = When::Never;
    const ALLOWED_IN_EMERGENCY: When<Self, Timestamp> = When::Never;

    fn affected_objects(&self, state: &State) -> Decision<Vec<u8>> {
        Ok(state.policy().revision.to_be_bytes().to_vec())
    }

    fn changes(&self, state: &State, _: &Actor) -> Vec<Change> {
        let fields = |text: &str| Some(Fields::default().list("text", text.lines()));
        let (before, after) = (fields(&state.policy().text), fields(&self.text));
        vec![diff("policy.change", "policy", before, after)]
    }
}
