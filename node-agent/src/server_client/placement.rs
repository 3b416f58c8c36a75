//! Moves the agent to the nearest healthy server, and closes the connections that it no longer needs.
//!
//! Servers are probed only after the update stream opened or the list of servers changed, and while
//! a better server is unavailable. An agent that is in the right place sends nothing.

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

/// The first survey waits between half of this and all of it, so that it does not add handshakes to
/// a mass enrolment or reconnection.
const SURVEY_DELAY_FIRST: Duration = Duration::from_secs(30);
/// An agent returns to a recovered server within this time.
pub(super) const SURVEY_DELAY_MAX: Duration = Duration::from_secs(120);
/// How often a server is probed that has never responded. Its address may be unreachable from here.
const SURVEYS_OF_UNREACHED_MAX: u32 = 4;
/// Time for a handshake and all samples, including a retransmission at 300 ms round trip.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// The fastest sample counts. The first one may include the handshake.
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
    /// The best of the measured servers, but some have never responded.
    BestKnown,
    /// A better server exists. It is unavailable, or the stream has yet to move.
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

    /// Makes failover try near servers first and `failed` ones last, without changing the first choice.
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
            loop {
                tokio::time::sleep(backoff.next_delay(draw_u64(self.entropy.as_ref()))).await;
                let Some(current) = self.with(|known| known.stream_server.clone()) else {
                    break;
                };
                let has_given_up = backoff.consecutive_failures() >= SURVEYS_OF_UNREACHED_MAX;
                match self.survey(&current).await {
                    Placement::Best => break,
                    Placement::BestKnown if has_given_up => break,
                    Placement::BestKnown | Placement::Displaced => {}
                }
            }
        }
    }

    /// Probes the servers that might be better than `current`, and requests a move to the best healthy one.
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
                    Some(round_trip) => {
                        self.with(|known| known.ranking.record(server, round_trip));
                        healthy.push(server.clone());
                    }
                    None => failed.push(server.clone()),
                }
            }
            // No later server can be clearly nearer than this one, so on a LAN one probe is enough.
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
            // Calls may have failed over while the stream stayed.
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

    /// Measures the round trip to a healthy server. Timing TCP connects would measure only the
    /// distance to a proxy.
    async fn probe(&self, server: &Address) -> Option<Duration> {
        let channel = self.channel(server);
        let sampling = async {
            let mut fastest = Duration::MAX;
            for _ in 0..PROBE_SAMPLES {
                let started = Instant::now();
                let is_ready = check_health(channel.clone()).await.ok()?;
                fastest = fastest.min(is_ready.then(|| started.elapsed())?);
                if fastest <= NEAR_MARGIN {
                    break;
                }
            }
            Some(fastest)
        };
        tokio::time::timeout(PROBE_TIMEOUT, sampling).await.ok()?
    }
}
