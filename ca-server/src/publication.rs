//! Putting the trust bundle where others look for it.
//!
//! Not here: when it is done (`job`), and each kind of place (`config_map`). To add one, implement [`BundlePublisher`] in a file of its own, and name it
//! in [`RawPublication`].

pub mod config_map;
pub mod job;

use std::error::Error;
use std::fmt::Debug;

use async_trait::async_trait;
use mintmark_identity::bundle::Bundle;
use serde::Deserialize;
use thiserror::Error;

use self::config_map::{ConfigMapTarget, RawConfigMap};

/// Why a bundle was not published.
#[derive(Debug, Error)]
#[error("{publisher} cannot be written")]
pub struct PublishError {
    /// Where it should have gone.
    pub publisher: String,
    pub source: Box<dyn Error + Send + Sync>,
}

/// A place for the trust bundle.
#[async_trait]
pub trait BundlePublisher: Send + Sync + Debug {
    /// A short name, for logs and metrics.
    fn name(&self) -> &'static str;

    /// Puts the bundle there, whether it is there already or not.
    async fn publish(&self, bundle: &Bundle) -> Result<(), PublishError>;
}

/// `[bundle]`
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawPublication {
    /// A ConfigMap of Kubernetes.
    pub config_map: Option<RawConfigMap>,
}

/// Where this server publishes the trust bundle.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BundlePublication {
    /// A ConfigMap of Kubernetes.
    pub config_map: Option<ConfigMapTarget>,
}

impl RawPublication {
    /// Checks every value, and tells `report_problem` the key and the problem of each that cannot be used.
    pub fn check(&self, report_problem: &mut dyn FnMut(&'static str, String)) -> BundlePublication {
        let config_map = self.config_map.as_ref();
        BundlePublication {
            config_map: config_map.map(|raw| raw.check(report_problem)),
        }
    }
}
