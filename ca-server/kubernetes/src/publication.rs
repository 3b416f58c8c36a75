//! Publishes the trust bundle to external destinations, on the schedule in `job`.
//!
//! To add a destination, implement [`BundlePublisher`] in its own file (see `config_map`) and add it to
//! [`RawPublication`].

pub mod config_map;
pub mod job;

use std::error::Error;
use std::fmt::Debug;

use async_trait::async_trait;
use mintmark_identity::bundle::Bundle;
use mintmark_identity::clock::Timestamp;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use serde::Deserialize;
use thiserror::Error;

use self::config_map::{ConfigMapTarget, RawConfigMap};

/// An error publishing the bundle.
#[derive(Debug, Error)]
#[error("cannot write {publisher}")]
pub struct PublishError {
    /// The destination.
    pub publisher: String,
    pub source: Box<dyn Error + Send + Sync>,
}

/// A destination for the trust bundle.
#[async_trait]
pub trait BundlePublisher: Send + Sync + Debug {
    /// Returns a short name for logs and metrics.
    fn name(&self) -> &'static str;

    /// Writes the bundle unconditionally.
    async fn publish(&self, bundle: &Bundle) -> Result<(), PublishError>;
}

/// The metrics of all destinations.
#[derive(Debug, Clone, Default)]
pub struct PublicationMetrics {
    published: Family<PublisherLabel, Gauge>,
    failures: Family<PublisherLabel, Counter>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PublisherLabel {
    publisher: &'static str,
}

impl PublicationMetrics {
    pub fn register(&self, registry: &mut Registry) {
        let help = "Time at which this server last published the trust bundle, in Unix seconds";
        let name = "bundle_published_timestamp_seconds";
        registry.register(name, help, self.published.clone());
        let help = "Failed attempts to publish the trust bundle";
        registry.register("bundle_publish_failures", help, self.failures.clone());
    }

    pub(crate) fn record_success(&self, publisher: &'static str, now: Timestamp) {
        let label = PublisherLabel { publisher };
        self.published.get_or_create(&label).set(now.unix_secs());
    }

    pub(crate) fn record_failure(&self, publisher: &'static str) {
        let label = PublisherLabel { publisher };
        self.failures.get_or_create(&label).inc();
    }
}

/// `[bundle]`
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawPublication {
    /// A Kubernetes ConfigMap.
    pub config_map: Option<RawConfigMap>,
}

/// The validated destinations of the trust bundle.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BundlePublication {
    /// A Kubernetes ConfigMap.
    pub config_map: Option<ConfigMapTarget>,
}

impl RawPublication {
    /// Validates the section. For each invalid value, calls `report_problem` with the key and a description of the
    /// problem.
    pub fn check(&self, report_problem: &mut dyn FnMut(&'static str, String)) -> BundlePublication {
        let config_map = self.config_map.as_ref();
        BundlePublication {
            config_map: config_map.map(|raw| raw.check(report_problem)),
        }
    }
}
