//! Verifies the signature of an attested document and the signer's certificate chain.

use mintmark_cloud::CloudClient;
use mintmark_cloud::azure::certificates::{Intermediates, ROOTS, find_signer};
use mintmark_cloud::azure::imds::ChallengeResponse;
use mintmark_cloud::pkcs7::{Pkcs7Error, SignedData};
use mintmark_identity::svid::x509::Certificate;
use mintmark_identity::svid::x509::verify::foreign::{
    NonSvidCertificateError, verify_non_svid_certificate,
};
use mintmark_runtime::host::Host;
use rustls_pki_types::CertificateDer;
use serde::Deserialize;

use super::Settings;
use crate::AttestationError;
use crate::cloud_calls::CloudCalls;

const SERVER_AUTH: &str = "1.3.6.1.5.5.7.3.1";

/// The signed content. Its timestamps are ignored, because the nonce already proves freshness.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Document {
    pub(super) nonce: String,
    pub(super) subscription_id: String,
    pub(super) vm_id: String,
}

#[derive(Debug)]
pub(super) struct DocumentVerifier {
    host: Host,
    settings: Settings,
    intermediates: Intermediates,
    /// Limits certificate downloads separately from API calls, because a forged certificate can trigger a download.
    downloads: CloudCalls,
}

impl DocumentVerifier {
    pub(super) fn new(host: &Host, settings: &Settings) -> Self {
        Self {
            host: host.clone(),
            settings: settings.clone(),
            intermediates: Intermediates::new(CloudClient::new(host)),
            downloads: CloudCalls::new("the host of Azure's intermediates"),
        }
    }

    pub(super) async fn verify(
        &self,
        response: &[u8],
        address: &str,
    ) -> Result<Document, AttestationError> {
        let malformed = |error| match error {
            Pkcs7Error::Malformed(problem) => AttestationError::Malformed(problem),
            Pkcs7Error::BadSignature => AttestationError::Refused(error.to_string()),
        };
        let response = ChallengeResponse::parse(response).ok_or(AttestationError::Malformed(
            "expected a JSON attested document of at most 64 KiB",
        ))?;
        let encoded = response.document.decode().map_err(malformed)?;
        let message = SignedData::parse(&encoded).map_err(malformed)?;
        let (signer, content) =
            find_signer(&message).ok_or_else(|| malformed(Pkcs7Error::BadSignature))?;
        self.check_purpose(signer)?;
        let embedded = message.certificates().iter().map(|der| der.to_vec());
        let supplied = embedded
            .filter(|der| der != signer)
            .chain(response.decoded_intermediates());
        self.verify_chain(signer, supplied.collect(), address)
            .await?;
        serde_json::from_slice(content).map_err(|_| {
            AttestationError::Malformed("the attested document lacks nonce, subscriptionId or vmId")
        })
    }

    /// Azure's roots are public CAs, so only the name in the certificate distinguishes the metadata service from other
    /// customers of those CAs.
    fn check_purpose(&self, signer: &[u8]) -> Result<(), AttestationError> {
        let certificate = Certificate::parse(signer)
            .map_err(|_| AttestationError::Malformed("the signing certificate is malformed"))?;
        let is_allowed = |name: &&str| {
            let name = name.to_ascii_lowercase();
            let mut prefixes = self
                .settings
                .metadata_domains
                .iter()
                .filter_map(|domain| name.strip_suffix(domain.as_str()));
            prefixes.any(|prefix| prefix.is_empty() || prefix.ends_with('.'))
        };
        // CAs validate DNS names only for TLS server certificates.
        let mut purposes = certificate.content.extended_key_usage.iter().flatten();
        let is_for_tls = purposes.any(|purpose| purpose.to_string() == SERVER_AUTH);
        if is_for_tls && certificate.content.names.dns_names.iter().any(is_allowed) {
            return Ok(());
        }
        Err(AttestationError::Refused(format!(
            "the document was not signed by a TLS server certificate under {}: for a sovereign cloud, set attestation.azure_imds.allowed_metadata_domains",
            self.settings.metadata_domains.join(" or ")
        )))
    }

    async fn verify_chain(
        &self,
        signer: &[u8],
        supplied: Vec<Vec<u8>>,
        address: &str,
    ) -> Result<(), AttestationError> {
        // The files are read each time, so that a root can be added without a restart.
        let mut roots = self.settings.read_extra_roots(&*self.host.disk).map_err(|problem| {
            AttestationError::VerifierUnavailable(format!(
                "{problem}: correct that file on the server, or attestation.azure_imds.ca_bundle_paths"
            ))
        })?;
        roots.extend_from_slice(&ROOTS);
        let verify = |intermediates: &[Vec<u8>]| {
            let chain = std::iter::once(signer).chain(intermediates.iter().map(Vec::as_slice));
            let chain: Vec<_> = chain.map(CertificateDer::from).collect();
            verify_non_svid_certificate(&chain, &roots, self.host.clock.now()).map(drop)
        };
        if verify(&supplied).is_ok() {
            return Ok(());
        }
        // The agent may have sent no intermediates, or corrupted ones.
        let mut fetched = Vec::new();
        let download = self.intermediates.fetch(signer, &mut fetched);
        let download = self.downloads.run(address, download).await;
        let candidates = if fetched.is_empty() {
            &supplied
        } else {
            &fetched
        };
        match (verify(candidates), download) {
            (Ok(()), _) => Ok(()),
            (Err(NonSvidCertificateError::UnknownIssuer), Err(error)) => {
                Err(AttestationError::VerifierUnavailable(format!(
                    "{error}: allow the download, or add that certificate to attestation.azure_imds.ca_bundle_paths"
                )))
            }
            (Err(NonSvidCertificateError::UnknownIssuer), Ok(())) => Err(AttestationError::Refused(
                "the signing certificate does not chain to a known root: if Azure has published a new one, add it to attestation.azure_imds.ca_bundle_paths".to_owned(),
            )),
            (Err(error), _) => Err(AttestationError::Refused(format!("the signing certificate is invalid: {error}"))),
        }
    }
}
