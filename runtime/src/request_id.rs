//! The name of one request, by which its lines are found in the logs of every daemon that it passed.
//!
//! Responsible for drawing names, and for taking them along as metadata. Always holds: a name is 16 hexadecimal
//! digits, and whatever else arrives is ignored; it is a text in logs and errors, and decides nothing. Not here:
//! who draws names.

use std::fmt;

use ::http::{HeaderMap, HeaderValue};
use mintmark_identity::entropy::{Entropy, draw_u64};
use tonic::Request;
use tracing::Span;

/// Metadata that carries the name.
const HEADER: &str = "mintmark-request-id";
const DIGITS: usize = 16;

/// The name of one request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestId(u64);

impl RequestId {
    /// A new name.
    #[must_use]
    pub fn draw(entropy: &dyn Entropy) -> Self {
        Self(draw_u64(entropy))
    }

    /// The name that a request brings, if it is one.
    #[must_use]
    pub fn from_headers(headers: &HeaderMap) -> Option<Self> {
        let text = headers.get(HEADER)?.to_str().ok()?;
        let is_digit = |byte: u8| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte);
        let is_name = text.len() == DIGITS && text.bytes().all(is_digit);
        let number = is_name.then(|| u64::from_str_radix(text, 16));
        number?.ok().map(Self)
    }

    /// A request that has this name.
    #[must_use]
    pub fn attach_to<T>(self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        // Digits are always a valid value.
        if let Ok(value) = HeaderValue::from_str(&self.to_string()) {
            let mut headers = HeaderMap::new();
            headers.insert(HEADER, value);
            *request.metadata_mut() = tonic::metadata::MetadataMap::from_headers(headers);
        }
        request
    }

    /// The span in which the request is worked on: each of its lines shows the name, whatever the filter is.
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
