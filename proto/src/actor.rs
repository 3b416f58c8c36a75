//! Constructors for the actor of a replicated command.

use crate::mintmark::raft::v1::Actor;
use crate::mintmark::raft::v1::actor::Kind;

impl Actor {
    /// Returns the actor for a server acting on its own behalf.
    #[must_use]
    pub fn server(node_id: u64) -> Self {
        Self {
            kind: Kind::Server.into(),
            node_id,
            ..Self::default()
        }
    }

    /// Returns the actor for a role holder. `key_hash` is the hash of the SVID's key if the holder is an operator.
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
