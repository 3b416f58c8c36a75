//! Node attestation by TPM endorsement key.
//!
//! The decrypted secret never leaves the agent. The response is a hash of the secret and the agent's key, so a server
//! cannot use the agent to answer another verifier's challenge.

use std::path::PathBuf;

use async_trait::async_trait;
use mintmark_identity::secret::SecretBytes;
use mintmark_proto::key_binding::bind;
use mintmark_runtime::Host;
pub use mintmark_tpm::TpmSettings as Settings;
use mintmark_tpm::{Challenge, DEFAULT_DEVICE, KeyType, METHOD, Tpm, TpmError};
use serde::Deserialize;

use super::{NoEvidence, NodeAttestor};

/// `[attestation.tpm]`
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawSettings {
    /// The TPM's character device, or the Unix socket of an emulator.
    pub device: Option<PathBuf>,
    /// Which endorsement key to use.
    pub key_type: KeyType,
    /// A file with the password of the endorsement hierarchy, if it has one.
    pub endorsement_password_file: Option<PathBuf>,
    /// A file with the EK certificate, for a TPM that does not store it.
    pub ek_certificate_path: Option<PathBuf>,
}

impl RawSettings {
    /// Validates the section.
    ///
    /// # Errors
    /// The invalid key and a description of the problem.
    pub fn check(self) -> Result<Settings, (&'static str, &'static str)> {
        let device = self.device.unwrap_or_else(|| DEFAULT_DEVICE.into());
        if !device.is_absolute() {
            let problem = "must be an absolute path, such as /dev/tpmrm0";
            return Err(("attestation.tpm.device", problem));
        }
        Ok(Settings {
            device,
            key_type: self.key_type,
            endorsement_password_file: self.endorsement_password_file,
            ek_certificate_path: self.ek_certificate_path,
        })
    }
}

/// An attestor that proves possession of this node's endorsement key.
#[derive(Debug)]
pub struct Attestor {
    tpm: Tpm,
    key_type: KeyType,
}

impl Attestor {
    #[must_use]
    pub fn new(host: &Host, settings: &Settings) -> Self {
        Self {
            tpm: Tpm::new(host, settings.clone()),
            key_type: settings.key_type,
        }
    }
}

impl From<TpmError> for NoEvidence {
    fn from(error: TpmError) -> Self {
        Self(format!("{error}: {}", error.next_step()))
    }
}

#[async_trait]
impl NodeAttestor for Attestor {
    fn method(&self) -> &'static str {
        METHOD
    }

    async fn payload(&self) -> Result<SecretBytes, NoEvidence> {
        Ok(SecretBytes::new(self.tpm.evidence().await?.to_bytes()))
    }

    async fn answer_challenge(
        &self,
        challenge: &[u8],
        key_sha256: &[u8; 32],
    ) -> Result<SecretBytes, NoEvidence> {
        let challenge = Challenge::parse(challenge)
            .map_err(|error| NoEvidence(format!("the server's challenge is malformed: {error}")))?;
        let secret = self.tpm.activate(challenge).await?;
        Ok(SecretBytes::new(bind(secret.expose(), key_sha256).to_vec()))
    }

    fn can_reattest(&self) -> bool {
        true
    }

    fn fingerprint(&self) -> String {
        format!("{METHOD}:{}", self.key_type)
    }
}
