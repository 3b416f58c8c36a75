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
use serde::Deserialize;
use thiserror::Error;

use self::config_map::{ConfigMapTarget, RawConfigMap};

/// An error publishing the bundle.
#[derive(Debug, Error)]
#[error("{publisher} cannot be written")]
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
    /// Validates the section, calling `report_problem` with the key and the problem of each invalid value.
    pub fn check(&self, report_problem: &mut dyn FnMut(&'static str, String)) -> BundlePublication {
        let config_map = self.config_map.as_ref();
        BundlePublication {
            config_map: config_map.map(|raw| raw.check(report_problem)),
        }
    }
}
