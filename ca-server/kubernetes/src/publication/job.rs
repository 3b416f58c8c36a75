//! Publishes the trust bundle when it changes.
//!
//! Each publisher runs in its own task and retries indefinitely, so it never blocks other work. A server without a
//! quorum does not publish, so that a stale bundle cannot overwrite a newer one.

use std::sync::Arc;
use std::time::Duration;

use mintmark_consensus::Consensus;
use mintmark_identity::bundle::Bundle;
use mintmark_identity::entropy::{Entropy, draw_u64};
use mintmark_runtime::backoff::Backoff;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::host::Host;
use mintmark_runtime::task::Tasks;
use mintmark_runtime::task::periodic::{LoopWaker, PeriodicSchedule};
use mintmark_state::State;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::config_map::ConfigMapPublisher;
use super::{BundlePublication, BundlePublisher, PublicationMetrics, PublishError};

/// How often the bundle is checked for changes.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often an unchanged bundle is republished, in case it was modified or deleted.
const REPUBLISH_INTERVAL: Duration = Duration::from_secs(60);
/// Initial and maximum backoff after a failure.
const PAUSE: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// Starts a task for each destination.
pub fn start_publication(
    publication: &BundlePublication,
    host: &Host,
    consensus: &Consensus,
    metrics: &PublicationMetrics,
    tasks: &Tasks,
) {
    if let Some(config_map) = publication.config_map.clone() {
        let publisher = Arc::new(ConfigMapPublisher::new(host.clone(), config_map));
        let token = tasks.cancellation_token();
        spawn(host, consensus, metrics, publisher, token, tasks);
    }
}

pub(crate) fn spawn(
    host: &Host,
    consensus: &Consensus,
    metrics: &PublicationMetrics,
    publisher: Arc<dyn BundlePublisher>,
    token: CancellationToken,
    tasks: &Tasks,
) {
    let host = host.clone();
    let consensus = consensus.clone();
    let metrics = metrics.clone();
    tasks.spawn_supervised("trust bundle in a ConfigMap", move || {
        run(host, consensus, metrics, publisher, token)
    });
}

/// Publishes the bundle until shutdown.
pub(crate) async fn run(
    host: Host,
    consensus: Consensus,
    metrics: PublicationMetrics,
    publisher: Arc<dyn BundlePublisher>,
    token: CancellationToken,
) {
    let mut schedule = PeriodicSchedule::new(CHECK_INTERVAL, LoopWaker::new(), token.clone());
    let mut progress = PublicationProgress::default();
    while schedule.next().await {
        let present = consensus.read(State::trust_bundle);
        if !progress.is_due(present.as_ref(), Instant::now()) {
            continue;
        }
        // A server that has just started or lost quorum may have a stale bundle.
        if consensus.read_index().await.is_err() {
            continue;
        }
        let Some(bundle) = consensus.read(State::trust_bundle) else {
            continue;
        };
        let publishing = publisher.publish(&bundle);
        let Some(outcome) = token.run_until_cancelled(publishing).await else {
            return;
        };
        match outcome {
            Ok(()) => {
                let now = host.clock.now();
                metrics.record_success(publisher.name(), now);
                progress.succeeded(bundle, Instant::now());
            }
            Err(error) => {
                metrics.record_failure(publisher.name());
                let entropy = host.entropy.as_ref();
                progress.record_failure(&error, Instant::now(), entropy);
            }
        }
    }
}

/// The last successful publication, and the retry state since.
#[derive(Debug)]
struct PublicationProgress {
    last: Option<(Arc<Bundle>, Instant)>,
    backoff: Backoff,
    not_before: Option<Instant>,
    /// The last error that was logged.
    told: String,
}

impl Default for PublicationProgress {
    fn default() -> Self {
        Self {
            last: None,
            backoff: Backoff::new(PAUSE, PAUSE_MAX),
            not_before: None,
            told: String::new(),
        }
    }
}

impl PublicationProgress {
    /// Returns true if the bundle should be published now. An empty bundle is never published, because it would
    /// invalidate every SVID in the trust domain.
    fn is_due(&self, present: Option<&Arc<Bundle>>, now: Instant) -> bool {
        let Some(present) = present.filter(|bundle| !bundle.is_empty()) else {
            return false;
        };
        let is_done = |(last, at): &(Arc<Bundle>, Instant)| {
            last == present && now.saturating_duration_since(*at) < REPUBLISH_INTERVAL
        };
        self.not_before.is_none_or(|then| then <= now) && !self.last.as_ref().is_some_and(is_done)
    }

    fn succeeded(&mut self, bundle: Arc<Bundle>, now: Instant) {
        if !self.told.is_empty() {
            tracing::info!("trust bundle publication has recovered");
        }
        *self = Self {
            last: Some((bundle, now)),
            ..Self::default()
        };
    }

    fn record_failure(&mut self, error: &PublishError, now: Instant, entropy: &dyn Entropy) {
        let pause = self.backoff.next_delay(draw_u64(entropy));
        self.not_before = now.checked_add(pause);
        let reason = describe_with_causes(error);
        // Log each reason once, not every few seconds.
        if reason != self.told {
            tracing::warn!(
                reason,
                "failed to publish the trust bundle; retrying, other operations are unaffected"
            );
            self.told = reason;
        }
    }
}

#[cfg(test)]
mod tests;
