//! The process's metrics registry, rendered in OpenMetrics or the Prometheus text format.
//!
//! All metrics of a daemon share one prefix, and rendering does not block updates. Each crate defines its own metrics
//! in one file.

use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use prometheus_client::encoding::text::encode;
use prometheus_client::registry::Registry;

pub mod svids;

/// The `Content-Type` of [`Metrics::open_metrics_text`].
pub const OPEN_METRICS_CONTENT_TYPE: &str =
    "application/openmetrics-text; version=1.0.0; charset=utf-8";
/// The `Content-Type` of [`Metrics::prometheus_text`].
pub const PROMETHEUS_CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The metrics of one process. Clones share the registry.
#[derive(Clone)]
pub struct Metrics(Arc<Mutex<Registry>>);

impl Metrics {
    /// Creates an empty registry whose metric names start with `prefix` and an underscore.
    #[must_use]
    pub fn new(prefix: &str) -> Self {
        Self(Arc::new(Mutex::new(Registry::with_prefix(prefix))))
    }

    /// Registers metrics, usually once at startup.
    pub fn register<R>(&self, add_metrics: impl FnOnce(&mut Registry) -> R) -> R {
        add_metrics(&mut self.0.lock())
    }

    /// Renders all metrics in OpenMetrics.
    ///
    /// # Errors
    /// If a metric cannot be encoded, which indicates a bug in its definition.
    pub fn open_metrics_text(&self) -> Result<String, fmt::Error> {
        let registry = self.0.lock();
        let mut text = String::new();
        encode(&mut text, &registry)?;
        Ok(text)
    }

    /// Renders all metrics in the Prometheus text format, which scripts and `promtool` read.
    ///
    /// # Errors
    /// As for [`Self::open_metrics_text`].
    pub fn prometheus_text(&self) -> Result<String, fmt::Error> {
        self.open_metrics_text().map(|text| plain(&text))
    }
}

/// Converts OpenMetrics to the Prometheus format, in which metadata uses the full sample name and info metrics are
/// gauges.
fn plain(open_metrics: &str) -> String {
    let mut plain = String::with_capacity(open_metrics.len());
    let mut help = "";
    for line in open_metrics.lines() {
        if let Some(described) = line.strip_prefix("# HELP ") {
            help = described.split_once(' ').map_or("", |(_, help)| help);
        } else if let Some((name, kind)) = line
            .strip_prefix("# TYPE ")
            .and_then(|typed| typed.split_once(' '))
        {
            let (suffix, kind) = match kind {
                "counter" => ("_total", kind),
                "info" => ("_info", "gauge"),
                _ => ("", kind),
            };
            plain.push_str(&format!(
                "# HELP {name}{suffix} {help}\n# TYPE {name}{suffix} {kind}\n"
            ));
        } else if !line.starts_with('#') {
            plain.push_str(line);
            plain.push('\n');
        }
    }
    plain
}

impl fmt::Debug for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Metrics").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]
    use super::*;
    use prometheus_client::metrics::counter::Counter;
    use prometheus_client::metrics::gauge::Gauge;
    use prometheus_client::metrics::info::Info;

    #[test]
    fn registered_metrics_are_rendered_with_prefix() {
        let metrics = Metrics::new("mintmark");
        let issued: Counter = Counter::default();
        metrics.register(|registry| {
            let registry = registry.sub_registry_with_prefix("server");
            registry.register("svids_issued", "SVIDs issued", issued.clone());
        });
        issued.inc();
        let text = metrics.open_metrics_text().unwrap();
        assert!(
            text.contains("mintmark_server_svids_issued_total 1\n"),
            "{text}"
        );
        assert!(text.ends_with("# EOF\n"), "{text}");
    }

    #[test]
    fn the_plain_format_describes_samples_by_their_full_names() {
        let metrics = Metrics::new("m");
        metrics.register(|registry| {
            let build = Info::new(vec![("version", "1")]);
            registry.register("build", "The version", build);
            registry.register("issued", "SVIDs issued", Counter::<u64>::default());
            registry.register("open", "Open connections", Gauge::<i64>::default());
        });
        let expected = "\
# HELP m_build_info The version.
# TYPE m_build_info gauge
m_build_info{version=\"1\"} 1
# HELP m_issued_total SVIDs issued.
# TYPE m_issued_total counter
m_issued_total 0
# HELP m_open Open connections.
# TYPE m_open gauge
m_open 0
";
        assert_eq!(metrics.prometheus_text().unwrap(), expected);
    }
}
