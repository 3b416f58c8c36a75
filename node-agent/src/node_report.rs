//! Collects this node's problems for the admin socket and the servers.
//!
//! A report answers a heartbeat, so reporting needs no task or timer. Each stream gets one report, and then another
//! only when the node's health changes.

use std::sync::Arc;

use mintmark_identity::{
    clock::Timestamp,
    entropy::{Entropy, draw_u64},
};
use mintmark_proto::{
    mintmark::agent::v1 as pb, node_health::clock_problem, size_limits::GRPC_DEFAULT_BYTES_MAX,
};
use mintmark_runtime::process_health::ProcessHealth;
use tokio::{
    sync::{mpsc, watch},
    time::{Duration, Instant},
};

use crate::{code, server_clock::ServerClock, workload::recent_problem::RecentProblem};

/// Smaller changes of the clock offset are rounding and network jitter.
const OFFSET_CHANGE_MIN_SECONDS: u64 = 2;
/// How long an oversized response is reported. A client that rejects it retries more often than this.
const OVERSIZED_REPORTED_FOR: Duration = Duration::from_secs(300);

/// The sources of the node's health. Clones share state.
#[derive(Clone, Debug)]
pub struct NodeReporter {
    pub server_clock: ServerClock,
    pub process: ProcessHealth,
    attestor_problem: Arc<RecentProblem>,
    storage_problem: watch::Receiver<Option<String>>,
    oversized_response: Arc<RecentProblem>,
    process_id: u64,
    started_at: Instant,
}

/// The health that was last reported on one stream.
#[derive(Debug, Default)]
pub struct SentReport(Option<pb::NodeHealth>);

impl NodeReporter {
    #[must_use]
    pub fn new(
        entropy: &dyn Entropy,
        server_clock: ServerClock,
        attestor_problem: Arc<RecentProblem>,
        storage_problem: watch::Receiver<Option<String>>,
        process: ProcessHealth,
    ) -> Self {
        Self {
            process,
            server_clock,
            attestor_problem,
            storage_problem,
            oversized_response: Arc::new(RecentProblem::new(OVERSIZED_REPORTED_FOR)),
            process_id: draw_u64(entropy),
            started_at: Instant::now(),
        }
    }

    #[must_use]
    pub fn health(&self) -> pb::NodeHealth {
        let health = pb::NodeHealth {
            clock_offset_seconds: self.server_clock.offset_seconds(),
            attestor_problem: self.attestor_problem.description().unwrap_or_default(),
            storage_problem: self.storage_problem.borrow().clone().unwrap_or_default(),
            response_size_problem: self.oversized_response.description().unwrap_or_default(),
            panic_problem: self.process.panics.describe_recent().unwrap_or_default(),
            expiry_problem: self.process.expiries.of_files().join("; "),
        };
        health.sanitized()
    }

    /// Records the size of a Workload API response. The agent is not told if the client rejects it.
    pub fn record_response_size(&self, quota_key: &str, bytes: usize) {
        if bytes <= GRPC_DEFAULT_BYTES_MAX {
            return;
        }
        let problem = format!(
            "a workload of {quota_key} gets {bytes} bytes of X.509-SVIDs and bundles, but gRPC clients accept \
             {GRPC_DEFAULT_BYTES_MAX} by default"
        );
        if self.oversized_response.description().is_none() {
            tracing::warn!(code = %code::RESPONSE_TOO_LARGE, "{problem}");
        }
        self.oversized_response.record(quota_key, problem);
    }

    /// Reads the time in a heartbeat, and queues a report if one is due. Ignores other messages.
    pub fn answer_heartbeat(
        &self,
        message: &pb::ServerMessage,
        sent: &mut SentReport,
        outgoing: &mpsc::Sender<pb::AgentMessage>,
    ) {
        let Some(pb::server_message::Body::Heartbeat(heartbeat)) = &message.body else {
            return;
        };
        let time_ms = Some(heartbeat.time_ms).filter(|time| *time != 0);
        self.server_clock
            .observe(time_ms.map(Timestamp::from_unix_millis));
        let health = self.health();
        if !heartbeat.accepts_reports
            || sent
                .0
                .as_ref()
                .is_some_and(|sent| is_unchanged(sent, &health))
        {
            return;
        }
        let body = Some(pb::agent_message::Body::Report(pb::NodeReport {
            process_id: self.process_id,
            uptime_ms: u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX),
            health: Some(health.clone()),
        }));
        // If the queue is full, the next heartbeat retries.
        if outgoing.try_send(pb::AgentMessage { body }).is_ok() {
            sent.0 = Some(health);
        }
    }
}

fn is_unchanged(sent: &pb::NodeHealth, current: &pb::NodeHealth) -> bool {
    let mut current = current.clone();
    if let Some((before, now)) = sent.clock_offset_seconds.zip(current.clock_offset_seconds)
        && before.abs_diff(now) < OFFSET_CHANGE_MIN_SECONDS
        && (clock_problem(before).is_none() || clock_problem(now).is_some())
    {
        current.clock_offset_seconds = Some(before);
    }
    current == *sent
}

#[cfg(test)]
mod tests {
    use mintmark_identity::{clock::ManualClock, entropy::SeededEntropy};
    use mintmark_proto::node_health::NodeProblemKind::{Attestor, Clock, ResponseSize, Storage};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_change_is_reported_once_and_never_to_an_older_server() {
        let clock = Arc::new(ManualClock::new(Timestamp::from_unix_secs(1)));
        let (attestor, storage) = (Arc::<RecentProblem>::default(), watch::Sender::new(None));
        let reporter = NodeReporter::new(
            &SeededEntropy::new(1),
            ServerClock::new(clock.clone()),
            Arc::clone(&attestor),
            storage.subscribe(),
            ProcessHealth::default(),
        );
        let ((outgoing, mut queue), mut sent) = (mpsc::channel(1), SentReport::default());
        let mut beat = |accepts_reports| {
            let heartbeat = pb::Heartbeat {
                interval_ms: 3_000,
                time_ms: 1_000,
                accepts_reports,
            };
            let body = Some(pb::server_message::Body::Heartbeat(heartbeat));
            reporter.answer_heartbeat(&pb::ServerMessage { body }, &mut sent, &outgoing);
            let pb::agent_message::Body::Report(report) = queue.try_recv().ok()?.body? else {
                return None;
            };
            Some(Vec::from_iter(
                report.health?.problems().into_iter().map(|(kind, _)| kind),
            ))
        };
        assert_eq!(beat(false), None);
        assert_eq!(beat(true), Some(vec![]));
        clock.advance(Duration::from_secs(1));
        reporter.record_response_size("uid 7", GRPC_DEFAULT_BYTES_MAX);
        assert_eq!(beat(true), None);

        let (log, _guard) = mintmark_runtime::testing::CapturedLog::start();
        clock.advance(Duration::from_secs(60));
        attestor.record("uid 7", "the bus is down".to_owned());
        storage.send_replace(Some("the disk is full".to_owned()));
        reporter.record_response_size("uid 7", GRPC_DEFAULT_BYTES_MAX + 1);
        assert_eq!(
            beat(true),
            Some(vec![Clock, Attestor, Storage, ResponseSize])
        );
        assert_eq!(beat(true), None);
        assert_eq!((log.count(&["MM-2098"]), log.count(&["MM-2099"])), (1, 1));

        storage.send_replace(None);
        clock.set(Timestamp::from_unix_secs(1).saturating_add(OVERSIZED_REPORTED_FOR));
        tokio::time::advance(OVERSIZED_REPORTED_FOR).await;
        assert_eq!(beat(true), Some(vec![]));
    }
}
