//! What to do next for the workloads' SVIDs: a pure decision.
//!
//! Responsible for: `plan(inputs) -> RotationPlan`, where the plan says which SVIDs to issue, renew and
//! drop now, whether streams must look again, and when to ask next. Always holds: the same
//! inputs give the same plan; an SVID that still holds is never dropped because a renewal
//! failed; nothing is asked for twice at once; no more than the cache limit is pre-fetched.
//! Not here: doing any of it (`rotation`).

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mintmark_identity::{clock::Timestamp, entry::EntryId};

use mintmark_runtime::backoff::random_fraction;

use super::{
    entries::CachedEntry,
    state::{AgentState, CachedSvid, CertificateInputs},
};

/// Over how long an agent spreads the renewal of SVIDs under a newly tainted authority, so that
/// a fleet does not ask at the same instant. Short: the authority is suspect. When it is only replaced,
/// servers may name a longer time.
pub const TAINT_RENEWAL_WINDOW: Duration = Duration::from_secs(10);
/// First wait after a failed attempt.
pub const RETRY_WAIT_FIRST: Duration = Duration::from_millis(500);
/// Longest wait between attempts.
pub const RETRY_WAIT_MAX: Duration = Duration::from_secs(60);
/// While an SVID is valid, there is always time for at least this many more attempts.
const RETRIES_BEFORE_EXPIRY_MIN: u32 = 4;

/// What is under way or went wrong for one entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FailedIssuance {
    /// Failures in a row, since there is an SVID or since there is none.
    pub failures: u32,
    /// Whether it was a renewal: there was an SVID already.
    pub is_renewal: bool,
    /// When it failed. A clock that shows less was set back since.
    pub failed_at: Timestamp,
    /// No new attempt before this.
    pub retry_at: Timestamp,
    /// What the last failure was, for `explain`.
    pub problem: String,
    /// Whether it may pass by itself, as an absent server does.
    pub is_temporary: bool,
    /// The arrival of the entry it was about.
    pub arrival_number: u64,
}

/// What the driver knows of running and failed attempts.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct IssuanceProgress {
    /// Entries whose SVID is being asked for.
    pub in_flight: BTreeSet<EntryId>,
    /// Entries whose last attempt failed.
    pub attempts: BTreeMap<EntryId, FailedIssuance>,
}

/// Everything the decision depends on.
#[derive(Clone, Copy, Debug)]
pub struct RotationPlanInputs<'a> {
    /// What the agent serves from.
    pub state: &'a AgentState,
    /// Entries that an open stream waits for or uses.
    pub requested_entries: &'a BTreeSet<EntryId>,
    /// Running and failed attempts.
    pub progress: &'a IssuanceProgress,
    /// How many SVIDs to hold beyond those that are wanted.
    pub cache_limit: usize,
    pub now: Timestamp,
}

/// Why an SVID is renewed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum RenewReason {
    /// Its authority is tainted.
    AuthorityTainted,
    /// Its entry asks for another certificate now.
    EntryChanged,
    /// Its drawn time has come.
    Due,
}

/// Why an SVID is dropped.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum DropReason {
    Expired,
    EntryEnded,
    /// No stream uses it, and the cache is full or it would have to be renewed.
    Unused,
}

/// One thing to do.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum RotationAction {
    /// Forget the SVID.
    Drop { entry: EntryId, why: DropReason },
    /// Tell streams to look again: an entry ended by itself.
    NotifyStreams,
    /// Ask for a first SVID.
    Issue { entry: EntryId },
    /// Ask for the next SVID and keep the present one meanwhile.
    Renew { entry: EntryId, why: RenewReason },
}

/// What to do now, and when to ask again at the latest.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct RotationPlan {
    /// Drops first, then what a workload waits for, then renewals by expiry, then pre-fetching.
    pub actions: Vec<RotationAction>,
    /// The next moment at which time alone changes the plan.
    pub wake_at: Option<Timestamp>,
}

/// Decides what to do next.
#[must_use]
pub fn plan_rotation(inputs: &RotationPlanInputs<'_>) -> RotationPlan {
    let mut plan = RotationPlan::default();
    if inputs.state.denial.is_some() {
        return plan;
    }
    let live = drop_ended(inputs, &mut plan);
    let fresh = kept_fresh(inputs, &live);
    drop_unused(inputs, &live, &fresh, &mut plan);
    tell_ends(inputs, &mut plan);
    let mut renewals: Vec<(Timestamp, RotationAction)> = Vec::new();
    let mut prefetch: Vec<RotationAction> = Vec::new();
    for (id, held) in &fresh {
        if inputs.progress.in_flight.contains(*id) {
            continue;
        }
        let svid = live.get(*id);
        let (due, why) = svid.map_or((inputs.now, RenewReason::Due), |svid| {
            next_renewal(inputs, held, svid)
        });
        let at = due.max(not_before(inputs, held, svid.is_some()));
        let entry = (*id).clone();
        if at > inputs.now {
            wake(&mut plan, at);
        } else if let Some(svid) = svid {
            renewals.push((
                svid.validity.not_after,
                RotationAction::Renew { entry, why },
            ));
        } else if inputs.requested_entries.contains(*id) {
            plan.actions.push(RotationAction::Issue { entry });
        } else {
            prefetch.push(RotationAction::Issue { entry });
        }
    }
    renewals.sort();
    plan.actions
        .extend(renewals.into_iter().map(|(_, action)| action));
    plan.actions.extend(prefetch);
    plan
}

/// Whether workloads are without any valid SVID although they had some. First SVIDs that are on their way do not
/// count. It needs the last answer (`lacked`), because expired SVIDs are dropped before the next ones arrive.
#[must_use]
pub fn is_svid_outage(inputs: &RotationPlanInputs<'_>, was_outage: bool) -> bool {
    let svids = &inputs.state.svids;
    let holds = |svid: &CachedSvid| inputs.now <= svid.validity.not_after;
    if svids.values().any(|svid| holds(svid)) {
        return false;
    }
    (was_outage || !svids.is_empty()) && !kept_fresh(inputs, &LiveSvids::new()).is_empty()
}

type LiveSvids<'a> = BTreeMap<&'a EntryId, &'a CachedSvid>;

/// Plans to drop what time has ended, and returns the SVIDs that remain.
fn drop_ended<'a>(inputs: &RotationPlanInputs<'a>, plan: &mut RotationPlan) -> LiveSvids<'a> {
    let mut live = LiveSvids::new();
    for (id, svid) in inputs.state.svids.iter() {
        let served = inputs
            .state
            .entries
            .get(id)
            .is_some_and(|held| held.is_served(inputs.now));
        let why = if svid.validity.not_after < inputs.now {
            DropReason::Expired
        } else if served {
            wake(
                plan,
                svid.validity
                    .not_after
                    // An SVID is still valid at `not_after` itself.
                    .saturating_add(Duration::from_millis(1)),
            );
            live.insert(id, svid.as_ref());
            continue;
        } else {
            DropReason::EntryEnded
        };
        plan.actions.push(RotationAction::Drop {
            entry: id.clone(),
            why,
        });
    }
    live
}

/// The entries whose SVIDs are kept valid: the wanted ones, then, while there is room, those that have one already,
/// then the oldest of the rest.
fn kept_fresh<'a>(
    inputs: &RotationPlanInputs<'a>,
    live: &LiveSvids<'a>,
) -> BTreeMap<&'a EntryId, &'a CachedEntry> {
    let served = inputs
        .state
        .entries
        .iter()
        .filter(|held| held.is_served(inputs.now));
    let (requested_entries, mut rest): (Vec<&CachedEntry>, Vec<&CachedEntry>) =
        served.partition(|held| inputs.requested_entries.contains(&held.entry.id));
    let room = inputs.cache_limit.saturating_sub(requested_entries.len());
    rest.retain(|held| !held.entry.disable_x509_svid_prefetch);
    if rest.len() > room {
        let rank = |held: &CachedEntry| (!live.contains_key(&held.entry.id), held.entry.created_at);
        rest.sort_by(|a, b| {
            rank(a)
                .cmp(&rank(b))
                .then_with(|| a.entry.id.cmp(&b.entry.id))
        });
        rest.truncate(room);
    }
    requested_entries
        .into_iter()
        .chain(rest)
        .map(|held| (&held.entry.id, held))
        .collect()
}

/// An SVID that is not kept fresh stays for a caller who comes back, but only until it would
/// have to be renewed and while the cache has room; the soonest to expire go first.
fn drop_unused(
    inputs: &RotationPlanInputs<'_>,
    live: &LiveSvids<'_>,
    fresh: &BTreeMap<&EntryId, &CachedEntry>,
    plan: &mut RotationPlan,
) {
    let mut idle: Vec<(bool, Timestamp, Timestamp, &EntryId)> = live
        .iter()
        .filter(|(id, _)| !fresh.contains_key(**id))
        .map(|(id, svid)| {
            let renew_at =
                replaced_at(inputs, svid).map_or(svid.renew_at, |at| at.min(svid.renew_at));
            (
                inputs.now < renew_at,
                svid.validity.not_after,
                renew_at,
                *id,
            )
        })
        .collect();
    idle.sort();
    let fresh_held = live.len().saturating_sub(idle.len());
    let excess = idle
        .len()
        .saturating_sub(inputs.cache_limit.saturating_sub(fresh_held));
    for (at, (young, _, renew_at, id)) in idle.into_iter().enumerate() {
        if young && at >= excess {
            wake(plan, renew_at);
        } else {
            plan.actions.push(RotationAction::Drop {
                entry: id.clone(),
                why: DropReason::Unused,
            });
        }
    }
}

/// Streams have to look again when an entry has expired, and when the clock was set back, which makes expired
/// entries valid again.
fn tell_ends(inputs: &RotationPlanInputs<'_>, plan: &mut RotationPlan) {
    let told = inputs.state.entry_expiry_notified_until;
    if told > inputs.now || inputs.state.entries.expired_between(told, inputs.now) {
        plan.actions.push(RotationAction::NotifyStreams);
    }
    if let Some(end) = inputs.state.entries.next_expiry(inputs.now) {
        wake(plan, end);
    }
}

/// A time in the future was noted while the clock was ahead. What follows from it is due now, not when that hour
/// comes.
fn heard(inputs: &RotationPlanInputs<'_>, at: Timestamp) -> Timestamp {
    match at.since(inputs.now) {
        ahead if ahead > TAINT_RENEWAL_WINDOW => Timestamp::UNIX_EPOCH,
        _ => at,
    }
}

/// When an SVID of a tainted authority is to be replaced.
fn replaced_at(inputs: &RotationPlanInputs<'_>, svid: &CachedSvid) -> Option<Timestamp> {
    let since = *inputs.state.tainted_authorities.get(&svid.authority_id)?;
    if heard(inputs, since) != since {
        return Some(Timestamp::UNIX_EPOCH);
    }
    inputs
        .state
        .taint_replacement_time(&svid.authority_id, svid.jitter_seed)
}

/// When this SVID is to be renewed, and why then.
fn next_renewal(
    inputs: &RotationPlanInputs<'_>,
    entry: &CachedEntry,
    svid: &CachedSvid,
) -> (Timestamp, RenewReason) {
    if svid.issued_for != CertificateInputs::from_entry(&entry.entry) {
        return (heard(inputs, entry.received_at), RenewReason::EntryChanged);
    }
    let due = (svid.renew_at, RenewReason::Due);
    match replaced_at(inputs, svid) {
        Some(at) => due.min((at, RenewReason::AuthorityTainted)),
        None => due,
    }
}

/// No new attempt before this time. A failure counts only for the same arrival of the entry. It does not count if
/// the clock was set back since, or the pause could last for hours, nor if it was a renewal of an SVID that has
/// expired.
fn not_before(inputs: &RotationPlanInputs<'_>, entry: &CachedEntry, has_svid: bool) -> Timestamp {
    inputs
        .progress
        .attempts
        .get(&entry.entry.id)
        .filter(|attempt| {
            attempt.arrival_number == entry.arrival_number && attempt.failed_at <= inputs.now
        })
        .filter(|attempt| !attempt.is_renewal || has_svid)
        .map_or(Timestamp::UNIX_EPOCH, |attempt| attempt.retry_at)
}

fn wake(plan: &mut RotationPlan, at: Timestamp) {
    plan.wake_at = Some(plan.wake_at.map_or(at, |earlier| earlier.min(at)));
}

/// When to try again after the given number of failures in a row: exponential, jittered between
/// half and the whole. While there is an SVID, an attempt comes after at most a quarter of what is
/// left of it, so that a server which comes back before the expiry is asked before the expiry.
#[must_use]
pub fn retry_at(
    now: Timestamp,
    failures: u32,
    jitter_seed: u64,
    not_after: Option<Timestamp>,
) -> Timestamp {
    let doublings = failures.saturating_sub(1).min(16);
    let factor = 1_u32.checked_shl(doublings).unwrap_or(u32::MAX);
    let step = RETRY_WAIT_FIRST.saturating_mul(factor).min(RETRY_WAIT_MAX);
    let end = not_after.filter(|end| *end > now);
    let rest = end.map_or(Duration::MAX, |end| {
        max_renewal_retry_delay(now, end, RETRY_WAIT_FIRST)
    });
    let half = step.min(rest) / 2;
    let wait = half.saturating_add(random_fraction(half, jitter_seed));
    let at = now.saturating_add(wait);
    end.map_or(at, |end| at.min(end))
}

/// The longest pause before the next attempt to renew what ends then: a quarter of what is left of
/// it, but no less than `min_pause`.
#[must_use]
pub fn max_renewal_retry_delay(
    now: Timestamp,
    expires_at: Timestamp,
    min_pause: Duration,
) -> Duration {
    (expires_at.since(now) / RETRIES_BEFORE_EXPIRY_MIN).max(min_pause)
}

#[cfg(test)]
mod tests;
