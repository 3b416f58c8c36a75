//! The HTTP API that Vault and OpenBao have in common. Callers log in and interpret the responses.

use ::http::{HeaderValue, Method, Request, Response, header};
use bytes::Bytes;
use mintmark_identity::secret::SecretBytes;
use rustls_pki_types::CertificateDer;
use serde::Deserialize;
use serde_json::Value;

use super::address::WebAddress;
use super::web::{Redirects, Retries, WebClient, WebError};
use crate::tls::client_certificate::ClientCertificate;

/// A Vault or OpenBao server, and a namespace in it.
#[derive(Debug, Clone)]
pub struct VaultApi {
    /// The client and its limits.
    pub web: WebClient,
    /// The server's URL, without `/v1`.
    pub address: WebAddress,
    /// `None` for the root namespace.
    pub namespace: Option<HeaderValue>,
    /// The only CAs to trust, or `None` for the system's roots.
    pub roots: Option<Vec<CertificateDer<'static>>>,
    /// For mutual TLS and the `cert` auth method.
    pub client_certificate: Option<ClientCertificate>,
}

impl VaultApi {
    /// Posts `body` to a path under `/v1/`, or reads the path if there is no body. Follows a standby's redirect.
    ///
    /// # Errors
    /// Fails if no response is received. An HTTP error status is returned as a normal response.
    pub async fn send(
        &self,
        path: &str,
        body: Option<&Value>,
        token: Option<&HeaderValue>,
        retries: Retries,
    ) -> Result<Response<Bytes>, WebError> {
        let base = self.address.path().trim_end_matches('/');
        let mut request = Request::builder()
            .method(body.map_or(Method::GET, |_| Method::POST))
            .uri(format!("{base}/v1/{}", encode_path(path)))
            .header(header::CONTENT_TYPE, "application/json")
            // Vault Proxy can require this header as a defence against request forgery.
            .header("x-vault-request", "true");
        if let Some(token) = token {
            request = request.header("x-vault-token", token);
        }
        if let Some(namespace) = &self.namespace {
            request = request.header("x-vault-namespace", namespace);
        }
        let body = body.map(|body| Body(body.to_string().into_bytes().into()));
        let request = request.body(body.map(Bytes::from_owner).unwrap_or_default());
        let request = request.map_err(|error| WebError::RequestSetup {
            address: self.address.to_string(),
            source: error.into(),
        })?;
        let request = self.web.request(&self.address, request);
        let request = request.roots(self.roots.clone()).retries(retries);
        let request = request.client_certificate(self.client_certificate.as_ref());
        request.redirects(Redirects::Standby).send().await
    }
}

/// A request body that is wiped on drop, because it may contain a credential or a key.
struct Body(SecretBytes);

impl AsRef<[u8]> for Body {
    fn as_ref(&self) -> &[u8] {
        self.0.expose()
    }
}

/// Percent-encodes a path. Names of mounts and secrets may contain any character.
fn encode_path(path: &str) -> String {
    let encode = |byte: u8| match byte.is_ascii_alphanumeric() || b"/-._~@+".contains(&byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    path.bytes().map(encode).collect()
}

/// Returns the errors and warnings in a response, without their count headings.
#[must_use]
pub fn response_messages(body: &[u8]) -> Vec<String> {
    #[derive(Default, Deserialize)]
    struct Messages {
        errors: Option<Vec<String>>,
        warnings: Option<Vec<String>>,
    }
    let Messages { errors, warnings } = serde_json::from_slice(body).unwrap_or_default();
    let messages: Vec<String> = errors.into_iter().chain(warnings).flatten().collect();
    let lines = messages.iter().flat_map(|message| message.lines());
    lines
        .map(|line| line.trim().trim_start_matches("* "))
        .filter(|line| !line.is_empty() && !line.ends_with("occurred:"))
        .map(str::to_owned)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_cannot_become_a_query() {
        assert_eq!(encode_path("a:b/c d/é?%"), "a%3Ab/c%20d/%C3%A9%3F%25");
    }

    #[test]
    fn messages_are_errors_and_warnings_but_never_data() {
        let list = br#"{"errors": ["2 errors occurred:\n\t* denied\n\t* invalid token\n\n"]}"#;
        assert_eq!(response_messages(list), ["denied", "invalid token"]);
        let warned = br#"{"data": {"a": "hunter2"}, "errors": null, "warnings": ["capped"]}"#;
        assert_eq!(response_messages(warned), ["capped"]);
        assert!(response_messages(b"<html>").is_empty());
    }
}
