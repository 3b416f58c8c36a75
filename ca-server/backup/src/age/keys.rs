//! X25519 keys in the format of `age-keygen`.

#![allow(
    deprecated,
    reason = "`age` prefers post-quantum recipients, which existing keys and older releases do not support"
)]

use std::fmt;
use std::str::FromStr;

use age::secrecy::ExposeSecret as _;
use age::x25519;
use aws_lc_rs::agreement::{PrivateKey, UnparsedPublicKey, X25519, agree};
use bech32::{Bech32, Hrp};
use mintmark_identity::entropy::{Entropy, draw_bytes};
use thiserror::Error;
use zeroize::Zeroizing;

use super::error::AgeError;

const RECIPIENT: Hrp = Hrp::parse_unchecked("age");
const IDENTITY: Hrp = Hrp::parse_unchecked("age-secret-key-");
const KEY_BYTES: usize = 32;

/// An error parsing an age key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum AgeKeyError {
    /// Expected a public key, but found a secret key.
    #[error("this is a secret key; specify its public key, which starts with age1")]
    UnexpectedSecretKey,
    /// Expected a secret key, but found a public key.
    #[error("this is a public key; the secret key starts with AGE-SECRET-KEY-1")]
    UnexpectedPublicKey,
    /// The key type is not supported.
    #[error("only age-keygen's default key type, which starts with age1, is supported")]
    UnsupportedKeyType,
    /// The key is malformed.
    #[error("invalid age key: characters are missing or incorrect")]
    Malformed,
    /// The file contains no key.
    #[error("the file has no line that starts with AGE-SECRET-KEY-1")]
    NoKeyInFile,
}

/// Returns a key's type and bytes. The type lets errors report which kind of key was actually supplied.
fn decode(text: &str) -> Result<(Hrp, Zeroizing<Vec<u8>>), AgeKeyError> {
    let (kind, bytes) = bech32::decode(text).map_err(|_| AgeKeyError::Malformed)?;
    let bytes = Zeroizing::new(bytes);
    if bytes.len() != KEY_BYTES {
        return Err(AgeKeyError::UnsupportedKeyType);
    }
    Ok((kind, bytes))
}

/// A public key that files can be encrypted to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AgeRecipient(x25519::Recipient);

impl FromStr for AgeRecipient {
    type Err = AgeKeyError;
    fn from_str(text: &str) -> Result<Self, AgeKeyError> {
        let text = text.trim();
        match decode(text)? {
            (kind, _) if kind == IDENTITY => Err(AgeKeyError::UnexpectedSecretKey),
            (kind, _) if kind != RECIPIENT => Err(AgeKeyError::UnsupportedKeyType),
            // `age` panics when it encrypts to such a key.
            (_, key) if has_low_order(&key) => Err(AgeKeyError::Malformed),
            _ => text
                .to_ascii_lowercase()
                .parse()
                .map(Self)
                .map_err(|_| AgeKeyError::Malformed),
        }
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
        fmt::Display::fmt(&self.0, f)
    }
}

/// Creates an encryptor for these recipients.
pub(crate) fn encryptor(recipients: &[AgeRecipient]) -> Result<age::Encryptor, AgeError> {
    let recipients = recipients.iter().map(|recipient| &recipient.0 as _);
    age::Encryptor::with_recipients(recipients).map_err(|_| AgeError::CryptoFailure)
}

/// A secret key that decrypts files.
pub struct AgeIdentity(pub(super) x25519::Identity);

impl AgeIdentity {
    /// Generates an identity using `entropy`, which is the FIPS module's random number generator in a FIPS build.
    ///
    /// # Errors
    /// If the key cannot be encoded.
    pub fn generate(entropy: &dyn Entropy) -> Result<Self, AgeError> {
        let secret = Zeroizing::new(draw_bytes::<KEY_BYTES>(entropy));
        let text = bech32::encode_upper::<Bech32>(IDENTITY, secret.as_slice());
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
        AgeRecipient(self.0.to_public())
    }

    /// Encodes the secret key as text.
    #[must_use]
    pub fn to_secret_text(&self) -> Zeroizing<String> {
        Zeroizing::new(self.0.to_string().expose_secret().to_owned())
    }
}

impl FromStr for AgeIdentity {
    type Err = AgeKeyError;
    fn from_str(text: &str) -> Result<Self, AgeKeyError> {
        let text = text.trim();
        match decode(text)? {
            (kind, _) if kind == RECIPIENT => Err(AgeKeyError::UnexpectedPublicKey),
            (kind, _) if kind != IDENTITY => Err(AgeKeyError::UnsupportedKeyType),
            _ => {
                let text = Zeroizing::new(text.to_ascii_uppercase());
                text.parse().map(Self).map_err(|_| AgeKeyError::Malformed)
            }
        }
    }
}

impl fmt::Debug for AgeIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Identity({})", self.recipient())
    }
}
