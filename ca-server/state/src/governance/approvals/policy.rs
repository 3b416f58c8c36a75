//! The site policy: Rego rules that deny remote commands or require approvals for them.
//!
//! This module stores the policy and determines which commands it applies to. A command that was evaluated against an
//! older policy is rejected. Revoking access and changing the policy are never subject to it.
//!
//! Servers evaluate the policy before proposing a command, because `apply()` must produce the same result in every
//! release and on every host, regardless of the host's speed.

pub use mintmark_governance::approval::POLICY_BYTES_MAX;
use mintmark_proto::mintmark::approval::v1::Policy;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{Actor, ChangePolicy, CommandResult};

use super::is_remote;
use crate::State;
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::command::reviewed;
use crate::core::format::{FORMAT_GUARDS, FORMAT_RELEASE_0_3};
use crate::core::refusals::{CommandRefusal, Decision};

impl State {
    pub(super) fn change_policy(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &ChangePolicy,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_RELEASE_0_3)?;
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
    pub(crate) fn check_policy_was_evaluated(
        &self,
        context: &ApplyContext<'_>,
        body: &Body,
    ) -> Decision<()> {
        // An approved action was evaluated when it was requested, and a policy change voids all requests.
        let is_current = context.approval.is_some()
            || context.actor.policy_revision == self.approvals.policy.revision;
        let is_enforced =
            || self.is_subject_to_policy(context.actor, body) && self.is_governed_by_policy(body);
        match is_current || !is_enforced() {
            true => Ok(()),
            false => Err(CommandRefusal::policy_changed()),
        }
    }

    /// Returns true if a server must evaluate the policy before it proposes this actor's command. The policy never
    /// applies to the admin socket.
    #[must_use]
    pub fn is_subject_to_policy(&self, actor: &Actor, body: &Body) -> bool {
        let is_governed = || reviewed(body).is_some_and(|one| one.is_governed_by_policy(self));
        is_remote(actor) && !self.approvals.policy.text.is_empty() && is_governed()
    }

    /// Returns true if `apply()` enforces the policy's verdict on this command when a remote actor sends it.
    pub(super) fn is_governed_by_policy(&self, body: &Body) -> bool {
        // In earlier formats, servers do not evaluate the policy for this command or check that it was evaluated.
        let is_premature =
            matches!(body, Body::ChangeSecretAccess(_)) && self.format_version() < FORMAT_GUARDS;
        !is_premature && reviewed(body).is_some_and(|command| command.is_governed_by_policy(self))
    }

    /// Returns the site policy. Its text is empty if there is none.
    #[must_use]
    pub fn policy(&self) -> &Policy {
        &self.approvals.policy
    }
}
