//! Splits certificates, CSRs and public keys into their DER components, and assembles such components. `certificate`
//! interprets them.
//!
//! Every level that is parsed must be strict DER, and every component is a slice of the original bytes. Hashes and
//! signatures therefore always cover the received bytes, never a re-encoding.

use der::asn1::{AnyRef, BitStringRef, ObjectIdentifier, OctetStringRef};
use der::{Decode as _, Encode as _, Header, Length, Reader as _, SliceReader, Tag, TagNumber};
use rustls_pki_types::AlgorithmIdentifier;

/// Maximum size of a certificate. The largest expected certificate, a hybrid CA certificate with ML-DSA-87, is about 8
/// KiB.
pub const CERTIFICATE_BYTES_MAX: usize = 16 * 1_024;

/// Maximum number of extensions. Mintmark's own certificates have at most ten, and exceeding this limit suggests abuse.
pub const EXTENSIONS_MAX: usize = 64;

/// The number of extensions in a hybrid leaf.
const USUAL_EXTENSION_COUNT: usize = 8;

/// Buffer size for the tag and length of any element.
const HEADER_MAX: usize = 16;

/// `BOOLEAN TRUE`.
const BOOLEAN_TRUE: &[u8] = &[0x01, 0x01, 0xff];

/// `[0] { INTEGER 2 }`: the version field of an X.509 v3 certificate.
pub(crate) const VERSION_3: &[u8] = &[0xa0, 0x03, 0x02, 0x01, 0x02];

/// An error parsing a certificate.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CertificateError {
    /// The certificate is too large.
    #[error("certificate has {length} bytes; at most {CERTIFICATE_BYTES_MAX} are allowed")]
    TooLarge {
        /// The size in bytes.
        length: usize,
    },
    /// The bytes are not exactly one DER structure.
    #[error("not a DER certificate")]
    Malformed(#[from] der::Error),
    /// The certificate is not X.509 version 3.
    #[error("certificate is not of version 3")]
    NotVersion3,
    /// The signature algorithms inside and outside the TBSCertificate differ.
    #[error("signature algorithms inside and outside of the signature differ")]
    SignatureAlgorithmMismatch,
    /// An extension occurs twice (RFC 5280 section 4.2).
    #[error("extension {oid} occurs twice")]
    DuplicateExtension {
        /// The extension's OID.
        oid: ObjectIdentifier,
    },
    /// The certificate has too many extensions.
    #[error("certificate has more than {EXTENSIONS_MAX} extensions")]
    TooManyExtensions,
    /// A relevant extension is malformed.
    #[error("extension {oid} is malformed")]
    MalformedExtension {
        /// The extension's OID.
        oid: ObjectIdentifier,
        /// The decoding error.
        #[source]
        source: der::Error,
    },
}

/// The DER components of a certificate.
#[derive(Debug, Clone)]
pub struct CertificateParts<'a> {
    /// The whole certificate.
    pub der: &'a [u8],
    /// The signed part.
    pub tbs: TbsParts<'a>,
    /// The signature algorithm, a whole SEQUENCE.
    pub signature_algorithm: &'a [u8],
    /// The signature value.
    pub signature: &'a [u8],
}

impl<'a> CertificateParts<'a> {
    /// Splits `der`, which must be exactly one certificate.
    ///
    /// # Errors
    /// See [`CertificateError`].
    pub fn parse(der: &'a [u8]) -> Result<Self, CertificateError> {
        let [tbs, signature_algorithm, signature] = split_certificate(der)?;
        let tbs = TbsParts::parse(tbs)?;
        // Required by RFC 5280 section 4.1.1.2. The outer algorithm identifier is unsigned and could otherwise be
        // swapped.
        if tbs.signature_algorithm != signature_algorithm {
            return Err(CertificateError::SignatureAlgorithmMismatch);
        }
        let signature = bit_string_bytes(BitStringRef::from_der(signature)?)?;
        Ok(Self {
            der,
            tbs,
            signature_algorithm,
            signature,
        })
    }
}

/// Returns the TBSCertificate, the signature algorithm and the signature, each with its header, without checking their
/// contents.
pub(crate) fn split_certificate(der: &[u8]) -> Result<[&[u8]; 3], CertificateError> {
    if der.len() > CERTIFICATE_BYTES_MAX {
        return Err(CertificateError::TooLarge { length: der.len() });
    }
    let mut reader = SliceReader::new(der)?;
    let elements = reader.sequence(|reader| {
        Ok::<_, der::Error>([
            read_element(reader, Tag::Sequence)?,
            read_element(reader, Tag::Sequence)?,
            read_element(reader, Tag::BitString)?,
        ])
    })?;
    reader.finish()?;
    Ok(elements)
}

/// The DER components of a TBSCertificate, each including its header.
#[derive(Debug, Clone)]
pub struct TbsParts<'a> {
    /// The whole TBSCertificate.
    pub der: &'a [u8],
    /// The serial number, an INTEGER.
    pub serial: &'a [u8],
    /// The signature algorithm.
    pub signature_algorithm: &'a [u8],
    /// The issuer's name.
    pub issuer: &'a [u8],
    /// A SEQUENCE of notBefore and notAfter.
    pub validity: &'a [u8],
    /// The subject's name.
    pub subject: &'a [u8],
    /// The subject's public key.
    pub spki: &'a [u8],
    /// The raw version 2 unique identifiers, if any.
    pub unique_ids: Vec<&'a [u8]>,
    /// The extensions, in order.
    pub extensions: Vec<ExtensionParts<'a>>,
}

impl<'a> TbsParts<'a> {
    /// Splits `der`, which must be exactly one TBSCertificate.
    ///
    /// # Errors
    /// See [`CertificateError`].
    pub fn parse(der: &'a [u8]) -> Result<Self, CertificateError> {
        let mut reader = SliceReader::new(der)?;
        let parts = reader.sequence(|reader| {
            // Version 1 has neither a version field nor the extensions that an SVID needs.
            if reader.peek_byte() != VERSION_3.first().copied() || reader.tlv_bytes()? != VERSION_3
            {
                reader.drain(reader.remaining_len())?;
                return Err(CertificateError::NotVersion3);
            }
            let mut parts = Self {
                der,
                serial: read_element(reader, Tag::Integer)?,
                signature_algorithm: read_element(reader, Tag::Sequence)?,
                issuer: read_element(reader, Tag::Sequence)?,
                validity: read_element(reader, Tag::Sequence)?,
                subject: read_element(reader, Tag::Sequence)?,
                spki: read_element(reader, Tag::Sequence)?,
                unique_ids: Vec::new(),
                extensions: Vec::new(),
            };
            for number in [1, 2] {
                if next_has_tag(reader, TagNumber(number).context_specific(false)) {
                    parts.unique_ids.push(reader.tlv_bytes()?);
                }
            }
            if !reader.is_finished() {
                let wrapped = read_element(reader, TagNumber(3).context_specific(true))?;
                parts.extensions = parse_extensions(AnyRef::from_der(wrapped)?.value())?;
            }
            Ok(parts)
        })?;
        reader.finish()?;
        Ok(parts)
    }

    /// Returns the extension with this OID, if present.
    #[must_use]
    pub fn extension(&self, oid: ObjectIdentifier) -> Option<&ExtensionParts<'a>> {
        self.extensions
            .iter()
            .find(|extension| extension.oid == oid)
    }
}

/// The DER components of an extension.
#[derive(Debug, Clone, Copy)]
pub struct ExtensionParts<'a> {
    /// The whole extension.
    pub der: &'a [u8],
    /// The extension's OID.
    pub oid: ObjectIdentifier,
    /// Whether a verifier must reject the certificate if it does not recognize the extension.
    pub critical: bool,
    /// The extension's value.
    pub value: &'a [u8],
}

impl<'a> ExtensionParts<'a> {
    fn parse(der: &'a [u8]) -> der::Result<Self> {
        let mut reader = SliceReader::new(der)?;
        let parts = reader.sequence(|reader| {
            let oid = reader.decode()?;
            let critical = next_has_tag(reader, Tag::Boolean) && reader.decode()?;
            let value: &OctetStringRef = reader.decode()?;
            Ok::<_, der::Error>(Self {
                der,
                oid,
                critical,
                value: value.as_bytes(),
            })
        })?;
        reader.finish()?;
        Ok(parts)
    }
}

/// Parses exactly one SEQUENCE OF Extension.
pub(crate) fn parse_extensions(der: &[u8]) -> Result<Vec<ExtensionParts<'_>>, CertificateError> {
    let mut reader = SliceReader::new(der)?;
    let extensions = reader.sequence(|reader| {
        let mut extensions: Vec<ExtensionParts<'_>> = Vec::with_capacity(USUAL_EXTENSION_COUNT);
        while !reader.is_finished() {
            let extension = ExtensionParts::parse(reader.tlv_bytes()?)?;
            if extensions
                .iter()
                .any(|earlier| earlier.oid == extension.oid)
            {
                return Err(CertificateError::DuplicateExtension { oid: extension.oid });
            }
            if extensions.len() >= EXTENSIONS_MAX {
                return Err(CertificateError::TooManyExtensions);
            }
            extensions.push(extension);
        }
        Ok(extensions)
    })?;
    reader.finish()?;
    Ok(extensions)
}

/// The DER components of a SubjectPublicKeyInfo.
#[derive(Debug, Clone, Copy)]
pub struct PublicKeyParts<'a> {
    /// The algorithm identifier, a whole SEQUENCE.
    pub algorithm: &'a [u8],
    /// The raw key.
    pub key: &'a [u8],
}

impl<'a> PublicKeyParts<'a> {
    /// Splits `spki`, which must be exactly one SubjectPublicKeyInfo.
    ///
    /// # Errors
    /// If the bytes are malformed.
    pub fn parse(spki: &'a [u8]) -> der::Result<Self> {
        let mut reader = SliceReader::new(spki)?;
        let (algorithm, key) = reader.sequence(|reader| {
            Ok::<_, der::Error>((read_element(reader, Tag::Sequence)?, reader.decode()?))
        })?;
        reader.finish()?;
        Ok(Self {
            algorithm,
            key: bit_string_bytes(key)?,
        })
    }

    /// Returns true if the algorithm equals `id` byte for byte, including its parameters.
    #[must_use]
    pub fn has_algorithm(&self, id: &AlgorithmIdentifier) -> bool {
        has_algorithm_id(self.algorithm, id)
    }
}

/// Returns true if an encoded AlgorithmIdentifier equals `id` byte for byte, including its parameters.
pub(crate) fn has_algorithm_id(algorithm: &[u8], id: &AlgorithmIdentifier) -> bool {
    AnyRef::from_der(algorithm).is_ok_and(|any| any.value() == id.as_ref())
}

/// Returns the contents of a BIT STRING that must have no unused bits, as for keys and signatures.
pub(crate) fn bit_string_bytes(bits: BitStringRef<'_>) -> der::Result<&[u8]> {
    bits.as_bytes()
        .ok_or_else(|| Tag::BitString.value_error().into())
}

/// Reads the next element, including its header. The element must have the given `tag`.
pub(crate) fn read_element<'a>(reader: &mut SliceReader<'a>, tag: Tag) -> der::Result<&'a [u8]> {
    Tag::peek(reader)?.assert_eq(tag)?;
    reader.tlv_bytes()
}

/// Returns true if there is a next element and it has `tag`.
pub(crate) fn next_has_tag(reader: &SliceReader<'_>, tag: Tag) -> bool {
    !reader.is_finished() && Tag::peek(reader).is_ok_and(|next| next == tag)
}

/// Encodes an element with `tag` and the concatenation of `parts`.
pub(crate) fn encode_element(tag: Tag, parts: &[&[u8]]) -> der::Result<Vec<u8>> {
    let length: usize = parts.iter().map(|part| part.len()).sum();
    let mut buffer = [0; HEADER_MAX];
    let header = encode_header(tag, length, &mut buffer)?;
    let mut bytes = Vec::with_capacity(header.len().saturating_add(length));
    bytes.extend_from_slice(header);
    for part in parts {
        bytes.extend_from_slice(part);
    }
    Ok(bytes)
}

/// Encodes an Extension (RFC 5280 section 4.1).
pub(crate) fn encode_extension(
    oid: ObjectIdentifier,
    is_critical: bool,
    value: &[u8],
) -> der::Result<Vec<u8>> {
    let (mut oid_buffer, mut value_buffer) = ([0; HEADER_MAX], [0; HEADER_MAX]);
    let oid = oid.as_bytes();
    // DER omits the default value, which is false.
    let critical: &[u8] = if is_critical { BOOLEAN_TRUE } else { &[] };
    encode_sequence(&[
        encode_header(Tag::ObjectIdentifier, oid.len(), &mut oid_buffer)?,
        oid,
        critical,
        encode_header(Tag::OctetString, value.len(), &mut value_buffer)?,
        value,
    ])
}

fn encode_header(tag: Tag, length: usize, buffer: &mut [u8; HEADER_MAX]) -> der::Result<&[u8]> {
    Header::new(tag, Length::try_from(length)?).encode_to_slice(buffer)
}

/// Encodes a SEQUENCE of `parts`.
pub(crate) fn encode_sequence(parts: &[&[u8]]) -> der::Result<Vec<u8>> {
    encode_element(Tag::Sequence, parts)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn parsing_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..400)) {
            let _ = CertificateParts::parse(&bytes);
            let _ = TbsParts::parse(&bytes);
            let _ = PublicKeyParts::parse(&bytes);
            let _ = parse_extensions(&bytes);
        }
    }

    #[test]
    fn explicit_default_of_critical_is_kept_as_it_is() {
        // SEQUENCE { OID 2.5.29.14, BOOLEAN FALSE, OCTET STRING "" }: not valid DER, but it occurs in practice.
        let der = [
            0x30, 0x0a, 0x06, 0x03, 0x55, 0x1d, 0x0e, 0x01, 0x01, 0x00, 0x04, 0x00,
        ];
        let extension = ExtensionParts::parse(&der).unwrap();
        assert!(!extension.critical);
        assert_eq!(extension.der, der);
    }

    #[test]
    fn an_extension_that_occurs_twice_is_refused() {
        let one = [0x30, 0x07, 0x06, 0x03, 0x55, 0x1d, 0x0e, 0x04, 0x00];
        let single = encode_sequence(&[&one]).unwrap();
        let twice = encode_sequence(&[&one, &one]).unwrap();
        assert_eq!(parse_extensions(&single).unwrap().len(), 1);
        let oid = ObjectIdentifier::new_unwrap("2.5.29.14");
        assert_eq!(
            parse_extensions(&twice).unwrap_err(),
            CertificateError::DuplicateExtension { oid }
        );
    }
}
