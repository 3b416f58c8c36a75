//! The `x509pop` protocol, in which a node proves possession of its certificate's private key.
//!
//! The messages are compatible with SPIRE's agents and servers. Both sides contribute a nonce to the signed data, so
//! neither can choose what is signed and a response cannot be replayed. The certificate itself is verified by
//! `svid::x509::verify::foreign`.

use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_ASN1, ECDSA_P384_SHA256_ASN1, ECDSA_P384_SHA384_ASN1, ECDSA_P521_SHA256_ASN1,
    ECDSA_P521_SHA512_ASN1, RSA_PSS_2048_8192_SHA256, RsaParameters, RsaPssSaltLength,
    UnparsedPublicKey, VerificationAlgorithm,
};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use der::Encode as _;
use der::asn1::UintRef;
use rustls_pki_types::{CertificateDer, alg_id};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use sha2::{Digest as _, Sha256};

use crate::node_attestors::AttestorKind;
use crate::selector::{Selector, SelectorError};
use crate::svid::x509::structure::{PublicKeyParts, encode_sequence};

/// The name of this attestation method.
pub const METHOD: &str = AttestorKind::X509Pop.name();

/// Length of each side's nonce in bytes.
pub const NONCE_LENGTH: usize = 32;

/// The value prefix of a [`certificate_selector`].
const CERTIFICATE_SELECTOR_PREFIX: &str = "certificate:";

/// SPIRE's agents sign with the longest salt that fits.
const RSA_PSS_LONGEST_SALT: RsaParameters =
    RSA_PSS_2048_8192_SHA256.with_pss_salt_length(RsaPssSaltLength::Max);

/// An error in the proof of possession.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PossessionError {
    /// The peer's message is malformed.
    #[error("invalid x509pop message")]
    Malformed,
    /// The key type is unsupported.
    #[error("unsupported certificate key: expected ECDSA (P-256, P-384 or P-521) or RSA")]
    UnsupportedKeyType,
    /// The signature does not match the key and the nonces.
    #[error("the signature does not match the certificate's key")]
    SignatureMismatch,
    /// The key cannot sign.
    #[error("failed to sign with the key")]
    SigningFailed,
}

/// Bytes that are base64-encoded in JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Base64Bytes(Vec<u8>);

impl Serialize for Base64Bytes {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&STANDARD.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Base64Bytes {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        STANDARD.decode(text).map(Self).map_err(D::Error::custom)
    }
}

/// The first message of an attestation.
#[derive(Serialize, Deserialize)]
struct Payload {
    certificates: Vec<Base64Bytes>,
}

#[derive(Serialize, Deserialize)]
struct Challenge {
    #[serde(default)]
    rsa_signature: Option<ChallengeNonce>,
    #[serde(default)]
    ecdsa_signature: Option<ChallengeNonce>,
}

#[derive(Serialize, Deserialize)]
struct ChallengeNonce {
    nonce: Base64Bytes,
}

#[derive(Serialize, Deserialize)]
struct Answer {
    #[serde(default)]
    rsa_signature: Option<RsaAnswer>,
    #[serde(default)]
    ecdsa_signature: Option<EcdsaAnswer>,
}

#[derive(Serialize, Deserialize)]
struct RsaAnswer {
    nonce: Base64Bytes,
    signature: Base64Bytes,
}

#[derive(Serialize, Deserialize)]
struct EcdsaAnswer {
    nonce: Base64Bytes,
    r: Base64Bytes,
    s: Base64Bytes,
}

/// Returns a selector that identifies a certificate by the hash of its TBSCertificate.
///
/// Bans cannot rely on fingerprints, because ECDSA signatures are malleable: anyone can derive a valid copy of the
/// certificate with a different fingerprint.
///
/// # Errors
/// Never in practice.
pub fn certificate_selector(tbs_certificate: &[u8]) -> Result<Selector, SelectorError> {
    let hash = hex::encode(Sha256::digest(tbs_certificate));
    Selector::new(METHOD, format!("{CERTIFICATE_SELECTOR_PREFIX}{hash}"))
}

/// Whether this is a [`certificate_selector`].
#[must_use]
pub fn is_certificate_selector(selector: &Selector) -> bool {
    selector.kind() == METHOD && selector.value().starts_with(CERTIFICATE_SELECTOR_PREFIX)
}

/// Encodes the attestation payload for this chain, leaf first.
///
/// # Errors
/// [`PossessionError::Malformed`], which does not happen in practice.
pub fn write_payload(chain: &[CertificateDer<'_>]) -> Result<Vec<u8>, PossessionError> {
    let certificates = chain.iter().map(|der| Base64Bytes(der.to_vec())).collect();
    to_json(&Payload { certificates })
}

/// Decodes the certificate chain from an attestation payload, leaf first.
///
/// # Errors
/// [`PossessionError::Malformed`].
pub fn read_payload(payload: &[u8]) -> Result<Vec<CertificateDer<'static>>, PossessionError> {
    let payload: Payload = from_json(payload)?;
    let certificates = payload.certificates.into_iter();
    Ok(certificates
        .map(|der| CertificateDer::from(der.0))
        .collect())
}

/// A certificate's public key of a type that `x509pop` supports.
#[derive(Debug, Clone, Copy)]
pub struct X509PopPublicKey<'a> {
    kind: KeyKind,
    key: &'a [u8],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum KeyKind {
    P256,
    P384,
    P521,
    Rsa,
}

impl KeyKind {
    /// Returns the signature algorithms used by Mintmark and SPIRE agents. SPIRE's agent uses SHA-256 regardless of the
    /// curve.
    fn signature_algorithms(self) -> &'static [&'static dyn VerificationAlgorithm] {
        match self {
            Self::P256 => &[&ECDSA_P256_SHA256_ASN1],
            Self::P384 => &[&ECDSA_P384_SHA256_ASN1, &ECDSA_P384_SHA384_ASN1],
            Self::P521 => &[&ECDSA_P521_SHA256_ASN1, &ECDSA_P521_SHA512_ASN1],
            Self::Rsa => &[&RSA_PSS_LONGEST_SALT, &RSA_PSS_2048_8192_SHA256],
        }
    }
}

impl<'a> X509PopPublicKey<'a> {
    /// Parses a DER SubjectPublicKeyInfo.
    ///
    /// # Errors
    /// [`PossessionError::UnsupportedKeyType`].
    pub fn from_spki(spki: &'a [u8]) -> Result<Self, PossessionError> {
        let parts = PublicKeyParts::parse(spki).map_err(|_| PossessionError::UnsupportedKeyType)?;
        let kinds = [
            (alg_id::ECDSA_P256, KeyKind::P256),
            (alg_id::ECDSA_P384, KeyKind::P384),
            (alg_id::ECDSA_P521, KeyKind::P521),
            (alg_id::RSA_ENCRYPTION, KeyKind::Rsa),
        ];
        let mut kinds = kinds.into_iter();
        let found = kinds.find(|(algorithm, _)| parts.has_algorithm(algorithm));
        let (_, kind) = found.ok_or(PossessionError::UnsupportedKeyType)?;
        Ok(Self {
            kind,
            key: parts.key,
        })
    }

    /// Encodes a challenge that requests a signature over this nonce.
    ///
    /// # Errors
    /// [`PossessionError::Malformed`], which does not happen in practice.
    pub fn challenge(&self, nonce: &[u8; NONCE_LENGTH]) -> Result<Vec<u8>, PossessionError> {
        let asked = ChallengeNonce {
            nonce: Base64Bytes(nonce.to_vec()),
        };
        let (rsa_signature, ecdsa_signature) = match self.kind {
            KeyKind::Rsa => (Some(asked), None),
            _ => (None, Some(asked)),
        };
        to_json(&Challenge {
            rsa_signature,
            ecdsa_signature,
        })
    }

    /// Verifies a node's response to the challenge with this nonce, and returns its signature.
    ///
    /// # Errors
    /// Fails if the response is malformed or does not prove possession of the key.
    pub fn verify_answer(
        &self,
        nonce: &[u8; NONCE_LENGTH],
        answer: &[u8],
    ) -> Result<Vec<u8>, PossessionError> {
        let answer: Answer = from_json(answer)?;
        let (own_nonce, signature) = match (self.kind, answer.rsa_signature, answer.ecdsa_signature)
        {
            (KeyKind::Rsa, Some(answer), _) => (answer.nonce.0, answer.signature.0),
            (KeyKind::P256 | KeyKind::P384 | KeyKind::P521, _, Some(answer)) => {
                let signature = ecdsa_signature(&answer.r.0, &answer.s.0);
                let signature = signature.map_err(|_| PossessionError::Malformed)?;
                (answer.nonce.0, signature)
            }
            _ => return Err(PossessionError::Malformed),
        };
        if own_nonce.len() != NONCE_LENGTH {
            return Err(PossessionError::Malformed);
        }
        let message = [nonce.as_slice(), &own_nonce].concat();
        let mut algorithms = self.kind.signature_algorithms().iter();
        let matches = algorithms.any(|algorithm| {
            let key = UnparsedPublicKey::new(*algorithm, self.key);
            key.verify(&message, &signature).is_ok()
        });
        matches
            .then_some(signature)
            .ok_or(PossessionError::SignatureMismatch)
    }
}

/// Signs a server's challenge with the key of the presented certificate.
///
/// # Errors
/// Fails if the challenge is malformed, the key type is unsupported, or signing fails.
#[cfg(feature = "tls")]
pub fn answer_challenge(
    key: &dyn rustls::sign::SigningKey,
    own_nonce: &[u8; NONCE_LENGTH],
    challenge: &[u8],
) -> Result<Vec<u8>, PossessionError> {
    use rustls::SignatureScheme as Scheme;

    let challenge: Challenge = from_json(challenge)?;
    let asked = challenge.rsa_signature.or(challenge.ecdsa_signature);
    let nonce = asked.ok_or(PossessionError::Malformed)?.nonce.0;
    if nonce.len() != NONCE_LENGTH {
        return Err(PossessionError::Malformed);
    }
    let schemes = [
        Scheme::ECDSA_NISTP256_SHA256,
        Scheme::ECDSA_NISTP384_SHA384,
        Scheme::ECDSA_NISTP521_SHA512,
        Scheme::RSA_PSS_SHA256,
    ];
    let signer = key
        .choose_scheme(&schemes)
        .ok_or(PossessionError::UnsupportedKeyType)?;
    let signature = signer.sign(&[nonce.as_slice(), own_nonce].concat());
    let signature = signature.map_err(|_| PossessionError::SigningFailed)?;
    let nonce = Base64Bytes(own_nonce.to_vec());
    let answer = if signer.scheme() == Scheme::RSA_PSS_SHA256 {
        let signature = Base64Bytes(signature);
        Answer {
            rsa_signature: Some(RsaAnswer { nonce, signature }),
            ecdsa_signature: None,
        }
    } else {
        let (r, s) = ecdsa_numbers(&signature).map_err(|_| PossessionError::SigningFailed)?;
        Answer {
            rsa_signature: None,
            ecdsa_signature: Some(EcdsaAnswer { nonce, r, s }),
        }
    };
    to_json(&answer)
}

/// Encodes an ECDSA signature in ASN.1.
fn ecdsa_signature(r: &[u8], s: &[u8]) -> der::Result<Vec<u8>> {
    encode_sequence(&[&UintRef::new(r)?.to_der()?, &UintRef::new(s)?.to_der()?])
}

/// Extracts `r` and `s` from an ASN.1 ECDSA signature.
#[cfg(feature = "tls")]
fn ecdsa_numbers(signature: &[u8]) -> der::Result<(Base64Bytes, Base64Bytes)> {
    use der::Reader as _;

    let mut reader = der::SliceReader::new(signature)?;
    let [r, s]: [UintRef<'_>; 2] =
        reader.sequence(|reader| Ok::<_, der::Error>([reader.decode()?, reader.decode()?]))?;
    let number = |number: UintRef<'_>| Base64Bytes(number.as_bytes().to_vec());
    Ok((number(r), number(s)))
}

fn to_json<T: Serialize>(message: &T) -> Result<Vec<u8>, PossessionError> {
    serde_json::to_vec(message).map_err(|_| PossessionError::Malformed)
}

fn from_json<'de, T: Deserialize<'de>>(message: &'de [u8]) -> Result<T, PossessionError> {
    serde_json::from_slice(message).map_err(|_| PossessionError::Malformed)
}

#[cfg(all(test, feature = "tls"))]
mod tests {
    #![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

    use std::sync::Arc;

    use aws_lc_rs::encoding::{AsDer as _, PublicKeyX509Der};
    use aws_lc_rs::rand::SystemRandom;
    use aws_lc_rs::rsa::KeySize;
    use aws_lc_rs::signature::{KeyPair as _, RSA_PSS_SHA256, RsaKeyPair, RsaSignatureEncoding};
    use rcgen::{KeyPair, PublicKeyData as _};
    use rustls::crypto::aws_lc_rs::sign::any_supported_type;
    use rustls_pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};

    use super::*;

    const NONCE: [u8; NONCE_LENGTH] = [7; NONCE_LENGTH];
    const LONGEST_SALT: RsaSignatureEncoding =
        RSA_PSS_SHA256.with_pss_salt_length(RsaPssSaltLength::Max);

    fn signing_key(pair: &KeyPair) -> Arc<dyn rustls::sign::SigningKey> {
        let der = PrivatePkcs8KeyDer::from(pair.serialize_der());
        any_supported_type(&PrivateKeyDer::Pkcs8(der)).unwrap()
    }

    fn answer(pair: &KeyPair, nonce: &[u8; NONCE_LENGTH]) -> Vec<u8> {
        let spki = pair.subject_public_key_info();
        let challenge = X509PopPublicKey::from_spki(&spki).unwrap().challenge(nonce);
        answer_challenge(&*signing_key(pair), &[9; NONCE_LENGTH], &challenge.unwrap()).unwrap()
    }

    #[test]
    fn each_kind_of_key_answers_for_itself_and_this_challenge_only() {
        let kinds = [
            &rcgen::PKCS_ECDSA_P256_SHA256,
            &rcgen::PKCS_ECDSA_P384_SHA384,
            &rcgen::PKCS_ECDSA_P521_SHA512,
            &rcgen::PKCS_RSA_SHA256,
        ];
        for kind in kinds {
            let (pair, other) = (
                KeyPair::generate_for(kind).unwrap(),
                KeyPair::generate_for(kind).unwrap(),
            );
            let spki = pair.subject_public_key_info();
            let key = X509PopPublicKey::from_spki(&spki).unwrap();
            assert!(key.verify_answer(&NONCE, &answer(&pair, &NONCE)).is_ok());
            for wrong in [answer(&other, &NONCE), answer(&pair, &[8; NONCE_LENGTH])] {
                let refused = key.verify_answer(&NONCE, &wrong);
                assert_eq!(refused, Err(PossessionError::SignatureMismatch), "{kind:?}");
            }
        }
    }

    #[test]
    fn signatures_of_spires_agents_are_accepted() {
        // SPIRE's agents use the longest salt with RSA, and always SHA-256 with ECDSA.
        let pair = RsaKeyPair::generate(KeySize::Rsa2048).unwrap();
        let spki: PublicKeyX509Der<'_> = pair.public_key().as_der().unwrap();
        let own = [9; NONCE_LENGTH];
        let message = [NONCE, own].concat();
        let mut signature = vec![0; pair.public_modulus_len()];
        pair.sign(
            &LONGEST_SALT,
            &SystemRandom::new(),
            &message,
            &mut signature,
        )
        .unwrap();
        let answer = Answer {
            rsa_signature: Some(RsaAnswer {
                nonce: Base64Bytes(own.to_vec()),
                signature: Base64Bytes(signature),
            }),
            ecdsa_signature: None,
        };
        let key = X509PopPublicKey::from_spki(spki.as_ref()).unwrap();
        assert!(
            key.verify_answer(&NONCE, &to_json(&answer).unwrap())
                .is_ok()
        );
    }

    #[test]
    fn messages_look_like_spires() {
        let pair = KeyPair::generate().unwrap();
        let spki = pair.subject_public_key_info();
        let asked = X509PopPublicKey::from_spki(&spki)
            .unwrap()
            .challenge(&NONCE);
        let asked = String::from_utf8(asked.unwrap()).unwrap();
        let nonce = STANDARD.encode(NONCE);
        let expected =
            format!(r#"{{"rsa_signature":null,"ecdsa_signature":{{"nonce":"{nonce}"}}}}"#);
        assert_eq!(asked, expected);
        let shown = write_payload(&[CertificateDer::from(vec![1, 2, 3])]).unwrap();
        assert_eq!(shown, br#"{"certificates":["AQID"]}"#);
        assert_eq!(read_payload(&shown).unwrap()[0].as_ref(), [1, 2, 3]);
    }

    #[test]
    fn answers_that_lack_something_are_malformed() {
        let pair = KeyPair::generate().unwrap();
        let spki = pair.subject_public_key_info();
        let key = X509PopPublicKey::from_spki(&spki).unwrap();
        let short = r#"{"ecdsa_signature":{"nonce":"AAAA","r":"AQ==","s":"AQ=="}}"#;
        for text in ["", "null", "{}", r#"{"rsa_signature":{}}"#, short] {
            let refused = key.verify_answer(&NONCE, text.as_bytes());
            assert_eq!(refused, Err(PossessionError::Malformed), "{text}");
        }
        let ed25519 = KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
        let spki = ed25519.subject_public_key_info();
        assert!(X509PopPublicKey::from_spki(&spki).is_err());
    }
}
