//! This server's health report, shared with its peers so that `mintmark doctor` can see it from any server.
//!
//! The report is updated every two seconds and is purely informational. The issuance monitor adds whether the
//! server can issue. The same reading of the CPU quota also resizes the work queue.

use std::path::PathBuf;
use std::time::Duration;

use ca_server_api::health::with_current_figures;
use ca_server_api::metrics::Metrics;
use mintmark_audit::AuditLog;
use mintmark_consensus::Consensus;
use mintmark_events::forecast::{self, LogLimits};
use mintmark_fanout::PushStreams;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::cluster::v1::{AuditGrowth, Health, Trouble};
use mintmark_runtime::disk::Disk;
use mintmark_runtime::host::Host;
use mintmark_runtime::job_failures::{JobFailures, ServerJob};
use mintmark_runtime::process_health::ProcessHealth;
use mintmark_runtime::task::periodic::{LoopWaker, PeriodicSchedule};
use mintmark_runtime::work_queue::WorkQueue;
use mintmark_signer::SealStatus;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::cpu_headroom::CpuHeadroom;
use crate::disk_sampler::DiskSampler;
use crate::expiries::ClusterExpiries;
use crate::limit_monitor::LimitMonitor;

const REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// How often the growth of the audit log is measured.
const GROWTH_INTERVAL: Duration = Duration::from_secs(15 * 60);

/// The problem ID of a failing audit sink.
const AUDIT_SINK: &str = "audit-sink";

/// The job that keeps this server's health report current.
#[derive(Clone)]
pub struct HealthReporter {
    pub process: ProcessHealth,
    pub host: Host,
    pub consensus: Consensus,
    pub audit: AuditLog,
    pub seal: SealStatus,
    pub push_streams: PushStreams,
    pub job_failures: JobFailures,
    pub metrics: Metrics,
    pub work_queue: WorkQueue,
    /// The directory whose free space is reported.
    pub data_dir: PathBuf,
}

impl HealthReporter {
    /// Updates the report until `stop` is cancelled.
    pub async fn run(self, stop: CancellationToken) {
        let mut schedule = PeriodicSchedule::new(REPORT_INTERVAL, LoopWaker::new(), stop);
        let mut limits = LimitMonitor::default();
        let mut headroom = CpuHeadroom::default();
        let mut growth = GrowthMeter::default();
        let mut sampler = DiskSampler::default();
        let mut expiries = ClusterExpiries::new(self.consensus.clone(), self.job_failures.clone());
        while schedule.next().await {
            let cores = self.work_queue.fit_to(&self.host.cpu);
            let cpu_time = self.host.cpu.time_used();
            self.metrics.cpu.set(cpu_time, cores);
            let audit_growth = growth.read(&self).await;
            let path = self.data_dir.clone();
            let read = move |disk: &dyn Disk| disk.space(&path).unwrap_or_default();
            let space = sampler.sample(&self.host.disk, read).await;
            let mut health = Health {
                disk_free_bytes: space.free_bytes,
                disk_size_bytes: space.total_bytes,
                audit_growth,
                audit_archive: self.audit.archive_health(&self.consensus),
                kek: Some(self.seal.kek_health()),
                agents: u32::try_from(self.push_streams.agent_count()).unwrap_or(u32::MAX),
                troubles: self.troubles(),
                ..Health::default()
            };
            // The clock is empty until the issuance monitor has run.
            let last = self.consensus.member_health().own_health();
            limits.record_contact(!last.stale && !last.clock.is_empty());
            health.troubles.extend(limits.check(&self.metrics));
            health.troubles.extend(headroom.check(cpu_time, cores));
            let due = expiries.update(&self.process.expiries, &last, self.host.clock.now());
            health.troubles.extend(due.into_iter().map(|what| Trouble {
                id: ServerJob::Expiry.id().to_owned(),
                what,
            }));
            let health = with_current_figures(&self.consensus, health);
            self.consensus.member_health().set_own_health(health);
        }
    }

    fn troubles(&self) -> Vec<Trouble> {
        let sinks = self.audit.sink_problems().into_iter();
        let sinks = sinks.map(|what| (AUDIT_SINK, what));
        let jobs = self.job_failures.list().into_iter();
        // The conflict comes first, because a long report is truncated.
        let conflict =
            describe_log_conflict(&self.consensus).map(|what| (ServerJob::LostCommits.id(), what));
        let panics = self.process.panics.describe_recent();
        let all = conflict
            .into_iter()
            .chain(panics.map(|what| (ServerJob::Panic.id(), what)))
            .chain(sinks)
            .chain(jobs.map(|(job, what)| (job.id(), what)));
        all.map(|(id, what)| Trouble {
            id: id.to_owned(),
            what,
        })
        .collect()
    }
}

fn describe_log_conflict(consensus: &Consensus) -> Option<String> {
    let conflict = consensus.log_conflict()?;
    let [member, leader] = [conflict.member, conflict.leader].map(|node| {
        let name = consensus.read(|state| state.server(node).map(|server| server.name.clone()));
        format!("{} (node {node})", name.as_deref().unwrap_or("a server"))
    });
    Some(format!(
        "{member} holds committed changes that its leader {leader} lacks"
    ))
}

/// The last measurement of the audit log's growth.
#[derive(Default)]
struct GrowthMeter {
    growth: Option<AuditGrowth>,
    /// When the measurement was taken, and the limits at that time.
    taken: Option<(Instant, LogLimits)>,
}

impl GrowthMeter {
    async fn read(&mut self, reporter: &HealthReporter) -> Option<AuditGrowth> {
        let limits = audit_limits(&reporter.consensus);
        let interval = GROWTH_INTERVAL.min(limits.window.unwrap_or(Duration::MAX));
        let is_current =
            |(at, with): (Instant, LogLimits)| at.elapsed() < interval && with == limits;
        if !self.taken.is_some_and(is_current) {
            let now = reporter.host.clock.now();
            self.growth = reporter.audit.measure_growth(now, limits).await;
            self.taken = Some((Instant::now(), limits));
        }
        let backups = &reporter.metrics.scheduled_backups;
        self.growth.map(|growth| backups.add_to(growth))
    }
}

fn audit_limits(consensus: &Consensus) -> LogLimits {
    consensus.read(|state| {
        let settings = state.settings();
        LogLimits {
            retention: forecast::retention_period(settings),
            window: settings.and_then(|set| forecast::local_window(set.keep_local_seconds)),
            has_archive: !state.audit_storage().parts.is_empty(),
        }
    })
}

/// When the audit log is expected to fill this server's disk, in Unix seconds; 0 if there is no forecast.
#[must_use]
pub fn audit_disk_full_at(consensus: &Consensus, now: Timestamp) -> i64 {
    let health = consensus.member_health().own_health();
    let left = forecast::time_left(&health, audit_limits(consensus).retention);
    left.map_or(0, |left| now.saturating_add(left).unix_secs())
}
