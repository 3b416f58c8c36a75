//! Node attestation with a join token.
//!
//! The token never appears in logs or errors. The key to which the token will be bound must already be on disk
//! (`agent_svid`).

use async_trait::async_trait;
use mintmark_identity::node_attestors::AttestorKind;
use mintmark_identity::secret::SecretBytes;
use sha2::{Digest, Sha256};

use super::{NoEvidence, NodeAttestor};

/// An attestor that presents a join token.
#[derive(Debug)]
pub struct JoinTokenAttestor(SecretBytes);

impl JoinTokenAttestor {
    #[must_use]
    pub fn new(token: SecretBytes) -> Self {
        Self(token)
    }
}

#[async_trait]
impl NodeAttestor for JoinTokenAttestor {
    fn method(&self) -> &'static str {
        AttestorKind::JoinToken.name()
    }

    async fn payload(&self) -> Result<SecretBytes, NoEvidence> {
        Ok(self.0.clone())
    }

    fn can_reattest(&self) -> bool {
        false
    }

    fn fingerprint(&self) -> String {
        let digest = Sha256::new()
            .chain_update(b"mintmark-join-token\0")
            .chain_update(self.0.expose());
        hex::encode(digest.finalize())
    }
}
