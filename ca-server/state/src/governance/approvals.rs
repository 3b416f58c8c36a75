//! The approval rule and the requests for critical actions.
//!
//! If no approval rule is set, no action requires approval. A rule requires at least one approval or a delay, so that a
//! remote operator cannot perform a critical action immediately. Requests do not carry over into a new epoch.
//!
//! `critical` determines which commands require approval, `requests` opens requests, `signatures` checks approvals, and
//! `execution` runs approved actions. `review` computes an action's changes, and `text` renders them.

mod allowed;
mod authenticators;
mod commands;
mod critical;
mod execution;
mod policy;
mod rehearsal;
mod requests;
mod review;
mod signatures;
#[cfg(test)]
mod text_tests;

use std::collections::BTreeMap;
use std::time::Duration;

use mintmark_governance::approval::{ActionStatement, RequestId};
use mintmark_governance::grant::{Grant, GrantId};
use mintmark_governance::operator::{Operator, OperatorId};
use mintmark_governance::role::Permission;
use mintmark_governance::webauthn::ApprovalPageOrigin;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::approval::v1 as pb;
use mintmark_proto::mintmark::approval::v1::action_request::State as RequestState;
use mintmark_proto::mintmark::approval::v1::allow_once::Action as Allowed;
use mintmark_proto::mintmark::approval::v1::{ActionRequest, AllowOnce, ApprovalRule, Policy};
use mintmark_proto::mintmark::audit::v1::{ApprovalChange, Leaf};
use mintmark_proto::mintmark::raft::v1::actor::Kind;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{Actor, ChangeApprovalRule, CommandResult};
pub use mintmark_records::action::{decode_action, describe_action, describe_rule, encode_action};
use prost::Message as _;

pub(crate) use self::allowed::allowed_action;
pub(crate) use self::authenticators::authenticator_leaf_subject;
pub use self::authenticators::{AUTHENTICATORS_MAX, AUTHENTICATORS_PER_OPERATOR_MAX};
pub use self::policy::POLICY_BYTES_MAX;
pub(crate) use self::requests::ELEVATION_MAX;
pub use self::requests::{ACTION_BYTES_MAX, OPEN_REQUESTS_MAX, OPEN_REQUESTS_PER_REQUESTER_MAX};

use crate::State;
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::command::ReplicatedCommand as _;
use crate::core::format::FORMAT_RELEASE_0_3;
use crate::core::refusals::{CommandRefusal, Decision, expand_refusal_reasons};

/// Maximum number of approvals that a rule can require.
pub const APPROVALS_MAX: u32 = 5;
/// The allowed range for the delay of a rule that requires no approvals. A shorter delay leaves no time to intervene,
/// and a longer delay is impractical.
pub const APPROVAL_DELAY_RANGE: std::ops::RangeInclusive<Duration> =
    Duration::from_mins(1)..=Duration::from_hours(24);
/// How long a request remains open for approval. If the rule has a delay, this period starts after the delay.
pub const REQUEST_TTL: Duration = Duration::from_hours(8);
/// The time within which another operator must confirm an emergency action.
pub const EMERGENCY_CONFIRMATION_TIMEOUT: Duration = Duration::from_hours(24);
/// How long finished requests are retained for display and verification.
const ENDED_REQUEST_RETENTION: Duration = Duration::from_hours(90 * 24);
/// Maximum number of finished requests to retain.
const ENDED_REQUESTS_MAX: usize = 500;

/// The approval rule and all requests.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct Approvals {
    rule: Option<ApprovalRule>,
    requests: BTreeMap<RequestId, ActionRequest>,
    /// When each grant last changed holders. This is tracked separately because an update preserves `created_at`.
    new_holders: BTreeMap<GrantId, Timestamp>,
    authenticators: authenticators::Authenticators,
    /// The origin of the approval page for authenticators, or empty if there is none.
    page: String,
    policy: Policy,
}

impl Approvals {
    /// Returns `None` if approvals were never used, because older formats do not have this field.
    pub(crate) fn encode(&self) -> Option<pb::Snapshot> {
        (*self != Self::default()).then(|| pb::Snapshot {
            rule: self.rule,
            requests: self.requests.values().cloned().collect(),
            new_holders: self.new_holders.iter().map(encode_holders).collect(),
            policy: (self.policy != Policy::default()).then(|| self.policy.clone()),
            authenticators: self.authenticators.values().cloned().collect(),
            page: self.page.clone(),
        })
    }

    pub(crate) fn decode(wire: Option<&pb::Snapshot>) -> Option<Self> {
        let Some(wire) = wire else {
            return Some(Self::default());
        };
        if wire.rule.is_some_and(|rule| check_rule(&rule).is_err()) {
            return None;
        }
        let read = |request: &ActionRequest| Some((request.id.parse().ok()?, request.clone()));
        Some(Self {
            rule: wire.rule,
            requests: wire.requests.iter().map(read).collect::<Option<_>>()?,
            new_holders: wire
                .new_holders
                .iter()
                .map(decode_holders)
                .collect::<Option<_>>()?,
            authenticators: wire
                .authenticators
                .iter()
                .map(|one| (one.id.clone(), one.clone()))
                .collect(),
            page: wire.page.clone(),
            policy: wire.policy.clone().unwrap_or_default(),
        })
    }

    /// Records a grant update that changes its holders or role, or revives it.
    pub(super) fn record_grant_change(&mut self, old: &Grant, new: &Grant, now: Timestamp) {
        if !old.is_live(now) || (&old.who, old.role) != (&new.who, new.role) {
            self.new_holders.insert(new.id, now);
        }
    }

    pub(super) fn forget_grant(&mut self, id: &GrantId) {
        self.new_holders.remove(id);
    }

    /// Returns the time since which the grant has had its current holders.
    fn held_since(&self, grant: &Grant) -> Timestamp {
        self.new_holders
            .get(&grant.id)
            .copied()
            .unwrap_or(grant.created_at)
    }

    /// Returns true if the grant was created or extended by an unconfirmed emergency action, in which case it cannot be
    /// used to approve `request`.
    fn is_unconfirmed(&self, grant: &Grant, request: &ActionRequest) -> bool {
        let since = self.held_since(grant).unix_millis();
        // Confirmations are checked against the grants as they were before the emergency action. Otherwise, an
        // emergency action that extends the approvers' only grant could never be confirmed.
        let before = match request.confirm_by_ms {
            0 => i64::MAX,
            _ => request.opened_at_ms,
        };
        let emergencies = self.requests.values();
        let mut emergencies = emergencies
            .filter(|one| one.confirm_by_ms != 0 && (since..before).contains(&one.opened_at_ms));
        emergencies.any(|one| match decode_action(&one.action) {
            Some(Body::PutGrant(body)) => body
                .grant
                .is_some_and(|made| made.id == grant.id.to_string()),
            _ => false,
        })
    }

    /// Drops the oldest finished requests beyond the limit.
    fn forget_surplus(&mut self) {
        self.forget_oldest_ended(requests::LARGE_REQUESTS_MAX, requests::is_large);
        self.forget_oldest_ended(ENDED_REQUESTS_MAX, |_| true);
    }

    fn forget_oldest_ended(&mut self, kept: usize, is_counted: fn(&ActionRequest) -> bool) {
        let ended = self
            .requests
            .iter()
            .filter(|(_, one)| !is_unsettled(one) && is_counted(one));
        let mut ended: Vec<_> = ended.map(|(id, one)| (one.ended_at_ms, *id)).collect();
        let surplus = ended.len().saturating_sub(kept);
        if surplus > 0 {
            ended.sort_unstable();
        }
        for (_, id) in ended.into_iter().take(surplus) {
            self.requests.remove(&id);
        }
    }

    /// Voids all pending requests, including approved ones that have not been used yet.
    pub(crate) fn void_all_requests(&mut self, now: Timestamp) {
        for request in self.requests.values_mut() {
            if is_pending(request) {
                end(request, RequestState::Void, now);
            }
        }
    }

    /// Voids the pending requests of `party`, and removes its approvals from all other requests.
    fn void_those_of(&mut self, party: &str, now: Timestamp) {
        for request in self.requests.values_mut().filter(|one| is_pending(one)) {
            request.approvals.retain(|one| one.operator != party);
            if request.requester == party {
                end(request, RequestState::Void, now);
            }
        }
    }

    pub(crate) fn request(&self, id: &RequestId) -> Option<&ActionRequest> {
        self.requests.get(id)
    }

    pub(super) fn rule(&self) -> Option<&ApprovalRule> {
        self.rule.as_ref()
    }
}

fn encode_holders((id, since): (&GrantId, &Timestamp)) -> pb::NewHolders {
    pb::NewHolders {
        grant: id.to_string(),
        since_ms: since.unix_millis(),
    }
}

fn decode_holders(wire: &pb::NewHolders) -> Option<(GrantId, Timestamp)> {
    let since = Timestamp::from_unix_millis(wire.since_ms);
    Some((wire.grant.parse().ok()?, since))
}

/// Returns true if the request's action can still be executed.
fn is_pending(request: &ActionRequest) -> bool {
    matches!(request.state(), RequestState::Open | RequestState::Approved)
}

/// Returns true if the request is pending or awaits an emergency confirmation.
fn is_unsettled(request: &ActionRequest) -> bool {
    is_pending(request) || request.confirm_by_ms != 0
}

fn end(request: &mut ActionRequest, state: RequestState, now: Timestamp) {
    request.set_state(state);
    request.ended_at_ms = now.unix_millis();
}

impl State {
    /// Voids a suspended operator's pending requests and approvals.
    pub(crate) fn void_requests_of(&mut self, operator: &OperatorId, now: Timestamp) {
        if let Some(domain) = self.trust_domain() {
            let party = SpiffeId::operator_id(domain, operator);
            self.approvals.void_those_of(party.as_str(), now);
        }
    }

    /// Voids the pending requests whose actions match.
    pub(crate) fn void_requests_for(
        &mut self,
        context: &mut ApplyContext<'_>,
        matches: impl Fn(&Body) -> bool,
    ) {
        let mut voided = Vec::new();
        for (id, request) in &mut self.approvals.requests {
            if is_pending(request)
                && decode_action(&request.action).is_some_and(|one| matches(&one))
            {
                end(request, RequestState::Void, context.now);
                voided.push(*id);
            }
        }
        for id in voided {
            self.append_request_leaf(context, "request.void", &id, |_| {});
        }
    }

    fn change_approval_rule(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &ChangeApprovalRule,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_RELEASE_0_3)?;
        self.check_governance_enabled()?;
        let page = match body.page.as_str() {
            "" => self.approval_page(),
            text => Some(parse_page(text)?),
        };
        if let Some(rule) = &body.rule {
            check_rule(rule)?;
            if rule.demands_authenticators && page.is_none() {
                return Err(CommandRefusal::no_approval_page());
            }
        }
        // Pending requests were opened under the previous rule.
        self.approvals.void_all_requests(context.now);
        self.approvals.rule = body.rule;
        self.approvals.page = page.map(|page| page.to_string()).unwrap_or_default();
        let leaf = leaf_with_subject(context, "approvals.change", rule_subject(body));
        self.append_leaf(context, leaf);
        Ok(CommandResult::default())
    }

    /// Processes deadlines: executes delayed requests that were not denied, and expires unapproved ones.
    pub(crate) fn prune_requests(&mut self, context: &mut ApplyContext<'_>) {
        let ids: Vec<RequestId> = self.approvals.requests.keys().copied().collect();
        for id in ids {
            self.end_in_time(context, &id);
        }
        let kept_since = context
            .now
            .saturating_sub(ENDED_REQUEST_RETENTION)
            .unix_millis();
        let requests = &mut self.approvals.requests;
        requests.retain(|_, one| is_unsettled(one) || one.ended_at_ms > kept_since);
        self.approvals.forget_surplus();
    }

    fn end_in_time(&mut self, context: &mut ApplyContext<'_>, id: &RequestId) {
        self.void_if_unusable(context, id);
        let Some(request) = self.approvals.requests.get_mut(id) else {
            return;
        };
        let now_ms = context.now.unix_millis();
        let has_come = |time: i64| time != 0 && time <= now_ms;
        let action = if is_pending(request) && has_come(request.expires_at_ms) {
            end(request, RequestState::Expired, context.now);
            "request.expire"
        } else if request.state() == RequestState::Open && has_come(request.due_at_ms) {
            return self.execute_request(context, id);
        } else if !request.overdue && has_come(request.confirm_by_ms) {
            request.overdue = true;
            "request.unconfirmed"
        } else {
            return;
        };
        self.append_request_leaf(context, action, id, |_| {});
    }

    /// Appends an audit leaf about a request. It names the requested action, so that notifications can describe it.
    fn append_request_leaf(
        &mut self,
        context: &mut ApplyContext<'_>,
        action: &str,
        id: &RequestId,
        complete: impl FnOnce(&mut ApprovalChange),
    ) -> u64 {
        let Some(request) = self.approvals.requests.get(id) else {
            return 0;
        };
        let asked_for = decode_action(&request.action);
        let leaf = asked_for.map(|body| body.audit_event(context));
        let leaf = leaf.unwrap_or_default();
        let mut change = ApprovalChange {
            request: request.id.clone(),
            action_sha256: self.action_sha256(request).to_vec(),
            action: leaf.action,
            subject: leaf.subject,
            ..ApprovalChange::default()
        };
        complete(&mut change);
        let leaf = Leaf {
            approval: Some(change),
            ..leaf_with_subject(context, action, request_leaf_subject(&id.to_string()))
        };
        self.append_leaf(context, leaf)
    }
}

/// A rule needs either approvals or a delay, and the delay must be short enough that a request is not forgotten.
fn check_rule(rule: &ApprovalRule) -> Decision<()> {
    let delay = Duration::from_secs(rule.delay_seconds);
    let is_complete = match (rule.approvals, rule.delay_seconds) {
        (1..=APPROVALS_MAX, 0) => true,
        (0, 1..) => APPROVAL_DELAY_RANGE.contains(&delay),
        _ => false,
    };
    if is_complete {
        return Ok(());
    }
    Err(CommandRefusal::invalid(format!(
        "a rule needs 1 to {APPROVALS_MAX} approvals, or a delay between 1 minute and 24 hours"
    )))
}

fn parse_page(text: &str) -> Decision<ApprovalPageOrigin> {
    ApprovalPageOrigin::parse(text).map_err(|error| CommandRefusal::invalid(error.to_string()))
}

fn rule_subject(body: &ChangeApprovalRule) -> String {
    match &body.rule {
        None => "approvals/off".to_owned(),
        Some(rule) if rule.approvals > 0 => format!("approvals/{}", rule.approvals),
        Some(rule) => format!("approvals/delay-{}s", rule.delay_seconds),
    }
}

pub(crate) fn request_leaf_subject(id: &str) -> String {
    format!("request/{id}")
}

/// Read access to requests.
impl State {
    /// Returns the approval rule, or `None` if critical actions need no approval.
    #[must_use]
    pub fn approval_rule(&self) -> Option<&ApprovalRule> {
        self.approvals.rule()
    }

    /// Returns the request with this ID.
    #[must_use]
    pub fn action_request(&self, id: &RequestId) -> Option<&ActionRequest> {
        self.approvals.request(id)
    }

    /// Iterates over all retained requests, ordered by ID.
    pub fn action_requests(&self) -> impl ExactSizeIterator<Item = &ActionRequest> {
        self.approvals.requests.values()
    }

    /// Returns the number of unconfirmed emergency actions, and how many of them are overdue.
    #[must_use]
    pub fn unconfirmed_and_overdue_emergencies(&self) -> (usize, usize) {
        let waiting = || self.action_requests().filter(|one| one.confirm_by_ms != 0);
        (
            waiting().count(),
            waiting().filter(|one| one.overdue).count(),
        )
    }

    /// Counts the signed-in users who could currently approve another operator's request.
    #[must_use]
    pub fn possible_approver_count(&self, now: Timestamp) -> usize {
        let Some(domain) = self.trust_domain() else {
            return 0;
        };
        let can_approve = |operator: &&Operator| {
            let id = SpiffeId::operator_id(domain, &operator.id);
            let roles = self.roles_by_id(&id, now);
            is_person(operator)
                && !roles.scopes_for(Permission::Approve).is_nowhere()
                && self.approvals.meets_authenticator_requirement(&id)
        };
        self.operators().filter(can_approve).count()
    }

    /// Returns the hash that approvers sign for a request.
    #[must_use]
    pub fn action_sha256(&self, request: &ActionRequest) -> [u8; 32] {
        let cluster_id = self.cluster_id().unwrap_or_default();
        let trust_domain = self.trust_domain().map(ToString::to_string);
        let statement = ActionStatement {
            trust_domain: &trust_domain.unwrap_or_default(),
            cluster_id: &cluster_id,
            epoch: request.epoch,
            request: request.id.parse().unwrap_or(RequestId::from_bytes([0; 16])),
            requester: &request.requester,
            reason: &request.reason,
            expires_at: Timestamp::from_unix_millis(request.expires_at_ms),
            action: &request.action,
            changes: &request.changes,
        };
        statement.sha256()
    }

    /// Returns the result of an executed request.
    #[must_use]
    pub fn request_result(&self, request: &ActionRequest) -> CommandResult {
        let mut result = CommandResult::decode(&*request.result).unwrap_or_default();
        expand_refusal_reasons(&mut result, self.format_version());
        result
    }
}

/// Returns true for the actors that approvals and the site policy apply to.
pub(crate) fn is_remote(actor: &Actor) -> bool {
    matches!(actor.kind(), Kind::Admin | Kind::Operator)
}

/// Returns true if the operator signed in through the identity provider. Tools cannot approve requests, because the
/// requester might have the tool's API key.
fn is_person(operator: &Operator) -> bool {
    operator.session_key_sha256.is_some() && operator.person_selector().is_some()
}

/// Returns the audit action and subject of a one-time approved action.
pub(crate) fn audit_action_and_subject(allowed: &AllowOnce) -> (&'static str, &str) {
    match &allowed.action {
        Some(Allowed::Mint(mint)) => ("svid.mint", &mint.spiffe_id),
        Some(Allowed::AdmitServer(_)) => ("server.admit", ""),
        Some(Allowed::Backup(backup)) => (
            "backup.create",
            backup.recipients.first().map_or("", |one| one),
        ),
        Some(Allowed::PrepareAuthority(_)) => ("authority.prepare", ""),
        Some(Allowed::ConfirmRestore(_)) => ("cluster.epoch", ""),
        Some(Allowed::JoinNode(token)) => ("token.create", &token.alias_spiffe_id),
        Some(Allowed::RotateKey(key)) => ("key.rotate", &key.id),
        Some(Allowed::CreateKey(_)) => ("key.create", ""),
        None => ("request", ""),
    }
}
