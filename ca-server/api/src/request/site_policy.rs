//! Evaluates the site policy (`mintmark_access::site_policy`) before a command is proposed. The state determines which
//! actions are subject to it.
//!
//! Any evaluation failure denies the action. Each action is evaluated once, and is not re-evaluated after approval.

use mintmark_access::proposer::Proposer;
use mintmark_access::site_policy::{PolicyEvent, PolicyQuery, PolicyVerdict};
use mintmark_proto::mintmark::raft::v1::Actor;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_state::{FORMAT_GUARDS, State};

use super::RequestGuard;
use super::denials::DenialTarget;
use super::error::ApiError;

impl RequestGuard {
    /// Evaluates the policy for an action. The returned proposer carries the policy revision and the number of required
    /// approvals to the state.
    ///
    /// # Errors
    /// `ApiError::PolicyDenied`, or `ApiError::PolicyFailed` if evaluation fails.
    pub async fn evaluate_site_policy(
        &self,
        mut proposer: Proposer,
        action: &Body,
    ) -> Result<Proposer, ApiError> {
        let actor = &proposer.actor;
        let question = |state: &State| self.policy_query(actor, action, state);
        let Some((revision, question)) = self.consensus.read(question) else {
            return Ok(proposer);
        };
        let approvals = match self.find_earlier_request(&proposer, action) {
            Some(known) => known.approvals_needed,
            None => self.judge(actor, &question).await?,
        };
        proposer.actor.policy_revision = revision;
        proposer.actor.policy_approvals = approvals;
        self.check_can_await_approval(&proposer.actor, action)?;
        Ok(proposer)
    }

    /// Returns the verdict on each event of an action in a dry run, or none if the policy does not apply. Records no
    /// audit event.
    pub async fn preview_site_policy(
        &self,
        actor: &Actor,
        action: &Body,
        dry_run: &State,
    ) -> Vec<PolicyVerdict> {
        let Some((_, question)) = self.policy_query(actor, action, dry_run) else {
            return Vec::new();
        };
        let verdicts = self.policy_evaluator.evaluate_each(&question).await;
        verdicts.unwrap_or_else(|error| {
            let failed = PolicyVerdict {
                error: Some(error),
                ..PolicyVerdict::default()
            };
            vec![failed; question.events.len()]
        })
    }

    /// Returns the policy's revision and input, if the action still has to be evaluated.
    fn policy_query(
        &self,
        actor: &Actor,
        action: &Body,
        state: &State,
    ) -> Option<(u64, PolicyQuery)> {
        let (policy, now) = (state.policy(), self.host.clock.now());
        if actor.policy_revision == policy.revision || !state.is_subject_to_policy(actor, action) {
            return None;
        }
        let changes = state.changes_of(actor, action);
        let event = |change| PolicyEvent::new(change, &actor.spiffe_id, now);
        let question = PolicyQuery {
            policy: policy.text.clone(),
            events: changes.iter().map(event).collect(),
        };
        Some((policy.revision, question))
    }

    pub(crate) fn check_can_await_approval(
        &self,
        actor: &Actor,
        action: &Body,
    ) -> Result<(), ApiError> {
        let can_wait = |state: &State| state.needs_approval(actor, action);
        if actor.policy_approvals > 0 && !self.consensus.read(can_wait) {
            // Earlier formats do not support approval requests for secret access, and would grant access immediately.
            self.check_cluster_format(FORMAT_GUARDS)?;
        }
        Ok(())
    }

    /// Returns the number of approvals that the verdicts on an action's events require, or their denial.
    pub(crate) fn required_approvals(&self, verdicts: &[PolicyVerdict]) -> Result<u32, ApiError> {
        if let Some(error) = verdicts.iter().find_map(|one| one.error.clone()) {
            return Err(ApiError::PolicyFailed(error));
        }
        let reasons: Vec<_> = verdicts.iter().flat_map(|one| one.deny.clone()).collect();
        if !reasons.is_empty() {
            return Err(ApiError::PolicyDenied(reasons.join("; ")));
        }
        let has_rule = |state: &State| state.approval_rule().is_some();
        match verdicts.iter().map(|one| one.approvals).max() {
            Some(1..) if !self.consensus.read(has_rule) => Err(ApiError::PolicyDenied(
                "it requires approval, but approvals are disabled; an admin can enable them with `mintmark \
                 governance approvals --require 1`"
                    .to_owned(),
            )),
            approvals => Ok(approvals.unwrap_or_default()),
        }
    }

    /// Evaluates an action's events, and returns the number of approvals required.
    async fn judge(&self, actor: &Actor, question: &PolicyQuery) -> Result<u32, ApiError> {
        let verdicts = self.policy_evaluator.evaluate(question).await;
        let objections = verdicts.as_deref().unwrap_or_default();
        let denies = objections.iter().position(|one| !one.deny.is_empty());
        let cause = denies.or_else(|| objections.iter().position(|one| one.approvals > 0));
        let verdicts = verdicts.map_err(ApiError::PolicyFailed);
        let decided = verdicts.and_then(|all| self.required_approvals(&all));
        if decided.is_err() {
            // Earlier formats do not record a target, and identify a command by its first event.
            let is_detailed = self.consensus.read(State::records_detailed_denials);
            let event = question
                .events
                .get(cause.filter(|_| is_detailed).unwrap_or(0));
            let action = event.map_or("", |event| &event.action);
            let target = event.map(denial_target).unwrap_or_default();
            self.denials
                .record_policy_denial(&actor.spiffe_id, action, target);
        }
        decided
    }

    /// Validates a new policy.
    ///
    /// # Errors
    /// Fails if this server, or a server running the previous release, cannot evaluate the policy.
    pub async fn check_policy(&self, text: &str) -> Result<(), ApiError> {
        let format = self.consensus.read(State::format_version);
        let reviewed = self.policy_evaluator.review(text).await;
        let problem = reviewed.map_or_else(Some, |review| review.rejection(format));
        match problem {
            Some(why) => Err(ApiError::invalid(
                "policy",
                format!("cannot be used: {why}"),
            )),
            None => Ok(()),
        }
    }
}

fn denial_target(event: &PolicyEvent) -> DenialTarget {
    // For other actions that involve an entry, such as `secret.allow`, the subject is not the entry ID.
    let ids = event.after.get("entry_id").and_then(|ids| ids.first());
    let entry_id = ids.or_else(|| event.action.starts_with("entry.").then_some(&event.subject));
    let entry = event.entry.as_ref().map(|entry| entry.spiffe_id.clone());
    DenialTarget {
        subject: event.subject.clone(),
        entry: entry.map(|spiffe_id| (entry_id.cloned().unwrap_or_default(), spiffe_id)),
    }
}
