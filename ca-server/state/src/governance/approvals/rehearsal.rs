//! Predicts the outcome of commands and pending requests, by applying them to a copy of the state.
//!
//! `apply()` calls nothing here.

use std::cell::OnceCell;

use mintmark_governance::approval::RequestId;
use mintmark_governance::operator::Operator;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::approval::v1::action_request::State as RequestState;
use mintmark_proto::mintmark::approval::v1::{ActionRequest, Obstacle};
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{Actor, CommandResult, OpenRequest, Refusal};

use super::execution::requester;
use super::{decode_action, encode_action, is_pending};
use crate::State;
use crate::core::apply_context::ApplyContext;
use crate::core::refusals::expand_refusal_reasons;

/// Maximum number of state copies per call, since the cost of a copy is proportional to the size of the state.
const COPIES_MAX: usize = 4;

impl State {
    /// Applies a command as if all required approvals had been granted. Only call this on a copy of the state.
    pub fn rehearse(&mut self, actor: &Actor, body: &Body, now: Timestamp) -> CommandResult {
        let context = self.rehearsal_context(actor, now);
        let allowed = if self.needs_approval(actor, body) {
            let request = OpenRequest {
                action: encode_action(body.clone()),
                ..OpenRequest::default()
            };
            self.new_request(&context, &request).map(drop)
        } else {
            self.check_rules(&context, body)
        };
        let Err(refused) = allowed else {
            return self.rehearse_approved(&RequestId::from_bytes([0; 16]), actor, body, now);
        };
        let mut result = refused.into_command_result();
        expand_refusal_reasons(&mut result, self.format_version());
        result
    }

    /// Returns the reason why each of these requests cannot currently succeed. Requests that can succeed are omitted.
    #[must_use]
    pub fn request_obstacles(&self, requests: &[&ActionRequest], now: Timestamp) -> Vec<Obstacle> {
        let (mut copy, mut copies) = (None::<Self>, 0_usize);
        let mut refusal = |request: &ActionRequest| {
            let (id, action) = (request.id.parse().ok()?, decode_action(&request.action)?);
            // The server performs these actions, not the state.
            if matches!(action, Body::AllowOnce(_)) {
                return None;
            }
            let actor = requester(request);
            let attempt = |state: &mut Self| {
                first_refusal(&state.rehearse_approved(&id, &actor, &action, now))
            };
            if let Some(used) = &mut copy {
                let detail = attempt(used)?;
                if copies >= COPIES_MAX {
                    let check = format!("mintmark request show {}", request.id);
                    return Some(format!(
                        "{detail} (another pending request may be the cause: check with `{check}`)"
                    ));
                }
            }
            // Confirm the refusal on a fresh copy, because it may have been caused by an earlier attempt.
            copies = copies.saturating_add(1);
            attempt(copy.insert(self.clone()))
        };
        let pending = requests.iter().filter(|one| is_pending(one));
        let obstacles = pending.filter_map(|request| {
            let id = &request.id;
            let withdraw = format!("withdraw it with `mintmark request deny {id}`");
            let (problem, next_step) = if let Some(problem) = self.why_void(request, now) {
                (problem.to_owned(), format!("{withdraw}, and repeat the command if it is still needed"))
            } else if let Some(detail) = refusal(request) {
                (format!("the cluster would refuse it: {detail}"), format!("{withdraw}, and correct the command"))
            } else {
                let advice = "another approver must sign in, with a role that was granted before the request. Otherwise";
                (self.approver_shortage(request, now)?, format!("{advice} {withdraw}, grant the role, and repeat the command"))
            };
            Some(Obstacle { request_id: id.clone(), problem, next_step })
        });
        obstacles.collect()
    }

    fn why_void(&self, request: &ActionRequest, now: Timestamp) -> Option<&'static str> {
        let (actor, action) = (requester(request), decode_action(&request.action)?);
        if self.current_action(request, &actor, now).is_some() {
            None
        } else if self.check_may_request(&actor, &action, now).is_err() {
            Some("the requester no longer has the role for it")
        } else if self.has_lost_approvals(request, now) {
            Some("an approver no longer has the role to approve it")
        } else {
            Some("its object, or access to it, was changed or deleted after the request was made")
        }
    }

    fn approver_shortage(&self, request: &ActionRequest, now: Timestamp) -> Option<String> {
        let domain = self.trust_domain()?;
        let is_eligible = |operator: &&Operator| {
            let id = SpiffeId::operator_id(domain, &operator.id);
            self.check_approver(id.as_str(), request, now).is_ok()
                && self.approvals.meets_authenticator_requirement(&id)
        };
        let (eligible, needed) = (
            self.operators().filter(is_eligible).count(),
            request.approvals_needed,
        );
        let needs_approvers = request.state() == RequestState::Open && request.due_at_ms == 0;
        let with = if self.approvals.requires_authenticators() {
            " with an authenticator"
        } else {
            ""
        };
        (needs_approvers && eligible < needed as usize).then(|| {
            format!("too few operators can approve it{with}: {eligible} of the {needed} needed")
        })
    }

    fn rehearse_approved(
        &mut self,
        id: &RequestId,
        actor: &Actor,
        body: &Body,
        now: Timestamp,
    ) -> CommandResult {
        let mut context = self.rehearsal_context(actor, now);
        let mut result = self.perform(&mut context, id, actor, body);
        expand_refusal_reasons(&mut result, self.format_version());
        result
    }

    fn rehearsal_context<'a>(&self, actor: &'a Actor, now: Timestamp) -> ApplyContext<'a> {
        let now = now.max(self.now);
        ApplyContext {
            now,
            log_index: self.applied_index.saturating_add(1),
            actor,
            roles: self.roles_of_actor(actor, now),
            role_granting_ids: OnceCell::new(),
            secret_granting_ids: OnceCell::new(),
            approval: None,
            changes: Vec::new(),
            request_sha256: [0; 32],
            leaves: Vec::new(),
            events: Vec::new(),
        }
    }
}

fn first_refusal(result: &CommandResult) -> Option<String> {
    let items = result
        .items
        .iter()
        .map(|item| (item.refusal(), &item.detail));
    let mut all = std::iter::once((result.refusal(), &result.detail)).chain(items);
    let (_, detail) = all.find(|(refusal, _)| *refusal != Refusal::Unspecified)?;
    Some(detail.clone())
}
