//! What this server tells the others of itself, so that `mintmark doctor` sees it from any machine.
//!
//! Always: it is told every two seconds and decides nothing.
//!
//! Not here: how others hear of it (`mintmark_consensus::member_health`), and what to do about it (`mintmark doctor`).

use std::path::PathBuf;
use std::time::Duration;

use mintmark_consensus::ClockState;
use mintmark_proto::mintmark::cluster::v1::{Health, Trouble};
use mintmark_runtime::task::periodic::{LoopWaker, PeriodicSchedule};

use crate::limit_monitor::LimitMonitor;
use crate::server_context::ServerContext;

/// How often it is told.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// A sink that does not take the audit log, among the troubles.
const AUDIT_SINK: &str = "audit-sink";

/// Tells it until the server ends; `data_dir` is where the server writes.
pub async fn report_health(context: ServerContext, data_dir: PathBuf) {
    let mut schedule = PeriodicSchedule::new(
        REPORT_INTERVAL,
        LoopWaker::new(),
        context.tasks.cancellation_token(),
    );
    let mut limits = LimitMonitor::default();
    while schedule.next().await {
        let space = context.host.disk.space(&data_dir).unwrap_or_default();
        let mut health = Health {
            disk_free_bytes: space.free_bytes,
            disk_size_bytes: space.total_bytes,
            ..present(&context)
        };
        health.troubles.extend(limits.check(&context.metrics));
        context.consensus.member_health().set_own_health(health);
    }
}

fn present(context: &ServerContext) -> Health {
    let sinks = context.audit.sink_problems().into_iter();
    let sinks = sinks.map(|what| Trouble {
        id: AUDIT_SINK.to_owned(),
        what,
    });
    let clock = context.consensus.check_clock();
    Health {
        sealed: context.keyring.vault().is_sealed(),
        clock: clock_state_name(clock).to_owned(),
        clock_offset_ms: clock_offset_ms(clock),
        agents: u32::try_from(context.push_streams.agent_count()).unwrap_or(u32::MAX),
        troubles: sinks.chain(context.job_failures.list()).collect(),
        ..Health::default()
    }
}

/// The word for it in messages.
#[must_use]
pub const fn clock_state_name(clock: ClockState) -> &'static str {
    match clock {
        ClockState::Unknown => "unknown",
        ClockState::Good(_) => "good",
        ClockState::Skewed(_) => "skewed",
    }
}

/// How far it is ahead; 0 while that is not known.
#[must_use]
pub const fn clock_offset_ms(clock: ClockState) -> i64 {
    match clock {
        ClockState::Unknown => 0,
        ClockState::Good(offset) | ClockState::Skewed(offset) => offset.0,
    }
}
