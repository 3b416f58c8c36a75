//! PEM encoding and lenient parsing of certificates (RFC 7468).
//!
//! Output uses 64-character lines and round-trips through the parser. The parser tolerates the mangling that commonly
//! results from saving, concatenating and pasting files. It never skips a certificate silently, and reports the line
//! number if one cannot be parsed.

use std::borrow::Cow;

use base64::Engine as _;
use base64::alphabet;
use base64::engine::DecodePaddingMode;
use base64::engine::general_purpose::{GeneralPurpose, GeneralPurposeConfig, STANDARD};
use der::{Reader as _, SliceReader};
use rustls_pki_types::CertificateDer;

use crate::text::{self, TextError};

/// The label of a certificate.
pub const CERTIFICATE_LABEL: &str = "CERTIFICATE";
/// The label of a private key in PKCS#8.
pub const PRIVATE_KEY_LABEL: &str = "PRIVATE KEY";

/// The labels accepted when parsing certificates.
const CERTIFICATE_LABELS: [&str; 3] =
    [CERTIFICATE_LABEL, "X509 CERTIFICATE", "TRUSTED CERTIFICATE"];

/// Characters per line (RFC 7468 section 2).
const LINE_LENGTH: usize = 64;

/// The delimiter around the first and last line of a block.
const DASHES: &str = "-----";
/// The hyphen, and the dashes that word processors and web pages substitute for it.
const DASH: [char; 3] = ['-', '–', '—'];

/// A base64 decoder that tolerates missing padding.
const LENIENT_BASE64: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// An error parsing PEM.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PemError {
    /// The input is not text.
    #[error(transparent)]
    Text(#[from] TextError),
    /// A block is malformed.
    #[error("the PEM block starting at line {line} {problem}")]
    MalformedBlock {
        /// The 1-based line on which the block starts.
        line: usize,
        /// A description of the problem.
        problem: &'static str,
    },
}

/// Encodes DER bytes as one PEM block with this label.
#[must_use]
pub fn encode(label: &str, der: &[u8]) -> String {
    let body = STANDARD.encode(der);
    let mut text = format!("-----BEGIN {label}-----\n");
    let mut rest = body.as_str();
    while !rest.is_empty() {
        let (line, after) = rest.split_at_checked(LINE_LENGTH).unwrap_or((rest, ""));
        text.push_str(line);
        text.push('\n');
        rest = after;
    }
    text.push_str("-----END ");
    text.push_str(label);
    text.push_str("-----\n");
    text
}

/// Encodes certificates as consecutive PEM blocks.
#[must_use]
pub fn encode_certificates<C: AsRef<[u8]>>(chain: impl IntoIterator<Item = C>) -> String {
    chain
        .into_iter()
        .map(|der| encode(CERTIFICATE_LABEL, der.as_ref()))
        .collect()
}

/// Parses all certificates in order, skipping blocks with other labels.
///
/// # Errors
/// [`PemError`] if any block is malformed.
pub fn parse_certificates(text: &[u8]) -> Result<Vec<CertificateDer<'static>>, PemError> {
    parse_certificates_and(&[], text)
}

/// Like [`parse_certificates`], but also returns the contents of blocks with `other_labels`.
///
/// # Errors
/// [`PemError`] if any block is malformed.
pub fn parse_certificates_and(
    other_labels: &[&str],
    text: &[u8],
) -> Result<Vec<CertificateDer<'static>>, PemError> {
    let text = text::decode_text(text)?;
    let mut found = Vec::new();
    let mut rest = text.as_ref();
    while let Some(at) = rest.find("BEGIN ") {
        let here = rest;
        // Compute the line number only on error; doing so for every block would take quadratic time.
        let damaged = |problem| PemError::MalformedBlock {
            line: line_of(&text, here, at),
            problem,
        };
        let (before, after) = rest.split_at(at);
        let Some((label, body)) = label(before, after) else {
            if has_lost_dashes(before, after) {
                return Err(damaged("does not begin with -----BEGIN CERTIFICATE-----"));
            }
            rest = after.get("BEGIN ".len()..).unwrap_or_default();
            continue;
        };
        let end = format!("{DASHES}END {label}{DASHES}");
        let (body, after) = body
            .split_once(end.as_str())
            .ok_or_else(|| damaged("has no END line"))?;
        if body.contains(DASHES) {
            return Err(damaged("has no END line"));
        }
        rest = after;
        let is_trusted = label == "TRUSTED CERTIFICATE";
        if !CERTIFICATE_LABELS.contains(&label) && !other_labels.contains(&label) {
            continue;
        }
        let der = LENIENT_BASE64
            .decode(bare(body).as_bytes())
            .map_err(|_| damaged("is not valid base64"))?;
        // OpenSSL appends its trust settings to the certificate.
        let der = match first_element(&der).filter(|_| is_trusted) {
            Some(first) => first.to_vec(),
            None => der,
        };
        found.push(CertificateDer::from(der));
    }
    Ok(found)
}

/// Returns the zero-based position and the label of each block that [`parse_certificates`] skips.
pub(crate) fn skipped_blocks(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let starts = text
        .match_indices("BEGIN ")
        .map(|(at, _)| text.split_at(at));
    let labels = starts.filter_map(|(before, after)| Some(label(before, after)?.0));
    labels
        .enumerate()
        .filter(|(_, label)| !CERTIFICATE_LABELS.contains(label))
}

/// Detects a certificate header whose dashes were mangled during copy and paste. If the same words appear with no
/// dashes at all, they are treated as a comment.
fn has_lost_dashes(before: &str, after: &str) -> bool {
    let rest = after.strip_prefix("BEGIN CERTIFICATE");
    rest.is_some_and(|rest| before.ends_with(DASH) || rest.starts_with(DASH))
}

/// Parses a `BEGIN` line and returns its label and the text that follows.
fn label<'a>(before: &str, after: &'a str) -> Option<(&'a str, &'a str)> {
    before.ends_with(DASHES).then_some(())?;
    let (label, body) = after.strip_prefix("BEGIN ")?.split_once(DASHES)?;
    (!label.contains('\n')).then_some((label, body))
}

/// Returns the line number of byte `at` in `rest`, which is a suffix of `text`.
fn line_of(text: &str, rest: &str, at: usize) -> usize {
    let before = text.len().saturating_sub(rest.len()).saturating_add(at);
    let before = text.get(..before).unwrap_or_default();
    before.matches('\n').count().saturating_add(1)
}

/// Strips whitespace from base64, including the escaped line breaks of single-line encodings.
fn bare(body: &str) -> Cow<'_, str> {
    let body = if body.contains('\\') {
        Cow::Owned(body.replace("\\r", "").replace("\\n", ""))
    } else {
        Cow::Borrowed(body)
    };
    Cow::Owned(body.split_whitespace().collect())
}

fn first_element(der: &[u8]) -> Option<&[u8]> {
    SliceReader::new(der).ok()?.tlv_bytes().ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn blocks_without_end_or_with_other_characters_are_refused() {
        let whole = encode(CERTIFICATE_LABEL, b"a certificate");
        for damaged in [
            "-----BEGIN CERTIFICATE-----\nAAAA\n",
            "-----BEGIN CERTIFICATE-----\n",
            "-----BEGIN CERTIFICATE-----\nA!AA\n-----END CERTIFICATE-----\n",
        ] {
            assert!(parse_certificates(damaged.as_bytes()).is_err(), "{damaged}");
            let after_another = format!("{whole}{damaged}");
            assert!(
                parse_certificates(after_another.as_bytes()).is_err(),
                "{damaged}"
            );
        }
    }

    #[test]
    fn what_is_no_certificate_is_passed_over() {
        assert!(parse_certificates(b"no block").unwrap().is_empty());
        let text = format!(
            "the key\n{}the chain\n{}",
            encode(PRIVATE_KEY_LABEL, b"key"),
            encode(CERTIFICATE_LABEL, b"leaf")
        );
        let found = parse_certificates(text.as_bytes()).unwrap();
        assert_eq!(found, [CertificateDer::from(b"leaf".to_vec())]);
    }

    /// Covers the ways in which users concatenate, indent and paste two certificates.
    #[test]
    fn no_certificate_is_left_out_however_the_text_was_saved() {
        let (one, two) = (
            encode(CERTIFICATE_LABEL, b"one"),
            encode(CERTIFICATE_LABEL, b"two, longer"),
        );
        let both = format!("{one}{two}");
        let indented = both.replace('\n', "\n    ");
        let saved = [
            both.clone(),
            format!("\u{feff}{both}"),
            format!("{}{two}", one.trim_end()),
            both.replace('\n', "\r\n"),
            both.replace('\n', "\r"),
            format!("ca: |\n    {indented}"),
            both.replace('\n', "\\n"),
            both.replace('=', ""),
            format!("# BEGIN of the bundle\n{both}"),
            both.replace(" CERTIFICATE", " X509 CERTIFICATE"),
        ];
        for text in saved {
            let found = parse_certificates(text.as_bytes()).unwrap();
            let found: Vec<&[u8]> = found.iter().map(AsRef::as_ref).collect();
            assert_eq!(found, [&b"one"[..], b"two, longer"], "{text}");
        }
    }

    #[test]
    fn what_openssl_trusts_a_certificate_for_is_no_part_of_it() {
        let certificate = [0x30, 3, 2, 1, 5];
        let with_trust = [&certificate[..], &[0x30, 0]].concat();
        let text = encode("TRUSTED CERTIFICATE", &with_trust);
        let found = parse_certificates(text.as_bytes()).unwrap();
        assert_eq!(found, [CertificateDer::from(certificate.to_vec())]);
    }

    #[test]
    fn a_damaged_block_is_named_by_its_line() {
        let whole = encode(CERTIFICATE_LABEL, b"a certificate");
        for begin in ["----BEGIN", "BEGIN", "—–BEGIN"] {
            let text = format!("{whole}{}", whole.replacen("-----BEGIN", begin, 1));
            let error = parse_certificates(text.as_bytes()).unwrap_err();
            assert!(error.to_string().contains("line 4"), "{error}");
        }
    }

    /// Windows PowerShell's `>>` produces such files.
    #[test]
    fn two_certificates_in_two_encodings_are_refused() {
        let whole = encode(CERTIFICATE_LABEL, b"a certificate");
        let wide: Vec<u8> = whole.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let marked = [&b"\xff\xfe"[..], &wide].concat();
        for (first, second) in [
            (whole.as_bytes(), &wide[..]),
            (&marked[..], whole.as_bytes()),
        ] {
            let joined = [first, second].concat();
            let found = parse_certificates(&joined);
            assert!(matches!(found, Err(PemError::Text(_))), "{found:?}");
        }
    }

    proptest! {
        #[test]
        fn what_is_written_is_read(
            chain in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..200), 0..4)
        ) {
            let text = encode_certificates(&chain);
            prop_assert!(text.lines().all(|line| line.len() <= LINE_LENGTH));
            let read = parse_certificates(text.as_bytes()).unwrap();
            let read: Vec<Vec<u8>> = read.iter().map(|der| der.to_vec()).collect();
            prop_assert_eq!(read, chain);
        }
    }
}
