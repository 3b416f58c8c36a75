//! Calls to the JSON APIs of Google Cloud and Azure, authorized by OAuth 2.0 access tokens.
//!
//! A token is fetched on first use and cached. Each call is attempted once.

use std::time::Duration;

use bytes::Bytes;
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{Request, Response, StatusCode};
use mintmark_identity::clock::Timestamp;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::{CloudClient, CloudError, CredentialCache, Endpoint, azure, excerpt, gcp};

/// An access token and its expiry.
pub(crate) type AccessToken = (String, Timestamp);

#[derive(Debug)]
pub(crate) enum TokenSource {
    Google(gcp::Credentials),
    Azure(azure::Credentials),
}

/// A client for one API, created by [`gcp::Credentials`] or [`azure::Credentials`].
#[derive(Debug)]
pub struct JsonApi {
    client: CloudClient,
    service: &'static str,
    endpoint: Endpoint,
    source: TokenSource,
    token: CredentialCache<String>,
}

impl JsonApi {
    pub(crate) fn new(
        client: CloudClient,
        service: &'static str,
        endpoint: Endpoint,
        source: TokenSource,
    ) -> Self {
        Self {
            client,
            service,
            endpoint,
            source,
            token: CredentialCache::default(),
        }
    }

    /// Sends a GET request.
    ///
    /// # Errors
    /// [`CloudError::Rejected`] for a client error other than throttling or a rejected token.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, CloudError> {
        Box::pin(self.call(Request::get(path), String::new())).await
    }

    /// Sends a POST request.
    ///
    /// # Errors
    /// As for [`Self::get`].
    pub async fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &Value,
    ) -> Result<T, CloudError> {
        let request = Request::post(path).header(CONTENT_TYPE, "application/json");
        Box::pin(self.call(request, body.to_string())).await
    }

    async fn call<T: DeserializeOwned>(
        &self,
        request: http::request::Builder,
        body: String,
    ) -> Result<T, CloudError> {
        let fetch = async {
            match &self.source {
                TokenSource::Google(source) => source.fetch_token(&self.client).await,
                TokenSource::Azure(source) => source.fetch_token(&self.client).await,
            }
        };
        let token = self.token.get(&*self.client.host().clock, Box::pin(fetch));
        let request = request.header(AUTHORIZATION, format!("Bearer {}", token.await?));
        let response = self.client.send(&self.endpoint, request, body).await?;
        if response.status() == StatusCode::UNAUTHORIZED {
            self.token.invalidate().await;
            return read_json(self.service, &response).map_err(credentials_error);
        }
        read_json(self.service, &response)
    }
}

/// Returns the body of a successful response, or the error described by an unsuccessful response.
pub(crate) fn successful<'a>(
    service: &'static str,
    response: &'a Response<Bytes>,
) -> Result<&'a [u8], CloudError> {
    let status = response.status();
    if status.is_success() {
        return Ok(response.body());
    }
    let body: Value = serde_json::from_slice(response.body()).unwrap_or_default();
    let first = |pointers: &[&str]| {
        let mut texts = pointers.iter().filter_map(|at| body.pointer(at)?.as_str());
        texts.next().map(excerpt)
    };
    // The error code locations used by Key Vault, Compute Engine, other Google APIs, other Azure APIs and OAuth,
    // respectively.
    let code = first(&[
        "/error/innererror/code",
        "/error/errors/0/reason",
        "/error/status",
        "/error/code",
        "/error",
    ]);
    let message = first(&["/error/message", "/error_description"]);
    // Compute Engine throttles with 403.
    let is_throttled = matches!(
        code.as_deref(),
        Some("rateLimitExceeded" | "userRateLimitExceeded")
    );
    let error = CloudError::Rejected {
        service,
        status: status.as_u16(),
        code: code.unwrap_or_else(|| "an error".to_owned()),
        message: message.unwrap_or_else(|| excerpt(&String::from_utf8_lossy(response.body()))),
    };
    // Azure's metadata service responds with 410 while it is being updated.
    if is_throttled || status.is_server_error() || matches!(status.as_u16(), 408 | 410 | 429) {
        return Err(CloudError::Unavailable(error.to_string()));
    }
    Err(error)
}

pub(crate) fn read_json<T: DeserializeOwned>(
    service: &'static str,
    response: &Response<Bytes>,
) -> Result<T, CloudError> {
    // The parser's own message could quote a secret.
    serde_json::from_slice(successful(service, response)?).map_err(|_| invalid_response(service))
}

pub(crate) fn invalid_response(service: &str) -> CloudError {
    CloudError::Unavailable(format!("{service} returned an invalid response"))
}

/// Reads the response of a token endpoint (RFC 6749 section 5).
pub(crate) fn read_token(
    service: &'static str,
    response: &Response<Bytes>,
    now: Timestamp,
) -> Result<AccessToken, CloudError> {
    let body: Value = read_json(service, response).map_err(credentials_error)?;
    // Azure's metadata service encodes numbers as strings, and may return a token from its own cache.
    let seconds = |name: &str| {
        let value = body.get(name)?;
        value.as_u64().or_else(|| value.as_str()?.parse().ok())
    };
    let after =
        |start: Timestamp, name| Some(start.saturating_add(Duration::from_secs(seconds(name)?)));
    let expiry = after(Timestamp::UNIX_EPOCH, "expires_on").or_else(|| after(now, "expires_in"));
    let token = body.get("access_token").and_then(Value::as_str);
    let token = token.map(str::to_owned).zip(expiry);
    token.ok_or_else(|| invalid_response(service))
}

/// Posts a form to a token endpoint.
pub(crate) async fn request_token(
    client: &CloudClient,
    service: &'static str,
    url: &str,
    fields: &[(&str, &str)],
) -> Result<AccessToken, CloudError> {
    let (endpoint, path) = split_url(url)?;
    let request = Request::post(path).header(CONTENT_TYPE, "application/x-www-form-urlencoded");
    let response = client
        .send(&endpoint, request, encode_query(fields))
        .await?;
    read_token(service, &response, client.host().clock.now())
}

/// Splits a URL into an endpoint and its last path segment. Credentials will be sent to this URL.
pub(crate) fn split_url(url: &str) -> Result<(Endpoint, &str), CloudError> {
    let (base, path) = url.split_at(url.rfind('/').unwrap_or(0));
    let endpoint = Endpoint::api(base).map_err(|problem| {
        CloudError::Credentials(format!("cannot request a token from {url}: {problem}"))
    })?;
    Ok((endpoint, path))
}

pub(crate) fn encode_query(fields: &[(&str, &str)]) -> String {
    form_urlencoded::Serializer::new(String::new())
        .extend_pairs(fields)
        .finish()
}

/// Converts a rejection to a credentials error. Errors caused by an outage are returned unchanged.
pub(crate) fn credentials_error(error: CloudError) -> CloudError {
    match error {
        CloudError::Rejected { .. } => CloudError::Credentials(error.to_string()),
        other => other,
    }
}
