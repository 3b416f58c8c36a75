//! Copies of a random KEK, each wrapped by a different key service. Any single copy is enough to unseal the vault.
//!
//! The associated data identifies the server's vault key, so a copy cannot be used in another server's file.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::join_all;
use mintmark_identity::entropy::Entropy;
use mintmark_identity::secret::SecretBytes;
use mintmark_key_services::{ErrorKind, KeyService, KeyServiceError, Wrapped};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::{KekError, KekMaterial, SealedKeyPair};
use crate::vault::seal::SealKey;
use crate::vault::wrap::VaultKeyPair;

/// Maximum number of copies.
pub const KEK_SERVICES_MAX: usize = 8;

/// The keys that wrap the KEK, indexed by their configured names.
pub type KekServices = BTreeMap<String, Arc<dyn KeyService>>;

/// One copy, as it is stored.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct KekCopy {
    service: String,
    key_id: String,
    /// Base64.
    ciphertext: String,
}

impl SealedKeyPair {
    /// Seals a key pair under a new KEK, in memory. Fails unless every service can both wrap and unwrap the KEK,
    /// because permission to encrypt does not imply permission to decrypt.
    pub async fn seal_wrapped(
        path: &Path,
        pair: &VaultKeyPair,
        services: &KekServices,
        entropy: &dyn Entropy,
    ) -> Result<Self, KekError> {
        if services.is_empty() {
            return Err(KekError::NoServices);
        }
        let material = KekMaterial {
            secret: SecretBytes::from(SealKey::generate(entropy).expose().to_vec()),
            passphrase: None,
        };
        let mut sealed = Self::seal(path, pair, &material, entropy)?;
        let mut calls = Vec::new();
        for (name, service) in services {
            calls.push(sealed.wrap_copy(name, &**service, &material.secret));
        }
        let copies: Result<_, _> = join_all(calls).await.into_iter().collect();
        sealed.copies = copies?;
        Ok(sealed)
    }

    async fn wrap_copy(
        &self,
        name: &str,
        service: &dyn KeyService,
        kek: &SecretBytes,
    ) -> Result<KekCopy, KekError> {
        let failed = |source| KekError::Service {
            name: name.to_owned(),
            source,
        };
        let associated_data = self.associated_data();
        let wrapped = service.wrap(kek.expose(), associated_data.as_bytes()).await;
        let Wrapped { key_id, ciphertext } = wrapped.map_err(failed)?;
        let copy = KekCopy {
            service: name.to_owned(),
            key_id,
            ciphertext: STANDARD.encode(ciphertext),
        };
        self.unwrap_copy(&copy, service).await.map_err(failed)?;
        Ok(copy)
    }

    /// Decrypts the key pair using the named copy of the KEK.
    pub async fn open_copy(
        &self,
        name: &str,
        services: &KekServices,
    ) -> Result<VaultKeyPair, KeyServiceError> {
        let copy = self.copies.iter().find(|copy| copy.service == name);
        let Some((copy, service)) = copy.zip(services.get(name)) else {
            let detail = format!(
                "the vault has this copy, but the table `kek.services.{name}` is missing; put it back, and restart \
                 the server if it started without it"
            );
            let key = format!("key service {name}");
            return Err(KeyServiceError::new(ErrorKind::Misconfigured, key, detail));
        };
        self.unwrap_copy(copy, &**service).await
    }

    async fn unwrap_copy(
        &self,
        copy: &KekCopy,
        service: &dyn KeyService,
    ) -> Result<VaultKeyPair, KeyServiceError> {
        let invalid = |cause: &dyn std::error::Error| {
            KeyServiceError::caused_by(ErrorKind::InvalidCiphertext, service.name(), cause)
        };
        let ciphertext = STANDARD.decode(&copy.ciphertext);
        let wrapped = Wrapped {
            key_id: copy.key_id.clone(),
            ciphertext: ciphertext.map_err(|error| invalid(&error))?,
        };
        let associated_data = self.associated_data();
        let material = KekMaterial {
            secret: service.unwrap(&wrapped, associated_data.as_bytes()).await?,
            passphrase: None,
        };
        self.open_with(&material).map_err(|error| invalid(&error))
    }

    pub fn is_wrapped(&self) -> bool {
        !self.copies.is_empty()
    }

    pub fn service_names(&self) -> Vec<String> {
        let names = self.copies.iter().map(|copy| copy.service.clone());
        names.collect()
    }

    /// The associated data is part of the stored format. It is text because key services record it in their audit logs.
    fn associated_data(&self) -> String {
        let digest = hex::encode(Sha256::digest(self.public.as_bytes()));
        format!("mintmark-kek-v2:{digest}")
    }
}
