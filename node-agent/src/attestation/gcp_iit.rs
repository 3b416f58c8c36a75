//! Node attestation with the instance identity token of a Compute Engine VM.
//!
//! The token's audience is bound to the server's challenge and the agent's key, so no other party can reuse the token.

use async_trait::async_trait;
use mintmark_cloud::gcp::{CHALLENGE_REQUEST, METADATA_ENDPOINT, MetadataServer, bound_audience};
use mintmark_cloud::{CloudClient, CloudError, Endpoint};
use mintmark_identity::node_attestors::AttestorKind;
use mintmark_identity::secret::SecretBytes;
use mintmark_proto::key_binding::bind;
use mintmark_runtime::Host;
use serde::Deserialize;

use super::{NoEvidence, NodeAttestor};

const METHOD: &str = AttestorKind::GcpIit.name();

/// `[attestation.gcp_iit]`
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawSettings {
    /// The email address of a service account that is attached to the VM.
    pub service_account: Option<String>,
    /// The URL of the metadata server.
    pub metadata_endpoint: Option<String>,
}

/// The validated `[attestation.gcp_iit]` section.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Settings {
    service_account: String,
    endpoint: Endpoint,
}

impl RawSettings {
    /// Validates the section.
    ///
    /// # Errors
    /// The invalid key and a description of the problem.
    pub fn check(self) -> Result<Settings, (&'static str, &'static str)> {
        let service_account = self.service_account.unwrap_or_else(|| "default".to_owned());
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.@".contains(c);
        let is_email = service_account.contains('@') && service_account.chars().all(is_allowed);
        if !is_email && service_account != "default" {
            let problem = "must be an email address, or \"default\"";
            return Err(("attestation.gcp_iit.service_account", problem));
        }
        let endpoint = self
            .metadata_endpoint
            .as_deref()
            .unwrap_or(METADATA_ENDPOINT);
        let problem = "must be a URL such as \"http://metadata.google.internal\"";
        Ok(Settings {
            service_account,
            endpoint: Endpoint::metadata(endpoint)
                .map_err(|_| ("attestation.gcp_iit.metadata_endpoint", problem))?,
        })
    }
}

/// An attestor that presents this VM's identity token.
#[derive(Debug)]
pub struct Attestor(MetadataServer);

impl Attestor {
    #[must_use]
    pub fn new(host: &Host, settings: &Settings) -> Self {
        Self(MetadataServer {
            client: CloudClient::new(host),
            endpoint: settings.endpoint.clone(),
            service_account: settings.service_account.clone(),
        })
    }

    fn no_evidence(&self, error: &CloudError) -> NoEvidence {
        let advice = match error {
            CloudError::Rejected { status: 404, .. } => {
                format!("attach the service account {:?} to this VM; it needs no roles", self.0.service_account)
            }
            _ => "gcp_iit works only on a Compute Engine VM whose firewall lets the agent reach the metadata server".to_owned(),
        };
        NoEvidence(format!(
            "cannot get an instance identity token ({error}): {advice}"
        ))
    }
}

#[async_trait]
impl NodeAttestor for Attestor {
    fn method(&self) -> &'static str {
        METHOD
    }

    /// Queries the metadata server up front, so that `doctor` exercises it and servers do not wait on a VM that cannot
    /// answer the challenge.
    async fn payload(&self) -> Result<SecretBytes, NoEvidence> {
        let checked = self.0.check_service_account().await;
        checked.map_err(|error| self.no_evidence(&error))?;
        Ok(SecretBytes::new(CHALLENGE_REQUEST.to_vec()))
    }

    async fn answer_challenge(
        &self,
        challenge: &[u8],
        key_sha256: &[u8; 32],
    ) -> Result<SecretBytes, NoEvidence> {
        let audience = bound_audience(&bind(challenge, key_sha256));
        let token = self.0.identity_token(&audience).await;
        token
            .map(SecretBytes::new)
            .map_err(|error| self.no_evidence(&error))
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

    use mintmark_cloud::gcp::testing::FakeGoogle;
    use mintmark_identity::clock::Timestamp;
    use mintmark_identity::jose::CompactJws;
    use mintmark_runtime::testing::MemoryHost;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_token_is_bound_and_each_failure_names_its_cause() {
        let host = MemoryHost::new(Timestamp::from_unix_secs(1_790_000_000), 1).host();
        let google = FakeGoogle::start(&host).await;
        let vm = google.start_vm(7).await;
        let attestor = |url: &str, account: &str| {
            let raw = RawSettings {
                service_account: Some(account.to_owned()),
                metadata_endpoint: Some(url.to_owned()),
            };
            raw.check().map(|settings| Attestor::new(&host, &settings))
        };
        let good = attestor(&vm.url, "default").unwrap();
        assert_eq!(good.payload().await.unwrap().expose(), CHALLENGE_REQUEST);
        let token = good.answer_challenge(b"challenge", &[1; 32]).await.unwrap();
        let claims = CompactJws::parse(str::from_utf8(token.expose()).unwrap())
            .unwrap()
            .payload()
            .unwrap();
        assert_eq!(
            claims.text("aud").unwrap(),
            bound_audience(&bind(b"challenge", &[1; 32]))
        );
        assert!(claims.get("google").is_some());

        for (url, account, expected) in [
            (
                vm.url.as_str(),
                "other@example.org",
                "attach the service account",
            ),
            (
                "http://127.0.0.1:1",
                "default",
                "only on a Compute Engine VM",
            ),
        ] {
            let error = attestor(url, account).unwrap().payload().await.unwrap_err();
            assert!(error.0.contains(expected), "{error}");
        }
        assert!(attestor(&vm.url, "../token?@").is_err());
        assert!(attestor("127.0.0.1:1", "default").is_err());
    }
}
