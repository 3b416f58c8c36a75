//! Warns when a server lacks the CPU for a rotation, a restart of the cluster or the loss of a server.

use std::collections::VecDeque;
use std::time::Duration;

use mintmark_proto::mintmark::cluster::v1::Trouble;
use tokio::time::Instant;

/// Those events need as much CPU again as the steady state. The alert `MintmarkCpuHeadroomLow` has the same threshold.
const UTILIZATION_MAX: f64 = 0.5;
const MINUTE: Duration = Duration::from_secs(60);
/// The number of consecutive minutes that must exceed the threshold, so that a burst causes no warning.
const MINUTES: usize = 5;
/// The problem ID, as used by `mintmark doctor`.
const CPU_HEADROOM: &str = "cpu-headroom";

/// The server's recent CPU use.
#[derive(Debug, Default)]
pub struct CpuHeadroom {
    /// The start of the current minute, and the CPU time used until then.
    mark: Option<(Instant, Duration)>,
    /// The average of each recent minute, newest first.
    cores_used: VecDeque<f64>,
}

impl CpuHeadroom {
    /// Records the process's total CPU time, and returns a problem if `cores` leave too little headroom.
    pub fn check(&mut self, time_used: Duration, cores: f64) -> Option<Trouble> {
        let now = Instant::now();
        let (since, earlier) = *self.mark.get_or_insert((now, time_used));
        if now - since >= MINUTE {
            let average = time_used
                .saturating_sub(earlier)
                .div_duration_f64(now - since);
            self.cores_used.push_front(average);
            self.cores_used.truncate(MINUTES);
            self.mark = Some((now, time_used));
        }
        let least = self.cores_used.iter().copied().reduce(f64::min)? / cores;
        (self.cores_used.len() == MINUTES && least > UTILIZATION_MAX).then(|| Trouble {
            id: CPU_HEADROOM.to_owned(),
            what: format!(
                "CPU use has been at least {:.0} % of the available {cores:.2} cores for {MINUTES} minutes",
                least * 100.0
            ),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_sustained_use_warns_and_more_cpu_or_less_load_ends_the_warning() {
        let mut headroom = CpuHeadroom::default();
        let mut time_used = Duration::ZERO;
        let mut run = async |seconds: u32, load: f64, cores: f64| {
            for _ in 0..seconds {
                headroom.check(time_used, cores);
                tokio::time::advance(Duration::from_secs(1)).await;
                time_used += Duration::from_secs_f64(load);
            }
            headroom.check(time_used, cores).map(|trouble| trouble.what)
        };
        assert_eq!(run(240, 0.06, 0.06).await, None);
        assert_eq!(run(600, 0.029, 0.06).await, None);
        assert_eq!(
            run(300, 0.033, 0.06).await.as_deref(),
            Some("CPU use has been at least 55 % of the available 0.06 cores for 5 minutes")
        );
        assert_eq!(run(0, 0.033, 0.12).await, None);
        assert_eq!(run(60, 0.02, 0.06).await, None);
    }
}
