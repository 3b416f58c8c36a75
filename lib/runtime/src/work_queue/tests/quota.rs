//! A rotation on a model of one core, whose threads all stop when the period's quota is used up.

use super::*;

const PERIOD_MS: u32 = 100;
const DURATION: Duration = Duration::from_secs(20);

#[derive(Debug)]
struct ThrottledCpu {
    quota_ms: u32,
    used: Mutex<Duration>,
    /// The end of the period, and the milliseconds left in it. Tasks wait for this lock as they would in a run queue.
    period: tokio::sync::Mutex<(Instant, u32)>,
}

impl Cpu for ThrottledCpu {
    fn time_used(&self) -> Duration {
        *self.used.lock()
    }

    fn quota(&self) -> Option<f64> {
        (self.quota_ms < PERIOD_MS).then(|| f64::from(self.quota_ms) / f64::from(PERIOD_MS))
    }
}

impl ThrottledCpu {
    async fn compute(&self, millis: u32) {
        let mut period = self.period.lock().await;
        let (end, left) = &mut *period;
        for _ in 0..millis {
            if *left == 0 {
                tokio::time::sleep_until(*end).await;
            }
            while *end <= Instant::now() {
                *end += PERIOD_MS * MS;
                *left = self.quota_ms;
            }
            *left -= 1;
            sleep(MS).await;
            *self.used.lock() += MS;
        }
    }
}

#[derive(Debug)]
struct Outcome {
    utilization: f64,
    /// The longest delay of work that bypasses the queue.
    heartbeat_delay: Duration,
    /// The longest time for a token, without its commit.
    token_delay: Duration,
}

/// Lets 300 agents renew continuously, beside heartbeats that need a third of the CPU, and a caller of tokens.
async fn rotate(quota_ms: u32, commit_latency: Duration, knows_quota: bool) -> Outcome {
    let cpu = Arc::new(ThrottledCpu {
        quota_ms,
        used: Mutex::default(),
        period: (Instant::now(), 0).into(),
    });
    let queue = WorkQueue::new(WAITS);
    if knows_quota {
        queue.fit_to(&(Arc::clone(&cpu) as Arc<dyn Cpu>));
    }
    let issue = async |priority, caller: u32, count: usize| {
        let mut slot = queue
            .admit(priority, &caller.to_string(), count)
            .await
            .unwrap();
        cpu.compute(units(count) / 5).await;
        slot.yield_cpu().await;
        sleep(commit_latency).await;
        cpu.compute(units(count).div_ceil(4)).await;
    };
    let agents = run_all((1..=300).map(async |agent| {
        loop {
            issue(Priority::Background, agent, 10).await;
        }
    }));
    let mut heartbeat_delay = Duration::ZERO;
    let heartbeats = async {
        let mut ticks = tokio::time::interval(PERIOD_MS * MS);
        loop {
            ticks.tick().await;
            let started = Instant::now();
            cpu.compute(quota_ms / 3).await;
            heartbeat_delay = heartbeat_delay.max(started.elapsed());
        }
    };
    let mut token_delay = Duration::ZERO;
    let tokens = async {
        loop {
            sleep(230 * MS).await;
            let started = Instant::now();
            issue(Priority::Normal, 0, 1).await;
            token_delay = token_delay.max(started.elapsed() - commit_latency);
        }
    };
    let all =
        futures_util::future::join4(agents, heartbeats, tokens, queue.resume_background_work());
    let _ = tokio::time::timeout(DURATION, all).await;
    Outcome {
        utilization: cpu
            .time_used()
            .div_duration_f64(DURATION * quota_ms / PERIOD_MS),
        heartbeat_delay,
        token_delay,
    }
}

#[tokio::test(start_paused = true)]
async fn background_work_fills_a_quota_only_as_far_as_other_work_stays_prompt() {
    for quota_ms in [6, 12, 50] {
        for commit_latency in [2 * MS, 600 * MS] {
            let outcome = rotate(quota_ms, commit_latency, true).await;
            assert!(
                (0.75..0.9).contains(&outcome.utilization),
                "{quota_ms}: {outcome:?}"
            );
            assert!(
                outcome.heartbeat_delay < 300 * MS,
                "{quota_ms}: {outcome:?}"
            );
            assert!(outcome.token_delay < 500 * MS, "{quota_ms}: {outcome:?}");
        }
    }
    let unaware = rotate(6, 2 * MS, false).await;
    assert!(unaware.heartbeat_delay > 500 * MS, "{unaware:?}");
}

#[tokio::test(start_paused = true)]
async fn without_a_quota_background_work_uses_the_whole_cpu_even_over_a_wan() {
    for commit_latency in [2 * MS, 600 * MS] {
        let outcome = rotate(PERIOD_MS, commit_latency, true).await;
        assert!(outcome.utilization > 0.95, "{outcome:?}");
    }
}
