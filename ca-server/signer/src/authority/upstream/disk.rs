//! An upstream authority whose certificate and key are stored in files.
//!
//! The files are read on every use, so a new certificate takes effect immediately. The key file must be accessible only
//! to its owner, or be a service credential.

use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use mintmark_identity::key_manager::SigningKey;
use mintmark_identity::svid::x509::CaCertificate;
use mintmark_identity::svid::x509::prepare::prepare_intermediate;
use mintmark_identity::{pem, text};
use mintmark_runtime::config::SYSTEMD_CREDENTIALS_DIRECTORY;
use mintmark_runtime::disk::Disk;
use mintmark_runtime::error_text::describe_with_causes;
use rustls_pki_types::PrivateKeyDer;
use rustls_pki_types::pem::PemObject as _;
use zeroize::Zeroizing;

use super::{
    SignedIntermediate, SigningRequest, UPSTREAM_CHAIN_MAX, UpstreamAuthority, UpstreamError,
};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskAuthorityFiles {
    /// PEM chain that starts with the signing certificate and ends with the root.
    pub certificate: PathBuf,
    /// PEM-encoded PKCS#8 private key of the signing certificate.
    pub key: PathBuf,
}

/// Signs with a certificate and key that are read from files.
#[derive(Debug)]
pub struct DiskAuthority {
    disk: Arc<dyn Disk>,
    files: DiskAuthorityFiles,
}

impl DiskAuthority {
    /// Creates the authority without reading its files.
    #[must_use]
    pub fn new(disk: Arc<dyn Disk>, files: DiskAuthorityFiles) -> Self {
        Self { disk, files }
    }

    fn unusable(&self, problem: impl Into<String>) -> UpstreamError {
        UpstreamError::Unusable {
            name: self.name(),
            problem: problem.into(),
        }
    }

    /// Reads the certificate chain, signing certificate first.
    fn chain(&self) -> Result<Vec<CaCertificate>, UpstreamError> {
        let path = self.files.certificate.display();
        let failed = |error: &dyn std::error::Error| {
            self.unusable(format!("{path}: {}", describe_with_causes(error)))
        };
        let bytes = self
            .disk
            .read(&self.files.certificate)
            .map_err(|error| failed(&error))?;
        let certificates = pem::parse_certificates(&bytes).map_err(|error| failed(&error))?;
        let all: Result<Vec<_>, _> = certificates
            .iter()
            .map(|der| CaCertificate::parse(der))
            .collect();
        let all = all.map_err(|error| failed(&error))?;
        if all.is_empty() || all.len() > UPSTREAM_CHAIN_MAX {
            let problem = format!(
                "{path} has {} certificates, not 1 to {UPSTREAM_CHAIN_MAX}",
                all.len()
            );
            return Err(self.unusable(problem));
        }
        Ok(all)
    }

    fn key(&self) -> Result<SigningKey, UpstreamError> {
        let path = self.files.key.display();
        let failed = |problem: String| self.unusable(format!("{path}: {problem}"));
        let mode = self.disk.mode_if_exposed(&self.files.key);
        let mode = mode.map_err(|error| failed(error.to_string()))?;
        // systemd and Kubernetes make a service's credentials readable by its group.
        let is_credential = self.files.key.starts_with(SYSTEMD_CREDENTIALS_DIRECTORY);
        if let Some(mode) = mode.filter(|_| !is_credential) {
            return Err(failed(format!("its mode is {mode:o}; it must be 0600")));
        }
        let bytes = self
            .disk
            .read(&self.files.key)
            .map_err(|error| failed(error.to_string()))?;
        let bytes = Zeroizing::new(bytes);
        let decoded = text::decode_text(&bytes).map_err(|error| failed(error.to_string()))?;
        let key = PrivateKeyDer::from_pem_slice(decoded.as_bytes());
        let PrivateKeyDer::Pkcs8(key) =
            key.map_err(|_| failed("it holds no private key".to_owned()))?
        else {
            let problem = "its key is not in PKCS#8; `openssl pkcs8 -topk8 -nocrypt` writes it so";
            return Err(failed(problem.to_owned()));
        };
        let key = SigningKey::from_any_pkcs8(key.secret_pkcs8_der());
        key.map_err(|_| {
            failed(
                "its key is of a kind that is not supported; use ECDSA with P-256 or P-384"
                    .to_owned(),
            )
        })
    }

    /// Reads the chain and the key of its first certificate.
    fn signer(&self) -> Result<(Vec<CaCertificate>, SigningKey), UpstreamError> {
        let (all, key) = (self.chain()?, self.key()?);
        let is_its_key = all
            .first()
            .is_some_and(|signer| signer.spki() == key.spki_der());
        if !is_its_key {
            let path = self.files.key.display();
            let problem = format!("{path} is not the key of its certificate");
            return Err(self.unusable(problem));
        }
        Ok((all, key))
    }
}

#[async_trait]
impl UpstreamAuthority for DiskAuthority {
    fn name(&self) -> String {
        format!("disk:{}", self.files.certificate.display())
    }

    async fn check_usable(&self) -> Result<CaCertificate, UpstreamError> {
        let (mut all, _key) = self.signer()?;
        Ok(all.swap_remove(0))
    }

    async fn sign(&self, request: &SigningRequest) -> Result<SignedIntermediate, UpstreamError> {
        let (all, key) = self.signer()?;
        let Some(signer) = all.first() else {
            return Err(self.unusable("there is no certificate"));
        };
        let mut template = request.template().clone();
        for issuer in &all {
            template.validity = template.validity.intersection(issuer.validity());
        }
        let prepared = prepare_intermediate(&template, signer);
        let prepared = prepared.map_err(|error| self.unusable(describe_with_causes(&error)))?;
        let certificate = prepared.sign_with_keys(&key, None);
        Ok(SignedIntermediate {
            certificate: certificate
                .map_err(|error| self.unusable(describe_with_causes(&error)))?,
            issuer_chain: all
                .iter()
                .map(|one| one.certificate_der().to_vec())
                .collect(),
        })
    }
}

#[cfg(test)]
mod tests;
