//! Metrics for the server's CPU headroom.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

#[derive(Debug, Clone, Default)]
pub struct CpuMetrics {
    seconds: Counter<f64, AtomicU64>,
    cores: Gauge<f64, AtomicU64>,
}

impl CpuMetrics {
    pub(super) fn register(&self, registry: &mut Registry) {
        let help = "CPU time that the server has used";
        registry.register("cpu_seconds", help, self.seconds.clone());
        let help = "Cores that the server may use, within its control group's quota";
        registry.register("cpu_limit_cores", help, self.cores.clone());
    }

    pub fn set(&self, time_used: Duration, cores: f64) {
        let bits = time_used.as_secs_f64().to_bits();
        self.seconds.inner().store(bits, Ordering::Relaxed);
        self.cores.set(cores);
    }
}
