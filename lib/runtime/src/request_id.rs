//! Request IDs, which are propagated as metadata to correlate log lines across daemons.
//!
//! An ID is 16 hex digits, and any other value is ignored. It appears only in logs and errors, and never affects a
//! decision.

use std::fmt;

use ::http::{HeaderMap, HeaderValue};
use mintmark_identity::entropy::{Entropy, draw_u64};
use tonic::Request;
use tracing::Span;

/// The metadata key that carries the ID.
const HEADER: &str = "mintmark-request-id";
const DIGITS: usize = 16;

/// The ID of one request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestId(u64);

impl RequestId {
    /// Generates a random ID.
    #[must_use]
    pub fn draw(entropy: &dyn Entropy) -> Self {
        Self(draw_u64(entropy))
    }

    /// Reads the ID from a request's headers, if it is present and valid.
    #[must_use]
    pub fn from_headers(headers: &HeaderMap) -> Option<Self> {
        let text = headers.get(HEADER)?.to_str().ok()?;
        let is_digit = |byte: u8| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte);
        let is_name = text.len() == DIGITS && text.bytes().all(is_digit);
        let number = is_name.then(|| u64::from_str_radix(text, 16));
        number?.ok().map(Self)
    }

    /// Wraps a message in a request that carries this ID.
    #[must_use]
    pub fn attach_to<T>(self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        // Hex digits are always a valid header value.
        if let Ok(value) = HeaderValue::from_str(&self.to_string()) {
            let mut headers = HeaderMap::new();
            headers.insert(HEADER, value);
            *request.metadata_mut() = tonic::metadata::MetadataMap::from_headers(headers);
        }
        request
    }

    /// Returns a span that adds the ID to every log line of the request, regardless of the log level.
    #[must_use]
    pub fn span(self) -> Span {
        tracing::error_span!("request", request_id = %self)
    }
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:0DIGITS$x}", self.0)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]
    use super::*;

    fn read(value: &[u8]) -> Option<RequestId> {
        let mut headers = HeaderMap::new();
        headers.insert(HEADER, HeaderValue::from_bytes(value).unwrap());
        RequestId::from_headers(&headers)
    }

    #[test]
    fn a_name_arrives_as_it_was_sent() {
        let id = RequestId(0x7f3a);
        assert_eq!(id.to_string(), "0000000000007f3a");
        let request = id.attach_to(());
        let headers = request.into_parts().0.into_headers();
        assert_eq!(RequestId::from_headers(&headers), Some(id));
    }

    #[test]
    fn what_is_no_name_is_ignored() {
        assert_eq!(RequestId::from_headers(&HeaderMap::new()), None);
        let long = [b'a'; 10_000];
        let others: [&[u8]; 7] = [
            b"",
            b"7f3a",
            b"+000000000007f3a",
            b"0000000000007F3A",
            b"0000000000007f3a ",
            b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff",
            &long,
        ];
        for other in others {
            assert_eq!(read(other), None);
        }
    }
}
