//! Periodically refreshes the bundles of federated trust domains, using `fetch` and `state::federation`.
//!
//! The leader polls each endpoint at the interval given by the bundle's refresh hint, and does not poll more often
//! after a failure. An older bundle never replaces a newer one, and an operator's concurrent change takes precedence
//! over a fetched bundle.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use mintmark_consensus::{Consensus, RaftRole};
use mintmark_identity::bundle::{Bundle, BundleSet};
use mintmark_identity::clock::Clock;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entropy::draw_u64;
use mintmark_identity::federation::{BundleEndpoint, BundleFreshness, next_fetch_delay};
use mintmark_identity::statement::TrustDomainKeyPin;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::code;
use mintmark_proto::mintmark::raft::v1::{Actor, RecordBundleFetch, Refusal, command};
use mintmark_runtime::backoff::random_fraction;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::renewal_timer::RenewalTimer;
use mintmark_runtime::task::periodic::{LoopWaker, PeriodicSchedule};
use mintmark_state::{
    FORMAT_GUARDS, FORMAT_PARTNER_PINS, FORMAT_POST_QUANTUM, State, limit_skipped_keys,
};
use thiserror::Error;
use tokio_util::sync::CancellationToken;

use super::fetch::{BundleFetcher, FetchError, FetchedBundle};

/// How often to check whether a fetch is due.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of concurrent fetches.
const CONCURRENT_MAX: usize = 8;
/// A new leader spreads its first fetches over this interval.
const FIRST_FETCH_JITTER_MAX: Duration = Duration::from_secs(3);
/// How often a successful fetch is recorded if the bundle is unchanged.
const RECORD_PERIOD: Duration = Duration::from_secs(60);

/// An error refreshing a bundle. The CLI of release 0.5 matches the words listed in `legacy_messages`, so keep them.
#[derive(Debug, Error)]
pub enum RefreshError {
    /// The trust domain has no bundle endpoint.
    #[error("no bundle endpoint of {0} is known")]
    NoEndpoint(TrustDomain),
    /// The fetch failed.
    #[error("{code}: the bundle could not be fetched", code = .0.code())]
    Fetch(#[from] FetchError),
    /// The fetched bundle is older than the stored one.
    #[error(
        "{code}: the endpoint serves an older bundle: sequence number {fetched_sequence} after {stored_sequence}. \
         If {trust_domain} rebuilt its cluster, run `mintmark federation create` with a new invitation",
        code = code::PARTNER_UNTRUSTED
    )]
    SequenceRollback {
        trust_domain: TrustDomain,
        stored_sequence: u64,
        fetched_sequence: u64,
    },
    /// The bundle could not be stored.
    #[error("{code}: the bundle was fetched, and not accepted: {0}", code = code::PARTNER_FETCH_FAILED)]
    NotRecorded(String),
}

/// The inputs of one fetch, copied out of the state.
#[derive(Debug, Clone)]
struct FetchTarget {
    trust_domain: TrustDomain,
    endpoint: BundleEndpoint,
    revision: u64,
    known: Option<Arc<Bundle>>,
    endpoint_trust_bundle: Option<Arc<Bundle>>,
    fetched_at: Timestamp,
    problem: String,
    /// The recorded skipped keys, or `None` if the cluster's format cannot record them.
    skipped_keys: Option<Vec<String>>,
    can_store_ml_dsa: bool,
    pin: Option<TrustDomainKeyPin>,
    can_store_pin: bool,
}

impl FetchTarget {
    fn from_state(state: &State, trust_domain: &TrustDomain) -> Option<Self> {
        let known = state.federated_domain(trust_domain)?;
        let endpoint_trust_bundle = known.endpoint_domain().and_then(|domain| {
            if state.trust_domain() == Some(domain) {
                state.trust_bundle()
            } else {
                state.federated_domain(domain)?.stored_bundle().cloned()
            }
        });
        let record = known.record();
        Some(Self {
            trust_domain: trust_domain.clone(),
            endpoint: known.endpoint()?.clone(),
            revision: state.federation_revision(known),
            known: known.stored_bundle().cloned(),
            endpoint_trust_bundle,
            fetched_at: Timestamp::from_unix_millis(record.fetched_at_ms),
            problem: record.problem.clone(),
            skipped_keys: (state.format_version() >= FORMAT_GUARDS)
                .then(|| record.skipped_keys.clone()),
            can_store_ml_dsa: state.format_version() >= FORMAT_POST_QUANTUM,
            pin: known.pin(),
            can_store_pin: state.format_version() >= FORMAT_PARTNER_PINS
                && known.is_self_authenticating(),
        })
    }

    /// Returns the pin to record, if it has changed. A pin that the endpoint no longer announces is removed.
    fn pin_change(&self, fetched: &FetchedBundle) -> Option<Vec<u8>> {
        (self.can_store_pin && fetched.pin != self.pin)
            .then(|| fetched.pin.map(Vec::from).unwrap_or_default())
    }
}

/// Fetches foreign bundles and stores them in the replicated state.
#[derive(Debug, Clone)]
pub struct BundleRefresher {
    pub consensus: Consensus,
    pub fetcher: BundleFetcher,
}

impl BundleRefresher {
    /// Fetches the bundle of a trust domain immediately.
    ///
    /// # Errors
    /// See [`RefreshError`]. The cluster records the error until a fetch succeeds.
    pub fn refresh<'a>(
        &'a self,
        trust_domain: &'a TrustDomain,
    ) -> BoxFuture<'a, Result<(), RefreshError>> {
        Box::pin(async move {
            let target = |state: &State| FetchTarget::from_state(state, trust_domain);
            let target = self.consensus.read(target);
            let target = target.ok_or_else(|| RefreshError::NoEndpoint(trust_domain.clone()))?;
            let (fetcher, endpoint) = (&self.fetcher, &target.endpoint);
            let fetching = match target.known.as_ref().zip(target.pin) {
                Some((stored, pin)) => fetcher.fetch_with_pin(endpoint, stored, pin),
                None => fetcher.fetch(trust_domain, endpoint, target.endpoint_trust_bundle.clone()),
            };
            let outcome = match fetching.await {
                Ok(fetched) => self.take(&target, &fetched).await,
                Err(error) => Err(error.into()),
            };
            if let Err(error) = &outcome {
                self.record_problem(&target, error).await;
            }
            outcome
        })
    }

    async fn take(
        &self,
        target: &FetchTarget,
        fetched: &FetchedBundle,
    ) -> Result<(), RefreshError> {
        let trust_domain = &target.trust_domain;
        let known = target.known.as_deref();
        let stored_sequence = known.and_then(|known| known.sequence);
        // A bundle without a sequence number inherits the highest number seen so far. Otherwise any older bundle could
        // replace it.
        let bundle = &Bundle {
            sequence: fetched.bundle.sequence.or(stored_sequence),
            // During an upgrade, the classical roots must keep rotating.
            post_quantum: if target.can_store_ml_dsa {
                fetched.bundle.post_quantum.clone()
            } else {
                Vec::new()
            },
            ..fetched.bundle.clone()
        };
        let recorded_keys = target.skipped_keys.as_ref();
        let skips_other_keys = recorded_keys.is_some_and(|keys| *keys != fetched.skipped_keys);
        let pin = target.pin_change(fetched);
        let document = match BundleFreshness::compare(known, bundle) {
            BundleFreshness::Same => {
                let age = self.fetcher.host.clock.now().since(target.fetched_at);
                if target.problem.is_empty()
                    && !skips_other_keys
                    && pin.is_none()
                    && age < RECORD_PERIOD
                {
                    return Ok(());
                }
                Vec::new()
            }
            BundleFreshness::Older => {
                return Err(RefreshError::SequenceRollback {
                    trust_domain: trust_domain.clone(),
                    stored_sequence: stored_sequence.unwrap_or_default(),
                    fetched_sequence: bundle.sequence.unwrap_or_default(),
                });
            }
            freshness => {
                if freshness == BundleFreshness::ChangedWithSameSequence {
                    tracing::warn!(%trust_domain, "the bundle changed without a new sequence number");
                }
                self.warn_about(bundle);
                bundle.to_document()
            }
        };
        let is_new = !document.is_empty();
        if is_new || skips_other_keys {
            warn_about_dropped_keys(bundle, &fetched.skipped_keys);
        }
        let recorded = self
            .record(RecordBundleFetch {
                trust_domain: trust_domain.to_string(),
                revision: target.revision,
                bundle: document,
                pin,
                redirects: fetched.redirects.iter().map(ToString::to_string).collect(),
                skipped_keys: recorded_keys.map_or_else(Vec::new, |_| fetched.skipped_keys.clone()),
                ..RecordBundleFetch::default()
            })
            .await;
        recorded.map_err(RefreshError::NotRecorded)?;
        if is_new {
            tracing::info!(%trust_domain, sequence = bundle.sequence, "fetched a new federated bundle");
        }
        Ok(())
    }

    /// Warns about a bundle that is valid but suspicious.
    fn warn_about(&self, bundle: &Bundle) {
        let trust_domain = &bundle.trust_domain;
        if bundle.is_empty() {
            tracing::warn!(%trust_domain, "the federated bundle has no authorities left, so none of its SVIDs are valid");
        }
        let others: BundleSet = self.consensus.read(|state| {
            let others = state
                .federated_domains()
                .filter_map(|one| one.bundle().cloned());
            others.chain(state.trust_bundle()).collect()
        });
        if let Some(other) = others.domain_sharing_authority_with(bundle) {
            tracing::warn!(%trust_domain, %other, "two trust domains share an authority, so each can issue the other's identities");
        }
    }

    async fn record_problem(&self, target: &FetchTarget, error: &RefreshError) {
        let problem = describe_with_causes(error);
        let is_pin_revoked = matches!(error, RefreshError::Fetch(FetchError::PinRevoked(_)));
        if problem == target.problem && !is_pin_revoked {
            return;
        }
        let trust_domain = &target.trust_domain;
        tracing::warn!(
            %trust_domain, problem,
            "failed to refresh a federated bundle; keeping the previous bundle and retrying"
        );
        let failed = RecordBundleFetch {
            trust_domain: trust_domain.to_string(),
            revision: target.revision,
            problem,
            pin: is_pin_revoked.then(Vec::new),
            ..RecordBundleFetch::default()
        };
        if let Err(error) = self.record(failed).await {
            tracing::debug!(%trust_domain, error, "failed to record the refresh error");
        }
    }

    async fn record(&self, body: RecordBundleFetch) -> Result<(), String> {
        let actor = Actor::server(self.consensus.node_id());
        let body = command::Body::RecordBundleFetch(body);
        match self.consensus.propose(body, actor, None).await {
            Ok(proposed) => match proposed.result.refusal() {
                // `Stale` means that an operator changed the relationship, or another server recorded a fetch first.
                Refusal::Unspecified | Refusal::Stale => Ok(()),
                _ => Err(proposed.result.detail),
            },
            Err(error) => Err(describe_with_causes(&error)),
        }
    }

    /// Polls each endpoint on schedule while this server is the leader.
    pub async fn run(self, cancellation: CancellationToken) {
        let mut schedule =
            PeriodicSchedule::new(CHECK_INTERVAL, LoopWaker::new(), cancellation.clone());
        let mut plans = BTreeMap::<TrustDomain, FetchPlan>::new();
        while schedule.next().await {
            if self.consensus.role() != RaftRole::Leader {
                plans.clear();
                continue;
            }
            let due = self.due(&mut plans);
            let fetches = due.into_iter().map(async |trust_domain| {
                let refreshed = self.refresh(&trust_domain).await;
                (trust_domain, refreshed.is_ok())
            });
            let fetches: Vec<_> = fetches.collect();
            let fetches = futures_util::stream::iter(fetches).buffer_unordered(CONCURRENT_MAX);
            let Some(outcomes) = cancellation
                .run_until_cancelled(fetches.collect::<Vec<_>>())
                .await
            else {
                return;
            };
            for (trust_domain, is_refreshed) in outcomes {
                let known = self
                    .consensus
                    .read(|state| state.federated_bundle(&trust_domain).cloned());
                if let Some(plan) = plans.get_mut(&trust_domain) {
                    let draw = draw_u64(&*self.fetcher.host.entropy);
                    plan.record_fetch(
                        &*self.fetcher.host.clock,
                        known.as_deref(),
                        is_refreshed,
                        draw,
                    );
                }
            }
        }
    }

    /// Returns the trust domains that are due for a fetch.
    fn due(&self, plans: &mut BTreeMap<TrustDomain, FetchPlan>) -> Vec<TrustDomain> {
        let known: BTreeMap<TrustDomain, u64> = self.consensus.read(|state| {
            let known = state
                .federated_domains()
                .filter(|one| one.endpoint().is_some());
            let known =
                known.map(|one| (one.trust_domain().clone(), state.federation_revision(one)));
            known.collect()
        });
        plans.retain(|domain, plan| known.get(domain) == Some(&plan.revision));
        let clock = &*self.fetcher.host.clock;
        for (domain, revision) in known {
            plans.entry(domain).or_insert_with(|| {
                let draw = draw_u64(&*self.fetcher.host.entropy);
                FetchPlan {
                    revision,
                    failures: 0,
                    next: RenewalTimer::start(clock, random_fraction(FIRST_FETCH_JITTER_MAX, draw)),
                }
            });
        }
        let due = plans
            .iter()
            .filter(|(_, plan)| plan.next.remaining(clock).is_none());
        due.map(|(domain, _)| domain.clone()).collect()
    }
}

/// Logs the keys in a partner's bundle that will not be delivered to workloads.
pub fn warn_about_dropped_keys(bundle: &Bundle, skipped_keys: &[String]) {
    let unportable = bundle.clone().remove_unportable_keys();
    let unportable: Vec<_> = unportable.iter().map(ToString::to_string).collect();
    for key in skipped_keys.iter().chain(&limit_skipped_keys(&unportable)) {
        let trust_domain = &bundle.trust_domain;
        tracing::warn!(%trust_domain, key, "a key in a federated bundle is not served to workloads");
    }
}

/// The polling schedule of one endpoint.
#[derive(Debug)]
struct FetchPlan {
    /// The revision of the relationship when this plan was created.
    revision: u64,
    failures: u32,
    next: RenewalTimer,
}

impl FetchPlan {
    fn record_fetch(
        &mut self,
        clock: &dyn Clock,
        known: Option<&Bundle>,
        is_refreshed: bool,
        draw: u64,
    ) {
        self.failures = if is_refreshed {
            0
        } else {
            self.failures.saturating_add(1)
        };
        let delay = next_fetch_delay(known, self.failures, draw);
        self.next = RenewalTimer::start(clock, delay);
    }
}

#[cfg(test)]
mod tests;
