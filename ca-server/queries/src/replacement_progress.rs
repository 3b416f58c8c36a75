//! Reports the progress of an authority replacement: the phase for each authority kind, the pending acknowledgements
//! and the estimated completion time.
//!
//! Apart from the estimate, progress is derived only from the state and the time, so all servers report the same
//! result. The next step is determined by `rotation`.

use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::state::v1::{Authority, AuthorityKind, AuthorityState, Replacement};
use mintmark_state::{State, is_pending_or_in_bundle, missing_acknowledgements};

use crate::compromise::must_revoke;
use crate::key_set_cache::earliest_activation_for_verifiers;
use crate::renewal_pace::{
    agents_missing_deadline, awaits_capacity, bundle_delivery_time, expected_renewal_time,
    expected_revocation,
};
use crate::rotation::{REVOCATION_GRACE, proof_deadline, revocable_from};
use crate::rotation_deadlines::{
    COMPROMISE_REVOCATION_WAIT, STALL_TIME, activation_deadline, awaited_renewals,
    extended_deadline, revocation_deadline,
};

/// How long parties that are online usually take to acknowledge a step.
const ACKNOWLEDGEMENT_TIME: Duration = Duration::from_secs(2);

/// A party that takes longer than this is probably offline.
const ACKNOWLEDGEMENT_TIME_MAX: Duration = Duration::from_secs(10);

/// Maximum number of awaited parties listed in a report.
const AWAITED_NAMES_MAX: usize = 100;

/// The phase of the replacement for one authority kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplacementPhase {
    /// The next authority is created, and servers prove that they can use its key.
    Prepare,
    /// The next authority is in the bundle, and agents are acknowledging it.
    Activate,
    /// The old authority no longer signs, and agents renew the SVIDs that it signed.
    Taint,
    /// Nothing is left to do.
    Done,
}

/// Replacement progress for one authority kind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuthorityKindProgress {
    /// Whether X.509 or JWT authorities are replaced.
    pub kind: AuthorityKind,
    /// The current phase.
    pub phase: ReplacementPhase,
    /// The successor authority, once it has been created.
    pub successor: Option<String>,
    /// The authorities that have yet to be retired.
    pub outgoing_authority_ids: Vec<String>,
    /// Number of agents involved in this phase.
    pub agents_total: usize,
    /// Number of agents that have completed this phase.
    pub agents_done: usize,
    /// The first few agents and servers that have not yet completed this phase.
    pub waiting_for: Vec<String>,
    /// The number of parties that have not yet completed this phase.
    pub waiting_count: usize,
    /// When this phase ends at the latest, provided that the servers can act. Renewals postpone a routine revocation.
    pub deadline: Option<Timestamp>,
    /// Whether this phase is taking much longer than in a healthy cluster.
    pub is_stalled: bool,
    /// Whether renewals are queued at busy servers.
    pub awaits_capacity: bool,
    /// The estimated number of agents that busy servers will not serve before a compromised authority is revoked.
    pub agents_at_risk: usize,
    /// The estimated completion time of the last phase.
    pub expected_completion: Timestamp,
}

/// Returns the progress of a replacement, with one item per authority kind. `has_offline_parties` says whether some
/// agent or server is already known to be unable to acknowledge.
#[must_use]
pub fn replacement_progress(
    state: &State,
    replacement: &Replacement,
    has_offline_parties: bool,
    now: Timestamp,
) -> Vec<AuthorityKindProgress> {
    let part = |kind| {
        let scene = AuthoritiesOfKind::of(state, replacement, kind);
        let step = match (scene.phase, state.active_authority(kind)) {
            (ReplacementPhase::Done, _) | (_, None) => {
                PendingStep::at(Timestamp::from_unix_millis(replacement.ended_at_ms))
            }
            (ReplacementPhase::Taint, _) => revocation(state, &scene, now),
            (_, Some(active)) => {
                let mut step = activation(state, scene.successor, active, has_offline_parties, now);
                if !replacement.keep_old {
                    step.expected = step
                        .expected
                        .saturating_add(withdrawal_time(state, active, now));
                }
                if scene.phase == ReplacementPhase::Prepare {
                    step = preparation(state, replacement, scene.successor, step.expected);
                }
                step
            }
        };
        report(state, replacement, &scene, step, now)
    };
    replacement.kinds().map(part).collect()
}

/// The step that ends the current phase.
struct PendingStep {
    waiting_for: Vec<String>,
    /// When a healthy cluster would take it.
    due: Timestamp,
    deadline: Timestamp,
    /// The estimated end of the replacement.
    expected: Timestamp,
    awaits_capacity: bool,
    agents_at_risk: usize,
}

impl PendingStep {
    fn at(time: Timestamp) -> Self {
        Self {
            waiting_for: Vec::new(),
            due: time,
            deadline: time,
            expected: time,
            awaits_capacity: false,
            agents_at_risk: 0,
        }
    }
}

fn report(
    state: &State,
    replacement: &Replacement,
    scene: &AuthoritiesOfKind<'_>,
    step: PendingStep,
    now: Timestamp,
) -> AuthorityKindProgress {
    let agents = || state.agents_to_wait_for(now);
    let (agents_total, agents_done) = match (scene.phase, scene.successor) {
        (ReplacementPhase::Activate, Some(next)) => {
            let done = agents()
                .filter(|node| node.acknowledged_bundle_sequence >= next.published_sequence);
            (agents().count(), done.count())
        }
        (ReplacementPhase::Taint, _) if scene.kind == AuthorityKind::X509 => {
            let done = agents().filter(|node| {
                let mut older = scene.older.iter();
                older.all(|one| one.tainted && node.replaced_sequence >= one.tainted_sequence)
            });
            (agents().count(), done.count())
        }
        _ => (0, 0),
    };
    let is_running = replacement.ended_at_ms == 0
        && !replacement.paused
        && scene.phase != ReplacementPhase::Done;
    AuthorityKindProgress {
        kind: scene.kind,
        phase: scene.phase,
        successor: scene.successor.map(|one| one.id.clone()),
        outgoing_authority_ids: scene.older.iter().map(|one| one.id.clone()).collect(),
        agents_total,
        agents_done,
        waiting_count: step.waiting_for.len(),
        waiting_for: step
            .waiting_for
            .into_iter()
            .take(AWAITED_NAMES_MAX)
            .collect(),
        deadline: is_running.then_some(step.deadline),
        is_stalled: is_running && now.since(step.due) >= STALL_TIME,
        awaits_capacity: is_running && step.awaits_capacity,
        agents_at_risk: step.agents_at_risk,
        expected_completion: step.expected,
    }
}

fn preparation(
    state: &State,
    replacement: &Replacement,
    next: Option<&Authority>,
    expected: Timestamp,
) -> PendingStep {
    let since_ms = next.map_or(replacement.started_at_ms, |next| next.prepared_at_ms);
    let due = Timestamp::from_unix_millis(since_ms);
    let unproven = state.servers().filter(|server| {
        server.issuing && next.is_some_and(|next| !next.proven_by.contains(&server.node_id))
    });
    PendingStep {
        waiting_for: unproven
            .map(|server| format!("server/{}", server.node_id))
            .collect(),
        deadline: proof_deadline(state, due),
        expected,
        ..PendingStep::at(due)
    }
}

/// Describes the activation, without the time that the later phases take.
fn activation(
    state: &State,
    next: Option<&Authority>,
    active: &Authority,
    has_offline_parties: bool,
    now: Timestamp,
) -> PendingStep {
    // Assume that a successor that does not exist yet shares the active authority's upstream root, if any.
    let assumed = Authority {
        published_at_ms: 0,
        ..active.clone()
    };
    let next = next.unwrap_or(&assumed);
    let (published, missing) = match next.published_at_ms {
        0 => (now, Vec::new()),
        at_ms => (
            Timestamp::from_unix_millis(at_ms),
            missing_acknowledgements(state, &next.id, now),
        ),
    };
    let forced = state.forced_activation_time(active.kind()).unwrap_or(now);
    let limit = activation_deadline(state, active, published).unwrap_or(forced);
    let proxies = state.earliest_activation_for_proxies(next, now);
    let pods = state.earliest_activation_for_pods(next, now);
    let lead_times = [
        (
            "federation partners",
            state.earliest_activation_for_partners(next, now),
        ),
        (
            "cached key sets to expire",
            earliest_activation_for_verifiers(state, next, now),
        ),
        ("Istio proxies", proxies),
        (
            "trust bundle files in pods",
            pods.filter(|_| pods > proxies),
        ),
    ];
    let mut step = PendingStep::at(published);
    for (name, ready) in lead_times {
        let Some(ready) = ready else { continue };
        step.due = step.due.max(ready);
        step.waiting_for
            .extend((now < ready).then(|| name.to_owned()));
    }
    if must_revoke(state, active) {
        step.due = step.due.min(limit);
    }
    step.deadline = extended_deadline(state, now)
        .unwrap_or(limit)
        .max(limit)
        .max(step.due);
    let delivered = published.saturating_add(bundle_delivery_time(state));
    let is_late = !missing.is_empty() && now.since(delivered) > ACKNOWLEDGEMENT_TIME_MAX;
    let waits_in_vain = is_late || has_offline_parties;
    let end = if waits_in_vain {
        step.deadline
    } else {
        step.due.max(delivered)
    };
    step.expected = end.max(now.saturating_add(ACKNOWLEDGEMENT_TIME));
    step.waiting_for.extend(missing);
    step
}

/// Describes the removal of the outgoing authority that stays longest.
fn revocation(state: &State, scene: &AuthoritiesOfKind<'_>, now: Timestamp) -> PendingStep {
    let steps = scene.older.iter().map(|old| {
        if old.tainted {
            revocation_of_tainted(state, old, now)
        } else {
            PendingStep::at(now.saturating_add(withdrawal_time(state, old, now)))
        }
    });
    steps
        .max_by_key(|step| step.expected)
        .unwrap_or_else(|| PendingStep::at(now))
}

fn revocation_of_tainted(state: &State, old: &Authority, now: Timestamp) -> PendingStep {
    let renewed_by = revocable_from(state, old);
    let limit = revocation_deadline(state, old, renewed_by);
    let mut latest = Timestamp::from_unix_millis(old.last_svid_not_after_ms.max(old.tainted_at_ms));
    if must_revoke(state, old) {
        latest = latest.min(limit);
    }
    let unrenewable = unrenewable_until(state, old, now);
    let mut step = PendingStep::at(renewed_by.max(unrenewable).min(latest));
    step.deadline = limit.max(unrenewable).min(latest);
    if now.unix_millis() < old.last_pod_svid_not_after_ms {
        step.waiting_for
            .push("certificates of pods and Istio proxies to expire".to_owned());
    }
    if old.kind() == AuthorityKind::X509 {
        let limit = extended_deadline(state, now).unwrap_or(limit).max(limit);
        step.deadline = step.deadline.max(limit).min(latest);
        let agents = Vec::from_iter(
            awaited_renewals(state, old, limit, now).map(|node| node.agent_id.clone()),
        );
        step.awaits_capacity = !agents.is_empty() && awaits_capacity(state, now);
        if step.awaits_capacity && must_revoke(state, old) {
            step.agents_at_risk =
                agents_missing_deadline(state, old, agents.len(), step.deadline, now);
        }
        let renewed = expected_revocation(state, old, agents.len(), now);
        step.waiting_for.extend(agents);
        step.expected = renewed.max(unrenewable).min(latest);
    }
    if now.since(step.due) > ACKNOWLEDGEMENT_TIME_MAX {
        step.expected = step.deadline;
    }
    // A backlog postpones the deadline, but it is no progress.
    if step.awaits_capacity {
        let progress_ms = state
            .renewal_progress()
            .completed_at_ms
            .max(old.tainted_at_ms);
        step.due = step.due.min(Timestamp::from_unix_millis(progress_ms));
    }
    step.expected = step.expected.max(now);
    step
}

/// Returns the last expiry among the authority's SVIDs whose renewal the servers cannot trigger or observe: tokens, and
/// the certificates of pods and of agents that poll.
fn unrenewable_until(state: &State, old: &Authority, now: Timestamp) -> Timestamp {
    let mut agents = state.agents_to_wait_for(now);
    let covers_all = old.kind() != AuthorityKind::X509 || agents.any(|node| !node.streams);
    Timestamp::from_unix_millis(if covers_all {
        old.last_svid_not_after_ms
    } else {
        old.last_pod_svid_not_after_ms
    })
}

/// Estimates how long an authority would stay in the bundle if it were superseded and tainted now.
fn withdrawal_time(state: &State, old: &Authority, now: Timestamp) -> Duration {
    let renewals = expected_renewal_time(state, old, now).saturating_add(REVOCATION_GRACE);
    let time = renewals
        .max(unrenewable_until(state, old, now).since(now))
        .min(Timestamp::from_unix_millis(old.last_svid_not_after_ms).since(now));
    if must_revoke(state, old) {
        time.min(COMPROMISE_REVOCATION_WAIT)
    } else {
        time
    }
}

/// The authorities of one kind that are involved in a replacement.
struct AuthoritiesOfKind<'a> {
    kind: AuthorityKind,
    phase: ReplacementPhase,
    successor: Option<&'a Authority>,
    /// The authorities being replaced.
    older: Vec<&'a Authority>,
}

impl<'a> AuthoritiesOfKind<'a> {
    fn of(state: &'a State, replacement: &Replacement, kind: AuthorityKind) -> Self {
        let (older, newer): (Vec<&Authority>, Vec<&Authority>) = state
            .authorities(kind)
            .filter(|one| is_pending_or_in_bundle(one))
            .partition(|one| one.prepared_at_ms < replacement.started_at_ms);
        let mut signs = newer
            .iter()
            .filter(|one| one.state() == AuthorityState::Active);
        let successor = signs.next().or(newer.last()).copied();
        let is_over = replacement.ended_at_ms != 0 && !replacement.aborted;
        let phase = match successor.map(Authority::state) {
            _ if is_over || state.is_kind_replaced(replacement, kind) => ReplacementPhase::Done,
            Some(AuthorityState::Active | AuthorityState::Old) => ReplacementPhase::Taint,
            Some(AuthorityState::Published) => ReplacementPhase::Activate,
            _ => ReplacementPhase::Prepare,
        };
        Self {
            kind,
            phase,
            successor,
            older,
        }
    }
}
