//! Formats errors with their causes.
//!
//! A cause is omitted if its message already appears in the text.

use std::error::Error;

use mintmark_identity::svid::x509::X509SvidError;
use mintmark_identity::tls::PeerRejected;
use rustls::CertificateError;

const CLOCK_HINT: &str = "check this host's clock, and the peer's";

/// The separator between an error and its cause.
const CAUSE_SEPARATOR: &str = ": ";

/// Formats an error and all its causes as one line.
#[must_use]
pub fn describe_with_causes(error: &dyn Error) -> String {
    append_causes(error.to_string(), error)
}

/// Appends the causes of `error` to `text`, which already describes the error itself.
#[must_use]
pub fn append_causes(text: String, error: &dyn Error) -> String {
    cause_lines(text, error).join(CAUSE_SEPARATOR)
}

/// Like `append_causes`, with each cause as a separate string.
#[must_use]
pub fn cause_lines(text: String, error: &dyn Error) -> Vec<String> {
    let mut lines = vec![text];
    let mut source = error.source();
    while let Some(cause) = source {
        let words = cause.to_string();
        if !lines.join(CAUSE_SEPARATOR).contains(&words) {
            lines.push(words);
        }
        source = cause.source();
    }
    let mut chain = std::iter::successors(error.source(), |cause| (*cause).source());
    if chain.any(is_outside_validity) && !lines.iter().any(|line| line.contains(CLOCK_HINT)) {
        lines.push(CLOCK_HINT.to_owned());
    }
    lines
}

/// Returns true if a TLS handshake failed because the peer's SVID has expired or is not valid yet.
fn is_outside_validity(error: &(dyn Error + 'static)) -> bool {
    // `io::Error::source` skips the wrapped error.
    let wrapped = error.downcast_ref().and_then(std::io::Error::get_ref);
    let tls = wrapped.map_or_else(|| error.downcast_ref(), |inner| inner.downcast_ref());
    match tls {
        Some(rustls::Error::InvalidCertificate(CertificateError::Expired)) => true,
        Some(rustls::Error::InvalidCertificate(CertificateError::Other(other))) => matches!(
            other.0.downcast_ref(),
            Some(PeerRejected::Svid(X509SvidError::NotYetValid { .. }))
        ),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("{words}")]
    struct Layer {
        words: &'static str,
        source: Option<Box<Self>>,
    }

    fn layers(words: &[&'static str]) -> Layer {
        let (first, rest) = words.split_first().unwrap();
        let source = (!rest.is_empty()).then(|| Box::new(layers(rest)));
        Layer {
            words: first,
            source,
        }
    }

    #[test]
    fn causes_follow_in_order_and_are_said_once() {
        assert_eq!(describe_with_causes(&layers(&["outer"])), "outer");
        assert_eq!(
            describe_with_causes(&layers(&["outer", "middle", "inner"])),
            "outer: middle: inner"
        );
        assert_eq!(
            describe_with_causes(&layers(&["outer: inner", "inner"])),
            "outer: inner"
        );
        let error = layers(&["unsaid", "inner"]);
        assert_eq!(
            append_causes("MM-1: said".to_owned(), &error),
            "MM-1: said: inner"
        );
    }
}
