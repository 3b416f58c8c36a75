//! Access tokens from Application Default Credentials, using a credentials file or the metadata server.
//!
//! Files are reread for every token, so they can be replaced without a restart. If a file is specified but unusable, an
//! error is returned, because falling back to the metadata server would silently change the identity.

use std::path::{Path, PathBuf};

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{RSA_PKCS1_SHA256, RsaKeyPair};
use http::Request;
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use mintmark_identity::jose::{attach_signature, encode_signing_input};
use mintmark_runtime::host::Host;
use rustls_pki_types::PrivatePkcs8KeyDer;
use rustls_pki_types::pem::PemObject as _;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{METADATA_ENDPOINT, MetadataServer};
use crate::oauth::{self, AccessToken, JsonApi, TokenSource};
use crate::{CloudClient, CloudError, Endpoint, Environment};

const SCOPE: &str = "https://www.googleapis.com/auth/cloud-platform";

/// A source of access tokens.
#[derive(Debug, Clone)]
pub struct Credentials {
    file: Option<PathBuf>,
    metadata_host: Option<String>,
}

#[derive(Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
enum CredentialsFile {
    ServiceAccount(ServiceAccountKey),
    ExternalAccount(ExternalAccount),
}

#[derive(Deserialize)]
struct ServiceAccountKey {
    client_email: String,
    private_key: String,
    private_key_id: String,
    token_uri: String,
}

/// The configuration of workload identity federation.
#[derive(Deserialize)]
struct ExternalAccount {
    audience: String,
    subject_token_type: String,
    token_url: String,
    service_account_impersonation_url: Option<String>,
    credential_source: CredentialSource,
}

#[derive(Deserialize)]
struct CredentialSource {
    file: Option<PathBuf>,
    #[serde(default)]
    format: TokenFormat,
}

#[derive(Default, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
enum TokenFormat {
    #[default]
    Text,
    Json {
        subject_token_field_name: String,
    },
}

impl Credentials {
    /// Uses `file` if given, then the file in `GOOGLE_APPLICATION_CREDENTIALS`, and finally the metadata server.
    #[must_use]
    pub fn new(environment: &Environment, file: Option<&Path>) -> Self {
        let from_environment = environment.get("GOOGLE_APPLICATION_CREDENTIALS");
        Self {
            file: file.or(from_environment.map(Path::new)).map(Path::to_owned),
            metadata_host: environment.get("GCE_METADATA_HOST").map(str::to_owned),
        }
    }

    /// Returns a client for an API. `service` is the name used in error messages.
    #[must_use]
    pub fn api(self, host: &Host, service: &'static str, endpoint: Endpoint) -> JsonApi {
        let client = CloudClient::new(host);
        JsonApi::new(client, service, endpoint, TokenSource::Google(self))
    }

    pub(crate) async fn fetch_token(
        &self,
        client: &CloudClient,
    ) -> Result<AccessToken, CloudError> {
        let Some(path) = &self.file else {
            return self.metadata_token(client).await;
        };
        let file = serde_json::from_str(&client.read_credential_file(path)?).map_err(|_| {
            unusable(
                path,
                "it is neither a service account key nor an external account configuration in JSON",
            )
        })?;
        match file {
            CredentialsFile::ServiceAccount(key) => key.fetch_token(client, path).await,
            CredentialsFile::ExternalAccount(account) => account.fetch_token(client, path).await,
        }
    }

    async fn metadata_token(&self, client: &CloudClient) -> Result<AccessToken, CloudError> {
        let url = match &self.metadata_host {
            Some(host) => format!("http://{host}"),
            None => METADATA_ENDPOINT.to_owned(),
        };
        let server = MetadataServer {
            client: client.clone(),
            endpoint: Endpoint::metadata(&url).map_err(|problem| {
                CloudError::Credentials(format!("GCE_METADATA_HOST: {problem}"))
            })?,
            service_account: "default".to_owned(),
        };
        let context =
            "GOOGLE_APPLICATION_CREDENTIALS is not set, and the metadata server returned no token";
        server.access_token().await.map_err(|error| match error {
            CloudError::Unavailable(cause) => {
                CloudError::Unavailable(format!("{context}: {cause}"))
            }
            other => CloudError::Credentials(format!("{context}: {other}")),
        })
    }
}

impl ServiceAccountKey {
    async fn fetch_token(
        &self,
        client: &CloudClient,
        path: &Path,
    ) -> Result<AccessToken, CloudError> {
        let assertion = self.sign_assertion(client.host().clock.now().unix_secs());
        let assertion =
            assertion.ok_or_else(|| unusable(path, "private_key is not an RSA key in PKCS#8"))?;
        let fields = [
            ("grant_type", "urn:ietf:params:oauth:grant-type:jwt-bearer"),
            ("assertion", assertion.as_str()),
        ];
        oauth::request_token(client, "Google's token service", &self.token_uri, &fields).await
    }

    fn sign_assertion(&self, now: i64) -> Option<String> {
        let key = PrivatePkcs8KeyDer::from_pem_slice(self.private_key.as_bytes()).ok()?;
        let key = RsaKeyPair::from_pkcs8(key.secret_pkcs8_der()).ok()?;
        let header = json!({ "alg": "RS256", "typ": "JWT", "kid": self.private_key_id });
        // Google rejects assertions dated in the future, so allow for a local clock that is slightly ahead.
        let claims = json!({
            "iss": self.client_email,
            "scope": SCOPE,
            "aud": self.token_uri,
            "iat": now.saturating_sub(10),
            "exp": now.saturating_add(600),
        });
        let input =
            encode_signing_input(header.to_string().as_bytes(), claims.to_string().as_bytes());
        let mut signature = vec![0; key.public_modulus_len()];
        // PKCS#1 v1.5 is deterministic, so the random number generator is unused, but the library requires the
        // argument.
        let unused = SystemRandom::new();
        key.sign(&RSA_PKCS1_SHA256, &unused, input.as_bytes(), &mut signature)
            .ok()?;
        Some(attach_signature(&input, &signature))
    }
}

impl ExternalAccount {
    async fn fetch_token(
        &self,
        client: &CloudClient,
        path: &Path,
    ) -> Result<AccessToken, CloudError> {
        let subject_token = self.credential_source.read(client, path)?;
        let fields = [
            (
                "grant_type",
                "urn:ietf:params:oauth:grant-type:token-exchange",
            ),
            (
                "requested_token_type",
                "urn:ietf:params:oauth:token-type:access_token",
            ),
            ("scope", SCOPE),
            ("audience", self.audience.as_str()),
            ("subject_token_type", self.subject_token_type.as_str()),
            ("subject_token", subject_token.as_str()),
        ];
        let service = "Google's Security Token Service";
        let federated = oauth::request_token(client, service, &self.token_url, &fields).await?;
        match &self.service_account_impersonation_url {
            Some(url) => impersonate(client, url, &federated.0).await,
            None => Ok(federated),
        }
    }
}

impl CredentialSource {
    fn read(&self, client: &CloudClient, configuration: &Path) -> Result<String, CloudError> {
        let Some(path) = &self.file else {
            let problem =
                "its credential_source is not a file; URLs, executables and AWS are not supported";
            return Err(unusable(configuration, problem));
        };
        let text = client.read_credential_file(path)?;
        let TokenFormat::Json {
            subject_token_field_name: field,
        } = &self.format
        else {
            return Ok(text);
        };
        let document: Value = serde_json::from_str(&text).unwrap_or_default();
        let token = document
            .get(field)
            .and_then(Value::as_str)
            .map(str::to_owned);
        token.ok_or_else(|| unusable(path, &format!("it is not JSON with the field {field:?}")))
    }
}

async fn impersonate(
    client: &CloudClient,
    url: &str,
    token: &str,
) -> Result<AccessToken, CloudError> {
    const SERVICE: &str = "Google's IAM Credentials API";
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Generated {
        access_token: String,
        expire_time: String,
    }
    let (endpoint, path) = oauth::split_url(url)?;
    let request = Request::post(path)
        .header(AUTHORIZATION, format!("Bearer {token}"))
        .header(CONTENT_TYPE, "application/json");
    let body = json!({ "scope": [SCOPE] }).to_string();
    let response = client.send(&endpoint, request, body).await?;
    let generated: Generated =
        oauth::read_json(SERVICE, &response).map_err(oauth::credentials_error)?;
    let expiry = generated.expire_time.parse();
    let expiry = expiry.map_err(|_| oauth::invalid_response(SERVICE))?;
    Ok((generated.access_token, expiry))
}

fn unusable(path: &Path, problem: &str) -> CloudError {
    CloudError::Credentials(format!("cannot use {}: {problem}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mintmark_identity::clock::Timestamp;
    use mintmark_runtime::testing::MemoryHost;

    use super::*;
    use crate::gcp::compute::{Compute, InstanceRef};
    use crate::gcp::testing::{FakeGoogle, PROJECT, ZONE};

    const FILE: &str = "/credentials.json";

    async fn start() -> (Host, FakeGoogle) {
        let host = MemoryHost::new(Timestamp::from_unix_secs(1_790_000_000), 1).host();
        let google = FakeGoogle::start(&host).await;
        (host, google)
    }

    fn write(host: &Host, path: &str, text: &str) {
        let written = host
            .disk
            .write_atomic(Path::new(path), text.as_bytes(), 0o600);
        written.unwrap();
    }

    fn compute(host: &Host, google: &FakeGoogle, variable: (&str, &str)) -> Compute {
        let credentials = Credentials::new(&Environment::from_iter([variable]), None);
        Compute::new(host, credentials, Endpoint::api(google.url()).unwrap())
    }

    async fn call(compute: &Compute) -> Result<(), CloudError> {
        let instance = InstanceRef::new(PROJECT, ZONE, "1").unwrap();
        compute.instance(&instance).await.map(drop)
    }

    #[tokio::test(start_paused = true)]
    async fn a_token_from_the_metadata_server_is_cached_and_replaced_after_a_rejection() {
        let (host, google) = start().await;
        let vm = google.start_vm(1).await;
        let address = vm.url.strip_prefix("http://").unwrap();
        let compute = compute(&host, &google, ("GCE_METADATA_HOST", address));
        for _ in 0..3 {
            call(&compute).await.unwrap();
        }
        assert_eq!(google.state().tokens_issued, 1);
        google.state().tokens_issued += 1;
        let rejected = call(&compute).await;
        assert!(
            matches!(rejected, Err(CloudError::Credentials(_))),
            "{rejected:?}"
        );
        tokio::time::sleep(Duration::from_secs(6)).await;
        call(&compute).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_wrong_service_account_key_is_not_retried_at_once_and_can_be_replaced() {
        let (host, google) = start().await;
        let compute = compute(&host, &google, ("GOOGLE_APPLICATION_CREDENTIALS", FILE));
        write(&host, FILE, &google.service_account_key(1));
        for _ in 0..20 {
            let error = call(&compute).await.unwrap_err();
            assert!(
                matches!(&error, CloudError::Credentials(text) if text.contains("invalid_grant"))
            );
        }
        assert_eq!(google.state().token_requests, 1);
        write(
            &host,
            FILE,
            &format!("\u{feff}{}\r\n", google.service_account_key(0)),
        );
        tokio::time::sleep(Duration::from_secs(6)).await;
        call(&compute).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn an_external_account_exchanges_a_token_file() {
        let (host, google) = start().await;
        let url = google.url();
        let text = json!({ "file": "/token" });
        let field = json!({ "file": "/token.json", "format": { "type": "json", "subject_token_field_name": "id" } });
        write(&host, "/token", "external-token\n");
        write(&host, "/token.json", r#"{"id":"external-token"}"#);
        let impersonation =
            format!("{url}/v1/projects/-/serviceAccounts/ca@example.org:generateAccessToken");
        for (source, impersonation, requests) in [(text, None, 1), (field, Some(impersonation), 3)]
        {
            let file = json!({
                "type": "external_account",
                "audience": "//iam.googleapis.com/projects/1/locations/global/workloadIdentityPools/a/providers/b",
                "subject_token_type": "urn:ietf:params:oauth:token-type:jwt",
                "token_url": format!("{url}/v1/token"),
                "service_account_impersonation_url": impersonation,
                "credential_source": source,
            });
            write(&host, FILE, &file.to_string());
            let compute = compute(&host, &google, ("GOOGLE_APPLICATION_CREDENTIALS", FILE));
            call(&compute).await.unwrap();
            assert_eq!(google.state().token_requests, requests);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_unusable_file_is_an_error_that_does_not_quote_it() {
        let (host, google) = start().await;
        let plaintext = google
            .service_account_key(0)
            .replace("127.0.0.1", "192.0.2.1");
        let by_url = json!({
            "type": "external_account", "audience": "a", "subject_token_type": "b", "token_url": "c",
            "credential_source": { "url": "http://192.0.2.1/SECRET" },
        });
        for (content, expected) in [
            (
                r#"{"type":"authorized_user","refresh_token":"SECRET"}"#,
                "neither",
            ),
            (r#""SECRET""#, "neither"),
            (&by_url.to_string(), "is not a file"),
            (&plaintext, "not encrypted"),
        ] {
            write(&host, FILE, content);
            let compute = compute(&host, &google, ("GOOGLE_APPLICATION_CREDENTIALS", FILE));
            let Err(CloudError::Credentials(text)) = call(&compute).await else {
                panic!("{content} was accepted");
            };
            assert!(
                text.contains(expected) && !text.contains("SECRET"),
                "{text}"
            );
        }
    }
}
