//! Metrics for external keys: the KEK wrapping keys and the upstream CA.

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::cluster::v1::KekHealth;
use mintmark_signer::authority::upstream::{UpstreamCause, UpstreamStatus};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CopyLabels {
    /// Not `service`, which Prometheus sets for targets in Kubernetes.
    key_service: String,
    cause: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CauseLabel {
    cause: &'static str,
}

#[derive(Debug, Clone, Default)]
pub struct ExternalKeyMetrics {
    kek_copies: Gauge,
    kek_copy_failing_since: Family<CopyLabels, Gauge>,
    kek_migration_failing: Gauge,
    upstream_failing_since: Family<CauseLabel, Gauge>,
    upstream_issuance_until: Gauge,
    upstream_import_due: Gauge,
}

impl ExternalKeyMetrics {
    pub(super) fn register(&self, registry: &mut Registry) {
        let help = "Copies of the key-encryption key that key services wrap; 0: a local key";
        registry.register("kek_copies", help, self.kek_copies.clone());
        let help = "First failure of each copy that cannot be unwrapped now, Unix seconds";
        let name = "kek_copy_failing_since_timestamp_seconds";
        registry.register(name, help, self.kek_copy_failing_since.clone());
        let help = "1 while a migration of the key-encryption key fails";
        let name = "kek_migration_failing";
        registry.register(name, help, self.kek_migration_failing.clone());
        let help = "First of the current failures of the upstream CA, Unix seconds; 0: none";
        let name = "upstream_failing_since_timestamp_seconds";
        registry.register(name, help, self.upstream_failing_since.clone());
        let help = "When issuance stops unless the upstream CA signs, Unix seconds; 0: no upstream";
        let name = "upstream_issuance_until_timestamp_seconds";
        registry.register(name, help, self.upstream_issuance_until.clone());
        let help = "1 while an offline CA has to sign the next authority";
        let name = "upstream_import_due";
        registry.register(name, help, self.upstream_import_due.clone());
    }

    pub fn set_kek(&self, health: &KekHealth) {
        let copies = i64::try_from(health.copies.len());
        self.kek_copies.set(copies.unwrap_or(i64::MAX));
        let is_failing = !health.migration_error.is_empty();
        self.kek_migration_failing.set(is_failing.into());
        self.kek_copy_failing_since.clear();
        for copy in health
            .copies
            .iter()
            .filter(|copy| copy.failing_since_ms > 0)
        {
            let labels = CopyLabels {
                key_service: copy.service.clone(),
                cause: copy.cause.clone(),
            };
            let since = Timestamp::from_unix_millis(copy.failing_since_ms).unix_secs();
            self.kek_copy_failing_since
                .get_or_create(&labels)
                .set(since);
        }
    }

    pub fn set_upstream(&self, status: &UpstreamStatus) {
        for cause in UpstreamCause::ALL {
            let failure = status.failure.filter(|(current, _)| *current == cause);
            let since = failure.map_or(0, |(_, since)| since.unix_secs());
            let label = CauseLabel {
                cause: cause.as_str(),
            };
            self.upstream_failing_since.get_or_create(&label).set(since);
        }
        let until = status.expires_at.map_or(0, Timestamp::unix_secs);
        self.upstream_issuance_until.set(until);
        self.upstream_import_due.set(status.import_due.into());
    }
}
