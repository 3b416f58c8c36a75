//! Named public keys for signed notes (C2SP signed-note).
//!
//! A key has one signature type, which is part of its key ID and its encoding. Witness keys and log keys are distinct
//! Rust types, so they cannot be confused. The signed messages are defined in [`crate::note`] and
//! [`crate::cosignature`].

use std::fmt;

use aws_lc_rs::signature::{ED25519, ML_DSA_44, UnparsedPublicKey};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use sha2::{Digest, Sha256};

use crate::note::{NoteError, NoteSignature};

/// Length of an Ed25519 public key.
pub const PUBLIC_KEY_LENGTH: usize = 32;

/// Signature types, with their identifier bytes from C2SP signed-note.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SignatureKind {
    /// Ed25519 over the text of a note.
    Ed25519 = 0x01,
    /// A witness's Ed25519 signature over a checkpoint and a timestamp.
    Ed25519Cosignature = 0x04,
    /// A witness's ML-DSA-44 signature over a checkpoint and a timestamp.
    MlDsa44Cosignature = 0x06,
}

impl SignatureKind {
    const ALL: [Self; 3] = [
        Self::Ed25519,
        Self::Ed25519Cosignature,
        Self::MlDsa44Cosignature,
    ];

    const fn key_length(self) -> usize {
        match self {
            Self::Ed25519 | Self::Ed25519Cosignature => PUBLIC_KEY_LENGTH,
            Self::MlDsa44Cosignature => 1_312,
        }
    }
}

/// A named public key of a witness or a log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamedKey<const IS_WITNESS: bool> {
    name: String,
    kind: SignatureKind,
    public_key: Vec<u8>,
}

impl<const IS_WITNESS: bool> NamedKey<IS_WITNESS> {
    /// Creates a named Ed25519 key.
    ///
    /// # Errors
    /// If the name is empty or contains whitespace or a plus sign.
    pub fn new(name: &str, public_key: [u8; PUBLIC_KEY_LENGTH]) -> Result<Self, NoteError> {
        let kind = match IS_WITNESS {
            true => SignatureKind::Ed25519Cosignature,
            false => SignatureKind::Ed25519,
        };
        Self::with_kind(name, kind, public_key.to_vec())
    }

    pub(crate) fn with_kind(
        name: &str,
        kind: SignatureKind,
        public_key: Vec<u8>,
    ) -> Result<Self, NoteError> {
        if !is_key_name(name) {
            return Err(NoteError::InvalidKeyName);
        }
        if IS_WITNESS == (kind == SignatureKind::Ed25519) {
            return Err(NoteError::WrongAlgorithm);
        }
        if public_key.len() != kind.key_length() {
            return Err(NoteError::MalformedVerifierKey);
        }
        Ok(Self {
            name: name.to_owned(),
            kind,
            public_key,
        })
    }

    /// Parses the form `<name>+<key id>+<key>`.
    ///
    /// # Errors
    /// If the text is malformed, the key ID does not match the name and key, or the key has the wrong signature type.
    pub fn parse(vkey: &str) -> Result<Self, NoteError> {
        let mut parts = vkey.splitn(3, '+');
        let (Some(name), Some(id), Some(key)) = (parts.next(), parts.next(), parts.next()) else {
            return Err(NoteError::MalformedVerifierKey);
        };
        let key = BASE64
            .decode(key)
            .map_err(|_| NoteError::MalformedVerifierKey)?;
        let (found, key) = key.split_first().ok_or(NoteError::MalformedVerifierKey)?;
        let mut kinds = SignatureKind::ALL.into_iter();
        let kind = kinds.find(|kind| *kind as u8 == *found);
        let key = Self::with_kind(name, kind.ok_or(NoteError::WrongAlgorithm)?, key.to_vec())?;
        if format!("{:08x}", key.key_id()) != id {
            return Err(NoteError::MalformedVerifierKey);
        }
        Ok(key)
    }

    /// Name of the key.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The kind of signature that it verifies.
    #[must_use]
    pub const fn kind(&self) -> SignatureKind {
        self.kind
    }

    /// The public key.
    #[must_use]
    pub fn public_key(&self) -> &[u8] {
        &self.public_key
    }

    /// Returns the key ID used in signature lines: the first four bytes of the SHA-256 of the name, a newline, the
    /// signature type and the key.
    #[must_use]
    pub fn key_id(&self) -> u32 {
        let mut hasher = Sha256::new();
        hasher.update(self.name.as_bytes());
        hasher.update([b'\n', self.kind as u8]);
        hasher.update(&self.public_key);
        let digest: [u8; 32] = hasher.finalize().into();
        let [a, b, c, d, ..] = digest;
        u32::from_be_bytes([a, b, c, d])
    }

    /// Returns true if a signature line claims to be from this key.
    #[must_use]
    pub fn matches_name_and_key_id(&self, line: &NoteSignature) -> bool {
        line.name == self.name && line.key_id == self.key_id()
    }

    pub(crate) fn has_signed(&self, message: &[u8], signature: &[u8]) -> bool {
        let verified = match self.kind {
            SignatureKind::MlDsa44Cosignature => {
                UnparsedPublicKey::new(&ML_DSA_44, &self.public_key).verify(message, signature)
            }
            _ => UnparsedPublicKey::new(&ED25519, &self.public_key).verify(message, signature),
        };
        verified.is_ok()
    }
}

impl<const IS_WITNESS: bool> fmt::Display for NamedKey<IS_WITNESS> {
    /// Formats the key as text that [`NamedKey::parse`] accepts.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = BASE64.encode([&[self.kind as u8][..], &self.public_key].concat());
        write!(f, "{}+{:08x}+{key}", self.name, self.key_id())
    }
}

/// Returns true if the name is valid in a signature line and an encoded key. Non-ASCII whitespace is rejected too, as
/// in the specification.
pub(crate) fn is_key_name(name: &str) -> bool {
    !name.is_empty() && !name.contains(|c: char| c.is_whitespace() || c.is_control() || c == '+')
}
