//! Opens and denies requests for critical actions.
//!
//! The requester must either be authorized to perform the action in the absence of an approval rule, or be requesting a
//! role that only admins can grant. Approvals are checked in `signatures`, and approved actions run in `execution`.

use std::time::Duration;

use mintmark_governance::approval::RequestId;
use mintmark_governance::grant::{Grant, spiffe_id_selector};
use mintmark_governance::role::Permission;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::approval::v1::ActionRequest;
use mintmark_proto::mintmark::approval::v1::action_request::State as RequestState;
use mintmark_proto::mintmark::approval::v1::allow_once::Action as Allowed;
use mintmark_proto::mintmark::raft::v1::actor::Kind;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{
    Actor, CommandResult, CreateJoinToken, DenyAction, OpenRequest, PutGrant,
};
use mintmark_proto::size_limits::BUNDLE_BYTES_MAX;
use prost::Message as _;

use super::{EMERGENCY_CONFIRMATION_TIMEOUT, REQUEST_TTL, decode_action, end, is_person};
use crate::State;
use crate::core::apply_context::ApplyContext;
use crate::core::command::{accepts_admin_svid, required_permission, reviewed};
use crate::core::format::{FORMAT_LARGE_BUNDLES, FORMAT_RELEASE_0_3};
use crate::core::refusals::{CommandRefusal, Decision};
use crate::governance::approvals::Approvals;

/// Maximum size of a requested action in bytes, not counting a bundle.
pub const ACTION_BYTES_MAX: usize = 32 * 1024;
/// Maximum size of the before-and-after diff of a request in bytes.
const CHANGES_BYTES_MAX: usize = 128 * 1024;
/// Maximum number of open requests.
pub const OPEN_REQUESTS_MAX: usize = 200;
/// Maximum number of open requests per requester.
pub const OPEN_REQUESTS_PER_REQUESTER_MAX: usize = 20;
/// Maximum number of open requests, and of ended ones, that a bundle makes larger than [`ACTION_BYTES_MAX`].
pub(super) const LARGE_REQUESTS_MAX: usize = 16;
/// Maximum length of a reason in bytes.
const REASON_MAX: usize = 256;
/// Maximum duration of a role that is requested by an operator who cannot grant it.
pub(crate) const ELEVATION_MAX: Duration = Duration::from_hours(24);

pub(super) fn is_large(request: &ActionRequest) -> bool {
    request.action.len() > ACTION_BYTES_MAX
}

impl State {
    pub(super) fn open_request(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &OpenRequest,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_RELEASE_0_3)?;
        self.check_governance_enabled()?;
        let id = parse_request_id(&body.id)?;
        if let Some(known) = self.approvals.requests.get(&id) {
            if known.requester != context.actor.spiffe_id || known.action != body.action {
                return Err(CommandRefusal::request_id_taken(id));
            }
            self.end_in_time(context, &id);
            return Ok(CommandResult::default());
        }
        let request = self.new_request(context, body)?;
        if body.emergency {
            self.check_emergency(context, &request)?;
        }
        self.approvals.forget_surplus();
        self.approvals.requests.insert(id, request);
        let action = if body.emergency {
            "request.emergency"
        } else {
            "request.open"
        };
        self.append_request_leaf(context, action, &id, |_| {});
        if body.emergency {
            self.execute_request(context, &id);
        }
        Ok(CommandResult::default())
    }

    /// Allows more than [`ACTION_BYTES_MAX`] only for a partner's bundle, which cannot be split into several actions.
    fn check_action_size(&self, action: &[u8]) -> Decision<()> {
        if action.len() <= ACTION_BYTES_MAX {
            return Ok(());
        }
        let has_bundle = self.format_version() >= FORMAT_LARGE_BUNDLES
            && matches!(decode_action(action), Some(Body::PutFederation(_)));
        let limit = ACTION_BYTES_MAX + if has_bundle { BUNDLE_BYTES_MAX } else { 0 };
        if action.len() > limit {
            return Err(CommandRefusal::action_too_large(limit));
        }
        let open = self
            .approvals
            .requests
            .values()
            .filter(|one| super::is_unsettled(one));
        if open.filter(|one| is_large(one)).count() >= LARGE_REQUESTS_MAX {
            return Err(CommandRefusal::requests_full(LARGE_REQUESTS_MAX));
        }
        Ok(())
    }

    pub(super) fn new_request(
        &self,
        context: &ApplyContext<'_>,
        body: &OpenRequest,
    ) -> Decision<ActionRequest> {
        let rule = self
            .approval_rule()
            .ok_or_else(CommandRefusal::approvals_off)?;
        if body.reason.len() > REASON_MAX || body.reason.contains(char::is_control) {
            let detail = format!("reason must be text of at most {REASON_MAX} bytes");
            return Err(CommandRefusal::invalid(detail));
        }
        self.check_action_size(&body.action)?;
        let action = decode_action(&body.action);
        let action =
            action.ok_or_else(|| CommandRefusal::invalid("the request has an unknown action"))?;
        if !self.needs_approval(context.actor, &action) {
            return Err(CommandRefusal::invalid(
                "this action does not require approval",
            ));
        }
        let by_admins_only = self.check_may_request(context.actor, &action, context.now)?;
        self.approvals.check_room(&context.actor.spiffe_id)?;
        let requester = SpiffeId::parse(&context.actor.spiffe_id).ok();
        let operator = requester.and_then(|id| self.operator(&id.operator()?));
        // A request from a tool requires one extra approval, because an approver might have the tool's API key.
        let of_tool = u32::from(!operator.is_some_and(is_person));
        let delay = Duration::from_secs(rule.delay_seconds);
        let due_at = context.now.saturating_add(delay);
        let needed_by_policy = context.actor.policy_approvals;
        let is_delayed = !delay.is_zero() && !by_admins_only && needed_by_policy == 0;
        let objects_sha256 = self.affected_objects_sha256(&action)?;
        let changes = self
            .changes_for_approvers(context.actor, &action)
            .encode_to_vec();
        if changes.len() > CHANGES_BYTES_MAX {
            return Err(CommandRefusal::changes_too_large(CHANGES_BYTES_MAX));
        }
        Ok(ActionRequest {
            id: body.id.clone(),
            action: body.action.clone(),
            requester: context.actor.spiffe_id.clone(),
            requester_kind: context.actor.kind,
            reason: body.reason.clone(),
            opened_at_ms: context.now.unix_millis(),
            expires_at_ms: due_at.saturating_add(REQUEST_TTL).unix_millis(),
            state: RequestState::Open.into(),
            approvals_needed: rule
                .approvals
                .max(1)
                .max(needed_by_policy)
                .saturating_add(of_tool),
            due_at_ms: if is_delayed { due_at.unix_millis() } else { 0 },
            objects_sha256,
            changes,
            emergency: body.emergency,
            confirm_by_ms: if body.emergency {
                context
                    .now
                    .saturating_add(EMERGENCY_CONFIRMATION_TIMEOUT)
                    .unix_millis()
            } else {
                0
            },
            by_admins_only,
            epoch: self.epoch(),
            ..ActionRequest::default()
        })
    }

    /// Checks that the actor may request an action. Returns true if it is a role elevation that only admins can
    /// approve.
    pub(super) fn check_may_request(
        &self,
        actor: &Actor,
        action: &Body,
        now: Timestamp,
    ) -> Decision<bool> {
        let id = SpiffeId::parse(&actor.spiffe_id);
        let id = id.map_err(|error| CommandRefusal::invalid(error.to_string()))?;
        if actor.kind() == Kind::Admin {
            let is_offered = match action {
                Body::AllowOnce(one) => matches!(
                    one.action,
                    Some(
                        Allowed::Mint(_)
                            | Allowed::JoinNode(_)
                            | Allowed::RotateKey(_)
                            | Allowed::CreateKey(_)
                    )
                ),
                action => accepts_admin_svid(action),
            };
            return if is_offered && self.entries.is_admin(now, &actor.spiffe_id) {
                Ok(false)
            } else {
                Err(CommandRefusal::not_for_requester())
            };
        }
        let roles = self.roles_ignoring_session(&id, now);
        if roles
            .scopes_for(Permission::GrantPrivileges)
            .is_everywhere()
        {
            return Ok(false);
        }
        let has_role = !roles.scopes_for(Permission::Read).is_nowhere();
        match action {
            Body::PutGrant(body) if has_role && is_elevation(body, &id, now) => Ok(true),
            Body::AddAuthenticator(_) if !roles.scopes_for(Permission::Approve).is_nowhere() => {
                Ok(false)
            }
            // Only the site policy requires approval here, so any operator who could otherwise perform the action may
            // request it.
            action if !self.is_critical(action) => {
                let token = Body::CreateJoinToken(CreateJoinToken::default());
                let action = match action {
                    Body::AllowOnce(_) => &token,
                    action => action,
                };
                required_permission(action).check(&roles).map(|()| false)
            }
            Body::EvictAgent(body) => Err(CommandRefusal::unban_needs_admin(&body.agent_id)),
            _ => Err(CommandRefusal::not_for_requester()),
        }
    }

    /// Emergency actions have no approver, so the requester must meet the recent sign-in requirement that normally
    /// applies to approvers.
    fn check_emergency(&self, context: &ApplyContext<'_>, request: &ActionRequest) -> Decision<()> {
        let action = decode_action(&request.action);
        let is_forbidden = self
            .approval_rule()
            .is_none_or(|rule| rule.forbids_emergencies);
        if is_forbidden || request.by_admins_only {
            return Err(CommandRefusal::emergencies_forbidden());
        }
        let action = action.as_ref().and_then(reviewed);
        if !action.is_some_and(|action| action.is_allowed_in_emergency(context.now)) {
            return Err(CommandRefusal::not_for_emergencies());
        }
        let operator = self.operators.approving_person(context.actor)?;
        self.epochs
            .check_recent_sign_in(operator, context.now, request)
    }

    pub(super) fn deny_action(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &DenyAction,
    ) -> Decision<CommandResult> {
        self.check_governance_enabled()?;
        let id = parse_request_id(&body.id)?;
        let request = self.approvals.requests.get(&id);
        let request = request.ok_or_else(|| CommandRefusal::no_request(id))?;
        let is_own = request.requester == context.actor.spiffe_id;
        let approves = context.roles.scopes_for(Permission::Approve);
        if !is_own && approves.is_nowhere() {
            return Err(CommandRefusal::no_request(id));
        }
        if !super::is_pending(request) {
            return Err(CommandRefusal::request_ended(id));
        }
        if let Some(request) = self.approvals.requests.get_mut(&id) {
            end(request, RequestState::Denied, context.now);
            request.ended_by.clone_from(&context.actor.spiffe_id);
        }
        self.append_request_leaf(context, "request.deny", &id, |_| {});
        Ok(CommandResult::default())
    }
}

pub(super) fn parse_request_id(text: &str) -> Decision<RequestId> {
    text.parse::<RequestId>()
        .map_err(|error| CommandRefusal::invalid(error.to_string()))
}

/// Returns true if the command grants a short-lived role to the requester alone.
fn is_elevation(body: &PutGrant, requester: &SpiffeId, now: Timestamp) -> bool {
    let grant = body
        .grant
        .as_ref()
        .and_then(|one| Grant::try_from(one).ok());
    let own = spiffe_id_selector(requester);
    grant.is_some_and(|grant| {
        let latest = now.saturating_add(ELEVATION_MAX);
        grant.who.iter().eq(own.iter()) && grant.until.is_some_and(|end| end <= latest)
    })
}

impl Approvals {
    fn check_room(&self, party: &str) -> Decision<()> {
        let open = || {
            let requests = self.requests.values();
            requests.filter(|one| super::is_unsettled(one))
        };
        if open().count() >= OPEN_REQUESTS_MAX {
            return Err(CommandRefusal::requests_full(OPEN_REQUESTS_MAX));
        }
        if open().filter(|one| one.requester == party).count() >= OPEN_REQUESTS_PER_REQUESTER_MAX {
            return Err(CommandRefusal::own_requests_full(
                OPEN_REQUESTS_PER_REQUESTER_MAX,
            ));
        }
        Ok(())
    }
}
