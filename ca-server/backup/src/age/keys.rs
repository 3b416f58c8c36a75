//! Post-quantum (ML-KEM-768 with X25519) and classical (X25519) keys in the format of `age-keygen`.

#![allow(
    deprecated,
    reason = "`age` prefers post-quantum recipients, which existing keys and older releases do not support"
)]

use std::fmt;
use std::str::FromStr;

use age::secrecy::ExposeSecret as _;
use age::{pq, x25519};
use aws_lc_rs::agreement::{PrivateKey, UnparsedPublicKey, X25519, agree};
use bech32::{Bech32, Hrp};
use mintmark_identity::entropy::{Entropy, draw_bytes};
use mintmark_state::BACKUP_FINGERPRINT_PREFIX;
use sha2::{Digest as _, Sha256};
use thiserror::Error;
use zeroize::Zeroizing;

use super::error::AgeError;

const RECIPIENT: Hrp = Hrp::parse_unchecked("age");
const IDENTITY: Hrp = Hrp::parse_unchecked("age-secret-key-");
const PQ_RECIPIENT: Hrp = Hrp::parse_unchecked("age1pq");
const PQ_IDENTITY: Hrp = Hrp::parse_unchecked("age-secret-key-pq-");
const KEY_BYTES: usize = 32;

/// An error parsing an age key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum AgeKeyError {
    /// Expected a public key, but found a secret key.
    #[error("this is a secret key; specify its public key, which starts with age1")]
    UnexpectedSecretKey,
    /// Expected a secret key, but found a public key.
    #[error("this is a public key; the secret key starts with AGE-SECRET-KEY-")]
    UnexpectedPublicKey,
    /// The key type is not supported.
    #[error("only keys from `mintmark backup keygen` or `age-keygen` are supported")]
    UnsupportedKeyType,
    /// The key is malformed.
    #[error("invalid age key: characters are missing or incorrect")]
    Malformed,
    /// The file contains no key.
    #[error("the file has no line that starts with AGE-SECRET-KEY-")]
    NoKeyInFile,
    /// One backup has both kinds of recipients.
    #[error(
        "post-quantum (age1pq1…) and classical keys cannot be mixed, because a classical key exposes the whole backup to a quantum computer; use one kind"
    )]
    MixedRecipients,
}

/// Returns a key's type and bytes. The type lets errors report which kind of key was actually supplied.
fn decode(text: &str) -> Result<(Hrp, Zeroizing<Vec<u8>>), AgeKeyError> {
    // A post-quantum recipient exceeds the length limit of Bech32, so only `age` can decode it.
    if text
        .rsplit_once('1')
        .is_some_and(|(kind, _)| kind.eq_ignore_ascii_case(PQ_RECIPIENT.as_str()))
    {
        return Ok((PQ_RECIPIENT, Zeroizing::default()));
    }
    let (kind, bytes) = bech32::decode(text).map_err(|_| AgeKeyError::Malformed)?;
    let bytes = Zeroizing::new(bytes);
    if bytes.len() != KEY_BYTES {
        return Err(AgeKeyError::UnsupportedKeyType);
    }
    Ok((kind, bytes))
}

/// A public key that files can be encrypted to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AgeRecipient(PublicKey);

#[derive(Debug, Clone, PartialEq, Eq)]
enum PublicKey {
    Classical(x25519::Recipient),
    PostQuantum(Box<pq::Recipient>),
}

impl AgeRecipient {
    #[must_use]
    pub const fn is_post_quantum(&self) -> bool {
        matches!(self.0, PublicKey::PostQuantum(_))
    }

    /// Returns the name in audit events, approval requests and policies: a classical key itself, or the SHA-256 of a
    /// post-quantum key's text.
    #[must_use]
    pub fn fingerprint(&self) -> String {
        let text = self.to_string();
        match self.is_post_quantum() {
            true => format!(
                "{BACKUP_FINGERPRINT_PREFIX}{}",
                hex::encode(Sha256::digest(text))
            ),
            false => text,
        }
    }
}

impl FromStr for AgeRecipient {
    type Err = AgeKeyError;
    fn from_str(text: &str) -> Result<Self, AgeKeyError> {
        let text = text.trim();
        let lowercase = text.to_ascii_lowercase();
        let key = match decode(text)? {
            (kind, _) if kind == IDENTITY || kind == PQ_IDENTITY => {
                return Err(AgeKeyError::UnexpectedSecretKey);
            }
            (kind, _) if kind == PQ_RECIPIENT => {
                lowercase.parse().map(Box::new).map(PublicKey::PostQuantum)
            }
            (kind, _) if kind != RECIPIENT => return Err(AgeKeyError::UnsupportedKeyType),
            // `age` panics when it encrypts to such a key.
            (_, key) if has_low_order(&key) => return Err(AgeKeyError::Malformed),
            _ => lowercase.parse().map(PublicKey::Classical),
        };
        key.map(Self).map_err(|_| AgeKeyError::Malformed)
    }
}

/// Checks that the recipients are all classical or all post-quantum.
///
/// # Errors
/// [`AgeKeyError::MixedRecipients`] otherwise.
pub fn check_not_mixed(recipients: &[AgeRecipient]) -> Result<(), AgeKeyError> {
    let has = |kind| recipients.iter().any(|one| one.is_post_quantum() == kind);
    match has(true) && has(false) {
        true => Err(AgeKeyError::MixedRecipients),
        false => Ok(()),
    }
}

/// Returns true if this is a low-order point, for which key agreement produces zero with any private key.
fn has_low_order(point: &[u8]) -> bool {
    let Ok(probe) = PrivateKey::from_private_key(&X25519, &[1; KEY_BYTES]) else {
        return true;
    };
    agree(&probe, UnparsedPublicKey::new(&X25519, point), (), |_| {
        Ok(())
    })
    .is_err()
}

impl fmt::Display for AgeRecipient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            PublicKey::Classical(key) => fmt::Display::fmt(key, f),
            PublicKey::PostQuantum(key) => fmt::Display::fmt(key, f),
        }
    }
}

/// Creates an encryptor for these recipients.
pub(crate) fn encryptor(recipients: &[AgeRecipient]) -> Result<age::Encryptor, AgeError> {
    let recipients = recipients.iter().map(|recipient| match &recipient.0 {
        PublicKey::Classical(key) => key as &dyn age::Recipient,
        PublicKey::PostQuantum(key) => &**key,
    });
    age::Encryptor::with_recipients(recipients).map_err(|_| AgeError::CryptoFailure)
}

/// A secret key that decrypts files.
pub struct AgeIdentity(SecretKey);

enum SecretKey {
    Classical(x25519::Identity),
    PostQuantum(Box<pq::Identity>),
}

impl AgeIdentity {
    /// Generates a post-quantum identity using `entropy`, which is the FIPS module's generator in a FIPS build.
    ///
    /// # Errors
    /// If the key cannot be encoded.
    pub fn generate(entropy: &dyn Entropy) -> Result<Self, AgeError> {
        Self::generate_as(PQ_IDENTITY, entropy)
    }

    /// Generates an X25519 identity.
    ///
    /// # Errors
    /// If the key cannot be encoded.
    pub fn generate_classical(entropy: &dyn Entropy) -> Result<Self, AgeError> {
        Self::generate_as(IDENTITY, entropy)
    }

    fn generate_as(kind: Hrp, entropy: &dyn Entropy) -> Result<Self, AgeError> {
        let secret = Zeroizing::new(draw_bytes::<KEY_BYTES>(entropy));
        let text = bech32::encode_upper::<Bech32>(kind, secret.as_slice());
        let text = Zeroizing::new(text.map_err(|_| AgeError::CryptoFailure)?);
        text.parse().map_err(|_| AgeError::CryptoFailure)
    }

    /// Parses an identity file, which has one key per line and may contain comments.
    ///
    /// # Errors
    /// If a line is not a secret key, or the file has no key.
    pub fn parse_file(text: &str) -> Result<Vec<Self>, AgeKeyError> {
        let lines = text.lines().map(str::trim);
        let keys = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
        let found: Vec<Self> = keys.map(str::parse).collect::<Result<_, _>>()?;
        if found.is_empty() {
            return Err(AgeKeyError::NoKeyInFile);
        }
        Ok(found)
    }

    /// Returns the public key.
    #[must_use]
    pub fn recipient(&self) -> AgeRecipient {
        AgeRecipient(match &self.0 {
            SecretKey::Classical(key) => PublicKey::Classical(key.to_public()),
            SecretKey::PostQuantum(key) => PublicKey::PostQuantum(Box::new(key.to_public())),
        })
    }

    pub(super) fn as_age(&self) -> &dyn age::Identity {
        match &self.0 {
            SecretKey::Classical(key) => key,
            SecretKey::PostQuantum(key) => &**key,
        }
    }

    /// Encodes the secret key as text.
    #[must_use]
    pub fn to_secret_text(&self) -> Zeroizing<String> {
        let text = match &self.0 {
            SecretKey::Classical(key) => key.to_string(),
            SecretKey::PostQuantum(key) => key.to_string(),
        };
        Zeroizing::new(text.expose_secret().to_owned())
    }
}

impl FromStr for AgeIdentity {
    type Err = AgeKeyError;
    fn from_str(text: &str) -> Result<Self, AgeKeyError> {
        let text = text.trim();
        let uppercase = Zeroizing::new(text.to_ascii_uppercase());
        let key = match decode(text)?.0 {
            kind if kind == IDENTITY => uppercase.parse().map(SecretKey::Classical),
            kind if kind == PQ_IDENTITY => {
                uppercase.parse().map(Box::new).map(SecretKey::PostQuantum)
            }
            kind if kind == RECIPIENT || kind == PQ_RECIPIENT => {
                return Err(AgeKeyError::UnexpectedPublicKey);
            }
            _ => return Err(AgeKeyError::UnsupportedKeyType),
        };
        key.map(Self).map_err(|_| AgeKeyError::Malformed)
    }
}

impl fmt::Debug for AgeIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Identity({})", self.recipient().fingerprint())
    }
}
