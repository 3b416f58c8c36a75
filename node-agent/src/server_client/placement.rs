//! Switches the agent to the nearest healthy server, and closes connections that are no longer needed.
//!
//! Servers are only probed after the update stream opens or the server list changes, and while a better server is
//! unavailable. An agent that is already connected to the best server sends no probes.

use std::time::Duration;

use mintmark_identity::entropy::draw_u64;
use mintmark_runtime::{backoff::Backoff, network::Address, sleep::sleep_until_or_forever};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::{Status, transport::Channel};
use tonic_health::pb::{
    HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient,
};

use super::{KnownServers, ServerClient, is_server_failure, ranking::NEAR_MARGIN};

/// The first survey is delayed by 50 to 100% of this value, so that it does not add handshakes during a mass enrolment
/// or reconnection.
const SURVEY_DELAY_FIRST: Duration = Duration::from_secs(30);
/// Maximum time before an agent switches back to a recovered server.
pub(super) const SURVEY_DELAY_MAX: Duration = Duration::from_secs(120);
/// Maximum number of times to probe a server that has never responded, since its address may be unreachable from this
/// node.
const SURVEYS_OF_UNREACHED_MAX: u32 = 4;
/// Maximum number of surveys that are skipped because the server seems busy, since the cause may be the link's jitter.
const SKIPPED_SURVEYS_MAX: u32 = 4;
/// Probe timeout. It allows for a handshake and all samples, including one retransmission at a 300 ms round-trip time.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of samples per probe. The fastest is used, since the first may include the handshake.
const PROBE_SAMPLES: usize = 4;

/// Returns whether the server is ready, or an error if the request did not reach it.
pub(super) async fn check_health(channel: Channel) -> Result<bool, Status> {
    let request = HealthCheckRequest::default();
    match HealthClient::new(channel).check(request).await {
        Ok(response) => Ok(response.into_inner().status() == ServingStatus::Serving),
        Err(status) if is_server_failure(&status) => Err(status),
        // A proxy may not route health checks.
        Err(status) => Ok(status.code() == tonic::Code::Unimplemented),
    }
}

/// The result of a survey.
#[derive(PartialEq, Eq)]
enum Placement {
    Best,
    /// The current server is the best of those measured, but some servers have never responded.
    BestKnown,
    /// A better server exists, but it is unavailable or the stream has not switched to it yet.
    Displaced,
}

impl KnownServers {
    fn by_affinity(&self) -> Vec<Address> {
        self.ranking
            .by_affinity(self.order.all(), self.order.learned())
    }

    fn by_distance(&self, current: &Address) -> Vec<Address> {
        self.ranking.by_distance(&self.by_affinity(), current)
    }

    fn is_worth_probing(&self, server: &Address, current: &Address) -> bool {
        let ranked = self.by_distance(current);
        let mut better = ranked.iter().take_while(|one| *one != current);
        self.ranking.needs_measurement(server) || better.any(|one| one == server)
    }

    /// Sorts the fallback servers so that nearby servers come first and `failed` servers come last. The preferred
    /// server is unchanged.
    fn sort_fallbacks(&mut self, ranked: &[Address], failed: &[Address]) {
        let first = self.order.all().first().cloned();
        for server in ranked.iter().rev() {
            self.order.prefer(server);
        }
        for server in failed {
            self.order.deprioritize(server);
        }
        if let Some(first) = first {
            self.order.prefer(&first);
        }
    }
}

impl ServerClient {
    /// Runs until the token is cancelled.
    pub async fn run(self, stop: CancellationToken) {
        let both = async { tokio::join!(self.stay_near(), self.close_idle_connections()) };
        stop.run_until_cancelled(Box::pin(both)).await;
    }

    async fn close_idle_connections(&self) {
        loop {
            let next = self.with(|known| {
                let main = known.stream_server.as_ref().or(known.order.all().first());
                known.connections.close_idle(main)
            });
            tokio::select! {
                biased;
                () = self.connections_changed.wait() => {}
                () = sleep_until_or_forever(next) => {}
            }
        }
    }

    async fn stay_near(&self) {
        loop {
            self.placement_changed.wait().await;
            let mut backoff = Backoff::new(SURVEY_DELAY_FIRST, SURVEY_DELAY_MAX);
            let mut skipped = 0;
            loop {
                tokio::time::sleep(backoff.next_delay(draw_u64(self.entropy.as_ref()))).await;
                let Some(current) = self.with(|known| known.stream_server.clone()) else {
                    break;
                };
                if skipped < SKIPPED_SURVEYS_MAX && !self.measure_unless_busy(&current).await {
                    skipped += 1;
                    continue;
                }
                let has_given_up =
                    backoff.consecutive_failures() >= SURVEYS_OF_UNREACHED_MAX + skipped;
                match self.survey(&current).await {
                    Placement::Best => break,
                    Placement::BestKnown if has_given_up => break,
                    Placement::BestKnown | Placement::Displaced => {}
                }
            }
        }
    }

    /// Measures the current server if a survey would need that. Returns false if its response times vary, which indicates
    /// queueing and not distance. A survey would then add handshakes to the load, and move the agent at random.
    async fn measure_unless_busy(&self, current: &Address) -> bool {
        let is_needed = |known: &mut KnownServers| {
            known.order.all().len() > 1 && known.ranking.needs_measurement(current)
        };
        if !self.with(is_needed) {
            return true;
        }
        // If the server has failed, calls and the stream leave it without a survey.
        let Some((fastest, slowest)) = self.probe(current).await else {
            return false;
        };
        let is_steady = fastest <= NEAR_MARGIN || slowest <= fastest + NEAR_MARGIN;
        if is_steady {
            self.with(|known| known.ranking.record(current, fastest));
        }
        is_steady
    }

    /// Probes the servers that might be better than `current`, and requests a switch to the best healthy server.
    async fn survey(&self, current: &Address) -> Placement {
        let servers = self.with(|known| {
            known.ranking.forget_all_but(known.order.all());
            known.by_affinity()
        });
        if servers == std::slice::from_ref(current) {
            return Placement::Best;
        }
        let (mut healthy, mut failed) = (Vec::new(), Vec::new());
        for server in &servers {
            if self.with(|known| known.is_worth_probing(server, current)) {
                match self.probe(server).await {
                    Some((round_trip, _)) => {
                        self.with(|known| known.ranking.record(server, round_trip));
                        healthy.push(server.clone());
                    }
                    None => failed.push(server.clone()),
                }
            }
            // None of the remaining servers can be significantly closer than this one, so a single probe is enough on a
            // LAN.
            let is_usable = server == current || healthy.contains(server);
            if is_usable && self.round_trip(server).is_some_and(|at| at <= NEAR_MARGIN) {
                break;
            }
        }
        let ranked = self.with(|known| known.by_distance(current));
        self.with(|known| known.sort_fallbacks(&ranked, &failed));
        let better = ranked.iter().take_while(|one| *one != current);
        let better: Vec<_> = better
            .filter(|one| self.round_trip(one).is_some())
            .collect();
        match better.iter().find(|one| healthy.contains(one)) {
            Some(best) => self.request_move(best),
            None if failed.contains(current) => {}
            // Calls may have failed over while the stream stayed on its server.
            None => self.prefer(current),
        }
        if !better.is_empty() {
            Placement::Displaced
        } else if failed.iter().any(|one| self.round_trip(one).is_none()) {
            Placement::BestKnown
        } else {
            Placement::Best
        }
    }

    /// Measures the shortest and the longest round trip to a healthy server. TCP connect time is not used, because behind
    /// a proxy it would only measure the latency to the proxy.
    async fn probe(&self, server: &Address) -> Option<(Duration, Duration)> {
        let channel = self.channel(server);
        let sampling = async {
            let (mut fastest, mut slowest) = (Duration::MAX, Duration::ZERO);
            for _ in 0..PROBE_SAMPLES {
                let started = Instant::now();
                let is_ready = check_health(channel.clone()).await.ok()?;
                let took = is_ready.then(|| started.elapsed())?;
                (fastest, slowest) = (fastest.min(took), slowest.max(took));
                if fastest <= NEAR_MARGIN {
                    break;
                }
            }
            Some((fastest, slowest))
        };
        tokio::time::timeout(PROBE_TIMEOUT, sampling).await.ok()?
    }
}
