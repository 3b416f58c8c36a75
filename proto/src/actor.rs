//! Who a command in the replicated log is by.

use crate::mintmark::raft::v1::Actor;
use crate::mintmark::raft::v1::actor::Kind;

impl Actor {
    /// A server, by itself.
    #[must_use]
    pub fn server(node_id: u64) -> Self {
        Self {
            kind: Kind::Server.into(),
            node_id,
            ..Self::default()
        }
    }

    /// Somebody with roles, by SPIFFE ID, and the hash of the key that an operator's SVID is for.
    #[must_use]
    pub fn operator(spiffe_id: String, key_hash: Option<&[u8; 32]>) -> Self {
        Self {
            kind: Kind::Operator.into(),
            spiffe_id,
            key_sha256: key_hash.map_or_else(Vec::new, |key_hash| key_hash.to_vec()),
            ..Self::default()
        }
    }
}
