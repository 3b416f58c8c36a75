//! Node attestation with the instance identity document of an EC2 instance.
//!
//! The document can be replayed, so the agent also signs the server's challenge with the instance identity role.

use async_trait::async_trait;
use mintmark_cloud::aws::{Imds, caller_proof};
use mintmark_cloud::{CloudClient, CloudError, Endpoint, Environment};
use mintmark_identity::node_attestors::AttestorKind;
use mintmark_identity::secret::SecretBytes;
use mintmark_proto::key_binding::bind;
use mintmark_runtime::Host;
use serde::Deserialize;
use serde_json::json;

use super::{NoEvidence, NodeAttestor};

/// The method's name, the same as in SPIRE.
const METHOD: &str = AttestorKind::AwsIid.name();

/// `[attestation.aws_iid]`
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawSettings {
    /// Overrides the default URL of the metadata service.
    pub ec2_metadata_endpoint: Option<String>,
    /// Set to false to send only the document, for servers that cannot reach STS. The instance can then attest only once.
    pub fresh_evidence: Option<bool>,
}

/// The validated `[attestation.aws_iid]` section.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Settings {
    endpoint: Option<Endpoint>,
    fresh_evidence: bool,
    environment: Environment,
}

impl RawSettings {
    /// Validates the section.
    ///
    /// # Errors
    /// The invalid key and a description of the problem.
    pub fn check(self) -> Result<Settings, (&'static str, &'static str)> {
        let endpoint = self
            .ec2_metadata_endpoint
            .as_deref()
            .map(Endpoint::metadata);
        let key = "attestation.aws_iid.ec2_metadata_endpoint";
        Ok(Settings {
            endpoint: endpoint
                .transpose()
                .map_err(|_| (key, "must be an http:// URL without a query"))?,
            fresh_evidence: self.fresh_evidence.unwrap_or(true),
            environment: Environment::from_process(),
        })
    }
}

/// An attestor that presents this instance's identity.
#[derive(Debug)]
pub struct Attestor {
    client: CloudClient,
    settings: Settings,
}

impl Attestor {
    /// Creates the attestor without contacting the metadata service.
    #[must_use]
    pub fn new(host: &Host, settings: &Settings) -> Self {
        Self {
            client: CloudClient::new(host),
            settings: settings.clone(),
        }
    }

    async fn imds(&self) -> Result<Imds<'_>, CloudError> {
        let Settings {
            endpoint,
            environment,
            ..
        } = &self.settings;
        Imds::connect(&self.client, environment, endpoint.as_ref()).await
    }
}

#[async_trait]
impl NodeAttestor for Attestor {
    fn method(&self) -> &'static str {
        METHOD
    }

    async fn payload(&self) -> Result<SecretBytes, NoEvidence> {
        let payload = async {
            let imds = self.imds().await?;
            let document = imds.instance_identity("document").await?;
            let rsa2048 = imds.instance_identity("rsa2048").await?;
            if self.settings.fresh_evidence {
                // Fail before contacting a server, so that `doctor` can also detect the problem.
                imds.instance_identity_credentials().await?;
            }
            Ok(json!({
                "document": document,
                "rsa2048": rsa2048,
                "accepts_challenge": self.settings.fresh_evidence,
            }))
        };
        evidence(payload.await.map(|json| json.to_string().into_bytes()))
    }

    async fn answer_challenge(
        &self,
        challenge: &[u8],
        key_sha256: &[u8; 32],
    ) -> Result<SecretBytes, NoEvidence> {
        let answer = async {
            let credentials = self.imds().await?.instance_identity_credentials().await?;
            let now = self.client.host().clock.now();
            caller_proof::answer(challenge, &bind(challenge, key_sha256), &credentials, now)
        };
        evidence(answer.await)
    }

    fn can_reattest(&self) -> bool {
        self.settings.fresh_evidence
    }

    fn fingerprint(&self) -> String {
        METHOD.to_owned()
    }
}

pub(super) fn evidence(result: Result<Vec<u8>, CloudError>) -> Result<SecretBytes, NoEvidence> {
    result
        .map(SecretBytes::new)
        .map_err(|error| NoEvidence(error.to_string()))
}
