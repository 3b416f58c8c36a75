//! Evaluates the site policy (`site_policy`) before a command is proposed. The state determines which actions are
//! subject to it.
//!
//! Any failure denies the action. An action is evaluated only once, so it is not evaluated again after approval.

use mintmark_proto::mintmark::raft::v1::Actor;
use mintmark_proto::mintmark::raft::v1::command::Body;

use super::RequestGuard;
use super::error::ApiError;
use crate::site_policy::{PolicyEvent, PolicyQuery};
use crate::state::{FORMAT_GUARDS, State};

impl RequestGuard {
    /// Evaluates the policy for an action. The returned actor carries the policy revision and the number of required
    /// approvals to the state.
    ///
    /// `idempotency_key` is the ID of the approval request that the action may become. It defaults to the call's
    /// idempotency key.
    ///
    /// # Errors
    /// [`ApiError::PolicyDenied`], or [`ApiError::PolicyFailed`] if evaluation fails.
    pub async fn evaluate_site_policy(
        &self,
        actor: Actor,
        action: &Body,
        idempotency_key: Option<[u8; 16]>,
    ) -> Result<Actor, ApiError> {
        let now = self.host.clock.now();
        let asked = self.consensus.read(|state| {
            let policy = state.policy();
            let was_asked = actor.policy_revision == policy.revision;
            (!was_asked && state.is_subject_to_policy(&actor, action))
                .then(|| (policy.clone(), state.changes_of(&actor, action)))
        });
        let Some((policy, changes)) = asked else {
            return Ok(actor);
        };
        let approvals = match self.find_earlier_request(&actor, action, idempotency_key) {
            Some(known) => known.approvals_needed,
            None => {
                let event = |change| PolicyEvent::new(change, &actor.spiffe_id, now);
                let events = changes.iter().map(event).collect();
                self.judge(&actor, policy.text, events).await?
            }
        };
        let actor = Actor {
            policy_revision: policy.revision,
            policy_approvals: approvals,
            ..actor
        };
        let can_wait = |state: &State| state.needs_approval(&actor, action);
        if approvals > 0 && !self.consensus.read(can_wait) {
            // Earlier formats have no requests for access to a secret, and would grant it at once.
            self.check_cluster_format(FORMAT_GUARDS)?;
        }
        Ok(actor)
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
