//! What a development cluster is made with: which lifetimes and which signatures.

use clap::ValueEnum;
use mintmark_identity::validity::{RequestedTtls, TtlError, TtlPolicy};
use serde::{Deserialize, Serialize};

use crate::duration::Seconds;

/// Post-quantum mode of the trust domain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PostQuantumMode {
    /// ECDSA P-256 only.
    #[default]
    Off,
    /// ECDSA P-256 and ML-DSA-65 in one certificate.
    Hybrid,
}

impl PostQuantumMode {
    /// As it stands in configuration files.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::Hybrid => "hybrid",
        }
    }
}

/// What the configuration of every server says.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterOptions {
    /// Post-quantum signatures.
    pub pq: PostQuantumMode,
    /// Lifetime of X.509-SVIDs, in seconds.
    pub x509_ttl: Seconds,
    /// Lifetime of authorities, in seconds; the servers' default if absent.
    pub ca_ttl: Option<Seconds>,
}

impl ClusterOptions {
    /// All lifetimes, with the servers' defaults.
    ///
    /// # Errors
    /// When they do not fit into each other.
    pub fn ttl_policy(self) -> Result<TtlPolicy, TtlError> {
        TtlPolicy::resolve(RequestedTtls {
            ca: self.ca_ttl.map(Seconds::duration),
            x509_svid: Some(self.x509_ttl.duration()),
            ..RequestedTtls::default()
        })
    }
}
