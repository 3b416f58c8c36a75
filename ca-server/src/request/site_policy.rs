//! Evaluates the site policy (`mintmark_access::site_policy`) before a command is proposed. The state determines which
//! actions are subject to it.
//!
//! Any failure denies the action. An action is evaluated only once, so it is not evaluated again after approval.

use mintmark_access::proposer::Proposer;
use mintmark_access::site_policy::{PolicyEvent, PolicyQuery};
use mintmark_proto::mintmark::raft::v1::Actor;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_state::{FORMAT_GUARDS, State};

use super::RequestGuard;
use super::error::ApiError;

impl RequestGuard {
    /// Evaluates the policy for an action. The returned proposer carries the policy revision and the number of required
    /// approvals to the state.
    ///
    /// # Errors
    /// [`ApiError::PolicyDenied`], or [`ApiError::PolicyFailed`] if evaluation fails.
    pub async fn evaluate_site_policy(
        &self,
        mut proposer: Proposer,
        action: &Body,
    ) -> Result<Proposer, ApiError> {
        let actor = &proposer.actor;
        let now = self.host.clock.now();
        let asked = self.consensus.read(|state| {
            let policy = state.policy();
            let was_asked = actor.policy_revision == policy.revision;
            (!was_asked && state.is_subject_to_policy(actor, action))
                .then(|| (policy.clone(), state.changes_of(actor, action)))
        });
        let Some((policy, changes)) = asked else {
            return Ok(proposer);
        };
        let approvals = match self.find_earlier_request(&proposer, action) {
            Some(known) => known.approvals_needed,
            None => {
                let event = |change| PolicyEvent::new(change, &actor.spiffe_id, now);
                let events = changes.iter().map(event).collect();
                self.judge(actor, policy.text, events).await?
            }
        };
        proposer.actor.policy_revision = policy.revision;
        proposer.actor.policy_approvals = approvals;
        let can_wait = |state: &State| state.needs_approval(&proposer.actor, action);
        if approvals > 0 && !self.consensus.read(can_wait) {
            // Earlier formats have no requests for access to a secret, and would grant it at once.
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
    ) -> Result<u32, ApiError> {
        let question = PolicyQuery { policy, events };
        let verdicts = self.policy_evaluator.evaluate(&question).await;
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
                "others have to approve it, and approvals are off; an admin turns them on with `mintmark governance \
                 approvals --require 1`"
                    .to_owned(),
            )),
            decided => decided,
        };
        if decided.is_err() {
            let action = question.events.first().map_or("", |event| &event.action);
            self.denials.record_policy_denial(&actor.spiffe_id, action);
        }
        decided
    }

    /// Validates a new policy.
    ///
    /// # Errors
    /// If the policy cannot be evaluated.
    pub async fn check_policy(&self, text: &str) -> Result<(), ApiError> {
        let checked = self.policy_evaluator.check(text).await;
        checked.map_err(|why| ApiError::invalid("policy", format!("cannot be used: {why}")))
    }
}
