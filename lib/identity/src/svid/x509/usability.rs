//! Explains why certificates that a user supplies cannot be used at a given time.

use der::asn1::{AnyRef, GeneralizedTime, UtcTime};
use der::{Decode as _, SliceReader, Tag, Tagged as _};
use rustls_pki_types::CertificateDer;

use super::anchor::check_signing_certificate;
use super::certificate::Certificate;
use super::subject::format_distinguished_name;
use crate::bundle::Bundle;
use crate::clock::Timestamp;

/// Checks a certificate's validity period. A certificate that cannot be parsed passes, because TLS libraries accept
/// more forms than this crate does.
///
/// # Errors
/// Names the certificate, and the time at which it expired or becomes valid.
pub fn check_validity(der: &[u8], now: Timestamp) -> Result<(), String> {
    let Ok(Certificate { parts, content }) = Certificate::parse(der) else {
        return Ok(());
    };
    let problem = match content.validity {
        validity if validity.contains(now) => return Ok(()),
        validity if now < validity.not_before => {
            format!("is not valid before {}", validity.not_before)
        }
        validity => format!("expired at {}", validity.not_after),
    };
    let subject = format_distinguished_name(parts.tbs.subject);
    Err(format!("the certificate {subject:?} {problem}"))
}

/// Decodes only the validity period, because other products accept certificates that the SVID parser rejects.
#[must_use]
pub fn certificate_validity(der: &[u8]) -> Option<(Timestamp, Timestamp)> {
    fn fields(sequence: AnyRef<'_>) -> impl Iterator<Item = AnyRef<'_>> {
        let mut reader = SliceReader::new(sequence.value()).ok();
        std::iter::from_fn(move || AnyRef::decode(reader.as_mut()?).ok())
    }
    let signed = fields(AnyRef::from_der(der).ok()?).next()?;
    // The signature algorithm and the issuer come first.
    let mut sequences = fields(signed).filter(|field| field.tag() == Tag::Sequence);
    let mut times = fields(sequences.nth(2)?).filter_map(|time| {
        let since_epoch = match time.tag() {
            Tag::UtcTime => time.decode_as::<UtcTime>().ok()?.to_unix_duration(),
            _ => time.decode_as::<GeneralizedTime>().ok()?.to_unix_duration(),
        };
        Some(Timestamp::UNIX_EPOCH.saturating_add(since_epoch))
    });
    times.next().zip(times.next())
}

/// Checks that at least one root is valid, unless there are none. Expired roots often remain beside their successors.
///
/// # Errors
/// Describes the last root.
pub fn check_roots(roots: &[CertificateDer<'_>], now: Timestamp) -> Result<(), String> {
    let mut outcome = Ok(());
    for root in roots {
        outcome = match webpki::anchor_from_trusted_cert(root) {
            Ok(_) => check_validity(root, now),
            Err(_) => Err("a certificate is malformed".to_owned()),
        };
        if outcome.is_ok() {
            break;
        }
    }
    outcome.map_err(|problem| format!("no CA certificate is valid: {problem}"))
}

/// Applies [`check_roots`] to a bundle's X.509 authorities.
///
/// # Errors
/// Describes the last authority.
pub fn check_bundle(bundle: &Bundle, now: Timestamp) -> Result<(), String> {
    let roots = bundle
        .all_x509_authorities()
        .map(|one| CertificateDer::from(&*one.certificate));
    check_roots(&Vec::from_iter(roots), now)
}

/// Checks that [`verify_non_svid_certificate`](super::verify::foreign::verify_non_svid_certificate) ignores none of
/// these CAs. Each may be the only CA of some nodes.
///
/// # Errors
/// Describes the first CA that is ignored.
pub fn check_node_authorities(all: &[CertificateDer<'_>], now: Timestamp) -> Result<(), String> {
    let check = |der: &[u8]| {
        let certificate = Certificate::parse(der).map_err(|error| error.to_string())?;
        check_signing_certificate(&certificate.content)
            .map_err(|error| format!("it is not a CA: {error}"))?;
        check_validity(der, now)
    };
    all.iter().zip(1_usize..).try_for_each(|(der, number)| {
        check(der).map_err(|problem| format!("certificate {number} is ignored: {problem}"))
    })
}
