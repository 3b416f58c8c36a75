//! Endorsement and attestation keys, and the templates from which a TPM derives them.
//!
//! The EK templates are L-1, L-2 and H-3 from the TCG EK Credential Profile. Changing any field produces a different
//! key and invalidates every enrolment.

use std::fmt;
use std::str::FromStr;

use serde::Deserialize;
use sha2::{Digest as _, Sha256};
use tpm2_protocol::data::{
    Tpm2bDigest, Tpm2bEccParameter, Tpm2bPublicKeyRsa, TpmAlgId, TpmEccCurve, TpmaObject,
    TpmsEccParms, TpmsEccPoint, TpmsRsaParms, TpmsSchemeHash, TpmtEccScheme, TpmtKdfScheme,
    TpmtPublic, TpmtRsaScheme, TpmtSymDef, TpmuAsymScheme, TpmuPublicId, TpmuPublicParms,
    TpmuSymKeyBits, TpmuSymMode,
};
use tpm2_protocol::{TpmResult, TpmUnmarshal as _};

use crate::message::Malformed;

/// PolicyA with SHA-256: knowledge of the endorsement password.
const POLICY_A_SHA256: &str = "837197674484b3f81a90cc8d46a5d724fd52d76e06520b64f2a1da1b331469aa";
/// PolicyB with SHA-384: either of [`POLICY_B_BRANCHES`].
const POLICY_B_SHA384: &str = "b26e7d28d11a50bc53d882bcf5fd3a1a074148bb35d3b4e4cb1c0ad9bde419cacb47ba09699646150f9fc000f3f80e12";
/// PolicyA and PolicyC with SHA-384.
const POLICY_B_BRANCHES: [&str; 2] = [
    "8bbf2266537c171cb56e403c4dc1d4b64f432611dc386e6f532050c3278c930e143e8bb1133824ccb431053871c6db53",
    "d6032ce61f2fb3c240eb3cf6a33237ef2b6a16f4293c22b455e261cffd217ad5b4947c2d73e63005eed2dc2b3593d165",
];

/// Selects which of a TPM's endorsement keys to use. Each key has a different hash.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub enum KeyType {
    #[default]
    Rsa2048,
    EcP256,
    EcP384,
}

impl KeyType {
    pub const ALL: [Self; 3] = [Self::Rsa2048, Self::EcP256, Self::EcP384];

    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Rsa2048 => "rsa-2048",
            Self::EcP256 => "ec-p256",
            Self::EcP384 => "ec-p384",
        }
    }

    /// The NV index at which manufacturers store the key's certificate.
    pub(crate) const fn certificate_index(self) -> u32 {
        match self {
            Self::Rsa2048 => 0x01c0_0002,
            Self::EcP256 => 0x01c0_000a,
            Self::EcP384 => 0x01c0_0016,
        }
    }

    pub(crate) const fn hash(self) -> TpmAlgId {
        match self {
            Self::Rsa2048 | Self::EcP256 => TpmAlgId::Sha256,
            Self::EcP384 => TpmAlgId::Sha384,
        }
    }

    pub(crate) const fn aes_bits(self) -> u16 {
        match self {
            Self::Rsa2048 | Self::EcP256 => 128,
            Self::EcP384 => 256,
        }
    }

    /// The branches of the key's policy, if it has more than one branch.
    pub(crate) fn policy_branches(self) -> TpmResult<Vec<Tpm2bDigest>> {
        let branches: &[&str] = match self {
            Self::Rsa2048 | Self::EcP256 => &[],
            Self::EcP384 => &POLICY_B_BRANCHES,
        };
        branches.iter().copied().map(digest).collect()
    }

    /// Describes the DER SubjectPublicKeyInfo: the bytes before the modulus or the coordinates, their length, and the
    /// bytes after them.
    const fn spki_layout(self) -> (&'static [u8], usize, &'static [u8]) {
        match self {
            Self::Rsa2048 => (
                b"\x30\x82\x01\x22\x30\x0d\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x01\x05\x00\
                  \x03\x82\x01\x0f\x00\x30\x82\x01\x0a\x02\x82\x01\x01\x00",
                256,
                b"\x02\x03\x01\x00\x01",
            ),
            Self::EcP256 => (
                b"\x30\x59\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\
                  \x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07\x03\x42\x00\x04",
                64,
                b"",
            ),
            Self::EcP384 => (
                b"\x30\x76\x30\x10\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\
                  \x06\x05\x2b\x81\x04\x00\x22\x03\x62\x00\x04",
                96,
                b"",
            ),
        }
    }

    pub(crate) fn template(self) -> TpmResult<TpmtPublic> {
        let symmetric = TpmtSymDef {
            algorithm: TpmAlgId::Aes,
            key_bits: TpmuSymKeyBits::Aes(self.aes_bits().into()),
            mode: TpmuSymMode::Aes(TpmAlgId::Cfb),
        };
        let on_curve = |curve_id| {
            TpmuPublicParms::Ecc(TpmsEccParms {
                symmetric,
                scheme: TpmtEccScheme::default(),
                curve_id,
                kdf: TpmtKdfScheme::default(),
            })
        };
        let attributes = confined() | TpmaObject::ADMIN_WITH_POLICY | TpmaObject::DECRYPT;
        Ok(match self {
            Self::Rsa2048 => TpmtPublic {
                object_type: TpmAlgId::Rsa,
                name_alg: self.hash(),
                object_attributes: attributes,
                auth_policy: digest(POLICY_A_SHA256)?,
                parameters: TpmuPublicParms::Rsa(TpmsRsaParms {
                    symmetric,
                    scheme: TpmtRsaScheme::default(),
                    key_bits: 2048.into(),
                    exponent: 0.into(),
                }),
                unique: TpmuPublicId::Rsa(Tpm2bPublicKeyRsa::try_from(&[0; 256][..])?),
            },
            Self::EcP256 => {
                let zero = Tpm2bEccParameter::try_from(&[0; 32][..])?;
                TpmtPublic {
                    object_type: TpmAlgId::Ecc,
                    name_alg: self.hash(),
                    object_attributes: attributes,
                    auth_policy: digest(POLICY_A_SHA256)?,
                    parameters: on_curve(TpmEccCurve::NistP256),
                    unique: TpmuPublicId::Ecc(TpmsEccPoint { x: zero, y: zero }),
                }
            }
            Self::EcP384 => TpmtPublic {
                object_type: TpmAlgId::Ecc,
                name_alg: self.hash(),
                object_attributes: attributes | TpmaObject::USER_WITH_AUTH,
                auth_policy: digest(POLICY_B_SHA384)?,
                parameters: on_curve(TpmEccCurve::NistP384),
                unique: TpmuPublicId::Ecc(TpmsEccPoint::default()),
            },
        })
    }
}

impl fmt::Display for KeyType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for KeyType {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|one| one.name() == text);
        found.ok_or_else(|| {
            let names = Self::ALL.map(Self::name).join(", ");
            format!("unknown key type {text:?}: use one of {names}")
        })
    }
}

impl TryFrom<String> for KeyType {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

fn digest(text: &str) -> TpmResult<Tpm2bDigest> {
    Tpm2bDigest::try_from(hex::decode(text).unwrap_or_default().as_slice())
}

/// The attributes of a key that is generated by the TPM, cannot be exported, and is restricted to the TPM's own data
/// formats.
fn confined() -> TpmaObject {
    TpmaObject::FIXED_TPM
        | TpmaObject::FIXED_PARENT
        | TpmaObject::SENSITIVE_DATA_ORIGIN
        | TpmaObject::RESTRICTED
}

/// The public part of an endorsement key. It has exactly one encoding, and therefore one hash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndorsementKey {
    key_type: KeyType,
    /// The RSA modulus, or both coordinates of the point.
    pub(crate) raw: Vec<u8>,
}

impl EndorsementKey {
    /// Parses a DER SubjectPublicKeyInfo.
    ///
    /// # Errors
    /// If the key does not match a standard template.
    pub fn from_spki(spki: &[u8]) -> Result<Self, Malformed> {
        let parse = |key_type: KeyType| {
            let (before, length, after) = key_type.spki_layout();
            let raw = spki.strip_prefix(before)?.strip_suffix(after)?.to_vec();
            (raw.len() == length).then_some(Self { key_type, raw })
        };
        let found = KeyType::ALL.into_iter().find_map(parse);
        found.ok_or(Malformed(
            "the endorsement key is not an RSA-2048, P-256 or P-384 key",
        ))
    }

    pub(crate) fn from_public(key_type: KeyType, public: &TpmtPublic) -> Option<Self> {
        let (_, length, _) = key_type.spki_layout();
        // Some TPMs omit the leading zeros of a coordinate.
        let pad = |number: &[u8]| {
            let zeros = vec![0; (length / 2).checked_sub(number.len())?];
            Some([&zeros[..], number].concat())
        };
        let raw = match (&public.unique, key_type) {
            (TpmuPublicId::Rsa(modulus), KeyType::Rsa2048) => modulus.to_vec(),
            (TpmuPublicId::Ecc(point), KeyType::EcP256 | KeyType::EcP384) => {
                [pad(&point.x)?, pad(&point.y)?].concat()
            }
            _ => return None,
        };
        (raw.len() == length).then_some(Self { key_type, raw })
    }

    #[must_use]
    pub const fn key_type(&self) -> KeyType {
        self.key_type
    }

    /// Returns the DER SubjectPublicKeyInfo.
    #[must_use]
    pub fn spki(&self) -> Vec<u8> {
        let (before, _, after) = self.key_type.spki_layout();
        [before, &self.raw[..], after].concat()
    }

    /// Returns the hash that an operator enrols.
    #[must_use]
    pub fn sha256(&self) -> [u8; 32] {
        Sha256::digest(self.spki()).into()
    }
}

/// The public area of an attestation key (AK). A TPM can decrypt a challenge only while the key named in the challenge
/// is loaded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AttestationKey(Vec<u8>);

impl AttestationKey {
    /// The key is exempt from dictionary attack protection, so that using it never contributes to a lockout.
    pub(crate) fn template() -> TpmtPublic {
        let hash_alg = TpmAlgId::Sha256;
        TpmtPublic {
            object_type: TpmAlgId::Ecc,
            name_alg: hash_alg,
            object_attributes: confined()
                | TpmaObject::SIGN_ENCRYPT
                | TpmaObject::USER_WITH_AUTH
                | TpmaObject::NO_DA,
            auth_policy: Tpm2bDigest::default(),
            parameters: TpmuPublicParms::Ecc(TpmsEccParms {
                symmetric: no_cipher(),
                scheme: TpmtEccScheme {
                    scheme: TpmAlgId::Ecdsa,
                    details: TpmuAsymScheme::Hash(TpmsSchemeHash { hash_alg }),
                },
                curve_id: TpmEccCurve::NistP256,
                kdf: TpmtKdfScheme::default(),
            }),
            unique: TpmuPublicId::Ecc(TpmsEccPoint::default()),
        }
    }

    /// Parses a `TPMT_PUBLIC`.
    ///
    /// # Errors
    /// If the key is not a restricted signing key bound to its TPM.
    pub fn parse(bytes: &[u8]) -> Result<Self, Malformed> {
        let Ok((public, [])) = TpmtPublic::unmarshal(bytes) else {
            return Err(Malformed("the attestation key is not a TPMT_PUBLIC"));
        };
        let required = confined() | TpmaObject::SIGN_ENCRYPT;
        if public.name_alg != TpmAlgId::Sha256 || !public.object_attributes.contains(required) {
            return Err(Malformed(
                "the attestation key is not a restricted signing key of a TPM",
            ));
        }
        Ok(Self(bytes.to_vec()))
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Computes the key's TPM name. A name supplied by the node would not guarantee that the key has the required
    /// attributes.
    pub(crate) fn name(&self) -> Vec<u8> {
        let algorithm = TpmAlgId::Sha256.value().to_be_bytes();
        [&algorithm[..], &Sha256::digest(&self.0)[..]].concat()
    }
}

pub(crate) const fn no_cipher() -> TpmtSymDef {
    TpmtSymDef {
        algorithm: TpmAlgId::Null,
        key_bits: TpmuSymKeyBits::Null,
        mode: TpmuSymMode::Null,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connection::marshal;

    #[test]
    fn an_attestation_key_needs_every_attribute() {
        let parse = |public: &TpmtPublic| AttestationKey::parse(&marshal(public).unwrap());
        parse(&AttestationKey::template()).unwrap();
        for attribute in [
            TpmaObject::FIXED_TPM,
            TpmaObject::FIXED_PARENT,
            TpmaObject::SENSITIVE_DATA_ORIGIN,
            TpmaObject::RESTRICTED,
            TpmaObject::SIGN_ENCRYPT,
        ] {
            let mut public = AttestationKey::template();
            public.object_attributes &= !attribute;
            assert!(parse(&public).is_err(), "{attribute:?}");
        }
    }

    #[test]
    fn short_coordinates_give_the_same_key_as_padded_ones() {
        let key = |x: &[u8]| {
            let mut public = KeyType::EcP256.template().unwrap();
            public.unique = TpmuPublicId::Ecc(TpmsEccPoint {
                x: x.try_into().unwrap(),
                y: [2; 32][..].try_into().unwrap(),
            });
            EndorsementKey::from_public(KeyType::EcP256, &public)
        };
        let padded = key(&[&[0][..], &[1; 31][..]].concat()).unwrap();
        assert_eq!(key(&[1; 31]), Some(padded));
        assert_eq!(key(&[1; 33]), None);
    }

    #[test]
    fn a_key_has_one_encoding() {
        for algorithm in [
            &rcgen::PKCS_ECDSA_P256_SHA256,
            &rcgen::PKCS_ECDSA_P384_SHA384,
        ] {
            let key = rcgen::KeyPair::generate_for(algorithm).unwrap();
            let mut spki = rcgen::PublicKeyData::subject_public_key_info(&key);
            assert_eq!(EndorsementKey::from_spki(&spki).unwrap().spki(), spki);
            spki.push(0);
            assert!(EndorsementKey::from_spki(&spki).is_err());
        }
    }
}
