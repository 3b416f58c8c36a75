//! Hybrid post-quantum signatures on certificates, using the alternative signature of X.509 (10/2019) clauses 7.2.2 and
//! 9.8.
//!
//! Both signatures must verify. Whether the alternative signature is required depends on the issuer's certificate,
//! never on the certificate being verified. Its three extensions are non-critical, so verifiers without hybrid support
//! see an ordinary P-256 certificate. The rest of path validation is in `svid::x509::verify`.

pub mod pretbs;
pub mod verify;

use der::asn1::ObjectIdentifier;
use rustls_pki_types::{AlgorithmIdentifier, SignatureVerificationAlgorithm};

use crate::svid::x509::structure::{encode_extension, encode_sequence, has_algorithm_id};

pub use verify::HybridError;

/// subjectAltPublicKeyInfo: the public key used to verify an issuer's alternative signatures.
pub const SUBJECT_ALT_PUBLIC_KEY_INFO: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.29.72");
/// altSignatureAlgorithm: the alternative signature's algorithm. This extension is itself covered by that signature.
pub const ALT_SIGNATURE_ALGORITHM: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.29.73");
/// altSignatureValue: the alternative signature.
pub const ALT_SIGNATURE_VALUE: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.29.74");

/// An algorithm for alternative signatures. Signing uses ML-DSA-65, and verification supports all three.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AlternativeAlgorithm {
    /// ML-DSA-44.
    MlDsa44,
    /// ML-DSA-65.
    MlDsa65,
    /// ML-DSA-87.
    MlDsa87,
}

impl AlternativeAlgorithm {
    const ALL: [Self; 3] = [Self::MlDsa44, Self::MlDsa65, Self::MlDsa87];

    /// The algorithm's name in FIPS 204.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::MlDsa44 => "ML-DSA-44",
            Self::MlDsa65 => "ML-DSA-65",
            Self::MlDsa87 => "ML-DSA-87",
        }
    }

    /// The length of a signature in bytes (FIPS 204 table 2).
    #[must_use]
    pub const fn signature_length(self) -> usize {
        match self {
            Self::MlDsa44 => 2_420,
            Self::MlDsa65 => 3_309,
            Self::MlDsa87 => 4_627,
        }
    }

    /// Parses a DER AlgorithmIdentifier, whose parameters must be absent (RFC 9881 section 2).
    #[must_use]
    pub fn from_algorithm_identifier(identifier_der: &[u8]) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|algorithm| has_algorithm_id(identifier_der, &algorithm.id()))
    }

    pub(crate) fn algorithm_identifier_der(self) -> der::Result<Vec<u8>> {
        encode_sequence(&[self.id().as_ref()])
    }

    pub(crate) fn verification_algorithm(self) -> &'static dyn SignatureVerificationAlgorithm {
        match self {
            Self::MlDsa44 => webpki::aws_lc_rs::ML_DSA_44,
            Self::MlDsa65 => webpki::aws_lc_rs::ML_DSA_65,
            Self::MlDsa87 => webpki::aws_lc_rs::ML_DSA_87,
        }
    }

    fn id(self) -> AlgorithmIdentifier {
        self.verification_algorithm().signature_alg_id()
    }
}

pub(crate) fn non_critical_extension(oid: ObjectIdentifier, value: &[u8]) -> der::Result<Vec<u8>> {
    encode_extension(oid, false, value)
}
