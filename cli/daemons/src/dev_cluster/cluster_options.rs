//! The TTLs and signature mode of a development cluster.

use mintmark_cli_common::duration::Seconds;
use mintmark_cli_common::post_quantum::PostQuantumMode;
use mintmark_identity::validity::{RequestedTtls, TtlError, TtlPolicy};
use serde::{Deserialize, Serialize};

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
    pub(crate) fn ttl_policy(self) -> Result<TtlPolicy, TtlError> {
        TtlPolicy::resolve(RequestedTtls {
            ca: self.ca_ttl.map(Seconds::duration),
            x509_svid: Some(self.x509_ttl.duration()),
            ..RequestedTtls::default()
        })
    }
}
