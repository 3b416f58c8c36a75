//! An upstream authority whose private key is in a KMS or HSM.
//!
//! The certificate on disk pins the key, so only a key version with a matching public key is used for signing. Each
//! intermediate requires one signature per key, and this module signs nothing else.

mod enrolment;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use mintmark_identity::svid::x509::{CaCertificate, Certificate};
use mintmark_key_services::{
    CredentialLifetime, ErrorKind, KeyConfig, KeyContext, KeyService, KeyServiceError, PublicKey,
};
use mintmark_runtime::disk::Disk;
use mintmark_signer::authority::upstream::{
    Pinned, SignedIntermediate, SigningRequest, UpstreamAuthority, UpstreamCause, UpstreamError,
};
use parking_lot::{Mutex, MutexGuard};
use serde::Deserialize;

use crate::certificate::{IssuerKey, sign_intermediate};

/// `[upstream.key_service]`
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RawSettings {
    /// PEM file containing the certificate for `signing_key` followed by its chain, ending with the root.
    pub certificate: PathBuf,
    /// An ECDSA or RSA key.
    pub signing_key: KeyConfig,
    /// The second key of a hybrid certificate.
    #[serde(default)]
    pub ml_dsa_key: Option<KeyConfig>,
}

impl RawSettings {
    pub fn check(&self, report: &mut dyn FnMut(&'static str, String)) -> Option<Settings> {
        if self.certificate.as_os_str().is_empty() {
            let problem = "is required: a PEM file".to_owned();
            report("upstream.key_service.certificate", problem);
            return None;
        }
        Some(Settings(self.clone()))
    }
}

#[derive(Debug, Clone)]
pub struct Settings(RawSettings);

impl Settings {
    /// Creates the clients without contacting any service. The certificate does not have to exist yet.
    ///
    /// # Errors
    /// If the table of a key is invalid.
    pub fn open(&self, context: &KeyContext) -> Result<KeyServiceAuthority, UpstreamError> {
        let ml_dsa_key = self.0.ml_dsa_key.as_ref().map(|key| key.open(context));
        Ok(KeyServiceAuthority::new(
            Arc::clone(&context.host.disk),
            &self.0.certificate,
            self.0.signing_key.open(context)?,
            ml_dsa_key.transpose()?,
        ))
    }
}

#[derive(Debug)]
pub struct KeyServiceAuthority {
    disk: Arc<dyn Disk>,
    certificate: PathBuf,
    signing_key: PinnedKey,
    ml_dsa_key: Option<PinnedKey>,
}

impl KeyServiceAuthority {
    #[must_use]
    pub fn new(
        disk: Arc<dyn Disk>,
        certificate: &Path,
        signing_key: Arc<dyn KeyService>,
        ml_dsa_key: Option<Arc<dyn KeyService>>,
    ) -> Self {
        Self {
            disk,
            certificate: certificate.to_owned(),
            signing_key: PinnedKey::new(signing_key),
            ml_dsa_key: ml_dsa_key.map(PinnedKey::new),
        }
    }

    /// Returns the configured key with this role, and the public key that `issuer` pins for it.
    fn key<'a>(
        &'a self,
        role: IssuerKey,
        issuer: &'a CaCertificate,
    ) -> Result<(&'a PinnedKey, &'a [u8]), UpstreamError> {
        let problem = match (role, &self.ml_dsa_key, issuer.alternative_spki()) {
            (IssuerKey::Native, ..) => return Ok((&self.signing_key, issuer.spki())),
            (IssuerKey::Alternative, Some(key), Some(spki)) => return Ok((key, spki)),
            (_, None, _) => "is hybrid: configure its ML-DSA-65 key as `ml_dsa_key`",
            (_, Some(_), None) => {
                "has no ML-DSA-65 key: remove `ml_dsa_key`, or create a hybrid root with `mintmark server root-certificate`"
            }
        };
        Err(self.invalid_certificate(problem))
    }

    fn issuer<'a>(&self, pinned: &'a Pinned) -> Result<&'a CaCertificate, UpstreamError> {
        let issuer = pinned.certificates().first();
        issuer.ok_or_else(|| self.invalid_certificate("has no certificate"))
    }

    fn invalid_certificate(&self, problem: &str) -> UpstreamError {
        let problem = format!("{} {problem}", self.certificate.display());
        UpstreamError::new(UpstreamCause::Configuration, problem)
    }
}

#[async_trait]
impl UpstreamAuthority for KeyServiceAuthority {
    fn name(&self) -> String {
        self.signing_key.service.name()
    }

    fn pinned(&self) -> Result<Pinned, UpstreamError> {
        if !self.disk.exists(&self.certificate).unwrap_or(true) {
            return Err(self.invalid_certificate(
                "does not exist: copy it from another server, or create it once with `mintmark server root-certificate`",
            ));
        }
        let pinned = Pinned::read_issuer(&*self.disk, &self.certificate)?;
        // Check the chain now. Otherwise, the error would be detected only after the service had signed an unusable CA
        // certificate.
        let chain = pinned.certificates();
        let mut links = chain.iter().zip(chain.iter().skip(1));
        if let Some(index) = links.position(|(one, next)| !names_issuer(one, next)) {
            let number = index.saturating_add(1);
            return Err(self.invalid_certificate(&format!(
                "is not a chain, because certificate {number} was not issued by the next one: put the certificate of \
                 the key first, then each issuer once, with the root last"
            )));
        }
        let issuer = self.issuer(&pinned)?;
        if issuer.is_hybrid() || self.ml_dsa_key.is_some() {
            self.key(IssuerKey::Alternative, issuer)?;
        }
        Ok(pinned)
    }

    async fn check(&self) -> Result<(), UpstreamError> {
        let pinned = self.pinned()?;
        let issuer = self.issuer(&pinned)?;
        self.signing_key.check(issuer.spki()).await?;
        if let Some((key, spki)) = self.ml_dsa_key.as_ref().zip(issuer.alternative_spki()) {
            key.check(spki).await?;
        }
        Ok(())
    }

    async fn keep_alive(&self) -> Result<CredentialLifetime, UpstreamError> {
        let first = self.signing_key.service.keep_alive().await;
        let Some(key) = &self.ml_dsa_key else {
            return Ok(first?);
        };
        // A failure of one service must not let the token of the other expire.
        let second = key.service.keep_alive().await;
        Ok(first?.and(second?))
    }

    async fn allow_retry(&self) {
        self.signing_key.service.allow_retry().await;
        if let Some(key) = &self.ml_dsa_key {
            key.service.allow_retry().await;
        }
    }

    async fn sign(&self, request: &SigningRequest) -> Result<SignedIntermediate, UpstreamError> {
        let pinned = self.pinned()?;
        let issuer = self.issuer(&pinned)?;
        let sign = |role, message: Vec<u8>| async move {
            let (key, spki) = self.key(role, issuer)?;
            Ok::<_, UpstreamError>(key.sign(spki, &message).await?)
        };
        sign_intermediate(request, pinned.certificates(), sign).await
    }
}

/// Compares names and key identifiers. The signatures are verified with each new authority.
fn names_issuer(certificate: &CaCertificate, issuer: &CaCertificate) -> bool {
    let parsed = [certificate, issuer].map(|one| Certificate::parse(one.certificate_der()));
    let [Ok(certificate), Ok(issuer)] = parsed else {
        return false;
    };
    let ids = (certificate.content.authority_key_id).zip(issuer.content.subject_key_id);
    certificate.parts.tbs.issuer == issuer.parts.tbs.subject
        && ids.is_none_or(|(named, own)| named == own)
}

/// A key, and the key version that was last used for signing.
#[derive(Debug)]
struct PinnedKey {
    service: Arc<dyn KeyService>,
    version: Mutex<Option<PublicKey>>,
}

impl PinnedKey {
    fn new(service: Arc<dyn KeyService>) -> Self {
        let version = Mutex::default();
        Self { service, version }
    }

    async fn check(&self, spki: &[u8]) -> Result<(), KeyServiceError> {
        self.fetch_version(spki).await?;
        self.service.check_sign_permission().await
    }

    async fn fetch_version(&self, spki: &[u8]) -> Result<PublicKey, KeyServiceError> {
        let key = self.service.public_key().await?;
        if key.spki == spki {
            return Ok(key);
        }
        let detail = format!(
            "version {} does not have the public key of the certificate",
            key.version
        );
        let name = self.service.name();
        Err(KeyServiceError::new(ErrorKind::KeyChanged, name, detail))
    }

    async fn sign(&self, spki: &[u8], message: &[u8]) -> Result<Vec<u8>, KeyServiceError> {
        // Take the cached version, so that the service is queried again after a failed attempt.
        let known = self.lock().take().filter(|known| known.spki == spki);
        let version = match known {
            Some(known) => known,
            None => self.fetch_version(spki).await?,
        };
        let signature = self.service.sign(&version, message).await?;
        *self.lock() = Some(version);
        Ok(signature)
    }

    fn lock(&self) -> MutexGuard<'_, Option<PublicKey>> {
        self.version.lock()
    }
}

#[cfg(test)]
mod tests;
