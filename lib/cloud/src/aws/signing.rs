//! AWS Signature Version 4.

use std::time::{Duration, SystemTime};

use aws_sigv4::http_request::{
    PayloadChecksumKind, PercentEncodingMode, SignableBody, SignableRequest, SigningSettings,
    UriPathNormalizationMode, sign,
};
use aws_sigv4::sign::v4;
use http::Method;
use mintmark_identity::clock::Timestamp;

use super::{Credentials, Region};
use crate::{CloudError, Endpoint};

pub(super) const FORM: (&str, &str) = (
    "content-type",
    "application/x-www-form-urlencoded; charset=utf-8",
);

/// A request to the root path of an endpoint, which is the form of all calls except those to S3.
pub(super) struct Post<'a> {
    pub endpoint: &'a Endpoint,
    pub service: &'a str,
    pub region: &'a Region,
    pub headers: &'a [(&'a str, &'a str)],
    pub body: &'a [u8],
}

impl Post<'_> {
    pub(super) fn sign(
        &self,
        credentials: &Credentials,
        now: Timestamp,
    ) -> Result<http::request::Builder, CloudError> {
        let request = UnsignedRequest {
            method: &Method::POST,
            endpoint: self.endpoint,
            target: "",
            service: self.service,
            region: self.region.as_str(),
            headers: self.headers,
            body: self.body,
        };
        request.sign(credentials, now)
    }
}

pub(super) struct UnsignedRequest<'a> {
    pub method: &'a Method,
    pub endpoint: &'a Endpoint,
    /// The encoded path and query under the endpoint, without a leading slash.
    pub target: &'a str,
    pub service: &'a str,
    pub region: &'a str,
    pub headers: &'a [(&'a str, &'a str)],
    pub body: &'a [u8],
}

impl UnsignedRequest<'_> {
    /// Returns the request with its own headers and the signature headers set.
    pub(super) fn sign(
        &self,
        credentials: &Credentials,
        now: Timestamp,
    ) -> Result<http::request::Builder, CloudError> {
        let failed = |error: &dyn std::fmt::Display| {
            CloudError::Credentials(format!("cannot sign a request to AWS: {error}"))
        };
        let identity = credentials.clone().into();
        let time =
            SystemTime::UNIX_EPOCH + Duration::from_secs(now.unix_secs().max(0).unsigned_abs());
        let mut settings = SigningSettings::default();
        if self.service == "s3" {
            // S3 signs the path exactly as it is sent, and requires the body's hash in a header.
            settings.percent_encoding_mode = PercentEncodingMode::Single;
            settings.uri_path_normalization_mode = UriPathNormalizationMode::Disabled;
            settings.payload_checksum_kind = PayloadChecksumKind::XAmzSha256;
        }
        let parameters = v4::SigningParams::builder()
            .identity(&identity)
            .region(self.region)
            .name(self.service)
            .time(time)
            .settings(settings)
            .build();
        let parameters = parameters.map_err(|error| failed(&error))?.into();
        // This must match the header that the client adds, which omits a default port.
        let host = self.endpoint.authority();
        let headers = self
            .headers
            .iter()
            .copied()
            .chain([("host", host.as_str())]);
        let url = format!("{}/{}", self.endpoint, self.target);
        let request = SignableRequest::new(
            self.method.as_str(),
            url,
            headers,
            SignableBody::Bytes(self.body),
        );
        let signed = sign(request.map_err(|error| failed(&error))?, &parameters);
        let (instructions, _) = signed.map_err(|error| failed(&error))?.into_parts();
        let headers = self.headers.iter().copied().chain(instructions.headers());
        let request = http::Request::builder()
            .method(self.method)
            .uri(format!("/{}", self.target));
        Ok(headers.fold(request, |request, (name, value)| {
            request.header(name, value)
        }))
    }
}
