//! The value of `--pq`.

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

/// Post-quantum mode of the trust domain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PostQuantumMode {
    /// ECDSA P-256 only.
    #[default]
    Off,
    /// ECDSA P-256 and ML-DSA-65 in one certificate.
    Hybrid,
    /// Hybrid, plus a pure ML-DSA-65 root for servers, agents, operators and entries with that key type.
    Full,
}

impl PostQuantumMode {
    /// Returns the value used in configuration files.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::Hybrid => "hybrid",
            Self::Full => "full",
        }
    }
}
