//! `TPM2_MakeCredential` in software, following "Credential Protection" in Part 1 of the TPM 2.0 Library specification.

use aws_lc_rs::agreement::{self, PrivateKey, UnparsedPublicKey};
use aws_lc_rs::cipher::{self, EncryptingKey, EncryptionContext, UnboundCipherKey};
use aws_lc_rs::error::Unspecified;
use aws_lc_rs::iv::FixedLength;
use aws_lc_rs::rsa::{OAEP_SHA256_MGF1SHA256, OaepPublicEncryptingKey, PublicEncryptingKey};
use aws_lc_rs::{digest, hmac};
use mintmark_identity::entropy::{Entropy, draw_bytes};

use crate::key::{EndorsementKey, KeyType};
use crate::message::{Challenge, Evidence, Malformed};

const SEED_LABEL: &[u8] = b"IDENTITY\0";

impl Challenge {
    /// Encrypts `secret` for the TPM that holds both keys of `evidence`.
    ///
    /// # Errors
    /// If the endorsement key is invalid, such as a point that is not on its curve.
    pub fn new(
        evidence: &Evidence,
        secret: &[u8; 32],
        entropy: &dyn Entropy,
    ) -> Result<Self, Malformed> {
        let key = &evidence.endorsement_key;
        let seed = match key.key_type() {
            KeyType::Rsa2048 => rsa_seed(key, entropy),
            KeyType::EcP256 => ecdh_seed(key, &agreement::ECDH_P256),
            KeyType::EcP384 => ecdh_seed(key, &agreement::ECDH_P384),
        };
        let name = evidence.attestation_key.name();
        let challenge = seed.and_then(|(seed, encrypted_seed)| {
            Ok(Self {
                credential: protect(key.key_type(), &seed, &name, secret)?,
                seed: encrypted_seed,
            })
        });
        challenge.map_err(|_| Malformed("the endorsement key is not a valid public key"))
    }
}

/// Returns a new seed, in plaintext and encrypted.
fn rsa_seed(
    key: &EndorsementKey,
    entropy: &dyn Entropy,
) -> Result<(Vec<u8>, Vec<u8>), Unspecified> {
    let seed = draw_bytes::<32>(entropy);
    let key = OaepPublicEncryptingKey::new(PublicEncryptingKey::from_der(&key.spki())?)?;
    let mut buffer = vec![0; key.ciphertext_size()];
    let label = Some(SEED_LABEL);
    let encrypted = key.encrypt(&OAEP_SHA256_MGF1SHA256, &seed, &mut buffer, label)?;
    Ok((seed.to_vec(), encrypted.to_vec()))
}

/// Returns a new seed, and the ephemeral `TPMS_ECC_POINT` from which the TPM derives it.
fn ecdh_seed(
    key: &EndorsementKey,
    curve: &'static agreement::Algorithm,
) -> Result<(Vec<u8>, Vec<u8>), Unspecified> {
    let ephemeral = PrivateKey::generate(curve)?;
    let point = ephemeral.compute_public_key()?;
    // The first byte marks the point as uncompressed.
    let coordinates = point.as_ref().get(1..).ok_or(Unspecified)?;
    let (x, y) = coordinates.split_at(coordinates.len() / 2);
    let peer = UnparsedPublicKey::new(curve, [&[4][..], &key.raw[..]].concat());
    let seed = agreement::agree(&ephemeral, peer, Unspecified, |shared| {
        Ok(kdf_e(key, shared, x))
    })?;
    Ok((seed, [sized(x)?, sized(y)?].concat()))
}

/// KDFe, for an output of one digest.
pub(crate) fn kdf_e(key: &EndorsementKey, shared: &[u8], ephemeral_x: &[u8]) -> Vec<u8> {
    let (key_x, _) = key.raw.split_at(key.raw.len() / 2);
    let counter = 1_u32.to_be_bytes();
    let input = [&counter[..], shared, SEED_LABEL, ephemeral_x, key_x].concat();
    let hash = hmac_algorithm(key.key_type()).digest_algorithm();
    digest::digest(hash, &input).as_ref().to_vec()
}

/// KDFa, for an output of at most one digest.
fn kdf_a(
    key_type: KeyType,
    seed: &[u8],
    label_and_context: &[u8],
    length: usize,
) -> Result<Vec<u8>, Unspecified> {
    let bits = u32::try_from(length * 8).map_err(|_| Unspecified)?;
    let counter = 1_u32.to_be_bytes();
    let input = [&counter[..], label_and_context, &bits.to_be_bytes()[..]].concat();
    let block = hmac::sign(&hmac::Key::new(hmac_algorithm(key_type), seed), &input);
    Ok(block.as_ref().get(..length).ok_or(Unspecified)?.to_vec())
}

/// Derives the key that encrypts the secret for the object with this name.
pub(crate) fn storage_key(
    key_type: KeyType,
    seed: &[u8],
    name: &[u8],
) -> Result<UnboundCipherKey, Unspecified> {
    let length = usize::from(key_type.aes_bits() / 8);
    let key = kdf_a(key_type, seed, &[&b"STORAGE\0"[..], name].concat(), length)?;
    match length {
        16 => UnboundCipherKey::new(&cipher::AES_128, &key),
        _ => UnboundCipherKey::new(&cipher::AES_256, &key),
    }
}

/// Returns the `TPMS_ID_OBJECT`: an HMAC, followed by the encrypted secret.
pub(crate) fn protect(
    key_type: KeyType,
    seed: &[u8],
    name: &[u8],
    secret: &[u8],
) -> Result<Vec<u8>, Unspecified> {
    let mut encrypted = sized(secret)?;
    // The specification fixes the IV at zero, because each key is used once.
    let iv = EncryptionContext::Iv128(FixedLength::from([0_u8; 16]));
    EncryptingKey::cfb128(storage_key(key_type, seed, name)?)?
        .less_safe_encrypt(&mut encrypted, iv)?;
    let algorithm = hmac_algorithm(key_type);
    let length = algorithm.digest_algorithm().output_len();
    let key = hmac::Key::new(algorithm, &kdf_a(key_type, seed, b"INTEGRITY\0", length)?);
    let tag = hmac::sign(&key, &[&encrypted[..], name].concat());
    Ok([sized(tag.as_ref())?, encrypted].concat())
}

fn hmac_algorithm(key_type: KeyType) -> hmac::Algorithm {
    match key_type {
        KeyType::Rsa2048 | KeyType::EcP256 => hmac::HMAC_SHA256,
        KeyType::EcP384 => hmac::HMAC_SHA384,
    }
}

/// Encodes a `TPM2B`.
fn sized(bytes: &[u8]) -> Result<Vec<u8>, Unspecified> {
    let length = u16::try_from(bytes.len()).map_err(|_| Unspecified)?;
    Ok([&length.to_be_bytes()[..], bytes].concat())
}
