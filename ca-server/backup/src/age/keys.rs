//! X25519 keys in the format of `age-keygen`.

use std::fmt;
use std::str::FromStr;

use aws_lc_rs::agreement::{PrivateKey, UnparsedPublicKey, X25519, agree};
use bech32::{Bech32, Hrp};
use mintmark_identity::entropy::{Entropy, draw_bytes};
use thiserror::Error;
use zeroize::Zeroizing;

use super::{AgeError, FILE_KEY_BYTES, KEY_BYTES, derive};
use crate::age::header::{Stanza, X25519_TYPE, open_file_key, seal_file_key};

const RECIPIENT: Hrp = Hrp::parse_unchecked("age");
const IDENTITY: Hrp = Hrp::parse_unchecked("age-secret-key-");
const WRAP_INFO: &[u8] = b"age-encryption.org/v1/X25519";

/// An error parsing an age key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum AgeKeyError {
    /// Expected a public key, but found a secret key.
    #[error("this is a secret key; name the public key that belongs to it, which begins with age1")]
    UnexpectedSecretKey,
    /// Expected a secret key, but found a public key.
    #[error("this is a public key; the secret key begins with AGE-SECRET-KEY-1")]
    UnexpectedPublicKey,
    /// The key type is not supported.
    #[error("only keys that begin with age1 and that age-keygen makes by default are supported")]
    UnsupportedKeyType,
    /// The key is malformed.
    #[error("it is not a key of age: characters are missing or changed")]
    Malformed,
    /// The file contains no key.
    #[error("the file holds no line that begins with AGE-SECRET-KEY-1")]
    NoKeyInFile,
}

fn decode(text: &str) -> Result<(Hrp, [u8; KEY_BYTES]), AgeKeyError> {
    let (kind, bytes) = bech32::decode(text.trim()).map_err(|_| AgeKeyError::Malformed)?;
    let bytes = Zeroizing::new(bytes);
    let key = <[u8; KEY_BYTES]>::try_from(bytes.as_slice());
    key.map(|key| (kind, key))
        .map_err(|_| AgeKeyError::UnsupportedKeyType)
}

/// A public key that files can be encrypted to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct AgeRecipient([u8; KEY_BYTES]);

impl FromStr for AgeRecipient {
    type Err = AgeKeyError;
    fn from_str(text: &str) -> Result<Self, AgeKeyError> {
        match decode(text)? {
            (kind, key) if kind == RECIPIENT => Ok(Self(key)),
            (kind, _) if kind == IDENTITY => Err(AgeKeyError::UnexpectedSecretKey),
            _ => Err(AgeKeyError::UnsupportedKeyType),
        }
    }
}

impl fmt::Display for AgeRecipient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        bech32::encode_lower_to_fmt::<Bech32, _>(f, RECIPIENT, &self.0).map_err(|_| fmt::Error)
    }
}

impl fmt::Debug for AgeRecipient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

impl AgeRecipient {
    /// Wraps the file key for this recipient.
    pub(super) fn wrap(
        &self,
        file_key: &[u8; FILE_KEY_BYTES],
        entropy: &dyn Entropy,
    ) -> Result<Stanza, AgeError> {
        let seed = Zeroizing::new(draw_bytes::<KEY_BYTES>(entropy));
        let ephemeral = PrivateKey::from_private_key(&X25519, seed.as_slice())
            .map_err(|_| AgeError::CryptoFailure)?;
        let share = public_half(&ephemeral)?;
        let key = wrap_key(&ephemeral, &self.0, &share, &self.0)?;
        Ok(Stanza::x25519(&share, &seal_file_key(&key, file_key)?))
    }
}

/// A secret key that decrypts files.
pub struct AgeIdentity {
    secret: Zeroizing<[u8; KEY_BYTES]>,
    key: PrivateKey,
    recipient: AgeRecipient,
}

impl AgeIdentity {
    /// Generates an identity.
    ///
    /// # Errors
    /// If the cryptographic library fails.
    pub fn generate(entropy: &dyn Entropy) -> Result<Self, AgeError> {
        Self::new(draw_bytes(entropy))
    }

    fn new(secret: [u8; KEY_BYTES]) -> Result<Self, AgeError> {
        let secret = Zeroizing::new(secret);
        let key = PrivateKey::from_private_key(&X25519, secret.as_slice());
        let key = key.map_err(|_| AgeError::CryptoFailure)?;
        let recipient = AgeRecipient(public_half(&key)?);
        Ok(Self {
            secret,
            key,
            recipient,
        })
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
        self.recipient
    }

    /// Encodes the secret key as text.
    #[must_use]
    pub fn to_secret_text(&self) -> Zeroizing<String> {
        let text = bech32::encode_upper::<Bech32>(IDENTITY, self.secret.as_slice());
        // Encoding 32 bytes cannot fail.
        Zeroizing::new(text.unwrap_or_default())
    }

    /// Unwraps the file key if the stanza is for this identity.
    pub(super) fn unwrap(
        &self,
        stanza: &Stanza,
    ) -> Result<Option<Zeroizing<[u8; FILE_KEY_BYTES]>>, AgeError> {
        if stanza.kind != X25519_TYPE {
            return Ok(None);
        }
        let share = stanza.ephemeral_share()?;
        // A low-order share does not produce a shared secret.
        let Ok(key) = wrap_key(&self.key, &share, &share, &self.recipient.0) else {
            return Err(AgeError::InvalidHeader("a key share cannot be used"));
        };
        open_file_key(&key, &stanza.body)
    }
}

impl FromStr for AgeIdentity {
    type Err = AgeKeyError;
    fn from_str(text: &str) -> Result<Self, AgeKeyError> {
        match decode(text)? {
            (kind, key) if kind == IDENTITY => Self::new(key).map_err(|_| AgeKeyError::Malformed),
            (kind, _) if kind == RECIPIENT => Err(AgeKeyError::UnexpectedPublicKey),
            _ => Err(AgeKeyError::UnsupportedKeyType),
        }
    }
}

impl fmt::Debug for AgeIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Identity({})", self.recipient)
    }
}

fn public_half(key: &PrivateKey) -> Result<[u8; KEY_BYTES], AgeError> {
    let public = key
        .compute_public_key()
        .map_err(|_| AgeError::CryptoFailure)?;
    public
        .as_ref()
        .try_into()
        .map_err(|_| AgeError::CryptoFailure)
}

fn wrap_key(
    own: &PrivateKey,
    peer: &[u8; KEY_BYTES],
    share: &[u8; KEY_BYTES],
    recipient: &[u8; KEY_BYTES],
) -> Result<Zeroizing<[u8; KEY_BYTES]>, AgeError> {
    let salt = [share.as_slice(), recipient].concat();
    let peer = UnparsedPublicKey::new(&X25519, peer);
    agree(own, peer, AgeError::CryptoFailure, |secret| {
        derive(secret, &salt, WRAP_INFO)
    })
}
