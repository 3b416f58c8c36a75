//! Node attestation with the attested document of an Azure VM.
//!
//! The document's nonce covers the server's challenge and the agent's key. The agent also sends the intermediates of the
//! signing certificate if it can download them, so that servers need no Internet access.

use std::time::Duration;

use async_trait::async_trait;
use mintmark_cloud::azure::certificates::{Intermediates, find_signer};
use mintmark_cloud::azure::imds::{
    AttestedDocument, ChallengeResponse, IMDS_ENDPOINT, Imds, bound_nonce,
};
use mintmark_cloud::pkcs7::SignedData;
use mintmark_cloud::{CloudClient, CloudError, Endpoint};
use mintmark_identity::node_attestors::AttestorKind;
use mintmark_identity::secret::SecretBytes;
use mintmark_proto::key_binding::bind;
use mintmark_runtime::Host;
use serde::{Deserialize, Serialize};

use super::{NoEvidence, NodeAttestor};

const METHOD: &str = AttestorKind::AzureImds.name();
/// Kept short because the server is waiting for the response and can download the intermediates itself.
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(2);

/// `[attestation.azure_imds]`
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawSettings {
    /// The URL of the Instance Metadata Service.
    pub metadata_endpoint: Option<String>,
}

/// The validated `[attestation.azure_imds]` section.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Settings {
    endpoint: Endpoint,
}

impl RawSettings {
    /// Validates the section.
    ///
    /// # Errors
    /// The invalid key and a description of the problem.
    pub fn check(self) -> Result<Settings, (&'static str, &'static str)> {
        let endpoint = self.metadata_endpoint.as_deref().unwrap_or(IMDS_ENDPOINT);
        let problem = "must be a URL such as \"http://169.254.169.254\"";
        let endpoint = Endpoint::metadata(endpoint)
            .map_err(|_| ("attestation.azure_imds.metadata_endpoint", problem))?;
        Ok(Settings { endpoint })
    }
}

/// An attestor that presents this VM's attested document.
#[derive(Debug)]
pub struct Attestor {
    imds: Imds,
    intermediates: Intermediates,
}

impl Attestor {
    #[must_use]
    pub fn new(host: &Host, settings: &Settings) -> Self {
        let client = CloudClient::new(host);
        Self {
            intermediates: Intermediates::new(client.clone()),
            imds: Imds {
                client,
                endpoint: settings.endpoint.clone(),
            },
        }
    }

    /// Returns as much of the chain as can be downloaded in time.
    async fn issuers(&self, document: &AttestedDocument) -> Vec<Vec<u8>> {
        let mut chain = Vec::new();
        if let Ok(encoded) = document.decode()
            && let Ok(message) = SignedData::parse(&encoded)
            && let Some((signer, _)) = find_signer(&message)
        {
            let download = self.intermediates.fetch(signer, &mut chain);
            let outcome = tokio::time::timeout(DOWNLOAD_TIMEOUT, download).await;
            if !matches!(outcome, Ok(Ok(()))) {
                tracing::debug!(
                    ?outcome,
                    "the server will download the intermediate certificates instead"
                );
            }
        }
        chain
    }
}

fn no_evidence(error: &CloudError) -> NoEvidence {
    NoEvidence(format!(
        "cannot get an attested document ({error}): azure_imds works only on an Azure VM whose firewall lets the agent reach the metadata service"
    ))
}

fn to_json(message: &impl Serialize) -> Result<SecretBytes, NoEvidence> {
    let json = serde_json::to_vec(message).map_err(|error| NoEvidence(error.to_string()))?;
    Ok(SecretBytes::new(json))
}

#[async_trait]
impl NodeAttestor for Attestor {
    fn method(&self) -> &'static str {
        METHOD
    }

    async fn payload(&self) -> Result<SecretBytes, NoEvidence> {
        let hint = self.imds.instance_hint().await;
        to_json(&hint.map_err(|error| no_evidence(&error))?)
    }

    async fn answer_challenge(
        &self,
        challenge: &[u8],
        key_sha256: &[u8; 32],
    ) -> Result<SecretBytes, NoEvidence> {
        let nonce = bound_nonce(&bind(challenge, key_sha256));
        let document = self.imds.attested_document(&nonce).await;
        let document = document.map_err(|error| no_evidence(&error))?;
        let issuers = self.issuers(&document).await;
        to_json(&ChallengeResponse::new(document, &issuers))
    }

    fn can_reattest(&self) -> bool {
        true
    }

    fn fingerprint(&self) -> String {
        METHOD.to_owned()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use axum::Router;
    use axum::routing::get;
    use mintmark_cloud::azure::testing::{FakeAzure, FakePki};
    use mintmark_identity::clock::Timestamp;
    use mintmark_runtime::drain::drain;
    use mintmark_runtime::http::HttpServer;
    use mintmark_runtime::task::Tasks;
    use mintmark_runtime::testing::MemoryHost;

    use super::*;

    fn attestor(host: &Host, url: &str) -> Attestor {
        let metadata_endpoint = Some(url.to_owned());
        Attestor::new(host, &RawSettings { metadata_endpoint }.check().unwrap())
    }

    #[tokio::test(start_paused = true)]
    async fn the_document_is_bound_and_comes_with_the_intermediates_that_can_be_downloaded() {
        let host = MemoryHost::new(Timestamp::from_unix_secs(1_790_000_000), 1).host();
        let azure = FakeAzure::start(&host).await;
        let vm = azure.start_vm(1, false).await;
        let pki = FakePki::new(Some("http://www.microsoft.com"));
        azure.state().embedded = vec![pki.issue("metadata.azure.com", 0)];
        // The in-memory host serves the first intermediate, and never responds for the second.
        let first = pki.intermediates[0].clone();
        let router = Router::new()
            .route("/0.crt", get(move || std::future::ready(first.clone())))
            .route("/1.crt", get(std::future::pending::<()>));
        let address = "www.microsoft.com:80".parse().unwrap();
        let listener = host.network.listen(&address).await.unwrap();
        let (tasks, (_trigger, watch)) = (Tasks::new(), drain());
        let owner = tasks.clone();
        tasks.spawn("intermediates", async move {
            HttpServer::new(router).serve(listener, &owner, watch).await;
        });

        let good = attestor(&host, &vm.url);
        let payload = good.payload().await.unwrap();
        assert!(payload.expose().ends_with(b"/virtualMachines/web-1\"}"));
        let response = good.answer_challenge(b"challenge", &[1; 32]).await.unwrap();
        let response = ChallengeResponse::parse(response.expose()).unwrap();
        let sent: Vec<_> = response.decoded_intermediates().collect();
        assert_eq!(sent, pki.intermediates[..1]);
        let encoded = response.document.decode().unwrap();
        let content = SignedData::parse(&encoded)
            .unwrap()
            .unverified_content()
            .to_vec();
        let nonce = bound_nonce(&bind(b"challenge", &[1; 32]));
        assert!(String::from_utf8(content).unwrap().contains(&nonce));

        let error = attestor(&host, "http://127.0.0.1:1")
            .payload()
            .await
            .unwrap_err();
        assert!(error.0.contains("only on an Azure VM"), "{error}");
    }
}
