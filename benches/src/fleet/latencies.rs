//! Outcomes of requests: a latency histogram of the successes, and counts of the failures by cause.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Result;
use hdrhistogram::Histogram;

/// Messages can contain IDs and times, so only this many are kept apart.
const CAUSES_MAX: usize = 5;
const CAUSE_LENGTH_MAX: usize = 140;

#[derive(Debug)]
pub struct Latencies {
    micros: Histogram<u64>,
    pub errors: BTreeMap<String, u64>,
}

impl Default for Latencies {
    fn default() -> Self {
        Self {
            micros: Histogram::new(3).unwrap(),
            errors: BTreeMap::new(),
        }
    }
}

impl Latencies {
    pub fn record(&mut self, outcome: Result<Duration>) {
        match outcome {
            Ok(latency) => self.micros.record(latency.as_micros() as u64).unwrap(),
            Err(error) => {
                let message = match error.downcast_ref::<tonic::Status>() {
                    Some(status) => format!("{:?}: {}", status.code(), status.message()),
                    None => format!("{error:#}"),
                };
                // Retry hints would make every refusal a cause of its own.
                let message = message.split("; retry").next().unwrap_or_default();
                let mut cause: String = message.chars().take(CAUSE_LENGTH_MAX).collect();
                if self.errors.len() >= CAUSES_MAX && !self.errors.contains_key(&cause) {
                    cause = "other".to_owned();
                }
                *self.errors.entry(cause).or_default() += 1;
            }
        }
    }

    pub fn successes(&self) -> u64 {
        self.micros.len()
    }

    pub fn failures(&self) -> u64 {
        self.errors.values().sum()
    }

    /// `None` if nothing succeeded.
    pub fn quantile_ms(&self, quantile: f64) -> Option<f64> {
        (!self.micros.is_empty()).then(|| self.micros.value_at_quantile(quantile) as f64 / 1e3)
    }
}

/// [`Latencies`] that several tasks record into.
#[derive(Debug, Clone, Default)]
pub struct SharedLatencies(Arc<Mutex<Latencies>>);

impl SharedLatencies {
    pub fn record(&self, outcome: Result<Duration>) {
        self.0.lock().unwrap().record(outcome);
    }

    pub fn errors(&self) -> BTreeMap<String, u64> {
        self.0.lock().unwrap().errors.clone()
    }

    /// Returns the outcomes since the last call.
    pub fn take(&self) -> Latencies {
        std::mem::take(&mut self.0.lock().unwrap())
    }
}
