//! Reads, writes, lists and deletes objects in Amazon S3 and compatible servers.
//!
//! Requests set no ACL, so objects are as private as their bucket. Keys must not need percent-encoding. A redirect can
//! change the region, but cannot name a host.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use http::{Method, Response};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entropy::draw_u64;
use mintmark_identity::pem;
use mintmark_runtime::backoff::Backoff;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::http::client::HttpError;
use mintmark_runtime::http::web::{ConnectionPool, Retries, WebClient, WebError};
use parking_lot::Mutex;
use rustls_pki_types::CertificateDer;

use super::client::{Service, check_status, error_code_and_message};
use super::names::consists_of;
use super::signing::UnsignedRequest;
use super::{AwsClient, Region, xml};
use crate::oauth::encode_query;
use crate::{CloudError, Endpoint, Environment};

const TIMEOUT: Duration = Duration::from_secs(30);
/// S3 expects clients to retry its occasional server errors. All of our requests are idempotent.
const RETRIES: Retries = Retries {
    attempts: 3,
    within: TIMEOUT,
};
/// For responses that only an S3 client can interpret. Each attempt has its own [`RETRIES`].
const ATTEMPTS_MAX: u32 = 5;
const PAUSE_MIN: Duration = Duration::from_millis(250);
/// A host whose clock is further off would misjudge the age of objects, so its requests keep failing.
const CLOCK_OFFSET_MAX_MS: u64 = 24 * 60 * 60 * 1000;
const PAGE_KEYS_MAX: usize = 1000;
const PAGES_MAX: usize = 100;
const DEFAULT_REGION: &str = "us-east-1";

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum S3Error {
    #[error("S3 returned HTTP 404")]
    NoSuchKey,
    #[error(
        "the server returned HTTP 404 without an S3 error code; check the endpoint and any proxy"
    )]
    BareNotFound,
    #[error(
        "the server redirected the request to {0:?}; if you trust that host, configure it as the endpoint"
    )]
    Redirected(String),
    #[error("the object already exists")]
    Exists,
    #[error("the response is too large")]
    TooLarge,
    #[error("the server does not implement this request (HTTP 501)")]
    NotImplemented,
    #[error(transparent)]
    Cloud(#[from] CloudError),
}

impl S3Error {
    /// Returns true if an optional header may be the cause. Google Cloud Storage, for one, does not name the header.
    #[must_use]
    pub fn may_reject_a_header(&self) -> bool {
        let text = self.to_string();
        matches!(
            self,
            Self::NotImplemented | Self::Cloud(CloudError::Rejected { status: 400, .. })
        ) || text.contains("-checksum-")
            || text.contains("SignatureDoesNotMatch")
    }

    /// Returns true if the object exists, but is in cold storage or its KMS key is unusable.
    #[must_use]
    pub fn is_unreadable_object(&self) -> bool {
        let Self::Cloud(CloudError::Rejected { code, message, .. }) = self else {
            return false;
        };
        code == "InvalidObjectState"
            || (code.to_ascii_lowercase().starts_with("kms") && !code.contains("Throttling"))
            || message.contains("kms:Decrypt")
    }
}

/// The server-side encryption that uploads request. The default leaves it to the bucket.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct S3Encryption {
    headers: Vec<(&'static str, String)>,
}

impl S3Encryption {
    /// A key implies `aws:kms`.
    ///
    /// # Errors
    /// A description of the invalid setting.
    pub fn new(algorithm: Option<&str>, key: Option<&str>) -> Result<Self, String> {
        let algorithm = match (algorithm, key) {
            (None, None) => return Ok(Self::default()),
            (_, Some(key)) if !consists_of(key, 1..=2048, u8::is_ascii_graphic) => {
                return Err(format!("{key:?} is not a KMS key ID"));
            }
            (None, Some(_)) => "aws:kms",
            (Some(name @ ("aws:kms" | "aws:kms:dsse")), _) | (Some(name @ "AES256"), None) => name,
            (Some(name), _) => {
                return Err(format!(
                    "{name:?} must be aws:kms, aws:kms:dsse or, without a KMS key, AES256"
                ));
            }
        };
        let mut headers = vec![("x-amz-server-side-encryption", algorithm.to_owned())];
        headers.extend(key.map(|key| {
            (
                "x-amz-server-side-encryption-aws-kms-key-id",
                key.to_owned(),
            )
        }));
        Ok(Self { headers })
    }
}

/// A bucket and the server that hosts it.
#[derive(Debug, Clone)]
pub struct S3Location {
    bucket: String,
    /// `None` for AWS.
    server: Option<Endpoint>,
    /// Not a [`Region`], because other servers use names such as `auto`.
    region: String,
}

impl S3Location {
    /// Takes missing settings from the environment. An explicit endpoint is the only way to select `http://`.
    ///
    /// # Errors
    /// A description of the invalid setting.
    pub fn new(
        bucket: &str,
        endpoint: Option<&str>,
        region: Option<&str>,
        environment: &Environment,
    ) -> Result<Self, String> {
        let variable = |names: [&str; 2]| names.iter().find_map(|name| environment.get(name));
        let endpoint = endpoint.or(variable(["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"]));
        let server = endpoint.map(Endpoint::metadata).transpose();
        let region = region
            .or(variable(["AWS_REGION", "AWS_DEFAULT_REGION"]))
            .unwrap_or(DEFAULT_REGION);
        if !is_region_name(region) {
            return Err(format!("{region:?} is not a region name"));
        }
        Ok(Self {
            bucket: bucket.to_owned(),
            server: server.map_err(|problem| format!("the S3 endpoint {problem}"))?,
            region: region.to_owned(),
        })
    }

    /// Returns the bucket's base URL. Other servers rarely have a DNS name for each bucket, and AWS's wildcard
    /// certificate does not cover names with dots, so both get the bucket in the path.
    fn endpoint(&self) -> Result<Endpoint, String> {
        let Self { bucket, region, .. } = self;
        if let Some(server) = &self.server {
            return Endpoint::metadata(&format!("{server}/{bucket}"));
        }
        let Some(region) = Region::parse(region) else {
            return Err(format!(
                "{region:?} is not an AWS region; set an endpoint to use another S3 server"
            ));
        };
        let host = region.host_of("s3");
        let is_label = consists_of(
            bucket,
            3..=63,
            |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'),
        );
        Endpoint::api(&if is_label {
            format!("https://{bucket}.{host}")
        } else {
            format!("https://{host}/{bucket}")
        })
    }
}

fn is_region_name(text: &str) -> bool {
    consists_of(text, 1..=64, |byte| {
        byte.is_ascii_alphanumeric() || b"-_".contains(byte)
    })
}

#[derive(Debug)]
pub struct S3Bucket {
    client: AwsClient,
    web: WebClient,
    connections: ConnectionPool,
    location: Mutex<S3Location>,
    ca_file: Option<PathBuf>,
    encryption: S3Encryption,
    lacks_checksums: AtomicBool,
    /// The server's time minus ours, once it has rejected a signature's time.
    clock_offset_ms: AtomicI64,
}

impl S3Bucket {
    #[must_use]
    pub fn new(
        client: AwsClient,
        location: S3Location,
        ca_file: Option<PathBuf>,
        encryption: S3Encryption,
        response_bytes_max: usize,
    ) -> Self {
        Self {
            web: WebClient {
                host: client.http.host().clone(),
                timeout: TIMEOUT,
                response_bytes_max,
            },
            client,
            connections: ConnectionPool::default(),
            location: Mutex::new(location),
            ca_file,
            encryption,
            lacks_checksums: AtomicBool::new(false),
            clock_offset_ms: AtomicI64::new(0),
        }
    }

    /// # Errors
    /// [`S3Error::NoSuchKey`] if the bucket exists but the object does not.
    pub async fn get(&self, key: &str) -> Result<Bytes, S3Error> {
        match self.call(Method::GET, key, &[], Bytes::new()).await {
            // A proxy may have sent this, so only a listing shows that the object is absent.
            Err(S3Error::BareNotFound) if self.list(key, "", 1).await? != [""] => {
                Err(S3Error::NoSuchKey)
            }
            result => result,
        }
    }

    /// # Errors
    /// If the request fails. The object does not have to exist.
    pub async fn delete(&self, key: &str) -> Result<(), S3Error> {
        match self.call(Method::DELETE, key, &[], Bytes::new()).await {
            Ok(_) | Err(S3Error::NoSuchKey) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// # Errors
    /// [`S3Error::Exists`] if `only_if_absent` is set and the object exists.
    pub async fn put(
        &self,
        key: &str,
        content: Bytes,
        only_if_absent: bool,
    ) -> Result<(), S3Error> {
        let mut headers = vec![("content-type", "application/octet-stream")];
        for (name, value) in &self.encryption.headers {
            headers.push((name, value));
        }
        if only_if_absent {
            headers.push(("if-none-match", "*"));
        }
        // Buckets with Object Lock require a checksum, but some servers reject its headers. The signature covers the
        // content either way.
        if !self.lacks_checksums.load(Ordering::Relaxed) {
            let checksum = BASE64.encode(digest(&SHA256, &content));
            let mut headers = headers.clone();
            headers.push(("x-amz-sdk-checksum-algorithm", "SHA256"));
            headers.push(("x-amz-checksum-sha256", &checksum));
            match self.call(Method::PUT, key, &headers, content.clone()).await {
                Err(error) if error.may_reject_a_header() => {}
                written => return written.map(drop),
            }
        }
        let written = self.call(Method::PUT, key, &headers, content).await;
        self.lacks_checksums
            .store(written.is_ok(), Ordering::Relaxed);
        written.map(drop)
    }

    /// Returns the first names of objects and directories directly under `prefix` that sort after `after`.
    ///
    /// # Errors
    /// If the request fails.
    pub async fn list(
        &self,
        prefix: &str,
        after: &str,
        limit: usize,
    ) -> Result<Vec<String>, S3Error> {
        let (mut names, mut token) = (BTreeSet::new(), None::<String>);
        let max_keys = limit.min(PAGE_KEYS_MAX).to_string();
        let start_after = format!("{prefix}{after}");
        // A page may be short or even empty, for example in a bucket with many delete markers.
        for _ in 0..PAGES_MAX {
            let mut fields = vec![
                ("delimiter", "/"),
                ("list-type", "2"),
                ("max-keys", max_keys.as_str()),
                ("prefix", prefix),
            ];
            fields.extend(token.as_deref().map(|token| ("continuation-token", token)));
            if !after.is_empty() {
                fields.push(("start-after", &start_after));
            }
            let target = format!("?{}", encode_query(&fields));
            let page = self.call(Method::GET, &target, &[], Bytes::new()).await?;
            let (listed, next) = parse_listing(&page, prefix)?;
            names.extend(listed);
            if next.is_none() || names.len() >= limit {
                return Ok(names.into_iter().take(limit).collect());
            }
            token = next;
        }
        Err(xml::invalid("S3", "the listing has too many pages").into())
    }

    async fn call(
        &self,
        method: Method,
        target: &str,
        headers: &[(&str, &str)],
        body: Bytes,
    ) -> Result<Bytes, S3Error> {
        let mut attempts = 1..ATTEMPTS_MAX;
        let mut backoff = Backoff::new(PAUSE_MIN, TIMEOUT);
        let response = loop {
            let location = self.location.lock().clone();
            let response = Box::pin(self.send(&location, &method, target, headers, &body)).await?;
            match other_region(&response, &location.region) {
                _ if attempts.next().is_none() => break response,
                Some(region) => self.location.lock().region = region,
                None if self.correct_clock(&response).is_some() => {}
                None if is_temporary(&response) => {
                    let jitter = draw_u64(&*self.web.host.entropy);
                    tokio::time::sleep(backoff.next_delay(jitter)).await;
                }
                None => break response,
            }
        };
        match response.status().as_u16() {
            204 if method == Method::DELETE => return Ok(Bytes::new()),
            307 => {
                let target = header(&response, "location").unwrap_or_default();
                return Err(S3Error::Redirected(target.chars().take(200).collect()));
            }
            404 if response.body().is_empty() => return Err(S3Error::BareNotFound),
            // A missing bucket also returns 404, and must not look like lost objects.
            404 if has_error_code(&response, "NoSuchKey") => return Err(S3Error::NoSuchKey),
            412 => return Err(S3Error::Exists),
            501 => return Err(S3Error::NotImplemented),
            _ => {}
        }
        let result = check_status(Service::S3, response);
        if matches!(result, Err(CloudError::Credentials(_))) {
            self.client.own.invalidate().await;
        }
        Ok(result?)
    }

    /// Adopts the server's time for signatures, if the response rejects ours.
    fn correct_clock(&self, response: &Response<Bytes>) -> Option<()> {
        let date = header(response, "date")
            .filter(|_| has_error_code(response, "RequestTimeTooSkewed"))?;
        let date = httpdate::parse_http_date(date)
            .ok()?
            .duration_since(UNIX_EPOCH)
            .ok()?;
        let offset = i64::try_from(date.as_millis())
            .ok()?
            .checked_sub(self.web.host.clock.now().unix_millis())?;
        (offset.unsigned_abs() <= CLOCK_OFFSET_MAX_MS)
            .then(|| self.clock_offset_ms.store(offset, Ordering::Relaxed))
    }

    async fn send(
        &self,
        location: &S3Location,
        method: &Method,
        target: &str,
        headers: &[(&str, &str)],
        body: &Bytes,
    ) -> Result<Response<Bytes>, S3Error> {
        let endpoint = location.endpoint().map_err(CloudError::Unavailable)?;
        let credentials = self.client.own_credentials().await?;
        let request = UnsignedRequest {
            method,
            endpoint: &endpoint,
            target,
            service: "s3",
            region: &location.region,
            headers,
            body,
        };
        let offset = self.clock_offset_ms.load(Ordering::Relaxed);
        let now = self
            .web
            .host
            .clock
            .now()
            .unix_millis()
            .saturating_add(offset);
        let request = request.sign(&credentials, Timestamp::from_unix_millis(now))?;
        let request = endpoint.resolve(request.body(body.clone()))?;
        let request = self.web.request(&endpoint.0, request).roots(self.roots()?);
        match request
            .retries(RETRIES)
            .pool(&self.connections)
            .send()
            .await
        {
            Ok(response) => Ok(response),
            Err(WebError::Http(HttpError::TooLong { .. })) => Err(S3Error::TooLarge),
            Err(error) => Err(CloudError::Unavailable(describe_with_causes(&error)).into()),
        }
    }

    /// Reads the file for each request, so that a new CA takes effect without a restart.
    fn roots(&self) -> Result<Option<Vec<CertificateDer<'static>>>, CloudError> {
        let Some(path) = &self.ca_file else {
            return Ok(None);
        };
        let text = self.client.http.read_credential_file(path)?;
        let roots = pem::parse_certificates(text.as_bytes()).map(Some);
        roots.map_err(|error| {
            CloudError::Unavailable(format!("cannot use {}: {error}", path.display()))
        })
    }
}

/// Returns the bucket's region if the request failed because it was meant for another one.
fn other_region(response: &Response<Bytes>, used: &str) -> Option<String> {
    let region = header(response, "x-amz-bucket-region")?;
    let is_misdirected = matches!(response.status().as_u16(), 301 | 307 | 400);
    (is_misdirected && region != used && is_region_name(region)).then(|| region.to_owned())
}

fn header<'a>(response: &'a Response<Bytes>, name: &str) -> Option<&'a str> {
    response.headers().get(name)?.to_str().ok()
}

fn has_error_code(response: &Response<Bytes>, expected: &str) -> bool {
    !response.status().is_success()
        && error_code_and_message(response.body()).is_some_and(|(code, _)| code == expected)
}

/// 409 means that another conditional write of the key was in progress, which may have failed.
fn is_temporary(response: &Response<Bytes>) -> bool {
    matches!(response.status().as_u16(), 307 | 409 | 429)
        || has_error_code(response, "SlowDown")
        || has_error_code(response, "RequestTimeout")
}

/// Returns the names in a page, and the token of the next page.
pub(super) fn parse_listing(
    body: &[u8],
    prefix: &str,
) -> Result<(Vec<String>, Option<String>), CloudError> {
    let document = xml::parse("S3", body)?;
    let mut names = Vec::new();
    for item in document.root_element().children() {
        let key = xml::text(item, &["Key"]).or_else(|| xml::text(item, &["Prefix"]));
        if let Some(name) = key.and_then(|key| key.strip_prefix(prefix)) {
            names.push(name.trim_end_matches('/').to_owned());
        }
    }
    let next = xml::text(document.root_element(), &["NextContinuationToken"]);
    Ok((names, next.map(str::to_owned)))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use crate::aws::Credentials;

    #[test]
    fn the_bucket_is_in_the_host_name_only_where_dns_and_tls_allow_it() {
        for (bucket, server, region, url) in [
            (
                "logs",
                None,
                None,
                "https://logs.s3.us-east-1.amazonaws.com",
            ),
            (
                "a.b",
                None,
                Some("cn-north-1"),
                "https://s3.cn-north-1.amazonaws.com.cn/a.b",
            ),
            (
                "logs",
                Some("http://store.example:9000/"),
                Some("auto"),
                "http://store.example:9000/logs",
            ),
        ] {
            let location = S3Location::new(bucket, server, region, &Environment::default());
            assert_eq!(location.unwrap().endpoint().unwrap().to_string(), url);
        }
        assert!(
            S3Location::new("logs", None, Some("x.example/"), &Environment::default()).is_err()
        );
    }

    #[test]
    fn signatures_match_the_examples_in_the_s3_api_reference() {
        let secret = "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY";
        let credentials = Credentials::new("AKIAIOSFODNN7EXAMPLE", secret, None, None, "test");
        let endpoint = &Endpoint::api("https://examplebucket.s3.amazonaws.com").unwrap();
        for (target, headers, signature) in [
            (
                "test.txt",
                &[("range", "bytes=0-9")][..],
                "f0e8bdb87c964420e857bd35b5d6ed310bd44f0170aba48dd91039c6036bdb41",
            ),
            (
                "?max-keys=2&prefix=J",
                &[][..],
                "34b48302e7b5fa45bde8084f4b7868a86f0a534bc59db6670ed5711ef69dc6f7",
            ),
        ] {
            let request = UnsignedRequest {
                method: &Method::GET,
                endpoint,
                target,
                service: "s3",
                region: DEFAULT_REGION,
                headers,
                body: b"",
            };
            let signed = request
                .sign(&credentials, "2013-05-24T00:00:00Z".parse().unwrap())
                .unwrap();
            let header = signed.headers_ref().unwrap()["authorization"]
                .to_str()
                .unwrap();
            assert!(header.ends_with(signature), "{header}");
        }
    }
}
