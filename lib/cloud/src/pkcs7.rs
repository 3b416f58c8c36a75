//! Parses and verifies the PKCS#7 `SignedData` (RFC 5652) that AWS and Azure use to sign instance documents.
//!
//! Only the subset that these providers use is supported: attached content, one signer, and RSA PKCS#1 v1.5 with SHA-2.
//! AWS uses BER with indefinite lengths and signed attributes, while Azure uses DER and embeds the signing certificate.
//! The parser is not recursive. The caller decides which certificate to trust, so the signer identifier is ignored.

use aws_lc_rs::digest;
use aws_lc_rs::signature::{self, RsaParameters, UnparsedPublicKey};
use der::asn1::ObjectIdentifier;
use der::{Decode as _, EncodingRules, Header, Reader as _, SliceReader};

#[cfg(any(test, feature = "testing"))]
pub mod testing;

/// Maximum message size in bytes. Real messages are smaller than 5 KiB.
pub const MAX_SIZE: usize = 32 * 1024;
/// Maximum number of embedded certificates. A caller may try each of them.
const CERTIFICATES_MAX: usize = 8;

const INTEGER: u8 = 0x02;
const OCTET_STRING: u8 = 0x04;
const OBJECT_IDENTIFIER: u8 = 0x06;
const CHUNKED_OCTET_STRING: u8 = 0x24;
const SEQUENCE: u8 = 0x30;
const SET: u8 = 0x31;
const CONTEXT_0: u8 = 0xa0;
const CONTEXT_1: u8 = 0xa1;
const INDEFINITE_LENGTH: u8 = 0x80;

const DATA: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.113549.1.7.1");
const SIGNED_DATA: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.113549.1.7.2");
const CONTENT_TYPE: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.113549.1.9.3");
const MESSAGE_DIGEST: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.113549.1.9.4");

const NOT_SIGNED_DATA: Pkcs7Error = Pkcs7Error::Malformed("the signature is not PKCS#7 SignedData");

/// An error reading or verifying a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Pkcs7Error {
    /// The message or the certificate is malformed, too large or unsupported.
    #[error("{0}")]
    Malformed(&'static str),
    /// The certificate's key did not sign this content.
    #[error("the PKCS#7 signature does not verify")]
    BadSignature,
}

/// A parsed message whose signature has not been verified.
#[derive(Debug)]
pub struct SignedData<'a> {
    content: Vec<u8>,
    certificates: Vec<&'a [u8]>,
    signer: Signer<'a>,
}

#[derive(Debug)]
struct Signer<'a> {
    digest: &'static digest::Algorithm,
    scheme: &'static RsaParameters,
    attributes: Option<SignedAttributes<'a>>,
    signature: &'a [u8],
}

#[derive(Debug)]
struct SignedAttributes<'a> {
    /// The bytes that the signature covers.
    encoded: Vec<u8>,
    content_digest: &'a [u8],
}

impl<'a> SignedData<'a> {
    /// Parses a `ContentInfo` in BER.
    ///
    /// # Errors
    /// [`Pkcs7Error::Malformed`].
    pub fn parse(ber: &'a [u8]) -> Result<Self, Pkcs7Error> {
        if ber.len() > MAX_SIZE {
            return Err(Pkcs7Error::Malformed("the signature is larger than 32 KiB"));
        }
        let mut fields = signed_data_fields(ber)?;
        let content = read_content(fields.take(SEQUENCE)?)?;
        let mut certificates = Vec::new();
        let mut embedded = fields.optional(CONTEXT_0)?.unwrap_or_default();
        while !embedded.0.is_empty() {
            if certificates.len() == CERTIFICATES_MAX {
                return Err(Pkcs7Error::Malformed(
                    "the signature has more than 8 certificates",
                ));
            }
            certificates.push(embedded.read()?.encoded);
        }
        let _revocation_lists = fields.optional(CONTEXT_1)?;
        let signer = Signer::read(fields.only(SET)?.only(SEQUENCE)?)?;
        Ok(Self {
            content,
            certificates,
            signer,
        })
    }

    /// Returns the embedded certificates, in DER. They are unordered, and need not include the signer's.
    #[must_use]
    pub fn certificates(&self) -> &[&'a [u8]] {
        &self.certificates
    }

    /// Returns the content without verifying it. Use it only to choose a certificate.
    #[must_use]
    pub fn unverified_content(&self) -> &[u8] {
        &self.content
    }

    /// Returns the content if this certificate's key signed it. The certificate itself is not validated.
    ///
    /// # Errors
    /// If the certificate is malformed or the signature does not verify.
    pub fn verify(&self, certificate_der: &[u8]) -> Result<&[u8], Pkcs7Error> {
        let certificate = x509_cert::Certificate::from_der(certificate_der)
            .map_err(|_| Pkcs7Error::Malformed("the signing certificate is malformed"))?;
        let key = certificate.tbs_certificate().subject_public_key_info();
        let message = match &self.signer.attributes {
            None => &self.content,
            Some(attributes) => {
                let actual = digest::digest(self.signer.digest, &self.content);
                if actual.as_ref() != attributes.content_digest {
                    return Err(Pkcs7Error::BadSignature);
                }
                &attributes.encoded
            }
        };
        UnparsedPublicKey::new(self.signer.scheme, key.subject_public_key.raw_bytes())
            .verify(message, self.signer.signature)
            .map_err(|_| Pkcs7Error::BadSignature)?;
        Ok(&self.content)
    }
}

/// Returns true if `ber` starts like a `SignedData` message, even if the rest is damaged.
#[must_use]
pub fn is_signed_data(ber: &[u8]) -> bool {
    // The content type follows two headers, which take at most eight bytes.
    let oid = SIGNED_DATA;
    ber.windows(oid.as_bytes().len())
        .take(9)
        .any(|bytes| bytes == oid.as_bytes())
}

/// Returns the certificates in a message that transports a chain, such as a `.p7b` file. Any content, CRLs and
/// signatures are ignored.
///
/// # Errors
/// [`Pkcs7Error::Malformed`].
pub fn read_certificates(ber: &[u8]) -> Result<Vec<&[u8]>, Pkcs7Error> {
    let mut fields = signed_data_fields(ber)?;
    let _content = fields.take(SEQUENCE)?;
    let mut embedded = fields.optional(CONTEXT_0)?.unwrap_or_default();
    let mut certificates = Vec::new();
    while !embedded.0.is_empty() {
        certificates.push(embedded.read()?.encoded);
    }
    Ok(certificates)
}

/// Returns the fields of a message, starting at its content.
fn signed_data_fields(ber: &[u8]) -> Result<Elements<'_>, Pkcs7Error> {
    let mut info = Elements(ber).only(SEQUENCE)?;
    info.expect_oid(SIGNED_DATA)?;
    let mut fields = info.only(CONTEXT_0)?.only(SEQUENCE)?;
    let _version = fields.take(INTEGER)?;
    let _digest_algorithms = fields.take(SET)?;
    Ok(fields)
}

fn read_content(mut info: Elements<'_>) -> Result<Vec<u8>, Pkcs7Error> {
    info.expect_oid(DATA)?;
    let mut explicit = info.only(CONTEXT_0)?;
    let mut chunks = explicit.optional(CHUNKED_OCTET_STRING)?.unwrap_or(explicit);
    let mut content = Vec::new();
    while !chunks.0.is_empty() {
        content.extend_from_slice(chunks.take(OCTET_STRING)?.0);
    }
    Ok(content)
}

impl<'a> Signer<'a> {
    fn read(mut fields: Elements<'a>) -> Result<Self, Pkcs7Error> {
        let _version = fields.take(INTEGER)?;
        let _identifier = fields.read()?;
        // Azure specifies a signature algorithm, such as sha256WithRSAEncryption, in the digest algorithm field.
        let (digest, scheme) = match fields.take(SEQUENCE)?.oid()?.to_string().as_str() {
            "2.16.840.1.101.3.4.2.1" | "1.2.840.113549.1.1.11" => {
                (&digest::SHA256, &signature::RSA_PKCS1_2048_8192_SHA256)
            }
            "2.16.840.1.101.3.4.2.2" | "1.2.840.113549.1.1.12" => {
                (&digest::SHA384, &signature::RSA_PKCS1_2048_8192_SHA384)
            }
            "2.16.840.1.101.3.4.2.3" | "1.2.840.113549.1.1.13" => {
                (&digest::SHA512, &signature::RSA_PKCS1_2048_8192_SHA512)
            }
            _ => return Err(Pkcs7Error::Malformed("the signature does not use SHA-2")),
        };
        let attributes = if fields.0.first() == Some(&CONTEXT_0) {
            Some(SignedAttributes::read(&fields.read()?)?)
        } else {
            None
        };
        let _signature_algorithm = fields.take(SEQUENCE)?;
        Ok(Self {
            digest,
            scheme,
            attributes,
            signature: fields.take(OCTET_STRING)?.0,
        })
    }
}

impl<'a> SignedAttributes<'a> {
    fn read(element: &Element<'a>) -> Result<Self, Pkcs7Error> {
        let mut attributes = Elements(element.value);
        let mut digests = Vec::new();
        while !attributes.0.is_empty() {
            let mut attribute = attributes.take(SEQUENCE)?;
            let name = attribute.oid()?;
            let mut values = attribute.only(SET)?;
            if name == MESSAGE_DIGEST {
                digests.push(values.only(OCTET_STRING)?.0);
            } else if name == CONTENT_TYPE {
                values.expect_oid(DATA)?;
            }
        }
        let [content_digest] = digests[..] else {
            return Err(Pkcs7Error::Malformed(
                "the signed attributes do not have exactly one message digest",
            ));
        };
        // The signature is computed over the attributes encoded with a SET tag instead of their implicit tag.
        let without_tag = element.encoded.get(1..).unwrap_or_default();
        Ok(Self {
            encoded: [&[SET], without_tag].concat(),
            content_digest,
        })
    }
}

struct Element<'a> {
    encoded: &'a [u8],
    value: &'a [u8],
}

/// The unread contents of an element.
#[derive(Default)]
struct Elements<'a>(&'a [u8]);

impl<'a> Elements<'a> {
    fn read(&mut self) -> Result<Element<'a>, Pkcs7Error> {
        let (element, rest) = split_element(self.0).ok_or(NOT_SIGNED_DATA)?;
        self.0 = rest;
        Ok(element)
    }

    fn optional(&mut self, tag: u8) -> Result<Option<Self>, Pkcs7Error> {
        if self.0.first() != Some(&tag) {
            return Ok(None);
        }
        Ok(Some(Self(self.read()?.value)))
    }

    fn take(&mut self, tag: u8) -> Result<Self, Pkcs7Error> {
        self.optional(tag)?.ok_or(NOT_SIGNED_DATA)
    }

    /// Takes the last element.
    fn only(mut self, tag: u8) -> Result<Self, Pkcs7Error> {
        let contents = self.take(tag)?;
        self.0.is_empty().then_some(contents).ok_or(NOT_SIGNED_DATA)
    }

    fn oid(&mut self) -> Result<ObjectIdentifier, Pkcs7Error> {
        ObjectIdentifier::from_bytes(self.take(OBJECT_IDENTIFIER)?.0).map_err(|_| NOT_SIGNED_DATA)
    }

    fn expect_oid(&mut self, expected: ObjectIdentifier) -> Result<(), Pkcs7Error> {
        (self.oid()? == expected)
            .then_some(())
            .ok_or(NOT_SIGNED_DATA)
    }
}

fn split_element(input: &[u8]) -> Option<(Element<'_>, &[u8])> {
    let mut reader = SliceReader::new_with_encoding_rules(input, EncodingRules::Ber).ok()?;
    let length = usize::try_from(Header::decode(&mut reader).ok()?.length()).ok()?;
    let start = usize::try_from(reader.position()).ok()?;
    let (encoded, rest) = input.split_at_checked(start.checked_add(length)?)?;
    let mut value = encoded.get(start..)?;
    // For indefinite-length elements, the library includes the end-of-contents marker in the content.
    if input.get(1) == Some(&INDEFINITE_LENGTH) {
        value = value.strip_suffix(&[0, 0])?;
    }
    Some((Element { encoded, value }, rest))
}

#[cfg(test)]
mod tests {
    use super::testing::{self_signed, sign_like_aws, sign_like_azure};
    use super::*;

    /// Long enough to be split into several chunks.
    const CONTENT: &[u8] = &[b'x'; 300];

    fn verified(message: &[u8], certificate: &[u8]) -> Result<Vec<u8>, Pkcs7Error> {
        Ok(SignedData::parse(message)?.verify(certificate)?.to_vec())
    }

    #[test]
    fn both_encodings_verify_with_the_signers_certificate_only() {
        let (signer, other) = (self_signed(0), self_signed(1));
        let azure = sign_like_azure(0, &[&other, &signer], CONTENT);
        let embedded = SignedData::parse(&azure).unwrap().certificates;
        assert_eq!(embedded, [&other[..], &signer[..]]);
        for message in [sign_like_aws(0, CONTENT), azure.clone()] {
            assert_eq!(verified(&message, &signer).unwrap(), CONTENT);
            assert_eq!(verified(&message, &other), Err(Pkcs7Error::BadSignature));
        }
    }

    #[test]
    fn a_message_streamed_by_openssl_verifies() {
        // openssl cms -sign -stream -nodetach -binary -md sha384 -outform DER, with test key 0
        let message = include_bytes!("pkcs7/openssl-streamed.p7");
        let content = verified(message, &self_signed(0)).unwrap();
        assert_eq!(content, b"{\"region\":\"eu-west-1\"}");
    }

    #[test]
    fn no_truncation_or_changed_byte_yields_other_content() {
        let certificate = self_signed(0);
        for message in [sign_like_aws(0, CONTENT), sign_like_azure(0, &[], CONTENT)] {
            for at in 0..message.len() {
                assert!(SignedData::parse(&message[..at]).is_err(), "cut at {at}");
                let mut changed = message.clone();
                changed[at] ^= 1;
                if let Ok(content) = verified(&changed, &certificate) {
                    assert_eq!(content, CONTENT, "changed at {at}");
                }
            }
            assert!(SignedData::parse(&[&message[..], &[5, 0]].concat()).is_err());
        }
    }

    #[test]
    fn size_nesting_and_the_number_of_certificates_are_limited() {
        let error = |message: &[u8]| SignedData::parse(message).unwrap_err().to_string();
        assert!(error(&sign_like_aws(0, &vec![0; MAX_SIZE])).contains("32 KiB"));
        let nested = [[0x30, 0x80].repeat(8_000), [0, 0].repeat(8_000)].concat();
        assert!(error(&nested).contains("not PKCS#7"));
        let certificate = self_signed(0);
        let crowded = sign_like_azure(0, &[&certificate[..]; 9], CONTENT);
        assert!(error(&crowded).contains("more than 8"));
    }
}
