//! The certificate chain of attested documents. Provides Azure's roots and downloads intermediates.
//!
//! Documents embed only the signing certificate, and Azure rotates its intermediates without notice, so intermediates
//! are fetched from the URL in the certificate. An unauthenticated caller can choose that URL, so only a fixed set of
//! hosts is contacted. Downloaded certificates are not trusted until the caller has verified the chain.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use der::Decode as _;
use der::asn1::ObjectIdentifier;
use mintmark_identity::pem;
use mintmark_runtime::http::address::BaseUrl;
use parking_lot::Mutex;
use rustls_pki_types::CertificateDer;
use x509_cert::Certificate;
use x509_cert::ext::pkix::AuthorityInfoAccessSyntax;
use x509_cert::ext::pkix::name::GeneralName;

use crate::oauth::successful;
use crate::pkcs7::SignedData;
use crate::{CloudClient, CloudError, CredentialCache, Endpoint, excerpt};

const ISSUER_HOSTS: [&str; 4] = [
    "www.microsoft.com",
    "caissuers.microsoft.com",
    "cacerts.digicert.com",
    "cacerts.digicert.cn",
];
const CA_ISSUERS: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.48.2");
const CHAIN_DEPTH_MAX: usize = 3;
const CACHED_URLS_MAX: usize = 64;
/// Certificates are downloaded over plain HTTP, so a corrupted download must not be cached indefinitely.
const CACHE_TTL: Duration = Duration::from_secs(6 * 3600);

/// The roots in Microsoft's "Azure Certificate Authority details".
pub static ROOTS: LazyLock<Vec<CertificateDer<'static>>> =
    LazyLock::new(|| pem::parse_certificates(include_bytes!("roots.pem")).unwrap_or_default());

/// Returns the embedded certificate whose key signed the message, and the signed content.
#[must_use]
pub fn find_signer<'a>(message: &'a SignedData<'_>) -> Option<(&'a [u8], &'a [u8])> {
    let mut embedded = message.certificates().iter();
    embedded.find_map(|certificate| Some((*certificate, message.verify(certificate).ok()?)))
}

/// Downloads and caches intermediates.
#[derive(Debug)]
pub struct Intermediates {
    client: CloudClient,
    by_url: Mutex<BTreeMap<String, Arc<CredentialCache<Vec<u8>>>>>,
}

impl Intermediates {
    #[must_use]
    pub fn new(client: CloudClient) -> Self {
        Self {
            client,
            by_url: Mutex::default(),
        }
    }

    /// Appends the issuers of `certificate` to `chain`, stopping at a root or at a certificate that has no issuer URL.
    ///
    /// # Errors
    /// If a download fails, or a URL has an unknown host. Earlier downloads remain in `chain`.
    pub async fn fetch(
        &self,
        certificate: &[u8],
        chain: &mut Vec<Vec<u8>>,
    ) -> Result<(), CloudError> {
        let mut next = issuer_url(certificate)?;
        for _ in 0..CHAIN_DEPTH_MAX {
            let Some(url) = next else { break };
            let cache = self.cache_for(&url);
            let clock = &*self.client.host().clock;
            let download = async {
                let issuer = self.download(&url).await?;
                Ok((issuer, clock.now().saturating_add(CACHE_TTL)))
            };
            let issuer = cache.get(clock, Box::pin(download)).await?;
            let above = issuer_url(&issuer);
            chain.push(issuer);
            next = above?;
        }
        Ok(())
    }

    fn cache_for(&self, url: &str) -> Arc<CredentialCache<Vec<u8>>> {
        let mut by_url = self.by_url.lock();
        if by_url.len() >= CACHED_URLS_MAX && !by_url.contains_key(url) {
            by_url.pop_first();
        }
        Arc::clone(by_url.entry(url.to_owned()).or_default())
    }

    async fn download(&self, url: &str) -> Result<Vec<u8>, CloudError> {
        let failed = |cause: String| {
            let url = excerpt(url);
            CloudError::Unavailable(format!("cannot download the intermediate {url}: {cause}"))
        };
        let (root, path) = BaseUrl::split(url).ok_or_else(|| failed("invalid URL".to_owned()))?;
        let endpoint = Endpoint(root);
        let response = self.client.download_certificate(&endpoint, &path).await;
        let response = response.map_err(|error| failed(error.to_string()))?;
        let body = successful("the host", &response).map_err(|error| failed(error.to_string()))?;
        if Certificate::from_der(body).is_ok() {
            return Ok(body.to_vec());
        }
        let in_pem = pem::parse_certificates(body).unwrap_or_default();
        let first = in_pem.first().map(|certificate| certificate.to_vec());
        first.ok_or_else(|| failed("it is not a certificate".to_owned()))
    }
}

/// Returns the URL of a certificate's issuer, or `None` if the issuer is a root or has no URL.
fn issuer_url(der: &[u8]) -> Result<Option<String>, CloudError> {
    let Ok(certificate) = Certificate::from_der(der) else {
        return Ok(None);
    };
    let certificate = certificate.tbs_certificate();
    let mut roots = ROOTS
        .iter()
        .filter_map(|root| Certificate::from_der(root).ok());
    if roots.any(|root| root.tbs_certificate().subject() == certificate.issuer()) {
        return Ok(None);
    }
    let Ok(Some((_, access))) = certificate.get_extension::<AuthorityInfoAccessSyntax>() else {
        return Ok(None);
    };
    let issuers = access
        .0
        .iter()
        .filter(|one| one.access_method == CA_ISSUERS);
    let urls: Vec<String> = issuers
        .filter_map(|one| match &one.access_location {
            GeneralName::UniformResourceIdentifier(url) => Some(url.as_str().to_owned()),
            _ => None,
        })
        .collect();
    let is_allowed = |url: &&String| {
        Endpoint::metadata(url).is_ok_and(|url| ISSUER_HOSTS.contains(&url.authority().as_str()))
    };
    match (urls.iter().find(is_allowed), urls.first()) {
        (None, Some(other)) => Err(CloudError::Unavailable(format!(
            "the intermediate {} is not on one of the hosts {}",
            excerpt(other),
            ISSUER_HOSTS.join(", ")
        ))),
        (allowed, _) => Ok(allowed.cloned()),
    }
}

#[cfg(test)]
mod tests {
    use mintmark_identity::clock::Timestamp;
    use mintmark_identity::svid::x509::Certificate;
    use mintmark_runtime::http::outbound::OutboundSettings;
    use mintmark_runtime::testing::MemoryHost;

    use super::{Arc, CloudClient, Intermediates, ROOTS};
    use crate::testing::FakeServer;

    #[tokio::test(start_paused = true)]
    async fn intermediates_are_downloaded_through_the_proxy() {
        const URL: &str = "http://issuer.test/ca.crt";
        let mut host = MemoryHost::new(Timestamp::UNIX_EPOCH, 1).host();
        let router = axum::Router::new().fallback(|url: http::Uri| async move {
            assert_eq!(url, URL);
            ROOTS.first().unwrap().to_vec()
        });
        let proxy = FakeServer::start(&host, router).await;
        let environment = [("HTTP_PROXY", proxy.url.as_str())].into_iter().collect();
        host.outbound = Arc::new(OutboundSettings::from_environment(&environment));
        let intermediates = Intermediates::new(CloudClient::new(&host));
        let downloaded = intermediates.download(URL).await;
        assert_eq!(downloaded.unwrap(), ROOTS.first().unwrap().to_vec());
    }

    #[test]
    fn the_built_in_roots_are_usable_cas() {
        assert_eq!(ROOTS.len(), 5);
        for root in ROOTS.iter() {
            let root = Certificate::parse(root).unwrap();
            assert!(root.content.is_ca() && root.is_self_issued());
        }
    }
}
