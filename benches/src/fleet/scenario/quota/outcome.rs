//! The figures of one event, and their pass criteria. A figure that is missing fails.

use anyhow::{Result, ensure};

use crate::fleet::latencies::Latencies;
use crate::fleet::report::Row;
use crate::fleet::settings::{Event, Scenario};
use crate::fleet::usage::Usage;

/// Of CPU time and of memory, relative to the same event on unlimited servers.
const COST_RATIO_MAX: f64 = 2.0;
const TOKEN_SUCCESS_MIN: f64 = 0.99;
const WITHDRAWAL_MS_MAX: f64 = 5_000.0;

pub struct Outcome {
    pub event: Event,
    pub seconds_to_finish: Option<f64>,
    /// The period of the other figures, which includes deferred work.
    pub seconds: f64,
    pub cpu_seconds: f64,
    pub elections: Option<f64>,
    pub lapsed_svids: usize,
    pub tokens: Latencies,
    pub withdrawals: Latencies,
    pub peak_private_mib: f64,
    pub details: Row,
}

impl Outcome {
    /// Figures that help to explain a failure.
    pub fn details(name: &str, quota: Option<f64>, usage: &Usage, agents: usize) -> Row {
        let connections = usage.events("api_connections_accepted_total");
        Row::new(Scenario::Quota)
            .labelled(name)
            .with("quota_percent", quota.map(|cores| cores * 100.0))
            .usage(usage)
            .with(
                "handshakes_per_agent",
                connections.map(|all| all / agents as f64),
            )
            .with(
                "handshakes_failed",
                usage.events("api_handshakes_failed_total"),
            )
            .with(
                "handshakes_shed",
                usage.events("api_connections_refused_total"),
            )
            .with("calls_shed", usage.events("limit_hits_total"))
            .with("commits", usage.commits())
            .with("x509_svids", usage.x509_svids())
    }

    pub fn to_row(&self, steady_cores: f64) -> Row {
        let row = self
            .details
            .clone()
            .with("finished_seconds", self.seconds_to_finish)
            .with("extra_cpu_seconds", self.extra_cpu_seconds(steady_cores))
            .with("peak_private_mib", self.peak_private_mib)
            .count("lapsed_svids", self.lapsed_svids)
            .latencies("token", &self.tokens);
        match self.event {
            Event::Rotation => row.latencies("withdrawal", &self.withdrawals),
            _ => row,
        }
    }

    fn extra_cpu_seconds(&self, steady_cores: f64) -> f64 {
        self.cpu_seconds - steady_cores * self.seconds
    }

    /// `None` if the event's cost on unlimited servers was too small to measure.
    pub fn cpu_ratio(&self, unlimited: &Self, steady_cores: f64) -> Option<f64> {
        let reference = unlimited.extra_cpu_seconds(steady_cores);
        (reference > 0.0).then(|| self.extra_cpu_seconds(steady_cores) / reference)
    }

    /// The error lists every criterion that was missed.
    pub fn check(&self, unlimited: &Self, steady_cores: f64) -> Result<()> {
        let cpu_ratio = self.cpu_ratio(unlimited, steady_cores);
        let memory_ratio = self.peak_private_mib / unlimited.peak_private_mib;
        let mut criteria = vec![
            ("completion", self.seconds_to_finish.is_some()),
            (
                "CPU",
                cpu_ratio.is_some_and(|ratio| ratio <= COST_RATIO_MAX),
            ),
            ("memory", memory_ratio <= COST_RATIO_MAX),
        ];
        if self.event == Event::Rotation {
            let requests = self.tokens.successes() + self.tokens.failures();
            let token_success = self.tokens.successes() as f64 / requests as f64;
            let is_prompt = self
                .withdrawals
                .quantile_ms(1.0)
                .is_some_and(|ms| ms < WITHDRAWAL_MS_MAX);
            criteria.extend([
                ("elections", self.elections == Some(0.0)),
                ("SVIDs", self.lapsed_svids == 0),
                ("tokens", token_success >= TOKEN_SUCCESS_MIN),
                ("withdrawals", is_prompt && self.withdrawals.failures() == 0),
            ]);
        }
        let missed = Vec::from_iter(
            criteria
                .iter()
                .filter(|(_, is_met)| !is_met)
                .map(|(name, _)| *name),
        );
        ensure!(
            missed.is_empty(),
            "the {} missed these criteria: {}",
            self.event,
            missed.join(", ")
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use anyhow::anyhow;

    use super::*;

    fn rotation(seconds: f64, cpu_seconds: f64) -> Outcome {
        let one_success = || {
            let mut latencies = Latencies::default();
            latencies.record(Ok(Duration::from_secs(1)));
            latencies
        };
        Outcome {
            event: Event::Rotation,
            seconds_to_finish: Some(seconds),
            seconds,
            cpu_seconds,
            elections: Some(0.0),
            lapsed_svids: 0,
            tokens: one_success(),
            withdrawals: one_success(),
            peak_private_mib: 100.0,
            details: Row::new(Scenario::Quota),
        }
    }

    #[test]
    fn a_slow_rotation_passes_and_each_criterion_can_fail_it() {
        let unlimited = rotation(30.0, 13.0);
        let misses = |criterion: &str, spoil: fn(&mut Outcome)| {
            let mut limited = rotation(200.0, 39.0);
            limited.check(&unlimited, 0.1).unwrap();
            spoil(&mut limited);
            let error = limited.check(&unlimited, 0.1).unwrap_err().to_string();
            assert!(error.ends_with(&format!(": {criterion}")), "{error}");
        };
        misses("completion", |one| one.seconds_to_finish = None);
        misses("CPU", |one| one.cpu_seconds = 41.0);
        misses("memory", |one| one.peak_private_mib = 201.0);
        misses("elections", |one| one.elections = Some(1.0));
        misses("elections", |one| one.elections = None);
        misses("SVIDs", |one| one.lapsed_svids = 1);
        misses("tokens", |one| one.tokens.record(Err(anyhow!("shed"))));
        misses("tokens", |one| one.tokens = Latencies::default());
        misses("withdrawals", |one| {
            one.withdrawals.record(Err(anyhow!("lost")))
        });
        misses("withdrawals", |one| {
            one.withdrawals.record(Ok(Duration::from_secs(6)))
        });
    }
}
