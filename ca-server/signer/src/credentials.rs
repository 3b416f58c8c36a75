//! Keeps this server's credentials for its upstream CA and key services alive, and reports whether they work.
//!
//! A server may not need them for weeks, until it restarts or becomes the leader. Each credential has its own schedule,
//! so a failing service delays no other renewal. Nothing here signs or unwraps anything.

use std::collections::BTreeMap;
use std::future::pending;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use mintmark_key_services::{CredentialLifetime, ErrorKind, KeyService, RetrySchedule};
use mintmark_proto::mintmark::cluster::v1::CredentialHealth;
use mintmark_runtime::renewal_timer::sleep_until_renewal;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout};

use crate::authority::upstream::{
    UpstreamAuthority, UpstreamCause, UpstreamError, UpstreamSetting, with_timeout,
};
use crate::vault::kek::KekServices;
use crate::vault::keyring::Keyring;

const CHECK_INTERVAL: Duration = Duration::from_hours(1);
/// A token's TTL approaches zero at its maximum TTL.
const RENEWAL_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// How long `doctor` waits for results. Slightly longer than the timeout of a key service.
const REQUEST_WAIT_MAX: Duration = Duration::from_secs(11);
/// The upstream's name in reports. Key services have names that are not empty.
const UPSTREAM: &str = "";

/// Returns the upstream that the next start would use, if it differs from the current one.
pub type ChangedUpstream<'a> = &'a (dyn Fn() -> Result<Option<UpstreamSetting>, String> + Sync);

/// The requests for checks, and their results.
#[derive(Debug, Default)]
pub struct CredentialChecks {
    requests: watch::Sender<u64>,
    /// The latest result for each name, and the number of requests that preceded it.
    results: Mutex<BTreeMap<String, (u64, Option<CredentialHealth>)>>,
    recorded: Notify,
}

impl CredentialChecks {
    /// Checks every credential, and waits for the results. Only one task may call this.
    pub async fn run_now(&self) {
        self.requests
            .send_modify(|count| *count = count.saturating_add(1));
        let request = *self.requests.borrow();
        let is_running = || {
            self.results
                .lock()
                .values()
                .any(|(seen, _)| *seen < request)
        };
        let finished = async {
            while is_running() {
                self.recorded.notified().await;
            }
        };
        // After a timeout, the report shows the previous result and its time.
        let _ = timeout(REQUEST_WAIT_MAX, finished).await;
    }
}

#[derive(Clone, Copy)]
enum Subject<'a> {
    Kek(&'a dyn KeyService),
    Upstream(&'a dyn UpstreamAuthority, ChangedUpstream<'a>),
}

impl Subject<'_> {
    async fn keep_alive(self) -> Result<CredentialLifetime, UpstreamError> {
        match self {
            Self::Kek(service) => Ok(service.keep_alive().await?),
            Self::Upstream(upstream, _) => with_timeout(upstream, upstream.keep_alive()).await,
        }
    }

    /// Checks the access to an upstream's key. The copies of the KEK have their own check.
    async fn check_access(self) -> Result<(), UpstreamError> {
        match self {
            Self::Kek(_) => Ok(()),
            Self::Upstream(upstream, _) => with_timeout(upstream, upstream.check()).await,
        }
    }

    /// Checks an `upstream` table that was edited after the server started.
    async fn check_next_start(self) -> Result<(), String> {
        let Self::Upstream(_, changed_upstream) = self else {
            return Ok(());
        };
        match changed_upstream()? {
            Some(UpstreamSetting::Authority(next)) => {
                let checked = with_timeout(&*next, next.check()).await;
                checked.map_err(|error| format!("with the edited `upstream` table: {error}"))
            }
            Some(UpstreamSetting::Unset) => Err(
                "the configuration no longer has an `upstream` table; restore it, or set `upstream.none`".to_owned(),
            ),
            _ => Ok(()),
        }
    }
}

impl Keyring {
    /// Never returns. Replaces the results of the previous call.
    pub(crate) async fn keep_kek_credentials(&self, services: KekServices) {
        self.vault
            .credentials
            .results
            .lock()
            .retain(|name, _| name == UPSTREAM);
        self.publish_credentials();
        let mut loops = Vec::new();
        for (name, service) in &services {
            loops.push(self.keep_credentials(name, Subject::Kek(&**service)));
        }
        join_all(loops).await;
        pending().await
    }

    /// Never returns.
    pub(crate) fn keep_upstream_credentials<'a>(
        &'a self,
        upstream: &'a dyn UpstreamAuthority,
        changed_upstream: ChangedUpstream<'a>,
    ) -> BoxFuture<'a, ()> {
        self.keep_credentials(UPSTREAM, Subject::Upstream(upstream, changed_upstream))
    }

    fn keep_credentials<'a>(&'a self, name: &'a str, subject: Subject<'a>) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let checks = &self.vault.credentials;
            checks.results.lock().insert(name.to_owned(), (0, None));
            let mut requests = checks.requests.subscribe();
            let (mut retries, mut lifetime) =
                (RetrySchedule::default(), CredentialLifetime::default());
            let (mut served, mut access_due, mut next_start) = (0, Instant::now(), Ok(()));
            loop {
                let request = *requests.borrow_and_update();
                let mut result = subject.keep_alive().await.map(|found| lifetime = found);
                // Only on request, because the operator may still be editing the file.
                if request > served {
                    next_start = subject.check_next_start().await;
                    (served, access_due) = (request, Instant::now());
                }
                if result.is_ok() && access_due <= Instant::now() {
                    result = subject.check_access().await;
                    if result.is_ok() {
                        access_due = Instant::now() + CHECK_INTERVAL;
                    }
                }
                let entropy = &*self.host.entropy;
                let delay = match result.as_ref().map_err(|error| error.cause) {
                    Ok(()) => {
                        retries.reset();
                        access_due.saturating_duration_since(Instant::now())
                    }
                    Err(UpstreamCause::Unavailable) => {
                        retries.next_delay(ErrorKind::Unavailable, entropy)
                    }
                    Err(_) => retries.next_delay(ErrorKind::WrongCredentials, entropy),
                };
                // A backoff must not outlast a token that is still valid.
                let renew_in = lifetime.renew_in.take().unwrap_or(delay);
                let error = result.err().map(|error| error.problem);
                let error = error.or_else(|| next_start.clone().err());
                self.record_credentials(name, served, &lifetime, error.unwrap_or_default());
                let delay = delay.min(renew_in).max(RENEWAL_INTERVAL_MIN);
                tokio::select! {
                    biased;
                    _ = requests.changed() => {}
                    () = sleep_until_renewal(&*self.host.clock, delay) => {}
                }
            }
        })
    }

    fn record_credentials(
        &self,
        name: &str,
        request: u64,
        lifetime: &CredentialLifetime,
        error: String,
    ) {
        let (checks, now) = (&self.vault.credentials, self.host.clock.now());
        let expiry = lifetime.expiry.as_ref();
        let health = CredentialHealth {
            kek_service: name.to_owned(),
            checked_at_ms: now.unix_millis(),
            error,
            expiry: expiry
                .map(|one| one.description.clone())
                .unwrap_or_default(),
            expires_soon: expiry.is_some_and(|one| one.warn_from <= now),
        };
        let result = (request, Some(health.clone()));
        let before = checks.results.lock().insert(name.to_owned(), result);
        let before = before.and_then(|(_, health)| health).unwrap_or_default();
        let service = if name == UPSTREAM { "upstream" } else { name };
        if before.error.is_empty() && !health.error.is_empty() {
            tracing::warn!(
                service,
                error = health.error,
                "the credential check failed; retrying"
            );
        }
        self.publish_credentials();
        checks.recorded.notify_one();
    }

    fn publish_credentials(&self) {
        let results = self.vault.credentials.results.lock();
        let all = results.values().filter_map(|(_, health)| health.clone());
        self.consensus
            .member_health()
            .set_credentials(all.collect());
    }
}
