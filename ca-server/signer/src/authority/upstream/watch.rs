//! The job that prepares X.509 authorities under an upstream CA, migrates the cluster when the upstream configuration
//! changes, and reports failures.
//!
//! Every server reads its pinned files, because any server may become the leader. A remote upstream signs only
//! when a new authority is due, and normally only by the leader. A follower takes over only if issuance is about to
//! stop or the active key must be replaced. A new authority goes through the normal rotation, so it does not start
//! signing until relying parties can verify it.

use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::BoxFuture;
use mintmark_consensus::RaftRole;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entropy::draw_u64;
use mintmark_identity::svid::x509::CaCertificate;
use mintmark_identity::validity::{DurationText, Validity};
use mintmark_proto::mintmark::state::v1::{Authority, AuthorityKind, PqMode};
use mintmark_queries::rotation::{
    RotationStep, due_steps, import_due_at, newest_x509_authority, pending_x509_authority,
};
use mintmark_runtime::backoff::Backoff;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::job_failures::{JobFailures, ServerJob};
use mintmark_runtime::task::periodic::PeriodicSchedule;
use mintmark_state::{FORMAT_EPOCHS, State};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::history::UpstreamHistory;
use super::{Pinned, UpstreamCause, UpstreamError, UpstreamSetting};
use crate::authority::rotation::{
    AuthorityRotation, FOLLOWER_TAKEOVER_DELAY, RotationError, RotationJob,
};
use crate::credentials::ChangedUpstream;

/// How often the pinned files and the state are read.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How often a newly started server checks whether its state is up to date. Used only during the first check interval.
const START_INTERVAL: Duration = Duration::from_millis(250);
/// How long a follower waits between attempts to contact a remote upstream.
const FOLLOWER_RETRY_DELAY: Duration = Duration::from_mins(5);
/// Warn when the upstream certificate's remaining validity falls below this duration or this fraction of its lifetime,
/// whichever is less.
const EXPIRY_WARNING_TIME: Duration = Duration::from_hours(30 * 24);
const EXPIRY_WARNING_DIVISOR: u32 = 8;

/// This server's view of the upstream's status, used for metrics.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct UpstreamStatus {
    /// The cause of the most recent failure, and the time of the first failure since the last success.
    pub failure: Option<(UpstreamCause, Timestamp)>,
    /// The time at which issuance will stop unless the upstream signs a new authority. `None` if there is no upstream.
    pub expires_at: Option<Timestamp>,
    /// Whether a new certificate from the offline CA is due.
    pub import_due: bool,
}

impl AuthorityRotation {
    /// Keeps the credentials for the upstream CA alive and checks them. Returns only if there is no upstream.
    pub fn keep_upstream_credentials<'a>(
        &'a self,
        changed_upstream: ChangedUpstream<'a>,
    ) -> BoxFuture<'a, ()> {
        match &self.0.upstream {
            UpstreamSetting::Authority(upstream) => {
                (self.0.keyring).keep_upstream_credentials(&**upstream, changed_upstream)
            }
            _ => Box::pin(async {}),
        }
    }

    #[must_use]
    pub fn upstream_status(&self) -> UpstreamStatus {
        *self.0.upstream_status.lock()
    }
}

/// Runs the job until `token` is cancelled.
pub async fn watch_upstream(
    rotation: AuthorityRotation,
    job_failures: JobFailures,
    data_dir: PathBuf,
    token: CancellationToken,
) {
    let waker = rotation.0.upstream_waker.clone();
    let mut schedule = PeriodicSchedule::new(CHECK_INTERVAL, waker, token.clone());
    let mut watch = Watch {
        job: &rotation.0,
        job_failures,
        pinned: None,
        history: UpstreamHistory::load(&*rotation.0.host.disk, &data_dir),
        was_in_effect: false,
        replacement_at_ms: 0,
        retry: None,
        failure: None,
    };
    // Wait for the state to catch up. A check against stale state is of little use, and the next check would be a full
    // interval later.
    let catch_up = tokio::time::timeout(CHECK_INTERVAL, async {
        while !watch.is_current() {
            tokio::time::sleep(START_INTERVAL).await;
        }
    });
    token.run_until_cancelled(catch_up).await;
    while schedule.next().await {
        if token.run_until_cancelled(watch.run()).await == Some(true) {
            rotation.run_now();
        }
    }
}

/// A snapshot of the rotation state, taken once per check.
struct Situation {
    now: Timestamp,
    newest: Option<Authority>,
    active: Option<Authority>,
    /// `Some(cold_start)` if the rotation needs an authority that involves an upstream.
    due: Option<bool>,
    /// Whether the active authority is missing, tainted or in the last sixth of its lifetime.
    is_urgent: bool,
    /// Whether the active key must be replaced because of an operator request, a server removal or a restore.
    needs_new_key: bool,
    /// When the running replacement was requested, or 0.
    replacement_at_ms: i64,
    pq: PqMode,
    /// The expiry time of the last authority that can sign. May be in the past.
    issuance_until: Option<Timestamp>,
}

impl Situation {
    fn read(job: &RotationJob) -> Option<Self> {
        let (now, node_id) = (job.host.clock.now(), job.consensus.node_id());
        let (situation, steps) = job.consensus.read(|state: &State| {
            let active = state.active_authority(AuthorityKind::X509);
            let usable = active.filter(|one| !one.tainted);
            let usable = usable.into_iter().chain(pending_x509_authority(state));
            let until_ms = usable.map(|one| one.not_after_ms).max();
            let replacement = state.running_replacement().filter(|one| !one.paused);
            let situation = Self {
                now,
                newest: newest_x509_authority(state).cloned(),
                active: active.cloned(),
                due: None,
                is_urgent: state.activation_is_forced(AuthorityKind::X509, now),
                needs_new_key: active.is_some_and(|one| {
                    state.may_authority_key_be_exposed(one) || state.should_replace_authority(one)
                }),
                replacement_at_ms: replacement.map_or(0, |one| one.started_at_ms),
                pq: state.settings()?.pq(),
                issuance_until: until_ms.map(Timestamp::from_unix_millis),
            };
            let is_supported = state.format_version() >= FORMAT_EPOCHS;
            is_supported.then(|| (situation, due_steps(state, node_id, now)))
        })?;
        let due = steps.iter().find_map(|step| match step {
            RotationStep::Prepare { cold_start, .. } if job.involves_upstream(step) => {
                Some(*cold_start)
            }
            _ => None,
        });
        Some(Self { due, ..situation })
    }

    fn issuers(&self) -> &[Vec<u8>] {
        self.newest.as_ref().map_or(&[], |one| &one.upstream_chain)
    }

    fn is_imported(&self) -> bool {
        self.newest.as_ref().is_some_and(|one| one.offline)
    }

    fn time_left(&self) -> String {
        match self.issuance_until.filter(|until| *until > self.now) {
            Some(until) => {
                let left = DurationText(Duration::from_secs(until.since(self.now).as_secs()));
                format!("issuance stops in {left}, at {until}")
            }
            None => "no X.509-SVIDs can be issued".to_owned(),
        }
    }
}

/// The attempts to prepare one authority.
struct Retry {
    wanted_since: Instant,
    failed_at: Option<Instant>,
    delay: Duration,
    outage: Backoff,
    /// Backoff after a rejection. Rejections require operator intervention, and the upstream may count them towards a
    /// lockout.
    rejection: Backoff,
    /// Each of these attempts issues a real CA certificate.
    invalid_certificate: Backoff,
}

impl Retry {
    fn new() -> Self {
        let backoff = |from, to| Backoff::new(Duration::from_secs(from), Duration::from_secs(to));
        Self {
            wanted_since: Instant::now(),
            failed_at: None,
            delay: Duration::ZERO,
            outage: backoff(4, 60),
            rejection: backoff(10, 300),
            invalid_certificate: backoff(60, 3_600),
        }
    }

    fn record_failure(&mut self, cause: Option<UpstreamCause>, jitter_seed: u64) {
        let backoff = match cause {
            None | Some(UpstreamCause::Unavailable) => &mut self.outage,
            Some(UpstreamCause::InvalidCertificate) => &mut self.invalid_certificate,
            Some(_) => &mut self.rejection,
        };
        self.delay = backoff.next_delay(jitter_seed);
        self.failed_at = Some(Instant::now());
    }
}

struct Failure {
    error: UpstreamError,
    since: Timestamp,
}

struct Watch<'a> {
    job: &'a RotationJob,
    job_failures: JobFailures,
    /// The pins from the last successful read.
    pinned: Option<Pinned>,
    history: UpstreamHistory,
    /// Whether the active authority has ever matched this configuration. If it no longer matches, another server has a
    /// newer configuration, and this server does not revert the cluster to the old upstream.
    was_in_effect: bool,
    replacement_at_ms: i64,
    retry: Option<Retry>,
    failure: Option<Failure>,
}

impl Watch<'_> {
    /// Returns true if it prepared an authority.
    async fn run(&mut self) -> bool {
        let Some(situation) = Situation::read(self.job) else {
            return false;
        };
        // A rotation that an operator has just requested does not wait for the backoff of earlier failures.
        if situation.replacement_at_ms > self.replacement_at_ms {
            self.retry = None;
            self.job.upstream.allow_retry().await;
        }
        self.replacement_at_ms = situation.replacement_at_ms;
        let prepared = match self.read_pins(&situation) {
            Ok(()) => self.prepare_if_due(&situation).await,
            Err(error) => {
                self.retry = None;
                self.record_failure(error);
                false
            }
        };
        // The upstream may have taken a while.
        if let Some(situation) = Situation::read(self.job) {
            self.report(&situation);
        }
        prepared
    }

    fn read_pins(&mut self, situation: &Situation) -> Result<(), UpstreamError> {
        let pinned = match &self.job.upstream {
            UpstreamSetting::Unset | UpstreamSetting::Disabled => return Ok(()),
            UpstreamSetting::Offline(roots) => roots.read(&*self.job.host.disk)?,
            UpstreamSetting::Authority(upstream) => upstream.pinned()?,
        };
        let usable = pinned.check_can_sign(pinned.signs_hybrid(situation.pq), situation.now);
        if self.pinned.as_ref() != Some(&pinned) {
            (self.pinned, self.retry) = (Some(pinned), None);
        }
        usable
    }

    /// Returns true if this server's configuration could have produced the authority.
    fn matches(&self, authority: &Authority) -> bool {
        let is_offline = matches!(self.job.upstream, UpstreamSetting::Offline(_));
        match &self.pinned {
            Some(pins) => {
                pins.accepts(&authority.upstream_chain) && authority.offline == is_offline
            }
            None => authority.upstream_chain.is_empty(),
        }
    }

    fn differs(&self, situation: &Situation) -> bool {
        let newest = situation.newest.as_ref();
        newest.is_some_and(|newest| !self.matches(newest))
    }

    /// Returns the minimum delay before this server's first attempt and between subsequent attempts, or `None` if the
    /// server should not make an attempt.
    fn attempt_delays(&self, situation: &Situation) -> Option<(Duration, Duration)> {
        let remote_timeout = match &self.job.upstream {
            UpstreamSetting::Unset | UpstreamSetting::Offline(_) => return None,
            UpstreamSetting::Authority(upstream) if !upstream.is_local() => {
                Some(upstream.timeout())
            }
            UpstreamSetting::Authority(_) | UpstreamSetting::Disabled => None,
        };
        let differs = self.differs(situation);
        // Replacing an imported authority deletes its key, so a stale configuration file alone must not trigger a
        // replacement.
        let may_move = !situation.is_imported();
        if self.job.consensus.role() == RaftRole::Leader {
            let is_due = situation.due.is_some() && (may_move || situation.is_urgent);
            let moves = differs && may_move && !self.was_in_effect;
            return (is_due || moves).then_some((Duration::ZERO, Duration::ZERO));
        }
        // The leader may be sealed, misconfigured, or the only server that cannot reach the upstream.
        situation.due.filter(|_| may_move)?;
        match remote_timeout {
            None if !differs => Some((FOLLOWER_TAKEOVER_DELAY, FOLLOWER_TAKEOVER_DELAY)),
            _ if situation.is_urgent => Some((FOLLOWER_TAKEOVER_DELAY, FOLLOWER_RETRY_DELAY)),
            // Wait until the leader's call has finished or timed out, so that the two servers do not both obtain a
            // certificate.
            Some(timeout) if situation.needs_new_key && !differs => {
                let first = timeout.saturating_add(FOLLOWER_TAKEOVER_DELAY);
                Some((first, FOLLOWER_RETRY_DELAY))
            }
            _ => None,
        }
    }

    /// A server that is still catching up may see an authority that the cluster replaced long ago.
    fn is_current(&self) -> bool {
        let age = self.job.consensus.state_age();
        age.is_some_and(|age| age < CHECK_INTERVAL)
    }

    async fn prepare_if_due(&mut self, situation: &Situation) -> bool {
        let job = self.job;
        let is_current = self.is_current();
        let active = situation.active.as_ref();
        let is_in_effect = is_current && active.is_some_and(|active| self.matches(active));
        let config = (&job.upstream, self.pinned.as_ref());
        self.was_in_effect = self.history.update(&*job.host.disk, config, is_in_effect);
        let Some((first_delay, spacing)) = self.attempt_delays(situation) else {
            (self.retry, self.failure) = (None, None);
            return false;
        };
        // A removed or partitioned server would otherwise obtain a new CA certificate on every retry without being able
        // to commit it.
        if !is_current {
            return false;
        }
        let retry = self.retry.get_or_insert_with(Retry::new);
        let is_ready = match retry.failed_at {
            Some(failed_at) => failed_at.elapsed() >= retry.delay.max(spacing),
            None => retry.wanted_since.elapsed() >= first_delay,
        };
        if !is_ready {
            return false;
        }
        let cold_start = situation.due == Some(true);
        let prepared = job.prepare(AuthorityKind::X509, cold_start, job.actor());
        let Err(error) = prepared.await else {
            if self.failure.is_some() {
                tracing::info!("the upstream CA has recovered");
            }
            (self.retry, self.failure) = (None, None);
            return true;
        };
        let jitter_seed = draw_u64(&*job.host.entropy);
        if let RotationError::Upstream { source, .. } = error {
            retry.record_failure(Some(source.cause), jitter_seed);
            self.record_failure(source);
        } else {
            if retry.failed_at.is_none() {
                let error = describe_with_causes(&error);
                tracing::warn!(error, "cannot prepare the next X.509 authority; retrying");
            }
            retry.record_failure(None, jitter_seed);
        }
        false
    }

    fn record_failure(&mut self, error: UpstreamError) {
        let known = self.failure.take();
        // An outage can last for hours, so each cause is logged once.
        if known.as_ref().map(|known| known.error.cause) != Some(error.cause) {
            let (upstream, cause) = (self.name(), error.cause.as_str());
            tracing::warn!(upstream, cause, %error, "the upstream CA cannot sign; retrying");
        }
        let since = known.map_or_else(|| self.job.host.clock.now(), |known| known.since);
        self.failure = Some(Failure { error, since });
    }

    fn name(&self) -> String {
        match &self.job.upstream {
            UpstreamSetting::Unset | UpstreamSetting::Disabled => "none".to_owned(),
            UpstreamSetting::Offline(roots) => format!("offline:{}", roots.0.display()),
            UpstreamSetting::Authority(upstream) => upstream.name(),
        }
    }

    fn report(&self, situation: &Situation) {
        let set = |job, what: Option<String>| match what {
            Some(what) => self.job_failures.record_failure(job, what),
            None => self.job_failures.clear_failure(job),
        };
        let is_offline = matches!(self.job.upstream, UpstreamSetting::Offline(_));
        let failure = self.failure.as_ref().map(|Failure { error, since }| {
            if is_offline {
                return format!("no certificate of the offline CA can be imported: {error}");
            }
            // Reports between servers are truncated, so put the remaining time before the upstream's error message.
            let (cause, left) = (error.cause.as_str(), situation.time_left());
            let (since, name) = (since.floor_to_second(), self.name());
            format!(
                "the upstream CA has failed since {since} ({cause}), and {left}. {name}: {error}"
            )
        });
        let differs = self.failure.is_none() && self.differs(situation);
        let mismatch = (differs && !is_offline).then(|| {
            let (name, left) = (self.name(), situation.time_left());
            let mut what =
                format!("this server's upstream CA ({name}) did not sign the newest authority");
            if situation.due.is_some() {
                what = format!("{what}, and {left}");
            }
            what
        });
        let import = is_offline.then(|| import_reason(situation, differs));
        set(ServerJob::Upstream, failure);
        set(ServerJob::UpstreamMismatch, mismatch);
        set(ServerJob::UpstreamImport, import.flatten());
        set(ServerJob::UpstreamExpiryCheck, self.expiry(situation));

        let has_issuers = !situation.issuers().is_empty();
        let signs_on_request = matches!(self.job.upstream, UpstreamSetting::Authority(_));
        // If the authority is tainted or missing, issuance has already stopped.
        let until = situation.issuance_until.unwrap_or(situation.now);
        let is_late =
            |one: &Authority| !one.offline || one.tainted || import_due_at(one) <= situation.now;
        let outage = self.failure.as_ref().filter(|_| signs_on_request);
        *self.job.upstream_status.lock() = UpstreamStatus {
            failure: outage.map(|failure| (failure.error.cause, failure.since)),
            expires_at: (has_issuers || signs_on_request).then_some(until),
            import_due: is_offline && has_issuers && situation.newest.as_ref().is_some_and(is_late),
        };
    }

    /// Describes an issuer that is about to expire. For a remote CA, the issuers from its most recent chain are
    /// checked.
    fn expiry(&self, situation: &Situation) -> Option<String> {
        let validities: Vec<Validity> = match self.pinned.as_ref()? {
            Pinned::Issuer(chain) => chain.iter().map(CaCertificate::validity).collect(),
            Pinned::Roots(_) => {
                let issuers = situation.issuers().iter();
                let issuers = issuers.filter_map(|der| CaCertificate::parse(der).ok());
                issuers.map(|one| one.validity()).collect()
            }
        };
        let soon = validities.into_iter();
        let soon = soon.filter(|validity| expires_soon(*validity, situation.now));
        let end = soon.map(|validity| validity.not_after).min()?;
        let (name, has_expired) = (self.name(), end <= situation.now);
        let word = if has_expired { "expired" } else { "expires" };
        Some(format!(
            "a certificate of the upstream CA {name} {word} at {end}"
        ))
    }
}

/// Returns the reason why the offline CA must sign a new authority, if any.
fn import_reason(situation: &Situation, differs: bool) -> Option<String> {
    let newest = situation.newest.as_ref()?;
    let reason = if newest.upstream_chain.is_empty() {
        return Some("the cluster uses a self-signed CA until the first import".to_owned());
    } else if differs {
        "the X.509 authority was not imported under a pinned root"
    } else if situation.due.is_none() {
        return None;
    } else if newest.tainted {
        "the imported authority is tainted"
    } else if import_due_at(newest) <= situation.now {
        "the imported authority needs a successor"
    } else {
        "a rotation, a server removal or a restore requires a new X.509 key"
    };
    Some(format!("{reason}; {}", situation.time_left()))
}

/// Returns true if the upstream certificate is close enough to expiry to warn.
#[must_use]
pub fn expires_soon(validity: Validity, now: Timestamp) -> bool {
    let life = validity.not_after.since(validity.not_before);
    validity.not_after.since(now) <= EXPIRY_WARNING_TIME.min(life / EXPIRY_WARNING_DIVISOR)
}
