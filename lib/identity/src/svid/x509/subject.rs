//! Encodes the subject field ([`CaSubject`] and [`LeafSubject`]), and formats foreign names for display.
//!
//! Each attribute uses the string type that RFC 5280 appendix A requires. Mintmark never authorizes by a subject;
//! the identity is the SPIFFE ID in the SAN.

use std::sync::LazyLock;

use der::asn1::{ObjectIdentifier, PrintableStringRef, Utf8StringRef};
use der::{Decode as _, Encode as _, Tag};
use x509_cert::ext::pkix::name::DirectoryString;
use x509_cert::name::Name;

use super::serial::Serial;
use super::structure::{encode_element, encode_sequence};
use crate::entry::FixedSubject;

/// Appears in the subject of every development authority, so that `doctor` can detect one in production.
pub const DEVELOPMENT_SUBJECT_MARKER: &str = "DEV, not for production";

const COMMON_NAME: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.4.3");
const SERIAL_NUMBER: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.4.5");
const COUNTRY: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.4.6");
const ORGANIZATION: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.4.10");
const ORGANIZATIONAL_UNIT: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.4.11");

/// Maximum length of a commonName in characters (RFC 5280 appendix A.1, ub-common-name).
const COMMON_NAME_MAX: usize = 64;

/// The subject of an authority. The certificate's serial number is added in decimal as the serialNumber attribute, so
/// that successive authorities have distinct names and path builders need not try them all.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CaSubject {
    is_development: bool,
}

impl CaSubject {
    /// Returns the subject for a development cluster's authorities.
    #[must_use]
    pub const fn development() -> Self {
        Self {
            is_development: true,
        }
    }

    pub(crate) fn to_der(&self, serial: Serial) -> der::Result<Vec<u8>> {
        let number = u128::from_be_bytes(*serial.as_bytes()).to_string();
        let mut attributes = vec![ORGANIZATION_ATTRIBUTES.clone()?];
        if self.is_development {
            attributes.push(text(ORGANIZATIONAL_UNIT, DEVELOPMENT_SUBJECT_MARKER)?);
        }
        attributes.push(printable(SERIAL_NUMBER, &number)?);
        encode_name(&attributes)
    }
}

/// The subject of a leaf.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LeafSubject {
    /// An empty subject, which makes the SAN critical.
    Empty,
    /// Country and organization, and optionally a common name for software that ignores SANs.
    DistinguishedName(Option<String>),
    /// An entry's organisation and unit, and optionally a common name.
    Fixed(FixedSubject, Option<String>),
}

impl LeafSubject {
    /// Returns a subject without attributes.
    #[must_use]
    pub const fn empty() -> Self {
        Self::Empty
    }

    /// Returns the default subject, with the first DNS name as its common name if that is short enough.
    #[must_use]
    pub fn for_dns_names(dns_names: &[String]) -> Self {
        let first = dns_names.first();
        Self::DistinguishedName(first.filter(|name| name.len() <= COMMON_NAME_MAX).cloned())
    }

    /// Like [`Self::for_dns_names`], but `fixed` replaces the default country and organisation unless it is empty.
    #[must_use]
    pub fn for_entry(fixed: &FixedSubject, dns_names: &[String]) -> Self {
        match Self::for_dns_names(dns_names) {
            Self::DistinguishedName(name) if !fixed.is_empty() => Self::Fixed(fixed.clone(), name),
            default => default,
        }
    }

    pub(crate) fn to_der(&self) -> der::Result<Vec<u8>> {
        let (mut attributes, common_name) = match self {
            Self::Empty => return encode_name(&[]),
            Self::DistinguishedName(name) => (vec![ORGANIZATION_ATTRIBUTES.clone()?], name),
            Self::Fixed(fixed, name) => {
                let organization = fixed.organization().map(|value| text(ORGANIZATION, value));
                let unit = fixed.unit().map(|value| text(ORGANIZATIONAL_UNIT, value));
                (
                    organization
                        .into_iter()
                        .chain(unit)
                        .collect::<der::Result<_>>()?,
                    name,
                )
            }
        };
        if let Some(name) = common_name {
            attributes.push(text(COMMON_NAME, name)?);
        }
        encode_name(&attributes)
    }
}

impl Default for LeafSubject {
    fn default() -> Self {
        Self::DistinguishedName(None)
    }
}

/// Formats a DER name in RFC 4514 notation, or in hex if it cannot be parsed.
#[must_use]
pub fn format_distinguished_name(name: &[u8]) -> String {
    match Name::from_der(name) {
        Ok(name) => name.to_string(),
        Err(_) => format!("#{}", hex::encode(name)),
    }
}

/// Returns the common name of a DER name. If there are several, returns the last, as Go's library does.
#[must_use]
pub fn common_name(name: &[u8]) -> Option<String> {
    let name = Name::from_der(name).ok()?;
    let names = name.iter().filter(|one| one.oid == COMMON_NAME);
    let text = DirectoryString::try_from(&names.last()?.value).ok()?;
    Some(text.into())
}

/// The leading attributes of every default subject.
static ORGANIZATION_ATTRIBUTES: LazyLock<der::Result<Vec<u8>>> =
    LazyLock::new(|| Ok([printable(COUNTRY, "US")?, text(ORGANIZATION, "Mintmark")?].concat()));

fn text(oid: ObjectIdentifier, value: &str) -> der::Result<Vec<u8>> {
    attribute(oid, &Utf8StringRef::new(value)?.to_der()?)
}

fn printable(oid: ObjectIdentifier, value: &str) -> der::Result<Vec<u8>> {
    attribute(oid, &PrintableStringRef::new(value)?.to_der()?)
}

fn attribute(oid: ObjectIdentifier, value: &[u8]) -> der::Result<Vec<u8>> {
    let pair = encode_sequence(&[&oid.to_der()?, value])?;
    encode_element(Tag::Set, &[&pair])
}

fn encode_name(attributes: &[Vec<u8>]) -> der::Result<Vec<u8>> {
    let parts: Vec<&[u8]> = attributes.iter().map(Vec::as_slice).collect();
    encode_sequence(&parts)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERIAL: Serial = match Serial::from_bytes([0x40; 16]) {
        Ok(serial) => serial,
        Err(_) => unreachable!(),
    };

    #[test]
    fn ca_subject_carries_its_serial_number_and_the_development_mark() {
        let plain = format_distinguished_name(&CaSubject::default().to_der(SERIAL).unwrap());
        let number = u128::from_be_bytes([0x40; 16]).to_string();
        assert_eq!(plain, format!("SERIALNUMBER={number},O=Mintmark,C=US"));
        let marked = format_distinguished_name(&CaSubject::development().to_der(SERIAL).unwrap());
        assert!(marked.contains("DEV\\, not for production"), "{marked}");
    }

    #[test]
    fn leaf_subject_takes_the_first_dns_name_that_fits() {
        let short = vec!["db.example.org".to_owned(), "other.example.org".to_owned()];
        let name = format_distinguished_name(&LeafSubject::for_dns_names(&short).to_der().unwrap());
        assert_eq!(name, "CN=db.example.org,O=Mintmark,C=US");
        let der = LeafSubject::for_dns_names(&short).to_der().unwrap();
        assert_eq!(common_name(&der).unwrap(), "db.example.org");
        assert_eq!(common_name(&LeafSubject::empty().to_der().unwrap()), None);
        let long = vec![format!("{}.example.org", "x".repeat(60))];
        assert_eq!(LeafSubject::for_dns_names(&long), LeafSubject::default());
        assert_eq!(LeafSubject::empty().to_der().unwrap(), [0x30, 0x00]);
    }

    #[test]
    fn each_value_of_a_fixed_subject_is_one_text_attribute() {
        let fixed = r"O=#0c01\, a+b,OU=<é>".parse().unwrap();
        let der = LeafSubject::for_entry(&fixed, &["db".to_owned()])
            .to_der()
            .unwrap();
        let name = Name::from_der(&der).unwrap();
        let found: Vec<_> = name
            .iter()
            .map(|one| (one.oid, one.value.value()))
            .collect();
        let expected = [
            (ORGANIZATION, "#0c01, a+b"),
            (ORGANIZATIONAL_UNIT, "<é>"),
            (COMMON_NAME, "db"),
        ];
        assert_eq!(found, expected.map(|(oid, value)| (oid, value.as_bytes())));
        assert_eq!(
            LeafSubject::for_entry(&FixedSubject::default(), &[]),
            LeafSubject::default()
        );
    }

    #[test]
    fn names_that_cannot_be_read_are_shown_in_hexadecimal() {
        assert_eq!(format_distinguished_name(&[0x31, 0x00]), "#3100");
    }
}
