//! The TTLs and signature mode of a development cluster.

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
    /// Returns the value used in configuration files.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::Hybrid => "hybrid",
        }
    }
}

/// Options written to every server's configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterOptions {
    pub pq: PostQuantumMode,
    pub x509_ttl: Seconds,
    /// Authority TTL, or `None` for the server default.
    pub ca_ttl: Option<Seconds>,
}

impl ClusterOptions {
    /// Resolves all TTLs, applying the server defaults.
    ///
    /// # Errors
    ///
    /// Fails if the TTLs are incompatible.
    pub fn ttl_policy(self) -> Result<TtlPolicy, TtlError> {
        TtlPolicy::resolve(RequestedTtls {
            ca: self.ca_ttl.map(Seconds::duration),
            x509_svid: Some(self.x509_ttl.duration()),
            ..RequestedTtls::default()
        })
    }
}
