//! AWS Signature Version 4. Only POST requests to the root path of an endpoint are supported, since Mintmark makes no
//! other calls.

use std::time::{Duration, SystemTime};

use aws_sigv4::http_request::{SignableBody, SignableRequest, SigningSettings, sign};
use aws_sigv4::sign::v4;
use mintmark_identity::clock::Timestamp;

use super::{Credentials, Region};
use crate::{CloudError, Endpoint};

pub(super) const FORM: (&str, &str) = (
    "content-type",
    "application/x-www-form-urlencoded; charset=utf-8",
);

pub(super) struct Post<'a> {
    pub endpoint: &'a Endpoint,
    pub service: &'a str,
    pub region: &'a Region,
    pub headers: &'a [(&'a str, &'a str)],
    pub body: &'a [u8],
}

impl Post<'_> {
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
        let parameters = v4::SigningParams::builder()
            .identity(&identity)
            .region(self.region.as_str())
            .name(self.service)
            .time(time)
            .settings(SigningSettings::default())
            .build();
        let parameters = parameters.map_err(|error| failed(&error))?.into();
        // This must match the header that the client adds, which omits a default port.
        let host = self.endpoint.authority();
        let headers = self
            .headers
            .iter()
            .copied()
            .chain([("host", host.as_str())]);
        let url = format!("{}/", self.endpoint);
        let request = SignableRequest::new("POST", url, headers, SignableBody::Bytes(self.body));
        let signed = sign(request.map_err(|error| failed(&error))?, &parameters);
        let (instructions, _) = signed.map_err(|error| failed(&error))?.into_parts();
        let headers = self.headers.iter().copied().chain(instructions.headers());
        Ok(
            headers.fold(http::Request::post("/"), |request, (name, value)| {
                request.header(name, value)
            }),
        )
    }
}
