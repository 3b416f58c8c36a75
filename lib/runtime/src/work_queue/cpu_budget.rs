//! Measures whether a process with a CPU quota has capacity to spare.
//!
//! The kernel lets such a process run at full speed, and then stops all of its threads until the next period. Its run
//! queue therefore looks short until it is too late, and only its CPU time shows how close it is to the quota.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::cpu::Cpu;

/// The part of the quota that background work may fill. The rest lets the process catch up after a burst.
const TARGET_UTILIZATION: f64 = 0.85;
/// How far the process may run ahead of the target: half of the kernel's default period.
const DEBT_ALLOWED: Duration = Duration::from_millis(50);
/// Bounds the pause after a long overload.
const DEBT_MAX: Duration = Duration::from_secs(1);

/// A leaky bucket of CPU time. Like the kernel, it gives no credit for idle time.
#[derive(Debug)]
pub(super) struct CpuBudget {
    cpu: Arc<dyn Cpu>,
    /// In cores.
    pub(super) quota: f64,
    time_used: Duration,
    /// When the CPU time used so far will be within the target.
    repaid_at: Instant,
}

impl CpuBudget {
    pub(super) fn new(cpu: Arc<dyn Cpu>, quota: f64) -> Self {
        Self {
            time_used: cpu.time_used(),
            repaid_at: Instant::now(),
            cpu,
            quota,
        }
    }

    /// Charges the CPU time since the last call. Returns until when background work must pause, if at all.
    pub(super) fn charge(&mut self, now: Instant) -> Option<Instant> {
        let earlier = std::mem::replace(&mut self.time_used, self.cpu.time_used());
        let used = self.time_used.saturating_sub(earlier);
        let seconds = used.as_secs_f64() / (self.quota * TARGET_UTILIZATION);
        let charged = Duration::try_from_secs_f64(seconds).unwrap_or(DEBT_MAX);
        self.repaid_at = (self.repaid_at + charged).clamp(now, now + DEBT_MAX);
        (self.repaid_at > now + DEBT_ALLOWED).then_some(self.repaid_at)
    }
}
