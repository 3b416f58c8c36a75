//! A client certificate for a third-party server that requires mutual TLS.

use std::path::Path;
use std::sync::Arc;

use mintmark_identity::pem;
use mintmark_identity::secret::SecretBytes;
use mintmark_identity::text::decode_text;
use mintmark_identity::tls::crypto_provider;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, InconsistentKeys};
use rustls_pki_types::PrivateKeyDer;
use rustls_pki_types::pem::PemObject as _;

use crate::disk::Disk;

/// A certificate chain and its private key.
#[derive(Debug, Clone)]
pub struct ClientCertificate(Arc<CertifiedKey>);

impl ClientCertificate {
    /// Reads a chain, leaf first, and its key from PEM files, which may be the same file.
    ///
    /// # Errors
    /// The message names the file that is unusable.
    pub fn read(disk: &dyn Disk, chain_file: &Path, key_file: &Path) -> Result<Self, String> {
        let read = |path: &Path| {
            let content = disk.read(path).map(SecretBytes::new);
            content.map_err(|error| format!("cannot read {}: {error}", path.display()))
        };
        let (chain, key) = (read(chain_file)?, read(key_file)?);
        let (chain_file, key_file) = (chain_file.display(), key_file.display());
        let chain = pem::parse_certificates(chain.expose());
        let chain = chain.map_err(|error| format!("{chain_file}: {error}"))?;
        if chain.is_empty() {
            return Err(format!("{chain_file} contains no PEM certificate"));
        }
        let text = decode_text(key.expose()).map_err(|error| format!("{key_file}: {error}"))?;
        let key = PrivateKeyDer::from_pem_slice(text.as_bytes())
            .map_err(|_| format!("{key_file} contains no unencrypted PEM private key"))?;
        let key = crypto_provider().key_provider.load_private_key(key);
        let key = key.map_err(|error| format!("{key_file}: {error}"))?;
        let certified = CertifiedKey::new(chain, key);
        // Other errors are left to the server, which may accept certificates that rustls cannot parse, such as X.509 v1.
        if let Err(rustls::Error::InconsistentKeys(InconsistentKeys::KeyMismatch)) =
            certified.keys_match()
        {
            return Err(format!(
                "{key_file} is not the key of the first certificate in {chain_file}"
            ));
        }
        Ok(Self(Arc::new(certified)))
    }

    /// Returns the DER certificates, leaf first.
    pub fn chain(&self) -> impl Iterator<Item = &[u8]> {
        self.0.cert.iter().map(|der| &**der)
    }

    pub(crate) fn add_to(&self, config: &mut ClientConfig) {
        config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(Arc::clone(&self.0)));
    }
}
