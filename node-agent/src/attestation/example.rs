//! Node attestation with a key that is known to the servers. This is the example from `docs/extending.md`.

use async_trait::async_trait;
use mintmark_identity::{key_manager::SigningKey, secret::SecretBytes};

use super::{NoEvidence, NodeAttestor};

/// Attests with the node's key.
#[derive(Debug)]
pub struct KnownKeyAttestor {
    /// The node's name.
    pub name: String,
    pub key: SigningKey,
}

#[async_trait]
impl NodeAttestor for KnownKeyAttestor {
    fn method(&self) -> &'static str {
        "known_key"
    }

    async fn payload(&self) -> Result<SecretBytes, NoEvidence> {
        Ok(SecretBytes::new(self.name.as_bytes().to_vec()))
    }

    async fn answer_challenge(
        &self,
        nonce: &[u8],
        _key_sha256: &[u8; 32],
    ) -> Result<SecretBytes, NoEvidence> {
        let signature = self.key.sign(&[b"known-key\0", nonce].concat());
        signature
            .map(SecretBytes::new)
            .map_err(|error| NoEvidence(format!("the node's key cannot sign: {error}")))
    }

    fn can_reattest(&self) -> bool {
        true
    }

    fn fingerprint(&self) -> String {
        format!("known_key:{}", self.name)
    }
}
