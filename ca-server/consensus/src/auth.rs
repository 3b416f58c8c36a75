//! The interface through which consensus authenticates members by their certificates.
//!
//! A call is processed only if [`PeerAuth::authorize`] confirms that the certificate belongs to the claimed member.

use std::fmt;

use mintmark_runtime::tls::ClientConfigSource;
use rustls_pki_types::CertificateDer;

use super::type_config::NodeId;

/// Verifies member certificates and provides TLS configuration for peer connections.
pub trait PeerAuth: Send + Sync + fmt::Debug {
    /// Returns true if `certificates` belong to `node` and it has not been removed. The chain is leaf first, has
    /// already passed the TLS verifier, and is empty without TLS.
    fn authorize(&self, node: NodeId, certificates: &[CertificateDer<'static>]) -> bool;

    /// Returns true if `node` is in the member list. If there is no list, all nodes are considered known.
    fn is_known_member(&self, _node: NodeId) -> bool {
        true
    }

    /// Returns true if `node` was removed, which is permanent. Always false without a member list.
    fn was_removed(&self, _node: NodeId) -> bool {
        false
    }

    /// Increases when this member's certificate or trusted keys change, or `node` retires a key, which triggers
    /// reconnection.
    fn credentials_version(&self, _node: NodeId) -> u64 {
        0
    }

    /// Returns a TLS configuration that accepts only `node` as the server. `None` selects plaintext, which is only used
    /// in tests.
    fn client_tls(&self, node: NodeId) -> Option<ClientConfigSource>;
}
