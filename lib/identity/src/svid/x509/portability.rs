//! Checks that a trust anchor is also accepted by parsers that are stricter than ours.
//!
//! The Workload API sends a workload's SVIDs and all its bundles in one message, and go-spiffe rejects the whole message
//! if Go's `crypto/x509` cannot parse one certificate. These checks follow the parser of Go 1.26. They reject everything
//! that it rejects, and also a few forms that it accepts but CAs do not use, such as relative URIs and quoted mailboxes.
//!
//! These checks are kept separate from `anchor`, because the replicated state depends on exactly which certificates
//! that module accepts.

use std::collections::BTreeSet;
use std::net::IpAddr;

use der::asn1::{AnyRef, ObjectIdentifier};
use der::{Decode as _, Reader as _, SliceReader};

use super::structure::{CertificateParts, ExtensionParts, PublicKeyParts};

const INTEGER: u8 = 0x02;
const BIT_STRING: u8 = 0x03;
const OID: u8 = 0x06;
pub(super) const SEQUENCE: u8 = 0x30;
const SET: u8 = 0x31;
/// Context-specific tags `[0]` and `[1]`.
const PRIMITIVE: [u8; 2] = [0x80, 0x81];
pub(super) const CONSTRUCTED: [u8; 2] = [0xa0, 0xa1];
/// Tags of a GeneralName.
const EMAIL: u8 = 0x81;
pub(super) const DNS_NAME: u8 = 0x82;
const URI: u8 = 0x86;
const IP_ADDRESS: u8 = 0x87;

const RSA: &[u8] = b"\x2a\x86\x48\x86\xf7\x0d\x01\x01\x01";
const ED25519: &[u8] = b"\x2b\x65\x70";
const AUTHORITY_INFO_ACCESS: &[u8] = b"\x2b\x06\x01\x05\x05\x07\x01\x01";

/// The reason why Go's `crypto/x509` would reject a certificate or key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PortabilityError {
    /// The serial number is negative.
    #[error("the serial number is negative")]
    NegativeSerial,
    /// A field is malformed, or uses an encoding that Go does not support.
    #[error("the {0} has an invalid or unsupported encoding")]
    Field(&'static str),
    /// An extension is critical, although RFC 5280 forbids that.
    #[error("extension {0} must not be critical")]
    CriticalExtension(ObjectIdentifier),
    /// An extension is malformed.
    #[error("extension {0} has an invalid or unsupported encoding")]
    Extension(ObjectIdentifier),
}

/// Checks a certificate that [`check_anchor`](super::anchor::check_anchor) has accepted.
///
/// # Errors
/// See [`PortabilityError`].
pub fn check_portable_anchor(certificate: &[u8]) -> Result<(), PortabilityError> {
    use PortabilityError::Field;
    let parts = CertificateParts::parse(certificate).map_err(|_| Field("certificate"))?;
    let tbs = &parts.tbs;
    let serial = Elements(tbs.serial).take(INTEGER);
    match serial.filter(|serial| is_minimal_integer(serial.0)) {
        None => return Err(Field("serial number")),
        Some(Elements([0x80..=0xff, ..])) => return Err(PortabilityError::NegativeSerial),
        Some(_) => {}
    }
    algorithm(tbs.signature_algorithm).ok_or(Field("signature algorithm"))?;
    name(tbs.issuer).ok_or(Field("issuer name"))?;
    name(tbs.subject).ok_or(Field("subject name"))?;
    check_portable_key(tbs.spki)?;
    tbs.extensions.iter().try_for_each(check_extension)
}

/// Checks a DER SubjectPublicKeyInfo that [`Jwk`](crate::jose::jwk::Jwk) has accepted.
///
/// # Errors
/// If Go would reject the key.
pub fn check_portable_key(spki: &[u8]) -> Result<(), PortabilityError> {
    public_key(spki).ok_or(PortabilityError::Field("public key"))
}

fn check_extension(extension: &ExtensionParts<'_>) -> Result<(), PortabilityError> {
    let (oid, mut value) = (extension.oid, Elements(extension.value));
    let checked = match oid.as_bytes() {
        [0x55, 0x1d, 14 | 35] | AUTHORITY_INFO_ACCESS if extension.critical => {
            return Err(PortabilityError::CriticalExtension(oid));
        }
        [0x55, 0x1d, 15] => key_usage(value),
        [0x55, 0x1d, 17] => value.sequence_of(alternative_name),
        [0x55, 0x1d, 30] => name_constraints(value),
        [0x55, 0x1d, 31] => value.sequence_of(distribution_point),
        [0x55, 0x1d, 32] => policies(value),
        [0x55, 0x1d, 33] => value.sequence_of(policy_mapping),
        [0x55, 0x1d, 36] => policy_constraints(value),
        [0x55, 0x1d, 37] => value.sequence_of(|usages| usages.oid().map(drop)),
        [0x55, 0x1d, 54] => value.small_integer(INTEGER),
        AUTHORITY_INFO_ACCESS => value.sequence_of(access_description),
        other => require(is_small_oid(other)),
    };
    checked.ok_or(PortabilityError::Extension(oid))
}

/// A cursor over consecutive DER elements. `None` from any method means that the input is rejected.
#[derive(Clone, Copy)]
pub(super) struct Elements<'a>(pub(super) &'a [u8]);

impl<'a> Elements<'a> {
    /// Returns the tag and content of the next element.
    pub(super) fn any(&mut self) -> Option<(u8, &'a [u8])> {
        // Go does not support multi-byte tags.
        let tag = *self.0.first().filter(|tag| **tag & 0x1f != 0x1f)?;
        let element = SliceReader::new(self.0).ok()?.tlv_bytes().ok()?;
        self.0 = self.0.get(element.len()..)?;
        Some((tag, AnyRef::from_der(element).ok()?.value()))
    }

    pub(super) fn take(&mut self, tag: u8) -> Option<Self> {
        let (found, content) = self.any()?;
        (found == tag).then_some(Self(content))
    }

    fn is_next(self, tag: u8) -> bool {
        self.0.first() == Some(&tag)
    }

    /// Calls `read` until no element is left.
    fn each(mut self, mut read: impl FnMut(&mut Self) -> Option<()>) -> Option<()> {
        while !self.0.is_empty() {
            read(&mut self)?;
        }
        Some(())
    }

    fn sequence_of(&mut self, read: impl FnMut(&mut Self) -> Option<()>) -> Option<()> {
        self.take(SEQUENCE)?.each(read)
    }

    fn oid(&mut self) -> Option<&'a [u8]> {
        Some(self.take(OID)?.0).filter(|oid| is_small_oid(oid))
    }

    /// Reads an integer that fits Go's `int` on every platform.
    fn small_integer(&mut self, tag: u8) -> Option<()> {
        let number = self.take(tag)?.0;
        require(is_minimal_integer(number) && number.len() <= 4)
    }
}

fn require(condition: bool) -> Option<()> {
    condition.then_some(())
}

fn is_minimal_integer(number: &[u8]) -> bool {
    !matches!(
        number,
        [] | [0x00, 0x00..=0x7f, ..] | [0xff, 0x80..=0xff, ..]
    )
}

fn arcs(oid: &[u8]) -> impl Iterator<Item = &[u8]> {
    oid.split_inclusive(|byte| *byte < 0x80)
}

fn is_oid(oid: &[u8]) -> bool {
    matches!(oid, [.., 0x00..=0x7f]) && arcs(oid).all(|arc| arc.first() != Some(&0x80))
}

/// Returns true for an OID whose arcs fit in 31 bits.
fn is_small_oid(oid: &[u8]) -> bool {
    is_oid(oid) && arcs(oid).all(|arc| arc.len() < 5 || matches!(arc, [0x81..=0x87, _, _, _, _]))
}

/// Returns the OID and the encoded parameters of an AlgorithmIdentifier.
fn algorithm(der: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut fields = Elements(der).take(SEQUENCE)?;
    let oid = fields.oid()?;
    fields.each(|parameters| parameters.any().map(drop))?;
    Some((oid, fields.0))
}

fn public_key(spki: &[u8]) -> Option<()> {
    let parts = PublicKeyParts::parse(spki).ok()?;
    match algorithm(parts.algorithm)? {
        (RSA, parameters) => {
            let mut key = Elements(parts.key).take(SEQUENCE)?;
            let modulus = key.take(INTEGER)?.0;
            require(parameters == [0x05, 0x00] && is_minimal_integer(modulus))?;
            key.small_integer(INTEGER)
        }
        (ED25519, parameters) => require(parameters.is_empty()),
        _ => Some(()),
    }
}

fn name(der: &[u8]) -> Option<()> {
    Elements(der).sequence_of(|sets| {
        sets.take(SET)?.each(|attributes| {
            let mut attribute = attributes.take(SEQUENCE)?;
            attribute.oid()?;
            let (tag, text) = attribute.any()?;
            require(is_string(tag, text))
        })
    })
}

fn is_string(tag: u8, text: &[u8]) -> bool {
    const UTF8: u8 = 12;
    const NUMERIC: u8 = 18;
    const PRINTABLE: u8 = 19;
    const T61: u8 = 20;
    const IA5: u8 = 22;
    const BMP: u8 = 30;
    let is_bmp_character = |pair: &[u8]| {
        let point = pair.try_into().map(u16::from_be_bytes);
        point.is_ok_and(|point| !matches!(point, 0xd800..=0xdfff | 0xfdd0..=0xfdef | 0xfffe..))
    };
    match tag {
        UTF8 => std::str::from_utf8(text).is_ok(),
        NUMERIC => text.iter().all(|byte| matches!(byte, b'0'..=b'9' | b' ')),
        PRINTABLE => is_alphanumeric_or(text, b" '()+,-./:=?*&"),
        T61 => true,
        IA5 => text.is_ascii(),
        BMP => text.chunks(2).all(is_bmp_character),
        _ => false,
    }
}

fn is_alphanumeric_or(text: &[u8], others: &[u8]) -> bool {
    let is_allowed = |byte: &u8| byte.is_ascii_alphanumeric() || others.contains(byte);
    text.iter().all(is_allowed)
}

/// The unused bits must be zero.
fn key_usage(mut value: Elements<'_>) -> Option<()> {
    match value.take(BIT_STRING)?.0 {
        [unused, .., last] => require(*unused < 8 && last.trailing_zeros() >= u32::from(*unused)),
        _ => None,
    }
}

fn alternative_name(names: &mut Elements<'_>) -> Option<()> {
    require(match names.any()? {
        (EMAIL | DNS_NAME, name) => name.is_ascii(),
        (URI, uri) => std::str::from_utf8(uri).is_ok_and(is_uri),
        (IP_ADDRESS, address) => matches!(address.len(), 4 | 16),
        _ => true,
    })
}

/// Returns true for an absolute URI whose authority, if any, is a host name or IPv4 address with an optional port.
fn is_uri(uri: &str) -> bool {
    let Some((scheme, rest)) = uri.split_once(':') else {
        return false;
    };
    let is_escape = |after: &str| {
        let digits = after.as_bytes().get(..2);
        digits.is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit))
    };
    let authority = rest.strip_prefix("//").unwrap_or_default();
    let authority = authority.split(['/', '?', '#']).next().unwrap_or_default();
    let (host, port) = authority.split_once(':').unwrap_or((authority, ""));
    scheme.starts_with(|first: char| first.is_ascii_alphabetic())
        && is_alphanumeric_or(scheme.as_bytes(), b"+-.")
        && rest.bytes().all(|byte| (b' '..=b'~').contains(&byte))
        && rest.split('%').skip(1).all(is_escape)
        && is_alphanumeric_or(host.as_bytes(), b"-._")
        && port.bytes().all(|byte| byte.is_ascii_digit())
        && (authority.is_empty() || has_labels(host))
}

/// Returns true if the name consists of non-empty, dot-separated labels of visible characters.
fn has_labels(name: &str) -> bool {
    let is_label = |label: &str| !label.is_empty() && label.bytes().all(|c| c.is_ascii_graphic());
    name.split('.').all(is_label)
}

fn name_constraints(mut value: Elements<'_>) -> Option<()> {
    let mut lists = value.take(SEQUENCE)?;
    let mut has_subtree = false;
    for tag in CONSTRUCTED {
        if lists.is_next(tag) {
            lists.take(tag)?.each(|subtrees| {
                has_subtree = true;
                name_constraint(subtrees.take(SEQUENCE)?)
            })?;
        }
    }
    require(has_subtree && lists.0.is_empty() && value.0.is_empty())
}

fn name_constraint(mut subtree: Elements<'_>) -> Option<()> {
    let (tag, base) = subtree.any()?;
    let text = || std::str::from_utf8(base).ok();
    let is_domain =
        |name: &str| name.is_empty() || has_labels(name.strip_prefix('.').unwrap_or(name));
    require(match tag {
        DNS_NAME => is_domain(text()?),
        URI => is_domain(text()?) && text()?.parse::<IpAddr>().is_err(),
        EMAIL => match text()?.split_once('@') {
            Some((user, domain)) => {
                is_alphanumeric_or(user.as_bytes(), b"!#$%&'*+-/=?^_`{|}~.")
                    && has_labels(user)
                    && has_labels(domain)
            }
            None => is_domain(text()?),
        },
        IP_ADDRESS => matches!(base.len(), 8 | 32) && is_netmask(base.get(base.len() / 2..)?),
        _ => true,
    })
}

fn is_netmask(mask: &[u8]) -> bool {
    let mut rest = mask.iter().skip_while(|byte| **byte == 0xff);
    let partial = rest.next();
    partial.is_none_or(|byte| byte.leading_ones() == byte.count_ones())
        && rest.all(|byte| *byte == 0)
}

/// Only full names are supported, not names relative to the issuer.
fn distribution_point(points: &mut Elements<'_>) -> Option<()> {
    let [first, _] = CONSTRUCTED;
    let mut point = points.take(SEQUENCE)?;
    if !point.is_next(first) {
        return Some(());
    }
    let names = point.take(first)?.take(first)?;
    names.each(|names| names.any().map(drop))
}

fn policies(mut value: Elements<'_>) -> Option<()> {
    let mut seen = BTreeSet::new();
    value.sequence_of(|policies| {
        let oid = policies.take(SEQUENCE)?.take(OID)?.0;
        require(is_oid(oid) && seen.insert(oid))
    })
}

fn policy_mapping(mappings: &mut Elements<'_>) -> Option<()> {
    let mut mapping = mappings.take(SEQUENCE)?;
    mapping.take(OID)?;
    mapping.take(OID).map(drop)
}

fn policy_constraints(mut value: Elements<'_>) -> Option<()> {
    let mut fields = value.take(SEQUENCE)?;
    for tag in PRIMITIVE {
        if fields.is_next(tag) {
            fields.small_integer(tag)?;
        }
    }
    Some(())
}

fn access_description(descriptions: &mut Elements<'_>) -> Option<()> {
    let mut description = descriptions.take(SEQUENCE)?;
    description.oid()?;
    description.any().map(drop)
}
