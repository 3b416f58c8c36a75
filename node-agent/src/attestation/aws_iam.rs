//! Node attestation with the IAM role that the agent runs as.

use async_trait::async_trait;
use mintmark_cloud::aws::{AwsClient, Credentials, caller_proof};
use mintmark_cloud::{CloudError, Environment};
use mintmark_identity::node_attestors::AttestorKind;
use mintmark_identity::secret::SecretBytes;
use mintmark_proto::key_binding::bind;
use mintmark_runtime::Host;
use serde::Deserialize;

use super::aws_iid::evidence;
use super::{NoEvidence, NodeAttestor};

const METHOD: &str = AttestorKind::AwsIam.name();

/// `[attestation.aws_iam]`, which has no keys: credentials come from the platform.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RawSettings {}

/// The environment in which the agent finds its credentials.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Settings(Environment);

impl RawSettings {
    /// Captures the environment.
    ///
    /// # Errors
    /// Never.
    pub fn check(self) -> Result<Settings, (&'static str, &'static str)> {
        Ok(Settings(Environment::from_process()))
    }
}

/// An attestor that signs challenges with the agent's role.
#[derive(Debug)]
pub struct Attestor {
    host: Host,
    environment: Environment,
}

impl Attestor {
    /// Creates the attestor without looking for credentials.
    #[must_use]
    pub fn new(host: &Host, settings: &Settings) -> Self {
        Self {
            host: host.clone(),
            environment: settings.0.clone(),
        }
    }

    /// Fetches credentials each time, so that a corrected role takes effect at the next attempt.
    async fn credentials(&self) -> Result<Credentials, CloudError> {
        let client = AwsClient::new(&self.host, &self.environment);
        let credentials = client.own_credentials().await?;
        caller_proof::session_token(&credentials)?;
        Ok(credentials)
    }
}

#[async_trait]
impl NodeAttestor for Attestor {
    fn method(&self) -> &'static str {
        METHOD
    }

    async fn payload(&self) -> Result<SecretBytes, NoEvidence> {
        // Fail before contacting a server, so that `doctor` can also detect the problem.
        evidence(self.credentials().await.map(|_| b"{}".to_vec()))
    }

    async fn answer_challenge(
        &self,
        challenge: &[u8],
        key_sha256: &[u8; 32],
    ) -> Result<SecretBytes, NoEvidence> {
        let binding = bind(challenge, key_sha256);
        evidence(self.credentials().await.and_then(|credentials| {
            caller_proof::answer(challenge, &binding, &credentials, self.host.clock.now())
        }))
    }

    fn can_reattest(&self) -> bool {
        true
    }

    fn fingerprint(&self) -> String {
        METHOD.to_owned()
    }
}
