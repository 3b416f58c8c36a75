//! Collects a daemon's expiry warnings for its log, its metrics and `mintmark doctor`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::{ExpiringContent, WatchedSetting};
use crate::disk::Disk;
use crate::host::Host;
use crate::task::Tasks;

/// How often files are read during a warning, so that it ends soon after they are replaced.
const READ_INTERVAL_MIN: Duration = Duration::from_secs(5);
/// Otherwise they are read when a warning is due, and this often in case they or the clock have changed.
const READ_INTERVAL_MAX: Duration = Duration::from_hours(1);
const FILES: &str = "files";

/// Pairs of a setting and the description of its expiry.
type Warnings = BTreeSet<(String, String)>;

/// The settings of a daemon that expire soon, or have expired. Clones share state.
#[derive(Clone, Debug, Default)]
pub struct ExpiryWarnings {
    by_source: Arc<Mutex<BTreeMap<&'static str, Warnings>>>,
    gauges: Family<[(&'static str, String); 1], Gauge>,
}

impl ExpiryWarnings {
    /// Replaces the warnings of one source.
    pub fn replace(&self, source: &'static str, warnings: Warnings) {
        let mut by_source = self.by_source.lock();
        let known = by_source.entry(source).or_default();
        if *known == warnings {
            return;
        }
        for (setting, expiry) in warnings.difference(known) {
            tracing::warn!(setting, expiry, "a credential must be replaced soon");
        }
        *known = warnings;
        self.gauges.clear();
        for (setting, _) in by_source.values().flatten() {
            // The encoder does not escape label values, and keys contain names that the operator chose.
            let label = setting.replace(['"', '\\', '\n'], "_");
            self.gauges.get_or_create(&[("setting", label)]).inc();
        }
    }

    /// Describes the warnings that [`Self::watch_files`] has found.
    #[must_use]
    pub fn of_files(&self) -> Vec<String> {
        let by_source = self.by_source.lock();
        let warnings = by_source.get(FILES).into_iter().flatten();
        warnings
            .map(|(setting, expiry)| format!("`{setting}`: {expiry}"))
            .collect()
    }

    /// Keeps the warnings about these settings, and about `SSL_CERT_FILE`, current until shutdown.
    pub fn watch_files(&self, host: &Host, mut settings: Vec<WatchedSetting>, tasks: &Tasks) {
        if let Some(path) = host.outbound.ca_file() {
            let content = ExpiringContent::Roots;
            settings.push(WatchedSetting::file("SSL_CERT_FILE", path.into(), content));
        }
        if settings.is_empty() {
            return;
        }
        let watch = FileWatch {
            warnings: self.clone(),
            host: host.clone(),
            settings: settings.into(),
        };
        let stop = tasks.cancellation_token();
        tasks.spawn_supervised("expiry", move || async move {
            stop.run_until_cancelled(watch.run()).await;
        });
    }

    pub(crate) fn register(&self, registry: &mut Registry) {
        let help = "Certificates, tokens and keys that expire soon or have expired";
        registry.register("expiring_credentials", help, self.gauges.clone());
    }
}

#[derive(Clone)]
struct FileWatch {
    warnings: ExpiryWarnings,
    host: Host,
    settings: Arc<[WatchedSetting]>,
}

impl FileWatch {
    async fn run(self) {
        loop {
            let watch = self.clone();
            let delay = self.host.disk.run(move || watch.check()).await;
            tokio::time::sleep(delay.unwrap_or(READ_INTERVAL_MAX)).await;
        }
    }

    /// Reads the files, and returns the time until the next check.
    fn check(&self) -> Duration {
        let disk: &dyn Disk = &*self.host.disk;
        let now = self.host.clock.now();
        let mut delay = READ_INTERVAL_MAX;
        let mut due = Warnings::new();
        for setting in &*self.settings {
            for expiry in (setting.read)(disk) {
                delay = delay.min(expiry.warn_from.since(now));
                if expiry.warn_from <= now {
                    due.insert((setting.key.clone(), expiry.description));
                }
            }
        }
        self.warnings.replace(FILES, due);
        delay.max(READ_INTERVAL_MIN)
    }
}
