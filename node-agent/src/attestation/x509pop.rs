//! Node attestation with an existing certificate (`mintmark_identity::x509pop`), from files or from another agent's
//! Workload API.
//!
//! The source is reread for each attestation to pick up renewed certificates. A challenge is always signed with the key
//! of the certificate that was presented.

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use mintmark_identity::{
    entropy::draw_bytes,
    pem::parse_certificates,
    secret::SecretBytes,
    svid::x509::{Certificate, X509Svid, usability::check_validity},
    text::decode_text,
    x509pop::{METHOD, X509PopPublicKey, answer_challenge, write_payload},
};
use mintmark_proto::spiffe::workload::{
    X509svidRequest, spiffe_workload_api_client::SpiffeWorkloadApiClient,
};
use mintmark_runtime::{
    Host,
    error_text::describe_with_causes,
    grpc::{ChannelOptions, DialTarget, create_channel},
};
use parking_lot::Mutex;
use rustls::{crypto::aws_lc_rs::sign::any_supported_type, sign::SigningKey};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _};
use serde::Deserialize;
use tonic::{Request, metadata::MetadataValue};

use super::{NoEvidence, NodeAttestor};

/// Timeout for fetching an SVID from another agent.
const WORKLOAD_API_TIMEOUT: Duration = Duration::from_secs(10);

/// `[attestation.x509pop]`
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawX509Pop {
    /// PEM file with the node's certificate, optionally followed by intermediates.
    pub certificate_path: Option<PathBuf>,
    /// PEM file with the private key.
    pub private_key_path: Option<PathBuf>,
    /// PEM file with additional intermediates.
    pub intermediates_path: Option<PathBuf>,
    /// Socket of a Workload API that provides the node's SVID, as an alternative to files.
    pub spiffe_endpoint_socket: Option<String>,
}

/// The validated source of the certificate.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum X509PopSettings {
    /// PEM files, which are reread for each attestation.
    Files {
        /// The node's certificate.
        certificate: PathBuf,
        private_key: PathBuf,
        /// Additional intermediates.
        intermediates: Option<PathBuf>,
    },
    /// The socket of a Workload API.
    WorkloadApi(PathBuf),
}

impl RawX509Pop {
    /// Validates the section.
    ///
    /// # Errors
    /// The invalid key and a description of the problem.
    pub fn check(self) -> Result<X509PopSettings, (&'static str, &'static str)> {
        if let Some(socket) = self.spiffe_endpoint_socket {
            if self.certificate_path.is_some() || self.private_key_path.is_some() {
                let problem = "cannot be combined with certificate and key files";
                return Err(("attestation.x509pop.spiffe_endpoint_socket", problem));
            }
            let path = socket.strip_prefix("unix:").unwrap_or(&socket);
            // `unix:///run` and `unix:/run` are equivalent.
            let path = path.strip_prefix("//").unwrap_or(path);
            if !path.starts_with('/') {
                let problem = "must be a socket path, such as unix:///run/spire/agent.sock";
                return Err(("attestation.x509pop.spiffe_endpoint_socket", problem));
            }
            return Ok(X509PopSettings::WorkloadApi(path.into()));
        }
        let problem = "must be set to the PEM file with the node's certificate";
        let certificate = self.certificate_path;
        let certificate = certificate.ok_or(("attestation.x509pop.certificate_path", problem))?;
        let problem = "must be set to the PEM file with the certificate's key";
        let private_key = self.private_key_path;
        Ok(X509PopSettings::Files {
            certificate,
            private_key: private_key.ok_or(("attestation.x509pop.private_key_path", problem))?,
            intermediates: self.intermediates_path,
        })
    }
}

/// An attestor that presents the node's certificate.
pub struct X509PopAttestor {
    host: Host,
    settings: X509PopSettings,
    /// The key of the certificate that was presented last.
    shown: Mutex<Option<Arc<dyn SigningKey>>>,
}

impl fmt::Debug for X509PopAttestor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "X509PopAttestor({:?})", self.settings)
    }
}

struct NodeCertificate {
    chain: Vec<CertificateDer<'static>>,
    key: Arc<dyn SigningKey>,
}

impl X509PopAttestor {
    #[must_use]
    pub fn new(host: Host, settings: X509PopSettings) -> Self {
        Self {
            host,
            settings,
            shown: Mutex::default(),
        }
    }

    /// Explains why servers may refuse the configured files, if they can be read, and whether that is certain.
    /// Attestation itself does not depend on this, because the server's clock decides.
    #[must_use]
    pub fn describe_unusable_files(&self) -> Option<(String, bool)> {
        let X509PopSettings::Files {
            certificate,
            private_key,
            intermediates,
        } = &self.settings
        else {
            return None;
        };
        let mut chain = self.read_certificates(certificate).ok()?;
        chain.extend(
            intermediates
                .iter()
                .flat_map(|path| self.read_certificates(path).unwrap_or_default()),
        );
        let (leaf, issuers) = chain.split_first()?;
        let file = certificate.display();
        let Certificate { parts, content } = match Certificate::parse(leaf) {
            Ok(parsed) => parsed,
            Err(error) => return Some((format!("{file}: {error}"), true)),
        };
        let key = self.read_key(private_key).ok();
        let public_key = key.as_ref().and_then(|key| key.public_key());
        let now = self.host.clock.now();
        let problem = if public_key.is_some_and(|spki| spki.as_ref() != parts.tbs.spki) {
            format!(
                "its first certificate does not match the key in {}",
                private_key.display()
            )
        } else if let Err(error) = X509PopPublicKey::from_spki(parts.tbs.spki) {
            error.to_string()
        } else if content.is_ca()
            || !content
                .key_usage
                .is_some_and(|usage| usage.digital_signature())
        {
            "a node's certificate needs the key usage digitalSignature, and must not be a CA"
                .to_owned()
        } else if let Err(problem) = check_validity(leaf, now) {
            problem
        } else {
            // A renewed intermediate may be listed beside its predecessor.
            let subject =
                |der: &[u8]| Some(Certificate::parse(der).ok()?.parts.tbs.subject.to_vec());
            let valid = issuers
                .iter()
                .filter(|one| check_validity(one, now).is_ok());
            let valid = Vec::from_iter(valid.map(|one| subject(one)));
            let lapsed = issuers.iter().find(|one| !valid.contains(&subject(one)))?;
            let problem = check_validity(lapsed, now).err()?;
            // The path to a server's CA may not need it, as with an old cross-signed root.
            return Some((format!("{file}: in its chain, {problem}"), false));
        };
        Some((format!("{file}: {problem}"), true))
    }

    async fn certificate(&self) -> Result<NodeCertificate, NoEvidence> {
        match &self.settings {
            X509PopSettings::Files {
                certificate,
                private_key,
                intermediates,
            } => {
                let mut chain = self.read_certificates(certificate)?;
                if let Some(intermediates) = intermediates {
                    chain.extend(self.read_certificates(intermediates)?);
                }
                let key = self.read_key(private_key)?;
                Ok(NodeCertificate { chain, key })
            }
            X509PopSettings::WorkloadApi(socket) => {
                let fetched = tokio::time::timeout(WORKLOAD_API_TIMEOUT, self.fetch_svid(socket));
                let fetched = fetched
                    .await
                    .unwrap_or_else(|_| Err("it is not responding".into()));
                fetched.map_err(|problem| {
                    let socket = socket.display();
                    NoEvidence(format!(
                        "cannot fetch the node's SVID from the Workload API at {socket}: {problem}"
                    ))
                })
            }
        }
    }

    fn read(&self, path: &Path) -> Result<SecretBytes, NoEvidence> {
        let file = self.host.disk.read_credential(path).map(SecretBytes::new);
        file.map_err(|error| {
            let path = path.display();
            NoEvidence(format!(
                "cannot read {path} ({error}): create the file, or correct [attestation.x509pop]"
            ))
        })
    }

    fn read_certificates(&self, path: &Path) -> Result<Vec<CertificateDer<'static>>, NoEvidence> {
        let problem = match parse_certificates(self.read(path)?.expose()) {
            Ok(found) if !found.is_empty() => return Ok(found),
            Ok(_) => "no BEGIN CERTIFICATE line found".to_owned(),
            Err(error) => describe_with_causes(&error),
        };
        let path = path.display();
        Err(NoEvidence(format!(
            "{path} contains no PEM certificate: {problem}"
        )))
    }

    fn read_key(&self, path: &Path) -> Result<Arc<dyn SigningKey>, NoEvidence> {
        let file = self.read(path)?;
        self.host.disk.warn_if_exposed(path);
        let text = decode_text(file.expose()).ok();
        let key = text.and_then(|text| PrivateKeyDer::from_pem_slice(text.as_bytes()).ok());
        let key = key.and_then(|key| any_supported_type(&key).ok());
        key.ok_or_else(|| {
            let path = path.display();
            NoEvidence(format!(
                "{path} contains no usable PEM private key: expected an unencrypted ECDSA or RSA key"
            ))
        })
    }

    async fn fetch_svid(&self, socket: &Path) -> Result<NodeCertificate, String> {
        let network = Arc::clone(&self.host.network);
        let target = DialTarget::Unix(socket.to_owned());
        let channel = create_channel(network, target, ChannelOptions::default());
        let mut request = Request::new(X509svidRequest {});
        let metadata = request.metadata_mut();
        metadata.insert("workload.spiffe.io", MetadataValue::from_static("true"));
        let mut client = SpiffeWorkloadApiClient::new(channel);
        let answer = async {
            client
                .fetch_x509svid(request)
                .await?
                .into_inner()
                .message()
                .await
        };
        let answer = answer
            .await
            .map_err(|status| describe_with_causes(&status))?;
        let svid = answer.and_then(|answer| answer.svids.into_iter().next());
        let svid = svid.ok_or("it has no identity for this agent")?;
        let key = SecretBytes::new(svid.x509_svid_key.to_vec());
        let svid = X509Svid::parse(&svid.x509_svid, key).map_err(|e| describe_with_causes(&e))?;
        Ok(NodeCertificate {
            chain: svid.chain().to_vec(),
            key: Arc::clone(&svid.certified_key().key),
        })
    }
}

#[async_trait]
impl NodeAttestor for X509PopAttestor {
    fn method(&self) -> &'static str {
        METHOD
    }

    async fn payload(&self) -> Result<SecretBytes, NoEvidence> {
        let NodeCertificate { chain, key } = self.certificate().await?;
        let payload = write_payload(&chain).map_err(|error| NoEvidence(error.to_string()))?;
        let mut shown = self.shown.lock();
        *shown = Some(key);
        Ok(SecretBytes::new(payload))
    }

    async fn answer_challenge(
        &self,
        challenge: &[u8],
        _: &[u8; 32],
    ) -> Result<SecretBytes, NoEvidence> {
        let shown = self.shown.lock();
        let key = shown.clone();
        drop(shown);
        let key =
            key.ok_or_else(|| NoEvidence("no certificate has been presented yet".to_owned()))?;
        let nonce = draw_bytes(&*self.host.entropy);
        let answer = answer_challenge(&*key, &nonce, challenge);
        let answer = answer.map_err(|error| {
            NoEvidence(format!(
                "cannot use the key of the node's certificate: {error}"
            ))
        });
        answer.map(SecretBytes::new)
    }

    fn can_reattest(&self) -> bool {
        true
    }

    /// Identifies the certificate's source, because the certificate itself changes on renewal.
    fn fingerprint(&self) -> String {
        let (X509PopSettings::Files {
            certificate: source,
            ..
        }
        | X509PopSettings::WorkloadApi(source)) = &self.settings;
        format!("{METHOD}:{}", source.display())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use mintmark_identity::{
        clock::Timestamp,
        svid::x509::Certificate,
        x509pop::{X509PopPublicKey, read_payload},
    };
    use mintmark_runtime::{
        disk::{MODE_DIRECTORY, MODE_SECRET},
        testing::MemoryHost,
    };
    use rcgen::{CertificateParams, KeyPair};

    use super::*;

    fn raw(files: [&str; 3], socket: Option<&str>) -> RawX509Pop {
        let [certificate, key, intermediates] = files.map(|file| {
            let file = Some(file).filter(|file| !file.is_empty());
            file.map(PathBuf::from)
        });
        RawX509Pop {
            certificate_path: certificate,
            private_key_path: key,
            intermediates_path: intermediates,
            spiffe_endpoint_socket: socket.map(str::to_owned),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_key_answers_whose_certificate_was_shown_also_when_both_are_renewed_meanwhile() {
        let host = MemoryHost::new(Timestamp::UNIX_EPOCH, 1).host();
        let settings = raw(["/pki/node.pem", "/pki/node.key", ""], None);
        let attestor = X509PopAttestor::new(host.clone(), settings.check().unwrap());
        let missing = attestor.payload().await.unwrap_err().to_string();
        assert!(missing.contains("/pki/node.pem"), "{missing}");
        assert!(attestor.answer_challenge(b"{}", &[0; 32]).await.is_err());

        host.disk
            .create_dir_all(Path::new("/pki"), MODE_DIRECTORY)
            .unwrap();
        let renew = || {
            let key = KeyPair::generate().unwrap();
            let certificate = CertificateParams::default().self_signed(&key).unwrap();
            // Add a BOM and CRLF line endings, as a Windows editor would.
            let text = format!("\u{feff}{}", certificate.pem().replace('\n', "\r\n"));
            for (path, text) in [
                ("/pki/node.pem", text),
                ("/pki/node.key", key.serialize_pem()),
            ] {
                host.disk
                    .write_atomic(Path::new(path), text.as_bytes(), MODE_SECRET)
                    .unwrap();
            }
            certificate.der().clone()
        };
        let first = renew();
        let shown = attestor.payload().await.unwrap();
        assert_eq!(
            read_payload(shown.expose()).unwrap(),
            std::slice::from_ref(&first)
        );
        assert_ne!(renew(), first);
        let certificate = Certificate::parse(&first).unwrap();
        let key = X509PopPublicKey::from_spki(certificate.parts.tbs.spki).unwrap();
        let challenge = key.challenge(&[7; 32]).unwrap();
        let answer = attestor
            .answer_challenge(&challenge, &[0; 32])
            .await
            .unwrap();
        assert!(key.verify_answer(&[7; 32], answer.expose()).is_ok());
    }

    #[test]
    fn a_certificate_comes_from_files_or_a_socket() {
        let socket = |text| raw(["", "", ""], Some(text)).check();
        let expected = Ok(X509PopSettings::WorkloadApi("/run/a.sock".into()));
        for text in ["unix:///run/a.sock", "unix:/run/a.sock", "/run/a.sock"] {
            assert_eq!(socket(text), expected, "{text}");
        }
        for wrong in [
            socket("tcp://127.0.0.1:80"),
            raw(["a", "b", ""], Some("/run/a.sock")).check(),
            raw(["a", "", ""], None).check(),
            raw(["", "b", ""], None).check(),
        ] {
            assert!(wrong.is_err(), "{wrong:?}");
        }
    }
}
