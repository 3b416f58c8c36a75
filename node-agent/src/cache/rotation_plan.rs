//! Decides which workload SVIDs to issue, renew and drop, without performing any I/O.
//!
//! The planner is incremental: it re-evaluates only entries that changed or whose timer fired, and
//! returns the same plan as a new planner would. A valid SVID is never dropped because its renewal
//! failed, and no SVID is requested twice at once.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use mintmark_identity::{
    clock::Timestamp,
    entry::{EntryId, KeyType},
};

use mintmark_runtime::backoff::random_fraction;

use self::{
    entry_queue::EntryQueue,
    selection::{Rank, Selection},
};
use super::{
    entries::CachedEntry,
    state::{AgentState, CachedSvid, CertificateInputs},
};

mod entry_queue;
mod selection;

/// Minimum time for which an identity is considered in use after its last use. The SVID's lifetime applies if it is
/// longer, because a polling workload must poll again before its SVID expires.
pub const IN_USE_PERIOD_MIN: Duration = Duration::from_secs(3_600);
/// Window over which SVIDs of a newly tainted authority are renewed, to avoid a thundering herd. It is short because
/// the authority may be compromised. Servers specify a longer one for a large fleet.
pub const TAINT_RENEWAL_WINDOW: Duration = Duration::from_secs(10);
/// Initial backoff after a failed attempt.
pub const RETRY_WAIT_FIRST: Duration = Duration::from_millis(500);
/// Maximum backoff between attempts.
pub const RETRY_WAIT_MAX: Duration = Duration::from_secs(60);
/// Minimum number of further attempts that must fit into an SVID's remaining validity.
const RETRIES_BEFORE_EXPIRY_MIN: u32 = 4;

/// Maximum number of RSA SVIDs in one plan. Generating an RSA key takes about a tenth of a second.
const RSA_REQUESTS_MAX: usize = 4;

/// The last failed issuance for an entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FailedIssuance {
    /// Consecutive failures since the entry last gained or lost its SVID.
    pub failures: u32,
    /// Whether the attempt was a renewal of an existing SVID.
    pub is_renewal: bool,
    /// Time of the failure. If the current time is earlier than this, the clock was set back.
    pub failed_at: Timestamp,
    /// The earliest time for the next attempt.
    pub retry_at: Timestamp,
    /// Description of the failure, for `explain`.
    pub problem: String,
    /// Whether the failure is transient, such as an unavailable server.
    pub is_temporary: bool,
    /// The entry's arrival number at the time of the request.
    pub arrival_number: u64,
}

/// The driver's running and failed attempts.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct IssuanceProgress {
    /// Entries with a request in flight.
    pub in_flight: BTreeSet<EntryId>,
    /// Entries whose last attempt failed.
    pub attempts: BTreeMap<EntryId, FailedIssuance>,
}

/// The inputs of one plan.
#[derive(Clone, Copy, Debug)]
pub struct RotationPlanInputs<'a> {
    pub state: &'a Arc<AgentState>,
    /// Running and failed attempts. Report each change with [`RotationPlanner::reconsider`].
    pub progress: &'a IssuanceProgress,
    /// Maximum number of SVIDs that the plan may request. The rest stay queued for the next plan.
    pub requests_max: usize,
    /// The same for renewals that can wait, which are counted separately.
    pub background_max: usize,
    pub now: Timestamp,
}

/// Why an SVID is renewed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum RenewReason {
    /// Its authority is tainted.
    AuthorityTainted,
    /// The SVID's entry changed in a way that affects the certificate.
    EntryChanged,
    /// Its randomized renewal time has been reached.
    Due,
}

/// Why an SVID is dropped.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum DropReason {
    Expired,
    EntryEnded,
    /// No stream uses the SVID, and either the cache is full or the SVID is due for renewal.
    Unused,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum RotationAction {
    /// Remove the SVID from the cache.
    Drop { entry: EntryId, why: DropReason },
    /// Notify streams that an entry has expired.
    NotifyStreams,
    /// Request a first SVID.
    Issue { entry: EntryId },
    /// Request a replacement, and keep the current SVID in the meantime.
    Renew { entry: EntryId, why: RenewReason },
    /// The same, for a replacement that can wait for spare capacity.
    RenewInBackground { entry: EntryId, why: RenewReason },
}

/// The actions to take now, and the deadline for the next plan.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct RotationPlan {
    /// The actions in priority order: drops, SVIDs that a workload is waiting for, renewals sorted by expiry, and
    /// prefetches. Requests for RSA SVIDs follow in the same order, and background renewals come last.
    pub actions: Vec<RotationAction>,
    /// New values for [`CachedEntry::in_use_until`], to be stored before the next plan.
    pub uses: Vec<(EntryId, Timestamp)>,
    /// The entries that this plan evaluated. Their number indicates the cost of planning.
    pub evaluated: BTreeSet<EntryId>,
    /// The next time at which the plan will change even if its inputs do not.
    pub wake_at: Option<Timestamp>,
}

/// The order in which due SVIDs are requested.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum RequestOrder {
    /// A workload is waiting.
    Requested,
    /// A renewal, ordered by the expiry of the current SVID.
    Renewal(Timestamp, RenewReason),
    Prefetch,
}

/// Plans rotation from the changes since its previous plan.
#[derive(Debug)]
pub struct RotationPlanner {
    /// The state and time of the previous plan.
    previous: Option<(Arc<AgentState>, Timestamp)>,
    /// Entries with an open stream.
    requested: BTreeSet<EntryId>,
    /// Entries whose first stream opened, or whose last one closed, since the previous plan.
    just_used: BTreeSet<EntryId>,
    dirty: BTreeSet<EntryId>,
    selection: Selection,
    /// The time at which each entry must be re-evaluated even if nothing else changes.
    timers: EntryQueue<Timestamp>,
    due: EntryQueue<RequestOrder>,
    /// A separate queue, so that a backlog of RSA keys delays no other entry.
    due_rsa: EntryQueue<RequestOrder>,
    /// Due renewals that can wait, by the time at which they no longer can.
    background: EntryQueue<(Timestamp, RenewReason)>,
}

impl RotationPlanner {
    /// `cache_limit` bounds the number of SVIDs, but entries with an open stream always get one.
    #[must_use]
    pub fn new(cache_limit: usize) -> Self {
        Self {
            previous: None,
            requested: BTreeSet::new(),
            just_used: BTreeSet::new(),
            dirty: BTreeSet::new(),
            selection: Selection::new(cache_limit),
            timers: EntryQueue::default(),
            due: EntryQueue::default(),
            due_rsa: EntryQueue::default(),
            background: EntryQueue::default(),
        }
    }

    /// Records that a workload used an entry, and whether its stream is still open.
    pub fn note_use(&mut self, id: EntryId, has_stream: bool) {
        if has_stream {
            self.requested.insert(id.clone());
        } else {
            self.requested.remove(&id);
        }
        self.just_used.insert(id.clone());
        self.dirty.insert(id);
    }

    /// Makes the next plan evaluate these entries again.
    pub fn reconsider(&mut self, ids: impl IntoIterator<Item = EntryId>) {
        self.dirty.extend(ids);
    }

    /// Whether the last plan maintains at least one valid SVID.
    #[must_use]
    pub fn needs_svids(&self) -> bool {
        self.selection.best().is_some_and(Rank::is_renewed)
    }

    #[must_use]
    pub fn plan(&mut self, inputs: &RotationPlanInputs<'_>) -> RotationPlan {
        let mut plan = RotationPlan::default();
        let mut dirty = self.take_dirty(inputs);
        for id in &dirty {
            let rank = self.rank(id, inputs, &mut plan.uses);
            self.selection.set(id, rank);
        }
        self.just_used.clear();
        dirty.extend(self.selection.rebalance());
        let mut drops: Vec<_> = dirty
            .iter()
            .filter_map(|id| Some((self.schedule(id, inputs)?, id.clone())))
            .collect();
        drops.sort();
        for ((_, why), entry) in drops {
            // Re-evaluate the entry in the next plan, whether or not the action was carried out.
            self.dirty.insert(entry.clone());
            plan.actions.push(RotationAction::Drop { entry, why });
        }
        let (entries, now) = (&inputs.state.entries, inputs.now);
        // Setting the clock back makes expired entries valid again, and streams must be notified of that too.
        let notified = inputs.state.entry_expiry_notified_until;
        if notified > now || entries.expired_between(notified, now).next().is_some() {
            plan.actions.push(RotationAction::NotifyStreams);
        }
        let due = self
            .due
            .iter()
            .chain(self.due_rsa.iter().take(RSA_REQUESTS_MAX));
        for (order, entry) in due.take(inputs.requests_max).cloned() {
            self.dirty.insert(entry.clone());
            plan.actions.push(match order {
                RequestOrder::Renewal(_, why) => RotationAction::Renew { entry, why },
                RequestOrder::Requested | RequestOrder::Prefetch => RotationAction::Issue { entry },
            });
        }
        for ((_, why), entry) in self.background.iter().take(inputs.background_max).cloned() {
            self.dirty.insert(entry.clone());
            plan.actions
                .push(RotationAction::RenewInBackground { entry, why });
        }
        let next_timer = self.timers.iter().next().map(|(at, _)| *at);
        plan.wake_at = next_timer.into_iter().chain(entries.next_expiry(now)).min();
        plan.evaluated = dirty;
        plan
    }

    /// The entries whose decision may have changed since the previous plan.
    fn take_dirty(&mut self, inputs: &RotationPlanInputs<'_>) -> BTreeSet<EntryId> {
        let (state, now) = (inputs.state, inputs.now);
        let mut dirty = std::mem::take(&mut self.dirty);
        let all = || state.entries.iter().map(|held| held.entry.id.clone());
        let Some((before, then)) = self.previous.replace((Arc::clone(state), now)) else {
            dirty.extend(all());
            return dirty;
        };
        dirty.extend(state.changed_entries(&before));
        if now < then || before.denial != state.denial {
            dirty.extend(all());
        }
        if before.tainted_authorities != state.tainted_authorities
            || before.taint_schedules != state.taint_schedules
        {
            dirty.extend(state.svids.keys().cloned());
        }
        dirty.extend(state.entries.expired_between(then, now).cloned());
        let fired = self.timers.iter().take_while(|(at, _)| *at <= now);
        dirty.extend(fired.map(|(_, id)| id.clone()));
        dirty
    }

    /// Returns an entry's cache priority, or `None` if it is not eligible for caching. Appends to `uses` if the entry's
    /// use must be recorded.
    fn rank(
        &self,
        id: &EntryId,
        inputs: &RotationPlanInputs<'_>,
        uses: &mut Vec<(EntryId, Timestamp)>,
    ) -> Option<Rank> {
        let held = served_entry(id, inputs)?;
        let (svid, now) = (valid_svid(id, inputs), inputs.now);
        let has_stream = self.requested.contains(id);
        let may_prefetch = !held.entry.disable_x509_svid_prefetch;
        let mut in_use_until = held.in_use_until;
        if may_prefetch && (has_stream || self.just_used.contains(id)) {
            let ttl = held
                .entry
                .x509_svid_ttl
                .or(inputs.state.defaults.x509_svid_ttl);
            let lifetime = svid.map(|svid| svid.validity.lifetime()).or(ttl);
            let period = lifetime.unwrap_or_default().max(IN_USE_PERIOD_MIN);
            let needed = now.saturating_add(period);
            if in_use_until < Some(needed) {
                // The margin prevents a polling workload from causing a disk write on every poll.
                let until = needed.saturating_add(period / 4);
                uses.push((id.clone(), until));
                in_use_until = Some(until);
            }
        }
        let in_use_until = in_use_until.filter(|until| may_prefetch && now < *until);
        if has_stream {
            Some(Rank::Streamed)
        } else if let Some(until) = in_use_until {
            Some(Rank::recently_used(until))
        } else if may_prefetch && !held.is_shared {
            Some(Rank::Prefetched {
                lacks_svid: svid.is_none(),
                created_at: held.entry.created_at,
            })
        } else {
            let svid = svid.filter(|svid| now < unused_until(inputs, svid))?;
            Some(Rank::unused(svid.validity.not_after))
        }
    }

    /// Updates an entry's timer and its place in the queue. If its SVID has to be dropped, returns the
    /// SVID's expiry and the reason.
    fn schedule(
        &mut self,
        id: &EntryId,
        inputs: &RotationPlanInputs<'_>,
    ) -> Option<(Timestamp, DropReason)> {
        let (held, svid) = (served_entry(id, inputs), valid_svid(id, inputs));
        let (rank, selected) = (self.selection.rank(id), self.selection.is_selected(id));
        let mut order = None;
        let mut timers = vec![rank.and_then(Rank::ends_at)];
        if let Some((held, rank)) = held.zip(rank).filter(|_| selected) {
            // An SVID is still valid at `not_after` itself.
            let expiry = svid.map(|svid| svid.validity.not_after);
            timers.push(expiry.map(|at| at.saturating_add(Duration::from_millis(1))));
            if !rank.is_renewed() {
                timers.push(svid.map(|svid| unused_until(inputs, svid)));
            } else if !inputs.progress.in_flight.contains(id) {
                let (at, next) = next_request(inputs, held, svid, rank);
                timers.push(Some(at));
                order = (at <= inputs.now).then_some(next);
            }
        }
        let background = order.and_then(|order| background_order(id, order, inputs));
        self.background.set(id, background);
        if let Some((escalates_at, _)) = background {
            timers.push(Some(escalates_at));
            order = None;
        }
        let timer = timers.into_iter().flatten().filter(|at| *at > inputs.now);
        self.timers.set(id, timer.min());
        let is_rsa = held.is_some_and(|held| held.entry.key_type == KeyType::Rsa2048);
        self.due.set(id, order.filter(|_| !is_rsa));
        self.due_rsa.set(id, order.filter(|_| is_rsa));
        let not_after = inputs.state.svids.get(id)?.validity.not_after;
        let why = match (svid, held) {
            (None, _) => DropReason::Expired,
            (_, None) => DropReason::EntryEnded,
            _ if !selected => DropReason::Unused,
            _ => return None,
        };
        Some((not_after, why))
    }
}

/// Returns a due request's place in the background queue, or `None` if it cannot wait.
fn background_order(
    id: &EntryId,
    order: RequestOrder,
    inputs: &RotationPlanInputs<'_>,
) -> Option<(Timestamp, RenewReason)> {
    let RequestOrder::Renewal(_, why @ (RenewReason::Due | RenewReason::AuthorityTainted)) = order
    else {
        return None;
    };
    Some((
        inputs.state.entry_urgency(id, inputs.now)?.escalates_at?,
        why,
    ))
}

fn served_entry<'a>(id: &EntryId, inputs: &RotationPlanInputs<'a>) -> Option<&'a CachedEntry> {
    let held = inputs.state.entries.get(id)?;
    (inputs.state.denial.is_none() && held.is_served(inputs.now)).then_some(held)
}

fn valid_svid<'a>(id: &EntryId, inputs: &RotationPlanInputs<'a>) -> Option<&'a CachedSvid> {
    let svid = inputs.state.svids.get(id)?;
    (inputs.now <= svid.validity.not_after).then_some(svid.as_ref())
}

/// An unused SVID stays in the cache until it is due for renewal, in case the workload requests it again.
fn unused_until(inputs: &RotationPlanInputs<'_>, svid: &CachedSvid) -> Timestamp {
    replaced_at(inputs, svid).map_or(svid.renew_at, |at| at.min(svid.renew_at))
}

/// When to request an entry's next SVID.
fn next_request(
    inputs: &RotationPlanInputs<'_>,
    held: &CachedEntry,
    svid: Option<&CachedSvid>,
    rank: Rank,
) -> (Timestamp, RequestOrder) {
    let (due, order) = match svid {
        Some(svid) => {
            let (due, why) = next_renewal(inputs, held, svid);
            (due, RequestOrder::Renewal(svid.validity.not_after, why))
        }
        None if rank == Rank::Streamed => (inputs.now, RequestOrder::Requested),
        None => (inputs.now, RequestOrder::Prefetch),
    };
    (due.max(not_before(inputs, held, svid.is_some())), order)
}

/// Treats a timestamp in the future, recorded while the clock was ahead, as already due.
fn epoch_if_future(inputs: &RotationPlanInputs<'_>, at: Timestamp) -> Timestamp {
    match at.since(inputs.now) {
        ahead if ahead > TAINT_RENEWAL_WINDOW => Timestamp::UNIX_EPOCH,
        _ => at,
    }
}

/// Returns when to replace an SVID that was signed by a tainted authority.
fn replaced_at(inputs: &RotationPlanInputs<'_>, svid: &CachedSvid) -> Option<Timestamp> {
    let since = *inputs.state.tainted_authorities.get(&svid.authority_id)?;
    if epoch_if_future(inputs, since) != since {
        return Some(Timestamp::UNIX_EPOCH);
    }
    inputs.state.taint_replacement_time(&svid.authority_id)
}

/// Returns when and why this SVID is to be renewed.
fn next_renewal(
    inputs: &RotationPlanInputs<'_>,
    entry: &CachedEntry,
    svid: &CachedSvid,
) -> (Timestamp, RenewReason) {
    if svid.issued_for != CertificateInputs::from_entry(&entry.entry) {
        return (
            epoch_if_future(inputs, entry.received_at),
            RenewReason::EntryChanged,
        );
    }
    // No SVID outlives its entry, so renewing the last one would only reload the workload at ever shorter intervals.
    let entry_expiry = entry.entry.expires_at;
    let final_expiry = entry_expiry.filter(|end| end.floor_to_second() == svid.validity.not_after);
    let due = (final_expiry.unwrap_or(svid.renew_at), RenewReason::Due);
    match replaced_at(inputs, svid) {
        Some(at) => due.min((at, RenewReason::AuthorityTainted)),
        None => due,
    }
}

/// Returns the earliest time for the next attempt. A failure is ignored if it was for an earlier version of the entry,
/// or for the renewal of an SVID that has since expired. It is also ignored if the clock has been set back, because the
/// delay could then last for hours.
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

/// Returns the next retry time, using exponential backoff with jitter between 50% and 100%. The delay is capped at a
/// quarter of the SVID's remaining validity, so that renewal can still succeed if a server recovers before expiry.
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

/// Returns the maximum renewal retry delay: a quarter of the remaining validity, but at least `min_pause`.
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
