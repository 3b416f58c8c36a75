//! Access tokens from Microsoft Entra ID, for a client secret, a workload identity or a managed identity.
//!
//! The source is selected from the environment, in that order of precedence. An incomplete configuration is an error,
//! because falling back to the managed identity would silently change the identity.

use std::path::Path;

use mintmark_runtime::host::Host;

use super::imds::{IMDS_ENDPOINT, Imds};
use crate::oauth::{self, AccessToken, JsonApi, TokenSource};
use crate::{CloudClient, CloudError, Endpoint, Environment};

const AUTHORITY_HOST: &str = "https://login.microsoftonline.com";

/// A source of access tokens for one resource.
#[derive(Debug, Clone)]
pub struct Credentials {
    pub environment: Environment,
    /// The audience of the tokens, such as `https://vault.azure.net`.
    pub resource: String,
    /// Overrides `AZURE_TENANT_ID`. A managed identity always uses its own tenant.
    pub tenant: Option<String>,
}

impl Credentials {
    /// Returns a client for an API. `service` is the name used in error messages.
    #[must_use]
    pub fn api(self, host: &Host, service: &'static str, endpoint: Endpoint) -> JsonApi {
        let client = CloudClient::new(host);
        JsonApi::new(client, service, endpoint, TokenSource::Azure(self))
    }

    pub(crate) async fn fetch_token(
        &self,
        client: &CloudClient,
    ) -> Result<AccessToken, CloudError> {
        let variable = |name| self.environment.get(name);
        if let Some(secret) = variable("AZURE_CLIENT_SECRET") {
            return self
                .application_token(client, &[("client_secret", secret)])
                .await;
        }
        if let Some(path) = variable("AZURE_FEDERATED_TOKEN_FILE") {
            // The kubelet rotates this file.
            let assertion = client.read_credential_file(Path::new(path))?;
            let proof = [
                (
                    "client_assertion_type",
                    "urn:ietf:params:oauth:client-assertion-type:jwt-bearer",
                ),
                ("client_assertion", assertion.as_str()),
            ];
            return self.application_token(client, &proof).await;
        }
        if variable("AZURE_CLIENT_CERTIFICATE_PATH").is_some() {
            return Err(CloudError::Credentials(
                "AZURE_CLIENT_CERTIFICATE_PATH is not supported: use a managed identity, a workload identity or a client secret".to_owned(),
            ));
        }
        self.managed_identity_token(client).await
    }

    async fn application_token(
        &self,
        client: &CloudClient,
        proof: &[(&str, &str)],
    ) -> Result<AccessToken, CloudError> {
        let required = |name| {
            let missing = || CloudError::Credentials(format!("{name} is not set"));
            self.environment.get(name).ok_or_else(missing)
        };
        let tenant = self.tenant.as_deref();
        let tenant = tenant.map_or_else(|| required("AZURE_TENANT_ID"), Ok)?;
        let authority = self.environment.get("AZURE_AUTHORITY_HOST");
        let authority = authority.unwrap_or(AUTHORITY_HOST).trim_end_matches('/');
        let url = format!("{authority}/{tenant}/oauth2/v2.0/token");
        let scope = format!("{}/.default", self.resource);
        let fields = [
            ("grant_type", "client_credentials"),
            ("client_id", required("AZURE_CLIENT_ID")?),
            ("scope", scope.as_str()),
        ];
        let fields = [fields.as_slice(), proof].concat();
        oauth::request_token(client, "Microsoft Entra ID", &url, &fields).await
    }

    async fn managed_identity_token(
        &self,
        client: &CloudClient,
    ) -> Result<AccessToken, CloudError> {
        const OVERRIDE: &str = "AZURE_POD_IDENTITY_AUTHORITY_HOST";
        let imds = Imds {
            client: client.clone(),
            endpoint: Endpoint::metadata(self.environment.get(OVERRIDE).unwrap_or(IMDS_ENDPOINT))
                .map_err(|problem| {
                CloudError::Credentials(format!("{OVERRIDE}: {problem}"))
            })?,
        };
        let token = imds.access_token(&self.resource, self.environment.get("AZURE_CLIENT_ID"));
        let context = "neither AZURE_CLIENT_SECRET nor AZURE_FEDERATED_TOKEN_FILE is set, and the managed identity \
             returned no token";
        token.await.map_err(|error| match error {
            CloudError::Unavailable(cause) => {
                CloudError::Unavailable(format!("{context}: {cause}"))
            }
            other => CloudError::Credentials(format!("{context}: {other}")),
        })
    }
}

#[cfg(test)]
mod tests {
    use mintmark_identity::clock::Timestamp;
    use mintmark_runtime::testing::MemoryHost;

    use super::*;
    use crate::azure::testing::{CLIENT_ID, CLIENT_SECRET, FEDERATED_TOKEN, FakeAzure, TENANT};

    #[tokio::test(start_paused = true)]
    async fn the_environment_selects_one_source_without_falling_back() {
        let now = Timestamp::from_unix_secs(1_790_000_000);
        let host = MemoryHost::new(now, 1).host();
        let azure = FakeAzure::start(&host).await;
        let vm = azure.start_vm(1, false).await;
        let token = format!("{FEDERATED_TOKEN}\n");
        let written = host
            .disk
            .write_atomic(Path::new("/token"), token.as_bytes(), 0o600);
        written.unwrap();
        let (tenant, client) = (("AZURE_TENANT_ID", TENANT), ("AZURE_CLIENT_ID", CLIENT_ID));
        let secret = ("AZURE_CLIENT_SECRET", CLIENT_SECRET);
        let cases: [(&[_], _); 9] = [
            (&[], None),
            (&[client], None),
            (&[tenant, client, secret], None),
            (
                &[tenant, client, ("AZURE_FEDERATED_TOKEN_FILE", "/token")],
                None,
            ),
            (&[("AZURE_CLIENT_ID", "other")], Some("Identity not found")),
            (
                &[tenant, client, ("AZURE_CLIENT_SECRET", "wrong")],
                Some("AADSTS7000215"),
            ),
            (&[client, secret], Some("AZURE_TENANT_ID is not set")),
            (
                &[tenant, client, ("AZURE_FEDERATED_TOKEN_FILE", "/absent")],
                Some("/absent"),
            ),
            (
                &[("AZURE_CLIENT_CERTIFICATE_PATH", "/a.pem")],
                Some("not supported"),
            ),
        ];
        for (variables, expected) in cases {
            let endpoints = [
                ("AZURE_AUTHORITY_HOST", azure.url()),
                ("AZURE_POD_IDENTITY_AUTHORITY_HOST", vm.url.as_str()),
            ];
            let credentials = Credentials {
                environment: variables.iter().copied().chain(endpoints).collect(),
                resource: "https://vault.azure.net".to_owned(),
                tenant: None,
            };
            match (
                credentials.fetch_token(&CloudClient::new(&host)).await,
                expected,
            ) {
                (Ok((token, expiry)), None) => {
                    assert_eq!(token, "token-for-https://vault.azure.net");
                    assert!(
                        (3500..3700).contains(&expiry.since(now).as_secs()),
                        "{expiry}"
                    );
                }
                (Err(CloudError::Credentials(text)), Some(expected)) => {
                    assert!(text.contains(expected), "{text}");
                }
                (other, _) => panic!("{variables:?}: {other:?}"),
            }
        }
    }
}
