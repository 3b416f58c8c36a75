//! The site policy: Rego rules that deny remote commands or require approvals for them.
//!
//! This module stores the policy and determines which commands it applies to. A command that was evaluated against an
//! older policy is rejected. Revoking access and changing the policy are never subject to it.
//!
//! Servers evaluate the policy before they propose a command, because `apply()` must give the same result in every
//! release and on every host, however slow.

use std::cell::OnceCell;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::permitted_scopes::ScopedRoles;
use mintmark_proto::mintmark::approval::v1::Policy;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::raft::v1::actor::Kind;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{Actor, ChangePolicy, CommandResult};

use super::super::State;
use super::super::apply_context::{ApplyContext, leaf_with_subject};
use super::super::audit::{DECISION_ACCEPTED, actor_text};
use super::super::command::{described, reviewed};
use super::super::format::FORMAT_WITHDRAWALS;
use super::super::refusals::{CommandRefusal, Decision};

/// Maximum size of a policy in bytes. It must fit into an approval request.
pub const POLICY_BYTES_MAX: usize = 24 * 1024;

impl State {
    pub(in super::super) fn change_policy(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &ChangePolicy,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_WITHDRAWALS)?;
        self.check_governance_enabled()?;
        if body.text.len() > POLICY_BYTES_MAX {
            return Err(CommandRefusal::policy_too_long(POLICY_BYTES_MAX));
        }
        // Pending requests were evaluated against the previous policy.
        self.approvals.void_all_requests(context.now);
        let revision = self.approvals.policy.revision.saturating_add(1);
        self.approvals.policy = Policy {
            text: body.text.clone(),
            revision,
            changed_at_ms: context.now.unix_millis(),
        };
        let subject = match body.text.is_empty() {
            true => "policy/none".to_owned(),
            false => format!("policy/{revision}"),
        };
        self.append_leaf(
            context,
            leaf_with_subject(context, "policy.change", subject),
        );
        Ok(CommandResult::default())
    }

    /// Rejects a command that was not evaluated against the current policy.
    pub(in super::super) fn check_policy_was_evaluated(
        &self,
        context: &ApplyContext<'_>,
        body: &Body,
    ) -> Decision<()> {
        // An approved action was evaluated when it was requested, and a policy change voids all requests.
        let is_current = context.approval.is_some()
            || context.actor.policy_revision == self.approvals.policy.revision;
        match is_current || !self.is_subject_to_policy(context.actor, body) {
            true => Ok(()),
            false => Err(CommandRefusal::policy_changed()),
        }
    }

    /// Returns true if the policy must be evaluated for this actor's command. It never applies to the admin socket.
    #[must_use]
    pub fn is_subject_to_policy(&self, actor: &Actor, body: &Body) -> bool {
        let is_remote = matches!(actor.kind(), Kind::Admin | Kind::Operator);
        is_remote && !self.approvals.policy.text.is_empty() && self.is_governed_by_policy(body)
    }

    /// Returns true if a site policy applies to this command when a remote actor sends it.
    pub(super) fn is_governed_by_policy(&self, body: &Body) -> bool {
        reviewed(body).is_some_and(|command| command.is_governed_by_policy(self))
    }

    /// Predicts the audit leaves of a command, as far as possible without applying it. They are the input to the
    /// policy.
    #[must_use]
    pub fn predicted_audit_leaves(&self, actor: &Actor, body: &Body, now: Timestamp) -> Vec<Leaf> {
        let context = ApplyContext {
            now,
            log_index: 0,
            actor,
            roles: ScopedRoles::default(),
            role_granting_ids: OnceCell::new(),
            secret_granting_ids: OnceCell::new(),
            approval: None,
            request_sha256: [0; 32],
            leaves: Vec::new(),
            events: Vec::new(),
        };
        let input = reviewed(body).map(|command| command.policy_input(self, &context));
        let mut leaves = input.unwrap_or_default();
        if leaves.is_empty() {
            leaves.push(described(body).audit_event(&context));
        }
        for leaf in &mut leaves {
            leaf.time_ms = now.unix_millis();
            leaf.actor = actor_text(actor);
            DECISION_ACCEPTED.clone_into(&mut leaf.decision);
        }
        leaves
    }

    /// Returns the site policy. Its text is empty if there is none.
    #[must_use]
    pub fn policy(&self) -> &Policy {
        &self.approvals.policy
    }
}
