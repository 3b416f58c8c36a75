//! The reports that servers and agents have in common: their start time, panics and upcoming expiries.

use mintmark_identity::clock::Timestamp;
use prometheus_client::metrics::gauge::ConstGauge;

use crate::expiry::ExpiryWarnings;
use crate::metrics::Metrics;
use crate::task::{PanicLog, Tasks};

/// Clones share state.
#[derive(Clone, Debug, Default)]
pub struct ProcessHealth {
    /// The panics that the daemon survived.
    pub panics: PanicLog,
    /// The settings that expire soon.
    pub expiries: ExpiryWarnings,
}

impl ProcessHealth {
    /// Reports on the process that owns `tasks`.
    #[must_use]
    pub fn new(tasks: &Tasks) -> Self {
        Self {
            panics: tasks.panics(),
            expiries: ExpiryWarnings::default(),
        }
    }

    /// Registers the metrics.
    pub fn register(&self, metrics: &Metrics, started_at: Timestamp) {
        metrics.register(|registry| {
            let start = ConstGauge::new(started_at.unix_secs());
            let help = "When this process started, Unix seconds";
            registry.register("start_timestamp_seconds", help, start);
            self.panics.register(registry);
            self.expiries.register(registry);
        });
    }
}
