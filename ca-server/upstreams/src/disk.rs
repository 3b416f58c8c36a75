//! An upstream CA whose certificate and keys are stored in files.
//!
//! The files are read on every use, so a new certificate takes effect immediately. A key file must be accessible only
//! to its owner, or be a service credential.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use aws_lc_rs::encoding::{AsDer, PublicKeyX509Der};
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{KeyPair as _, RSA_PKCS1_SHA256, RsaKeyPair};
use mintmark_identity::key_manager::SigningKey;
use mintmark_identity::text;
use mintmark_runtime::config::SYSTEMD_CREDENTIALS_DIRECTORY;
use mintmark_runtime::disk::Disk;
use mintmark_signer::authority::upstream::{
    Pinned, SignedIntermediate, SigningRequest, UpstreamAuthority, UpstreamCause, UpstreamError,
};
use rustls_pki_types::PrivateKeyDer;
use rustls_pki_types::pem::PemObject as _;
use serde::Deserialize;
use zeroize::Zeroizing;

use crate::certificate::{IssuerKey, sign_intermediate};

/// `[upstream.disk]`
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct DiskFiles {
    /// PEM file containing the signing certificate followed by its chain, ending with the root.
    pub certificate: PathBuf,
    /// PEM: the private key of the signing certificate.
    pub key: PathBuf,
    /// PEM: its ML-DSA-65 key, if the certificate is hybrid.
    pub alternative_key: Option<PathBuf>,
}

impl DiskFiles {
    pub(crate) fn check(&self, report: &mut dyn FnMut(&'static str, String)) {
        if self.certificate.as_os_str().is_empty() {
            let problem = "is required: a PEM file";
            report("upstream.disk.certificate", problem.to_owned());
        }
        if self.key.as_os_str().is_empty() {
            let problem = "is required: a PEM file with the private key";
            report("upstream.disk.key", problem.to_owned());
        }
    }
}

/// A private key. RSA is handled separately because [`SigningKey`] supports only one RSA key size.
enum FileKey {
    Rsa(RsaKeyPair),
    Other(SigningKey),
}

impl FileKey {
    fn parse(key: &PrivateKeyDer<'_>) -> Result<Self, &'static str> {
        let parsed = match key {
            PrivateKeyDer::Pkcs1(_) => RsaKeyPair::from_der(key.secret_der()).ok().map(Self::Rsa),
            PrivateKeyDer::Pkcs8(_) => match RsaKeyPair::from_pkcs8(key.secret_der()) {
                Ok(pair) => Some(Self::Rsa(pair)),
                Err(_) => SigningKey::from_any_pkcs8(key.secret_der())
                    .ok()
                    .map(Self::Other),
            },
            _ => {
                return Err(
                    "its key is not in PKCS#8: convert it with `openssl pkcs8 -topk8 -nocrypt`",
                );
            }
        };
        parsed.ok_or(
            "its key type is not supported: use ECDSA P-256 or P-384, or RSA with 2048 to 8192 bits, and ML-DSA-65 as \
             the alternative key",
        )
    }

    fn has_public_key(&self, spki: &[u8]) -> bool {
        match self {
            Self::Rsa(pair) => {
                let own: Result<PublicKeyX509Der<'_>, _> = pair.public_key().as_der();
                own.is_ok_and(|own| own.as_ref() == spki)
            }
            Self::Other(key) => key.spki_der() == spki,
        }
    }

    fn sign(&self, message: &[u8]) -> Option<Vec<u8>> {
        match self {
            Self::Rsa(pair) => {
                let mut signature = vec![0; pair.public_modulus_len()];
                let random = SystemRandom::new();
                let signed = pair.sign(&RSA_PKCS1_SHA256, &random, message, &mut signature);
                signed.ok().map(|()| signature)
            }
            Self::Other(key) => key.sign(message).ok(),
        }
    }
}

fn misconfigured(problem: impl Into<String>) -> UpstreamError {
    UpstreamError::new(UpstreamCause::Configuration, problem)
}

/// The matching contents of the issuer's files.
struct Issuer {
    pinned: Pinned,
    native: FileKey,
    alternative: Option<FileKey>,
}

/// Signs with a certificate and keys that are read from files.
#[derive(Debug)]
pub struct DiskAuthority {
    disk: Arc<dyn Disk>,
    files: DiskFiles,
}

impl DiskAuthority {
    /// Creates the authority without reading its files.
    #[must_use]
    pub fn new(disk: Arc<dyn Disk>, files: DiskFiles) -> Self {
        Self { disk, files }
    }

    /// Reads the private key of `spki`.
    fn key(&self, path: &Path, spki: &[u8]) -> Result<FileKey, UpstreamError> {
        let name = path.display();
        let failed = |problem: &dyn std::fmt::Display| misconfigured(format!("{name}: {problem}"));
        let mode = self.disk.mode_if_exposed(path);
        let mode = mode.map_err(|error| failed(&error))?;
        // systemd and Kubernetes make a service's credentials readable by its group.
        let is_credential = path.starts_with(SYSTEMD_CREDENTIALS_DIRECTORY);
        if let Some(mode) = mode.filter(|_| !is_credential) {
            return Err(failed(&format!("its mode is {mode:o}; it must be 0600")));
        }
        let bytes = Zeroizing::new(self.disk.read(path).map_err(|error| failed(&error))?);
        let decoded = text::decode_text(&bytes).map_err(|error| failed(&error))?;
        let key = PrivateKeyDer::from_pem_slice(decoded.as_bytes());
        let key = key.map_err(|_| failed(&"it contains no unencrypted private key"))?;
        let key = FileKey::parse(&key).map_err(|problem| failed(&problem))?;
        if !key.has_public_key(spki) {
            let problem = format!("{name} does not match its certificate");
            return Err(UpstreamError::new(UpstreamCause::KeyChanged, problem));
        }
        Ok(key)
    }

    fn issuer(&self) -> Result<Issuer, UpstreamError> {
        let pinned = Pinned::read_issuer(&*self.disk, &self.files.certificate)?;
        let Some(signer) = pinned.certificates().first() else {
            return Err(misconfigured("it contains no certificate"));
        };
        let native = self.key(&self.files.key, signer.spki())?;
        let alternative = match (&self.files.alternative_key, signer.alternative_spki()) {
            (Some(path), Some(spki)) => Some(self.key(path, spki)?),
            (None, None) => None,
            (None, Some(_)) => {
                return Err(misconfigured(
                    "its certificate is hybrid: set `upstream.disk.alternative_key` to the ML-DSA-65 key",
                ));
            }
            (Some(_), None) => {
                return Err(misconfigured(
                    "its certificate has no subjectAltPublicKeyInfo extension: reissue it with the ML-DSA-65 public \
                     key, or remove `upstream.disk.alternative_key`",
                ));
            }
        };
        Ok(Issuer {
            pinned,
            native,
            alternative,
        })
    }
}

#[async_trait]
impl UpstreamAuthority for DiskAuthority {
    fn name(&self) -> String {
        format!("disk:{}", self.files.certificate.display())
    }

    fn pinned(&self) -> Result<Pinned, UpstreamError> {
        Ok(self.issuer()?.pinned)
    }

    async fn check(&self) -> Result<(), UpstreamError> {
        self.issuer().map(drop)
    }

    async fn sign(&self, request: &SigningRequest) -> Result<SignedIntermediate, UpstreamError> {
        let issuer = self.issuer()?;
        let sign = |which, message: Vec<u8>| {
            let key = match which {
                IssuerKey::Native => Some(&issuer.native),
                IssuerKey::Alternative => issuer.alternative.as_ref(),
            };
            let signature = key.and_then(|key| key.sign(&message));
            std::future::ready(signature.ok_or_else(|| misconfigured("its key failed to sign")))
        };
        sign_intermediate(request, issuer.pinned.certificates(), sign).await
    }

    fn is_local(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests;
