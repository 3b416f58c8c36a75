//! Parses an operator-supplied bundle for a federation partner, and detects when a new bundle is needed.

use crate::bundle::Bundle;
use crate::bundle::document::{SkipReason, SkippedKey};
use crate::pem;
use crate::trust_domain::TrustDomain;

/// Parses PEM certificates or a SPIFFE bundle document, and also returns the unusable keys or PEM blocks.
///
/// # Errors
/// Fails if the text is in neither format or contains no usable keys.
pub fn parse_bundle(
    trust_domain: &TrustDomain,
    text: &str,
) -> Result<(Bundle, Vec<SkippedKey>), String> {
    if text.trim_start().starts_with('{') {
        let read = Bundle::from_document(trust_domain, text.as_bytes());
        let (bundle, skipped) = read.map_err(|error| error.to_string())?;
        return match (bundle.is_empty(), skipped.first()) {
            (true, Some(key)) => Err(format!("it has no usable keys: {}", key.reason)),
            (true, None) => Err("it has no keys".to_owned()),
            _ => Ok((bundle, skipped)),
        };
    }
    let certificates = pem::parse_certificates(text.as_bytes()).map_err(|e| e.to_string())?;
    if certificates.is_empty() {
        return Err("it is neither a SPIFFE bundle nor PEM certificates".to_owned());
    }
    let read = Bundle::from_certificates(trust_domain, &certificates);
    let (bundle, unsupported) = read.map_err(|error| error.to_string())?;
    let skipped = pem::skipped_blocks(text).map(|(index, label)| SkippedKey {
        index,
        reason: SkipReason::NotACertificate {
            label: label.to_owned(),
        },
    });
    Ok((bundle, skipped.chain(unsupported).collect()))
}
