//! Issues and renews workload X.509-SVIDs by executing `rotation_plan`: generates keys, sends CSRs in batches, verifies
//! the results and records failures.
//!
//! - Each SVID has its own key, which is disclosed only to its workload and the sealed cache.
//! - Only SVIDs that a relying party would accept are published.
//! - A failure leaves the current SVID in place.
//! - Renewals that can wait are requested one batch at a time, and delay no other request.
//! - RSA keys are generated outside the loop, on one thread for those renewals and one for all other requests.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};
use mintmark_identity::{
    bundle::{Bundle, BundleSet},
    clock::Timestamp,
    entropy::draw_u64,
    entry::{EntryId, KeyType},
    secret::SecretBytes,
};
use mintmark_runtime::renewal_timer::sleep_until_renewal;
use mintmark_runtime::{Host, task::periodic::LoopWaker};
use tokio::{sync::watch, time::Instant};
use tokio_util::sync::CancellationToken;

use crate::{
    cache::{
        AgentCache,
        entries::CachedEntry,
        jwt_svids::JwtSvidCache,
        renewal_schedule::shared_renewal_time,
        rotation_plan::{
            FailedIssuance, RETRY_WAIT_FIRST, RenewReason, RotationAction, RotationPlan,
            RotationPlanInputs, RotationPlanner, retry_at,
        },
        state::{AgentDenial, AgentState, CachedSvid, CertificateInputs},
    },
    connection::timing::{RETRY_MAX, jittered},
    csr::KeyWithCsr,
    issuer::{IssueError, IssuedChain, SvidIssuer, X509Request},
    metrics::Metrics,
    verify::{self, VerifiedChain},
};

/// Maximum requests per batch, as set by the protocol.
pub const BATCH_MAX: usize = 500;
/// Maximum renewals in the background batch, which takes a server's memory while it is parked.
const BACKGROUND_BATCH_MAX: usize = 64;
/// Maximum batches in flight, apart from the background batch.
const BATCHES_MAX: usize = 4;
/// The longest time between two plans.
const REPLAN_INTERVAL: Duration = Duration::from_secs(30);

/// The task that issues and renews workload SVIDs.
#[derive(Clone, Debug)]
pub struct SvidRotation {
    pub host: Host,
    pub cache: AgentCache,
    /// Purged by the same loop.
    pub jwt_svid_cache: JwtSvidCache,
    pub issuer: Arc<dyn SvidIssuer>,
    pub metrics: Arc<Metrics>,
    /// Number of SVIDs to cache beyond those in use.
    pub cache_limit: usize,
    /// Triggers a new plan when a server becomes reachable again.
    pub loop_waker: LoopWaker,
    /// Whether any entry needs an SVID, for the health check.
    pub needs_svids: watch::Sender<bool>,
}

/// The time of the last JWT-SVID cache purge, and the bundles, taints, issuer and denial in effect at that time.
struct TokenPurge {
    at: Instant,
    trust: TokenTrust,
}

type TokenTrust = (
    Arc<BundleSet>,
    Arc<BTreeMap<String, Timestamp>>,
    Option<String>,
    Option<AgentDenial>,
);

/// An SVID request in flight.
struct PendingSvid {
    entry: CachedEntry,
    key: KeyWithCsr,
    not_after: Option<Timestamp>,
}

struct BatchResult {
    asked: Vec<PendingSvid>,
    answer: Result<Vec<Result<IssuedChain, IssueError>>, IssueError>,
}

impl SvidRotation {
    pub async fn run(self, stop: CancellationToken) {
        let mut states = self.cache.watch();
        let mut planner = RotationPlanner::new(self.cache_limit);
        let mut batches = FuturesUnordered::new();
        let mut rsa_keys = FuturesUnordered::new();
        let mut background_keys = FuturesUnordered::new();
        let mut background_batch = FuturesUnordered::new();
        let mut own_bundle: Option<Arc<Bundle>> = None;
        let mut last_purge = None;
        loop {
            let state = Arc::clone(&states.borrow_and_update());
            self.follow_bundle(&state, &mut own_bundle, &mut planner)
                .await;
            drop(state);
            // The remaining entries are scheduled as soon as a batch completes.
            let room = BATCHES_MAX.saturating_sub(batches.len());
            let is_background_idle = background_keys.is_empty() && background_batch.is_empty();
            let plan = self.plan(&mut planner, room, is_background_idle);
            self.apply_local_steps(&plan);
            self.purge_tokens(&mut last_purge);
            self.count(&self.cache.current());
            let DueEntries {
                rsa,
                others,
                background,
            } = DueEntries::of(&plan, &self.cache.current(), room);
            if !background.is_empty() {
                background_keys.push(self.generate_keys(background));
            }
            if rsa_keys.is_empty() && !rsa.is_empty() {
                rsa_keys.push(self.generate_keys(rsa));
            }
            for entries in others.chunks(BATCH_MAX) {
                let keys = self.generate_keys(entries.to_vec()).await;
                batches.extend(self.request(keys, &mut planner));
            }
            let sleep = self.sleep(plan.wake_at);
            drop(plan);
            tokio::select! {
                changed = states.changed() => if changed.is_err() { return },
                () = self.cache.wait_for_request_changes() => {}
                Some(batch) = batches.next() => self.take(batch, &mut planner).await,
                Some(batch) = background_batch.next() => self.take(batch, &mut planner).await,
                Some(keys) = rsa_keys.next() => batches.extend(self.request(keys, &mut planner)),
                Some(keys) = background_keys.next() => background_batch.extend(self.request(keys, &mut planner)),
                () = self.loop_waker.wait() => self.clear_transient_failures(&mut planner),
                () = sleep => {}
                () = stop.cancelled() => return,
            }
        }
    }

    fn plan(
        &self,
        planner: &mut RotationPlanner,
        batches: usize,
        is_background_idle: bool,
    ) -> RotationPlan {
        for (id, has_stream) in self.cache.take_request_changes() {
            self.cache.with_progress(|progress| {
                if let Some(attempt) = progress.attempts.get_mut(&id).filter(|_| has_stream) {
                    shorten_backoff(attempt, draw_u64(self.host.entropy.as_ref()));
                }
            });
            planner.note_use(id, has_stream);
        }
        let (state, now) = (self.cache.current(), self.host.clock.now());
        let plan = self.cache.with_progress(|progress| {
            planner.plan(&RotationPlanInputs {
                state: &state,
                progress,
                requests_max: BATCH_MAX.saturating_mul(batches),
                background_max: if is_background_idle {
                    BACKGROUND_BATCH_MAX
                } else {
                    0
                },
                now,
            })
        });
        let needs_svids = planner.needs_svids();
        self.needs_svids
            .send_if_modified(|needs| std::mem::replace(needs, needs_svids) != needs_svids);
        plan
    }

    async fn sleep(&self, until: Option<Timestamp>) {
        let now = self.host.clock.now();
        let wait = until.map_or(REPLAN_INTERVAL, |at| at.since(now).min(REPLAN_INTERVAL));
        sleep_until_renewal(&*self.host.clock, wait).await;
    }

    /// Executes the steps of a plan that do not require a server.
    fn apply_local_steps(&self, plan: &RotationPlan) {
        let now = self.host.clock.now();
        let drops: Vec<&EntryId> = plan
            .actions
            .iter()
            .filter_map(|action| match action {
                RotationAction::Drop { entry, why } => {
                    tracing::debug!(entry_id = %entry, ?why, "dropping an SVID");
                    Some(entry)
                }
                _ => None,
            })
            .collect();
        if !drops.is_empty() || !plan.uses.is_empty() {
            self.cache.update(|state| {
                for entry in drops {
                    state.drop_svid(entry);
                }
                for (entry, until) in &plan.uses {
                    state.set_in_use_until(entry, *until);
                }
            });
        }
        if plan.actions.contains(&RotationAction::NotifyStreams) {
            self.cache.mark_entry_expiries_notified(now);
        }
        let state = self.cache.current();
        self.cache.with_progress(|progress| {
            for id in &plan.evaluated {
                let arrival_number = state.entries.get(id).map(|held| held.arrival_number);
                let attempt = progress.attempts.get(id);
                if attempt.is_some_and(|attempt| Some(attempt.arrival_number) != arrival_number) {
                    progress.attempts.remove(id);
                }
            }
        });
    }

    /// Removes JWT-SVIDs immediately if the trust domain has withdrawn them. Tokens that have expired or whose entry
    /// has changed are never served anyway, so their removal can be deferred.
    fn purge_tokens(&self, last_purge: &mut Option<TokenPurge>) {
        let state = self.cache.current();
        let purge = TokenPurge {
            at: Instant::now(),
            trust: (
                Arc::clone(&state.bundles),
                Arc::clone(&state.tainted_authorities),
                state.defaults.jwt_issuer.clone(),
                state.denial,
            ),
        };
        let is_recent =
            |last: &TokenPurge| last.trust == purge.trust && last.at.elapsed() < REPLAN_INTERVAL;
        if !last_purge.as_ref().is_some_and(is_recent) {
            self.jwt_svid_cache
                .remove_invalid(&state, self.host.clock.now());
            *last_purge = Some(purge);
        }
    }

    fn count(&self, state: &AgentState) {
        let count = |number: usize| i64::try_from(number).unwrap_or(i64::MAX);
        self.metrics.entries.set(count(state.entries.len()));
        self.metrics.x509_svids.set(count(state.svids.len()));
        self.metrics.jwt_svids.set(count(self.jwt_svid_cache.len()));
        let next = state.svids.first_expiry();
        self.metrics
            .next_svid_expiry
            .set(next.map_or(0, Timestamp::unix_secs));
    }

    /// Handles a bundle change. Drops SVIDs whose authority was removed, since peers would reject them, and retries
    /// SVIDs that may now verify against a new authority.
    async fn follow_bundle(
        &self,
        state: &Arc<AgentState>,
        seen: &mut Option<Arc<Bundle>>,
        planner: &mut RotationPlanner,
    ) {
        let now_bundle = state.trust_bundle().cloned();
        let shrank = match (seen.as_ref(), now_bundle.as_ref()) {
            (Some(before), Some(now)) if Arc::ptr_eq(before, now) => return,
            (Some(before), Some(now)) => before
                .all_x509_authorities()
                .any(|anchor| now.all_x509_authorities().all(|kept| kept != anchor)),
            // After a restart, SVIDs loaded from disk have not been checked against this bundle.
            (before, now) => before.is_none() && now.is_some(),
        };
        // Retry SVIDs that failed verification because of an unknown authority.
        self.clear_transient_failures(planner);
        *seen = now_bundle;
        if !shrank || state.svids.is_empty() {
            return;
        }
        let (state, now) = (Arc::clone(state), self.host.clock.now());
        let check = move || {
            let bad = |svid: &&Arc<CachedSvid>| !verify::still_verifies(svid, &state.bundles, now);
            let bad = state.svids.values().filter(bad);
            bad.map(|svid| (svid.entry_id.clone(), svid.serial.clone()))
                .collect::<Vec<_>>()
        };
        let Ok(bad) = self.host.disk.run(check).await else {
            return;
        };
        if !bad.is_empty() {
            tracing::warn!(
                count = bad.len(),
                "dropping SVIDs whose authority was removed from the bundle"
            );
            self.cache.update(|state| {
                for (id, serial) in &bad {
                    // The SVID may have been renewed during the check.
                    if state
                        .svids
                        .get(id)
                        .is_some_and(|svid| svid.serial == *serial)
                    {
                        state.drop_svid(id);
                    }
                }
            });
        }
    }

    /// Generates a key and a CSR for each entry. Returns none after a failure.
    async fn generate_keys(&self, entries: Vec<CachedEntry>) -> Vec<(CachedEntry, KeyWithCsr)> {
        let made = self.host.disk.run(move || {
            let with_key = |held: CachedEntry| {
                let algorithm = held.entry.key_type.algorithm();
                KeyWithCsr::generate(algorithm, Some(&held.entry.spiffe_id)).map(|key| (held, key))
            };
            entries
                .into_iter()
                .map(with_key)
                .collect::<Result<Vec<_>, _>>()
        });
        match made.await {
            Ok(Ok(made)) => return made,
            Ok(Err(error)) => tracing::error!(%error, "failed to generate keys"),
            Err(error) => tracing::error!(%error, "failed to generate keys"),
        }
        // The entries are still due, so the loop would spin without a delay.
        tokio::time::sleep(RETRY_WAIT_FIRST).await;
        Vec::new()
    }

    /// Marks these entries as in flight, and returns the request's future.
    fn request(
        &self,
        mut made: Vec<(CachedEntry, KeyWithCsr)>,
        planner: &mut RotationPlanner,
    ) -> Option<impl Future<Output = BatchResult> + Send + use<>> {
        let state = self.cache.current();
        planner.reconsider(made.iter().map(|(held, _)| held.entry.id.clone()));
        self.cache.with_progress(|progress| {
            // An entry that changed or became urgent during key generation may already be in flight with another key.
            made.retain(|(held, _)| {
                let current = state.entries.get(&held.entry.id);
                current.is_some_and(|current| current.arrival_number == held.arrival_number)
                    && progress.in_flight.insert(held.entry.id.clone())
            });
        });
        if made.is_empty() {
            return None;
        }
        let items: Vec<X509Request> = made.iter().map(|(held, key)| item(held, key)).collect();
        let asked: Vec<PendingSvid> = made
            .into_iter()
            .map(|(held, key)| {
                let svid = state.svids.get(&held.entry.id);
                let not_after = svid.map(|svid| svid.validity.not_after);
                PendingSvid {
                    entry: held,
                    key,
                    not_after,
                }
            })
            .collect();
        let issuer = Arc::clone(&self.issuer);
        Some(async move {
            BatchResult {
                asked,
                answer: issuer.issue_x509(items).await,
            }
        })
    }

    /// Processes a batch's results.
    async fn take(&self, batch: BatchResult, planner: &mut RotationPlanner) {
        planner.reconsider(batch.asked.iter().map(|one| one.entry.entry.id.clone()));
        let count = batch.asked.len();
        let now = self.host.clock.now();
        let (mut accepted, mut failed) = (Vec::new(), Vec::new());
        let bundles = Arc::clone(&self.cache.current().bundles);
        match batch.answer {
            // A failure of the whole call is not specific to any entry. For example, the agent's own SVID may have
            // expired. Treat it as transient.
            Err(error) => failed.extend(batch.asked.iter().map(|asked| FailedSvid {
                passing: true,
                ..FailedSvid::of(asked, error.clone())
            })),
            Ok(answers) if answers.len() != count => {
                let error = IssueError::invalid_answer(
                    "the response does not contain one item per request",
                );
                let of = |asked| FailedSvid::of(asked, error.clone());
                failed.extend(batch.asked.iter().map(of));
            }
            Ok(answers) => {
                // Verification consumes the requests. If it is aborted, they are retried after a delay.
                let error = IssueError::invalid_answer("cannot verify the response");
                let of = |asked| FailedSvid::of(asked, error.clone());
                let unchecked: Vec<FailedSvid> = batch.asked.iter().map(of).collect();
                let pairs: Vec<_> = batch.asked.into_iter().zip(answers).collect();
                let bundles = Arc::clone(&bundles);
                let check = move || {
                    let check =
                        |(asked, answer): (PendingSvid, Result<IssuedChain, IssueError>)| {
                            let result = answer.and_then(|issued| {
                                let id = &asked.entry.entry.spiffe_id;
                                verify::verify_chain(issued.chain, id, &asked.key, &bundles, now)
                            });
                            (asked, result)
                        };
                    pairs.into_iter().map(check).collect::<Vec<_>>()
                };
                match self.host.disk.run(check).await {
                    Ok(checked) => {
                        for (asked, result) in checked {
                            match result {
                                Ok(chain) => accepted.push((asked, chain)),
                                Err(error) => failed.push(FailedSvid::of(&asked, error)),
                            }
                        }
                    }
                    Err(_) => failed = unchecked,
                }
            }
        }
        self.publish(accepted, &bundles, now);
        self.note_failures(failed, now);
    }

    /// Publishes SVIDs that were verified against `bundles`.
    fn publish(
        &self,
        accepted: Vec<(PendingSvid, VerifiedChain)>,
        bundles: &Arc<BundleSet>,
        now: Timestamp,
    ) {
        if accepted.is_empty() {
            return;
        }
        let done: Vec<EntryId> = accepted
            .iter()
            .map(|(asked, _)| asked.entry.entry.id.clone())
            .collect();
        let jitter_seed = self.cache.current().node_jitter_seed;
        let svids: Vec<(u64, Arc<CachedSvid>)> = accepted
            .into_iter()
            .map(|(asked, accepted)| {
                (
                    asked.entry.arrival_number,
                    Arc::new(cached(asked, accepted, jitter_seed, now)),
                )
            })
            .collect();
        self.cache.with_progress(|progress| {
            for id in &done {
                progress.in_flight.remove(id);
                progress.attempts.remove(id);
            }
        });
        self.metrics
            .x509_svids_issued
            .inc_by(u64::try_from(svids.len()).unwrap_or(u64::MAX));
        self.cache.update(|state| {
            // The authority may have been removed from the bundle in the meantime. Dropped SVIDs are requested again.
            let same = Arc::ptr_eq(&state.bundles, bundles);
            for (arrival_number, svid) in svids {
                let (entry_id, serial) = (svid.entry_id.clone(), svid.serial.clone());
                let held = state.entries.get(&entry_id);
                let spiffe_id = held.map(|held| held.entry.spiffe_id.to_string());
                if !same && !state.has_anchor(&svid.anchor_id) {
                    tracing::info!(spiffe_id, %entry_id, serial, "dropping an SVID whose authority was removed from the bundle");
                } else if state.put_svid(svid, arrival_number) {
                    tracing::info!(spiffe_id, %entry_id, serial, "SVID issued");
                } else {
                    tracing::info!(spiffe_id, %entry_id, serial, "dropping an SVID received after a denial");
                }
            }
        });
    }

    fn note_failures(&self, failed: Vec<FailedSvid>, now: Timestamp) {
        if failed.is_empty() {
            return;
        }
        let requested = self.cache.requested_entries();
        let state = self.cache.current();
        // Shared, so that a failed batch is not retried as many small ones.
        let jitter_seed = draw_u64(self.host.entropy.as_ref());
        let mut problems: BTreeMap<String, usize> = BTreeMap::new();
        self.metrics
            .issue_failures
            .inc_by(u64::try_from(failed.len()).unwrap_or(u64::MAX));
        self.cache.record_failures(|progress| {
            for FailedSvid {
                entry,
                not_after,
                error,
                passing,
            } in failed
            {
                let id = entry.entry.id.clone();
                progress.in_flight.remove(&id);
                let renewing = not_after.is_some_and(|end| end > now);
                let before = progress.attempts.get(&id);
                // The backoff resets if the entry was recreated or its SVID has expired.
                let failures = before
                    .filter(|attempt| attempt.arrival_number == entry.arrival_number)
                    .filter(|attempt| attempt.is_renewal == renewing)
                    .map_or(1, |attempt| attempt.failures.saturating_add(1));
                let problem = error.to_string();
                let count = problems.entry(problem.clone()).or_insert(0);
                *count = count.saturating_add(1);
                let mut attempt = FailedIssuance {
                    failures,
                    is_renewal: renewing,
                    failed_at: now,
                    retry_at: retry_at(now, failures, jitter_seed, not_after),
                    problem,
                    is_temporary: passing,
                    arrival_number: entry.arrival_number,
                };
                // The backoff of a request that could wait must not delay an urgent one.
                if let Some(at) = state
                    .entry_urgency(&id, now)
                    .and_then(|one| one.escalates_at)
                {
                    attempt.retry_at = attempt.retry_at.min(at);
                }
                // An overloaded server needs the backoff, and each SVID that fails verification is an audit event.
                let is_costly = matches!(
                    error.code,
                    tonic::Code::ResourceExhausted | tonic::Code::DataLoss
                );
                if requested.contains(&id) && !is_costly {
                    shorten_backoff(&mut attempt, jitter_seed);
                }
                progress.attempts.insert(id, attempt);
            }
        });
        for (problem, count) in problems {
            tracing::warn!(problem, count, "SVIDs were not issued; retrying later");
        }
    }

    /// Clears transient failures after a reconnect or bundle change, so that they are retried immediately. Entries that
    /// still have an SVID keep their backoff, to avoid flooding a recovered server.
    fn clear_transient_failures(&self, planner: &mut RotationPlanner) {
        let state = self.cache.current();
        self.cache.with_progress(|progress| {
            let forgotten = progress.attempts.extract_if(.., |id, attempt| {
                attempt.is_temporary && !state.svids.contains_key(id)
            });
            planner.reconsider(forgotten.map(|(id, _)| id));
        });
    }
}

/// An SVID that was not issued.
struct FailedSvid {
    entry: CachedEntry,
    /// Expiry of the current SVID.
    not_after: Option<Timestamp>,
    error: IssueError,
    /// Whether the failure is transient.
    passing: bool,
}

impl FailedSvid {
    /// Creates the failure for a rejected or invalid item.
    fn of(pending_svid: &PendingSvid, error: IssueError) -> Self {
        let passing = error.is_temporary();
        Self {
            entry: pending_svid.entry.clone(),
            not_after: pending_svid.not_after,
            error,
            passing,
        }
    }
}

/// Retries sooner for a workload that is waiting without an SVID, since servers do not announce every recovery.
fn shorten_backoff(attempt: &mut FailedIssuance, jitter_seed: u64) {
    if attempt.is_temporary && !attempt.is_renewal {
        let latest = attempt
            .failed_at
            .saturating_add(jittered(RETRY_MAX, jitter_seed));
        attempt.retry_at = attempt.retry_at.min(latest);
    }
}

/// The entries that a plan requests SVIDs for.
#[derive(Default)]
struct DueEntries {
    background: Vec<CachedEntry>,
    rsa: Vec<CachedEntry>,
    others: Vec<CachedEntry>,
}

impl DueEntries {
    fn of(plan: &RotationPlan, state: &AgentState, room: usize) -> Self {
        let mut due = Self::default();
        for action in &plan.actions {
            match action {
                // Busy servers defer these, so they must leave room for missing SVIDs.
                RotationAction::Renew {
                    why: RenewReason::EntryChanged,
                    ..
                } if room <= BATCHES_MAX / 2 => {}
                RotationAction::RenewInBackground { entry, .. } => {
                    due.background.extend(state.entries.get(entry).cloned());
                }
                RotationAction::Issue { entry } | RotationAction::Renew { entry, .. } => {
                    match state.entries.get(entry).cloned() {
                        Some(held) if held.entry.key_type == KeyType::Rsa2048 => due.rsa.push(held),
                        held => due.others.extend(held),
                    }
                }
                RotationAction::Drop { .. } | RotationAction::NotifyStreams => {}
            }
        }
        due
    }
}

fn item(entry: &CachedEntry, key: &KeyWithCsr) -> X509Request {
    X509Request {
        entry_id: entry.entry.id.clone(),
        entry_revision: entry.entry.revision,
        csr: key.csr.clone(),
    }
}

fn cached(
    pending_svid: PendingSvid,
    accepted: VerifiedChain,
    jitter_seed: u64,
    now: Timestamp,
) -> CachedSvid {
    CachedSvid {
        entry_id: pending_svid.entry.entry.id.clone(),
        issued_for: CertificateInputs::from_entry(&pending_svid.entry.entry),
        chain: accepted.chain,
        key: SecretBytes::from(pending_svid.key.pkcs8),
        serial: accepted.serial,
        authority_id: accepted.authority_id,
        anchor_id: accepted.anchor_id,
        validity: accepted.validity,
        received_at: now,
        renew_at: shared_renewal_time(accepted.validity, now, jitter_seed),
        jitter_seed,
    }
}
