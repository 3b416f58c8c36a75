//! Evaluates the site policy (`mintmark_access::site_policy`) before a command is proposed. The state determines which
//! actions are subject to it.
//!
//! Any evaluation failure denies the action. Each action is evaluated once, and is not re-evaluated after approval.

use mintmark_access::proposer::Proposer;
use mintmark_access::site_policy::{PolicyEvent, PolicyQuery};
use mintmark_proto::mintmark::raft::v1::Actor;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_state::{FORMAT_GUARDS, State};

use super::RequestGuard;
use super::denials::DenialTarget;
use super::error::ApiError;

/// Whether a denial is written to the audit log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Denial {
    Recorded,
    Unrecorded,
}

impl RequestGuard {
    /// Evaluates the policy for an action. The returned proposer carries the policy revision and the number of required
    /// approvals to the state.
    ///
    /// # Errors
    /// `ApiError::PolicyDenied`, or `ApiError::PolicyFailed` if evaluation fails.
    pub async fn evaluate_site_policy(
        &self,
        proposer: Proposer,
        action: &Body,
    ) -> Result<Proposer, ApiError> {
        self.consult_policy(proposer, action, None).await
    }

    /// Evaluates the policy on the state of a dry run, without recording an audit event.
    ///
    /// # Errors
    /// As for [`Self::evaluate_site_policy`].
    pub async fn preview_site_policy(
        &self,
        proposer: Proposer,
        action: &Body,
        dry_run: &State,
    ) -> Result<Proposer, ApiError> {
        self.consult_policy(proposer, action, Some(dry_run)).await
    }

    async fn consult_policy(
        &self,
        mut proposer: Proposer,
        action: &Body,
        dry_run: Option<&State>,
    ) -> Result<Proposer, ApiError> {
        let actor = &proposer.actor;
        let now = self.host.clock.now();
        let question = |state: &State| {
            let policy = state.policy();
            let was_asked = actor.policy_revision == policy.revision;
            (!was_asked && state.is_subject_to_policy(actor, action))
                .then(|| (policy.clone(), state.changes_of(actor, action)))
        };
        let (asked, denial) = match dry_run {
            Some(state) => (question(state), Denial::Unrecorded),
            None => (self.consensus.read(question), Denial::Recorded),
        };
        let Some((policy, changes)) = asked else {
            return Ok(proposer);
        };
        let approvals = match self.find_earlier_request(&proposer, action) {
            Some(known) => known.approvals_needed,
            None => {
                let event = |change| PolicyEvent::new(change, &actor.spiffe_id, now);
                let events = changes.iter().map(event).collect();
                self.judge(actor, policy.text, events, denial).await?
            }
        };
        proposer.actor.policy_revision = policy.revision;
        proposer.actor.policy_approvals = approvals;
        let can_wait = |state: &State| state.needs_approval(&proposer.actor, action);
        if approvals > 0 && !self.consensus.read(can_wait) {
            // Earlier formats do not support approval requests for secret access, and would grant access immediately.
            self.check_cluster_format(FORMAT_GUARDS)?;
        }
        Ok(proposer)
    }

    /// Evaluates an action's events, and returns the number of approvals required.
    async fn judge(
        &self,
        actor: &Actor,
        policy: String,
        events: Vec<PolicyEvent>,
        denial: Denial,
    ) -> Result<u32, ApiError> {
        let question = PolicyQuery { policy, events };
        let verdicts = self.policy_evaluator.evaluate(&question).await;
        let objections = verdicts.as_deref().unwrap_or_default();
        let denies = objections.iter().position(|one| !one.deny.is_empty());
        let cause = denies.or_else(|| objections.iter().position(|one| one.approvals > 0));
        let decided = verdicts.map_err(ApiError::PolicyFailed).and_then(|all| {
            let reasons: Vec<_> = all.iter().flat_map(|one| one.deny.clone()).collect();
            match reasons.is_empty() {
                true => Ok(all
                    .iter()
                    .map(|one| one.approvals)
                    .max()
                    .unwrap_or_default()),
                false => Err(ApiError::PolicyDenied(reasons.join("; "))),
            }
        });
        let has_rule = |state: &State| state.approval_rule().is_some();
        let decided = match decided {
            Ok(1..) if !self.consensus.read(has_rule) => Err(ApiError::PolicyDenied(
                "it requires approval, but approvals are disabled; an admin can enable them with `mintmark \
                 governance approvals --require 1`"
                    .to_owned(),
            )),
            decided => decided,
        };
        if decided.is_err() && denial == Denial::Recorded {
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
