//! Verifies proof of possession in a certificate signing request ([`VerifiedCsr`]), and defines which keys can be
//! certified ([`AllowedKeyType`]).
//!
//! Size, structure and key type are checked before any cryptographic operation. Only the public key is taken from a
//! request. The requested names are exposed for comparison and diagnostics, but are never implicitly copied into a
//! certificate.

use der::asn1::{AnyRef, BitStringRef, ObjectIdentifier, UintRef};
use der::{Decode as _, Reader as _, SliceReader, Tag, TagNumber};
use rustls_pki_types::{AlgorithmIdentifier, SignatureVerificationAlgorithm, alg_id};
use webpki::aws_lc_rs as algorithms;
use x509_cert::name::Name;

use super::certificate::{SUBJECT_ALT_NAME, SubjectAltNames};
use super::structure::{
    CertificateError, PublicKeyParts, bit_string_bytes, has_algorithm_id, parse_extensions,
    read_element,
};
use crate::key_manager::spki_sha256;

/// Maximum size of a CSR. An ECDSA CSR has a few hundred bytes, and an ML-DSA-65 CSR about 5,400.
pub const CSR_BYTES_MAX: usize = 16 * 1_024;

/// Maximum number of attributes. More indicate abuse.
pub const ATTRIBUTES_MAX: usize = 16;

/// The RSA key sizes that can be certified, in bits. Larger keys make every handshake expensive for the peer.
pub const ALLOWED_RSA_BITS: std::ops::RangeInclusive<usize> = 2_048..=4_096;

/// Size of an ML-DSA-65 public key (FIPS 204 table 2).
const ML_DSA_65_KEY_BYTES: usize = 1_952;

const EXTENSION_REQUEST: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.113549.1.9.14");

/// The accepted signature algorithms for each key type.
static SIGNATURE_ALGORITHMS: &[&dyn SignatureVerificationAlgorithm] = &[
    algorithms::ECDSA_P256_SHA256,
    algorithms::ECDSA_P256_SHA384,
    algorithms::ECDSA_P256_SHA512,
    algorithms::ECDSA_P384_SHA256,
    algorithms::ECDSA_P384_SHA384,
    algorithms::ECDSA_P384_SHA512,
    algorithms::RSA_PKCS1_2048_8192_SHA256,
    algorithms::RSA_PKCS1_2048_8192_SHA384,
    algorithms::RSA_PKCS1_2048_8192_SHA512,
    algorithms::RSA_PSS_2048_8192_SHA256_LEGACY_KEY,
    algorithms::RSA_PSS_2048_8192_SHA384_LEGACY_KEY,
    algorithms::RSA_PSS_2048_8192_SHA512_LEGACY_KEY,
    algorithms::ML_DSA_65,
];

/// The reason why a public key cannot be certified.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KeyNotAllowed {
    /// The bytes are not exactly one public key.
    #[error("public key is malformed")]
    Malformed,
    /// The key type is not supported. Ed25519, for example, is rejected because Envoy cannot use it.
    #[error("public key must be ECDSA P-256, ECDSA P-384, RSA or ML-DSA-65")]
    UnsupportedAlgorithm,
    /// An RSA key is too small or too large.
    #[error("RSA key has {bits} bits; 2048 to 4096 are allowed")]
    RsaSize {
        /// The size of the modulus in bits.
        bits: usize,
    },
    /// The public exponent is even, less than 3, or longer than 32 bits.
    #[error("RSA public exponent must be odd, at least 3 and at most 32 bits")]
    RsaExponent,
}

/// The key types that can be certified.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AllowedKeyType {
    /// ECDSA on P-256.
    EcP256,
    /// ECDSA on P-384.
    EcP384,
    /// RSA with a size in [`ALLOWED_RSA_BITS`].
    Rsa {
        /// The size of the modulus in bits.
        bits: usize,
    },
    /// ML-DSA-65 (RFC 9881).
    MlDsa65,
}

impl AllowedKeyType {
    /// Classifies a DER SubjectPublicKeyInfo. Whether an EC point is on its curve is checked when a signature is
    /// verified.
    ///
    /// # Errors
    /// See [`KeyNotAllowed`].
    pub fn parse(spki: &[u8]) -> Result<Self, KeyNotAllowed> {
        let parts = PublicKeyParts::parse(spki).map_err(|_| KeyNotAllowed::Malformed)?;
        let is = |id: AlgorithmIdentifier| parts.has_algorithm(&id);
        // Only uncompressed points are allowed in TLS certificates.
        let point = |length| match parts.key {
            [0x04, rest @ ..] if rest.len() == length => Ok(()),
            _ => Err(KeyNotAllowed::Malformed),
        };
        if is(alg_id::ECDSA_P256) {
            point(64).map(|()| Self::EcP256)
        } else if is(alg_id::ECDSA_P384) {
            point(96).map(|()| Self::EcP384)
        } else if is(alg_id::RSA_ENCRYPTION) {
            rsa(parts.key)
        } else if is(alg_id::ML_DSA_65) {
            let is_whole = parts.key.len() == ML_DSA_65_KEY_BYTES;
            is_whole
                .then_some(Self::MlDsa65)
                .ok_or(KeyNotAllowed::Malformed)
        } else {
            Err(KeyNotAllowed::UnsupportedAlgorithm)
        }
    }
}

fn rsa(key: &[u8]) -> Result<AllowedKeyType, KeyNotAllowed> {
    let numbers = || -> der::Result<[UintRef<'_>; 2]> {
        let mut reader = SliceReader::new(key)?;
        let numbers =
            reader.sequence(|reader| Ok::<_, der::Error>([reader.decode()?, reader.decode()?]))?;
        reader.finish()?;
        Ok(numbers)
    };
    let [modulus, exponent] = numbers().map_err(|_| KeyNotAllowed::Malformed)?;
    let bits = bit_length(modulus.as_bytes());
    if !ALLOWED_RSA_BITS.contains(&bits) {
        return Err(KeyNotAllowed::RsaSize { bits });
    }
    let exponent = exponent.as_bytes();
    let odd = exponent.last().is_some_and(|last| last & 1 == 1);
    if !odd || exponent == [1] || exponent.len() > 4 {
        return Err(KeyNotAllowed::RsaExponent);
    }
    Ok(AllowedKeyType::Rsa { bits })
}

fn bit_length(number: &[u8]) -> usize {
    let bits = number.len().saturating_mul(8);
    let unused = number.first().map_or(0, |first| first.leading_zeros());
    bits.saturating_sub(usize::try_from(unused).unwrap_or_default())
}

/// The reason why a CSR is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CsrError {
    /// The request is too large.
    #[error("CSR is {length} bytes long; the limit is {CSR_BYTES_MAX}")]
    TooLarge {
        /// The size in bytes.
        length: usize,
    },
    /// The bytes are not exactly one PKCS#10 request in DER.
    #[error("not a DER-encoded PKCS#10 certificate request")]
    Malformed(#[from] der::Error),
    /// The requested extensions cannot be parsed.
    #[error("cannot parse the requested extensions")]
    Extensions(#[from] CertificateError),
    /// The request has too many attributes.
    #[error("CSR has more than {ATTRIBUTES_MAX} attributes")]
    TooManyAttributes,
    /// The key cannot be certified.
    #[error("public key is not allowed")]
    Key(#[from] KeyNotAllowed),
    /// The signature algorithm does not match the key, or is insecure.
    #[error("CSR signature algorithm is not allowed")]
    SignatureAlgorithm,
    /// The signature does not verify with the request's public key.
    #[error("CSR signature does not match its public key")]
    Signature,
}

/// A request whose sender has proved possession of the private key.
#[derive(Debug)]
pub struct VerifiedCsr {
    spki: Vec<u8>,
    key: AllowedKeyType,
    requested_names: RequestedNames,
}

/// The names and extensions in a request. The names are only used when an administrator mints an SVID.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RequestedNames {
    /// The URIs, in order.
    pub uris: Vec<String>,
    /// The DNS names, in order.
    pub dns_names: Vec<String>,
    /// The number of names of other types.
    pub other_name_count: usize,
    /// The OIDs of the requested extensions.
    pub extensions: Vec<ObjectIdentifier>,
}

impl VerifiedCsr {
    /// Verifies `der`, which must be exactly one PKCS#10 request.
    ///
    /// # Errors
    /// See [`CsrError`].
    pub fn verify(der: &[u8]) -> Result<Self, CsrError> {
        if der.len() > CSR_BYTES_MAX {
            return Err(CsrError::TooLarge { length: der.len() });
        }
        let request = CsrParts::parse(der)?;
        let key = AllowedKeyType::parse(request.spki)?;
        request.verify()?;
        Ok(Self {
            spki: request.spki.to_vec(),
            key,
            requested_names: request.requested_names,
        })
    }

    /// Returns the public key as a DER SubjectPublicKeyInfo.
    #[must_use]
    pub fn public_key_spki(&self) -> &[u8] {
        &self.spki
    }

    /// Returns the SHA-256 hash of the SubjectPublicKeyInfo.
    #[must_use]
    pub fn spki_sha256(&self) -> [u8; 32] {
        spki_sha256(&self.spki)
    }

    /// Returns the key's type.
    #[must_use]
    pub const fn key_type(&self) -> AllowedKeyType {
        self.key
    }

    /// Returns the requested names, which are not verified and confer no authorization.
    #[must_use]
    pub const fn requested_names(&self) -> &RequestedNames {
        &self.requested_names
    }
}

struct CsrParts<'a> {
    info: &'a [u8],
    spki: &'a [u8],
    requested_names: RequestedNames,
    signature_algorithm: &'a [u8],
    signature: &'a [u8],
}

impl<'a> CsrParts<'a> {
    fn parse(der: &'a [u8]) -> Result<Self, CsrError> {
        let mut reader = SliceReader::new(der)?;
        let (info, signature_algorithm, signature) = reader.sequence(|reader| {
            let info = read_element(reader, Tag::Sequence)?;
            let algorithm = read_element(reader, Tag::Sequence)?;
            let signature: BitStringRef<'_> = reader.decode()?;
            Ok::<_, der::Error>((info, algorithm, signature))
        })?;
        reader.finish()?;
        let signature = bit_string_bytes(signature)?;
        let mut reader = SliceReader::new(info)?;
        let (spki, requested_names) = reader.sequence(|reader| {
            let version: u8 = reader.decode()?;
            if version != 0 {
                return Err(CsrError::Malformed(reader.error(der::ErrorKind::Failed)));
            }
            let subject = read_element(reader, Tag::Sequence)?;
            Name::from_der(subject)?;
            let spki = read_element(reader, Tag::Sequence)?;
            let attributes = read_element(reader, TagNumber(0).context_specific(true))?;
            let requested_names = parse_attributes(AnyRef::from_der(attributes)?.value())?;
            Ok((spki, requested_names))
        })?;
        reader.finish()?;
        Ok(Self {
            info,
            spki,
            requested_names,
            signature_algorithm,
            signature,
        })
    }

    fn verify(&self) -> Result<(), CsrError> {
        let key = PublicKeyParts::parse(self.spki)?;
        let proof = SIGNATURE_ALGORITHMS.iter().find(|proof| {
            key.has_algorithm(&proof.public_key_alg_id())
                && has_algorithm_id(self.signature_algorithm, &proof.signature_alg_id())
        });
        proof
            .ok_or(CsrError::SignatureAlgorithm)?
            .verify_signature(key.key, self.info, self.signature)
            .map_err(|_| CsrError::Signature)
    }
}

fn parse_attributes(attributes: &[u8]) -> Result<RequestedNames, CsrError> {
    let mut reader = SliceReader::new(attributes)?;
    let mut requested_names = RequestedNames::default();
    for _ in 0..ATTRIBUTES_MAX {
        if reader.is_finished() {
            return Ok(requested_names);
        }
        let (oid, values) = reader.sequence(|reader| {
            let oid: ObjectIdentifier = reader.decode()?;
            Ok::<_, der::Error>((oid, read_element(reader, Tag::Set)?))
        })?;
        if oid == EXTENSION_REQUEST {
            parse_extension_request(AnyRef::from_der(values)?.value(), &mut requested_names)?;
        }
    }
    if reader.is_finished() {
        Ok(requested_names)
    } else {
        Err(CsrError::TooManyAttributes)
    }
}

fn parse_extension_request(
    values: &[u8],
    requested_names: &mut RequestedNames,
) -> Result<(), CsrError> {
    for extension in parse_extensions(values)? {
        requested_names.extensions.push(extension.oid);
        if extension.oid == SUBJECT_ALT_NAME {
            let names = SubjectAltNames::parse(extension.value)?;
            requested_names
                .uris
                .extend(names.uris.into_iter().map(str::to_owned));
            requested_names
                .dns_names
                .extend(names.dns_names.into_iter().map(str::to_owned));
            requested_names.other_name_count = requested_names
                .other_name_count
                .saturating_add(names.other_name_count);
        }
    }
    Ok(())
}
