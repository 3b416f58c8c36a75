//! Executes approved actions.
//!
//! An action runs when it receives its last approval. If the action requires a server's secrets, the approval instead
//! authorizes a server to perform it once. At execution time, the requester and the approvers must still be authorized,
//! and the affected objects must not have changed since the approvers reviewed them. An approval covers a single action
//! and is consumed by it.

use std::cell::OnceCell;
use std::time::Duration;

use mintmark_governance::approval::RequestId;
use mintmark_governance::permitted_scopes::ScopedRoles;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::approval::v1::action_request::State as RequestState;
use mintmark_proto::mintmark::approval::v1::allow_once::Action as Allowed;
use mintmark_proto::mintmark::approval::v1::{ActionRequest, AllowOnce, MintSvid};
use mintmark_proto::mintmark::raft::v1::actor::Kind;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::intent::{Kind as SvidKind, Subject};
use mintmark_proto::mintmark::raft::v1::{Actor, CommandResult, CreateJoinToken, Intent, Refusal};
use prost::Message as _;

use super::{decode_action, end};
use crate::State;
use crate::core::apply_context::{ApplyContext, ISSUANCE_CLOCK_SKEW_MAX, UsedApproval};
use crate::core::command::ReplicatedCommand as _;
use crate::core::format::FORMAT_GUARDS;
use crate::core::refusals::{CommandRefusal, Decision, to_stored_result};
use crate::entries::commands::sets_claims_or_subject;
use crate::governance::approvals::Approvals;

/// Maximum backdating of a certificate.
const BACKDATE_MAX_MS: i64 = 60_000;

impl State {
    /// Executes a request on behalf of its requester, and stores the result in the request.
    pub(super) fn execute_request(&mut self, context: &mut ApplyContext<'_>, id: &RequestId) {
        let Some(request) = self.approvals.requests.get(id).cloned() else {
            return;
        };
        let actor = requester(&request);
        let Some(action) = self.current_action(&request, &actor, context.now) else {
            return self.void_request(context, id);
        };
        if matches!(action, Body::AllowOnce(_)) {
            if let Some(request) = self.approvals.requests.get_mut(id) {
                request.set_state(RequestState::Approved);
            }
            self.append_request_leaf(context, "request.allow", id, |_| {});
            return;
        }
        let first_leaf_index = self.audit_size();
        let mut result = self.perform(context, id, &actor, &action);
        result.first_leaf_index = first_leaf_index;
        result.epoch = self.epoch();
        let stored = to_stored_result(&result, self.format_version()).encode_to_vec();
        if let Some(request) = self.approvals.requests.get_mut(id) {
            let state = if is_any_part_accepted(&result) {
                RequestState::Done
            } else {
                RequestState::Failed
            };
            if state == RequestState::Failed {
                request.confirm_by_ms = 0;
            }
            end(request, state, context.now);
            request.result = stored;
        }
    }

    pub(super) fn void_request(&mut self, context: &mut ApplyContext<'_>, id: &RequestId) {
        if let Some(request) = self.approvals.requests.get_mut(id) {
            end(request, RequestState::Void, context.now);
        }
        self.append_request_leaf(context, "request.void", id, |_| {});
    }

    /// Voids an approved request that `find_approval` would reject, so that its status shows that it is unusable.
    pub(super) fn void_if_unusable(&mut self, context: &mut ApplyContext<'_>, id: &RequestId) {
        let is_unusable = |request: &ActionRequest| {
            request.state() == RequestState::Approved
                && self
                    .current_action(request, &requester(request), context.now)
                    .is_none()
        };
        if self.format_version() >= FORMAT_GUARDS
            && self.action_request(id).is_some_and(is_unusable)
        {
            self.void_request(context, id);
        }
    }

    /// Returns the action if the requester is still authorized to request it, the approvals are still valid, and the
    /// affected objects are unchanged.
    pub(super) fn current_action(
        &self,
        request: &ActionRequest,
        actor: &Actor,
        now: Timestamp,
    ) -> Option<Body> {
        let action = decode_action(&request.action)?;
        if self.format_version() >= FORMAT_GUARDS && self.has_lost_approvals(request, now) {
            return None;
        }
        if !self.is_as_approved(request, &action) {
            return None;
        }
        let objects = self.affected_objects_sha256(&action).ok()?;
        let by_admins_only = self.check_may_request(actor, &action, now).ok()?;
        let is_same = objects == request.objects_sha256 && request.epoch == self.epoch();
        // If the requester has since lost a role, the request may require different approvers.
        (is_same && (!by_admins_only || request.by_admins_only)).then_some(action)
    }

    /// Applies the action as if it had just been submitted.
    pub(super) fn perform(
        &mut self,
        context: &mut ApplyContext<'_>,
        id: &RequestId,
        actor: &Actor,
        action: &Body,
    ) -> CommandResult {
        self.on_behalf_of(context, actor, |state, context| {
            context.request_sha256 = crate::body_sha256(action);
            context.approval = Some(UsedApproval {
                request: *id,
                is_used_up: true,
            });
            context.changes = state.changes_for_audit(context, action);
            let decided = Body::APPLY(state, context, action);
            decided.unwrap_or_else(|refused| {
                let leaf = action.audit_event(context);
                state.append_denial(context, leaf, &refused);
                refused.into_command_result()
            })
        })
    }

    /// Runs part of a command on behalf of another actor.
    pub(super) fn on_behalf_of<T>(
        &mut self,
        context: &mut ApplyContext<'_>,
        actor: &Actor,
        work: impl FnOnce(&mut Self, &mut ApplyContext<'_>) -> T,
    ) -> T {
        let mut inner = ApplyContext {
            now: context.now,
            log_index: context.log_index,
            actor,
            roles: self.roles_of_requester(actor, context.now),
            role_granting_ids: OnceCell::new(),
            secret_granting_ids: OnceCell::new(),
            request_sha256: context.request_sha256,
            leaves: std::mem::take(&mut context.leaves),
            events: std::mem::take(&mut context.events),
            approval: None,
            changes: Vec::new(),
        };
        let result = work(self, &mut inner);
        context.leaves = inner.leaves;
        context.events = inner.events;
        result
    }

    /// The requester does not have to still be signed in.
    fn roles_of_requester(&self, actor: &Actor, now: Timestamp) -> ScopedRoles {
        if actor.kind() != Kind::Operator {
            return ScopedRoles::admin();
        }
        let id = SpiffeId::parse(&actor.spiffe_id);
        id.map_or_else(
            |_| ScopedRoles::default(),
            |id| self.roles_ignoring_session(&id, now),
        )
    }

    /// Looks up the approval that a command refers to, if the command needs one.
    pub(crate) fn find_approval(
        &self,
        context: &ApplyContext<'_>,
        body: &Body,
    ) -> Decision<Option<UsedApproval>> {
        let name = &context.actor.approved_request;
        if name.is_empty() || !self.is_subject_to_approval(context.actor, body) {
            return Ok(None);
        }
        let id = name.parse::<RequestId>();
        let id = id.map_err(|error| CommandRefusal::invalid(error.to_string()))?;
        let request = self.approvals.requests.get(&id);
        let request = request.filter(|one| one.requester == context.actor.spiffe_id);
        let request = request.ok_or_else(|| CommandRefusal::no_request(id))?;
        let is_allowed = request.state() == RequestState::Approved
            && request.expires_at_ms > context.now.unix_millis();
        let actor = Actor {
            approved_request: String::new(),
            ..context.actor.clone()
        };
        let action = self.current_action(request, &actor, context.now);
        let Some(Body::AllowOnce(allowed)) = action.filter(|_| is_allowed) else {
            return Err(CommandRefusal::request_ended(id));
        };
        let is_used_up = uses_up(&allowed, body, context.now);
        let is_used_up = is_used_up.ok_or_else(|| CommandRefusal::other_action(id))?;
        Ok(Some(UsedApproval {
            request: id,
            is_used_up,
        }))
    }
}

pub(super) fn requester(request: &ActionRequest) -> Actor {
    Actor {
        kind: request.requester_kind,
        spiffe_id: request.requester.clone(),
        ..Actor::default()
    }
}

/// Returns true if the command was accepted. For a batch, at least one item must have been accepted.
fn is_any_part_accepted(result: &CommandResult) -> bool {
    let mut items = result.items.iter();
    result.refusal() == Refusal::Unspecified
        && (result.items.is_empty() || items.any(|item| item.refusal() == Refusal::Unspecified))
}

/// Returns whether the command consumes the approval, or `None` if the approval does not cover the command.
fn uses_up(allowed: &AllowOnce, body: &Body, now: Timestamp) -> Option<bool> {
    let is_it = match (allowed.action.as_ref()?, body) {
        (Allowed::Mint(mint), Body::IssueBatch(batch)) => {
            matches!(batch.intents.as_slice(), [only] if is_minted(mint, only))
        }
        (Allowed::AdmitServer(allowed), Body::CreateJoinToken(body)) => {
            let token = body.token.as_ref()?;
            let id = SpiffeId::parse(&token.alias_spiffe_id).ok()?;
            id.is_server()
                && token.non_voter == allowed.non_voter
                && ends_in_time(body, allowed.ttl_seconds, now)
        }
        (Allowed::JoinNode(allowed), Body::CreateJoinToken(body)) => {
            let token = body.token.as_ref()?;
            let is_chosen = allowed.token_sha256 == token.token_sha256;
            token.alias_spiffe_id == allowed.alias_spiffe_id
                && (is_chosen || allowed.token_sha256.is_empty())
                && ends_in_time(body, allowed.ttl_seconds, now)
        }
        (Allowed::RotateKey(allowed), Body::RotateApiKey(body)) => {
            let until_ms = body.secret.as_ref().map_or(0, |secret| secret.until_ms);
            // Requests from before format 7 have no lifetimes.
            let is_in_time = allowed.life_seconds == 0
                || until_ms <= latest_end_ms(allowed.life_seconds, now)
                    && body.old_until_ms <= latest_end_ms(allowed.overlap_seconds, now);
            body.id == allowed.id && is_in_time
        }
        (Allowed::CreateKey(allowed), Body::CreateApiKey(body)) => {
            let life = Duration::from_secs(allowed.life_seconds);
            let latest = now.saturating_add(life.saturating_add(ISSUANCE_CLOCK_SKEW_MAX));
            let key = body.key.as_ref()?;
            let mut secrets = key.secrets.iter();
            key.label == allowed.label && secrets.all(|one| one.until_ms <= latest.unix_millis())
        }
        (Allowed::Backup(allowed), Body::NoteBackup(body)) => {
            !body.is_complete && body.recipients == allowed.recipients
        }
        (Allowed::PrepareAuthority(allowed), Body::PrepareAuthority(body)) => {
            body.authority.as_ref()?.kind == allowed.kind && !body.cold_start
        }
        (Allowed::ConfirmRestore(allowed), Body::BeginEpoch(body)) => {
            let mut revoked = body.revoked_authorities.iter();
            body.epoch == allowed.epoch && revoked.all(|id| allowed.authorities.contains(id))
        }
        // Revocations that were lost in the restore are replayed before the new epoch starts.
        (Allowed::ConfirmRestore(allowed), Body::TaintAuthority(body)) => {
            let is_named = allowed.authorities.contains(&body.authority_id);
            return is_named.then_some(false);
        }
        (Allowed::ConfirmRestore(_), Body::UpdateEntries(body)) => {
            let mut entries = body.updates.iter().filter_map(|one| one.entry.as_ref());
            let is_marked = entries
                .any(|entry| entry.admin || entry.downstream || sets_claims_or_subject(entry));
            return (!is_marked).then_some(false);
        }
        _ => false,
    };
    is_it.then_some(true)
}

/// Returns true if a new token expires within the approved TTL and creates no alias entry.
fn ends_in_time(body: &CreateJoinToken, ttl_seconds: u64, now: Timestamp) -> bool {
    let latest = latest_end_ms(ttl_seconds, now);
    let token = body.token.as_ref();
    body.alias_entry.is_none() && token.is_some_and(|token| token.expires_at_ms <= latest)
}

fn latest_end_ms(ttl_seconds: u64, now: Timestamp) -> i64 {
    let life = Duration::from_secs(ttl_seconds).saturating_add(ISSUANCE_CLOCK_SKEW_MAX);
    now.saturating_add(life).unix_millis()
}

fn is_minted(mint: &MintSvid, intent: &Intent) -> bool {
    let is_for_key = match intent.kind() {
        SvidKind::X509 => intent.spki_sha256 == mint.spki_sha256,
        _ => intent.audience_sha256 == mint.audience_sha256 && mint.spki_sha256.is_empty(),
    };
    let life_ms = intent.not_after_ms.saturating_sub(intent.not_before_ms);
    let longest = i64::try_from(mint.ttl_seconds).unwrap_or(i64::MAX);
    let longest = longest
        .saturating_mul(1_000)
        .saturating_add(BACKDATE_MAX_MS);
    matches!(intent.subject, Some(Subject::AdminMint(_)))
        && intent.spiffe_id == mint.spiffe_id
        && is_for_key
        && (mint.ttl_seconds == 0 || life_ms <= longest)
}

impl Approvals {
    /// Marks a one-time approval as used after its command succeeds.
    pub(crate) fn record_approval_used(
        &mut self,
        approval: UsedApproval,
        result: &CommandResult,
        now: Timestamp,
    ) {
        let mut items = result.items.iter();
        let is_done = result.refusal() == Refusal::Unspecified
            && items.all(|item| item.refusal() == Refusal::Unspecified);
        if let Some(request) = self.requests.get_mut(&approval.request)
            && is_done
            && approval.is_used_up
        {
            end(request, RequestState::Done, now);
        }
    }
}
