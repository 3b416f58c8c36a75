//! Witness cosignatures (C2SP tlog-cosignature), using Ed25519 or the post-quantum ML-DSA-44.
//!
//! A cosignature covers a checkpoint and a timestamp. Ed25519 covers the whole text, while ML-DSA-44 excludes extension
//! lines. [`crate::witness`] decides whether a witness may cosign, and [`crate::witness_policy`] how many cosignatures
//! are required.

use std::fmt;

use aws_lc_rs::hmac;
use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair as _, ML_DSA_44_SIGNING, PqdsaKeyPair};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use thiserror::Error;

use crate::checkpoint::{Checkpoint, CheckpointError};
use crate::key::{NamedKey, SignatureKind};
use crate::note::{NoteError, NoteSignature, SignError, SignedNote, parse_signature_lines};

/// The prefix of an encoded private key.
const SECRET_PREFIX: &str = "PRIVATE+KEY+";

/// Maximum length of a witness's response. This is the same as the maximum length of a note.
pub const WITNESS_RESPONSE_LENGTH_MAX: usize = crate::note::NOTE_LENGTH_MAX;

/// The public key of a witness, with its name.
pub type WitnessKey = NamedKey<true>;

/// An error verifying a cosignature.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum CosignatureError {
    /// No signature line names this key.
    #[error("there is no cosignature by this key")]
    Missing,
    /// A signature line for this key does not verify.
    #[error("the cosignature is wrong")]
    InvalidSignature,
}

/// An error extracting a cosignature from a witness's response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum WitnessResponseError {
    /// The response is not a list of signature lines.
    #[error("the response is not a list of signature lines")]
    Malformed(#[source] NoteError),
    /// The witness's cosignature is missing or invalid.
    #[error("the response has no cosignature from the witness's key")]
    Cosignature(#[source] CosignatureError),
}

impl WitnessKey {
    /// Returns the time of the witness's latest cosignature on the note, in Unix seconds.
    ///
    /// # Errors
    /// If there is no cosignature by this key, or any line for this key is invalid.
    pub fn cosigned_at(&self, note: &SignedNote) -> Result<u64, CosignatureError> {
        let text = note.unverified_text();
        let mut last = Err(CosignatureError::Missing);
        for line in note.signatures() {
            if self.matches_name_and_key_id(line) {
                let time = self
                    .time_of(text, line)
                    .ok_or(CosignatureError::InvalidSignature)?;
                last = Ok(last.unwrap_or(0).max(time));
            }
        }
        last
    }

    /// Returns the note's text after verifying the witness's cosignature.
    ///
    /// # Errors
    /// See [`Self::cosigned_at`].
    pub fn verify_text<'a>(&self, note: &'a SignedNote) -> Result<&'a str, CosignatureError> {
        self.cosigned_at(note).map(|_| note.unverified_text())
    }

    /// Verifies the cosignature in a witness's response and adds it to the note, replacing any earlier cosignatures by
    /// the same key.
    ///
    /// # Errors
    /// If the cosignature is missing or invalid. In that case, the note is left unchanged.
    pub fn add_cosignature_from_response(
        &self,
        note: &mut SignedNote,
        response_body: &str,
    ) -> Result<u64, WitnessResponseError> {
        let lines =
            parse_signature_lines(response_body).map_err(WitnessResponseError::Malformed)?;
        let text = note.unverified_text();
        let mut newest = None;
        for line in lines
            .into_iter()
            .filter(|line| self.matches_name_and_key_id(line))
        {
            let time = self.time_of(text, &line);
            let time = time.ok_or(WitnessResponseError::Cosignature(
                CosignatureError::InvalidSignature,
            ))?;
            if newest.as_ref().is_none_or(|(last, _)| *last < time) {
                newest = Some((time, line));
            }
        }
        let (time, line) =
            newest.ok_or(WitnessResponseError::Cosignature(CosignatureError::Missing))?;
        note.replace_signatures(|other| self.matches_name_and_key_id(other), line);
        Ok(time)
    }

    /// Verifies a signature line and returns its timestamp.
    fn time_of(&self, text: &str, line: &NoteSignature) -> Option<u64> {
        let (time, signature) = line.signature.split_first_chunk::<8>()?;
        let time = u64::from_be_bytes(*time);
        let is_right =
            i64::try_from(time).is_ok() && self.has_signed(&self.message(text, time)?, signature);
        is_right.then_some(time)
    }

    /// Builds the message that the witness signs, or `None` if the witness's name or the origin is too long to encode.
    fn message(&self, text: &str, time: u64) -> Option<Vec<u8>> {
        if self.kind() != SignatureKind::MlDsa44Cosignature {
            return Some(format!("cosignature/v1\ntime {time}\n{text}").into_bytes());
        }
        let checkpoint = Checkpoint::parse(text).ok()?;
        let (name, origin) = (self.name(), &checkpoint.origin);
        let mut message = b"subtree/v1\n\0".to_vec();
        message.push(name.len().try_into().ok()?);
        message.extend_from_slice(name.as_bytes());
        message.extend_from_slice(&time.to_be_bytes());
        message.push(origin.len().try_into().ok()?);
        message.extend_from_slice(origin.as_bytes());
        // The subtree starts at leaf 0.
        message.extend_from_slice(&0_u64.to_be_bytes());
        message.extend_from_slice(&checkpoint.size.to_be_bytes());
        message.extend_from_slice(&checkpoint.root);
        Some(message)
    }
}

/// One of the key pairs of a witness.
pub struct WitnessSigner {
    key: WitnessKey,
    pair: Pair,
}

enum Pair {
    Ed25519(Ed25519KeyPair),
    MlDsa44(PqdsaKeyPair),
}

impl fmt::Debug for WitnessSigner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WitnessSigner")
            .field("key", &self.key)
            .finish_non_exhaustive()
    }
}

/// An error cosigning a note.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum WitnessSignError {
    /// The note is not a checkpoint.
    #[error("the note is not a checkpoint")]
    Checkpoint(#[from] CheckpointError),
    /// A name is longer than 255 bytes, or signing failed.
    #[error("the checkpoint cannot be cosigned with this key")]
    SigningFailed,
}

impl WitnessSigner {
    /// Creates the Ed25519 key pair from its 32-byte seed (RFC 8032 section 5.1.5).
    ///
    /// # Errors
    /// If the name or the seed is invalid.
    pub fn from_seed(name: &str, seed: &[u8; 32]) -> Result<Self, SignError> {
        let pair = Ed25519KeyPair::from_seed_unchecked(seed).map_err(|_| SignError::InvalidSeed)?;
        let public_key = pair.public_key().as_ref().to_vec();
        let key = WitnessKey::with_kind(name, SignatureKind::Ed25519Cosignature, public_key);
        let key = key.map_err(SignError::InvalidText)?;
        let pair = Pair::Ed25519(pair);
        Ok(Self { key, pair })
    }

    /// Derives the ML-DSA-44 key pair from the same seed.
    ///
    /// Sharing the seed is safe, because a quantum computer could recover the Ed25519 private scalar but not the seed
    /// from which it was derived by hashing.
    ///
    /// # Errors
    /// See [`Self::from_seed`].
    pub fn ml_dsa_from_seed(name: &str, seed: &[u8; 32]) -> Result<Self, SignError> {
        let seed = hmac::Key::new(hmac::HMAC_SHA256, seed);
        let seed = hmac::sign(&seed, b"mintmark witness ML-DSA-44");
        let pair = PqdsaKeyPair::from_seed(&ML_DSA_44_SIGNING, seed.as_ref());
        let pair = pair.map_err(|_| SignError::InvalidSeed)?;
        let public_key = pair.public_key().as_ref().to_vec();
        let key = WitnessKey::with_kind(name, SignatureKind::MlDsa44Cosignature, public_key);
        let key = key.map_err(SignError::InvalidText)?;
        let pair = Pair::MlDsa44(pair);
        Ok(Self { key, pair })
    }

    /// Parses the output of [`Self::encode_secret_key`] and returns the Ed25519 and ML-DSA-44 signers.
    ///
    /// # Errors
    /// If the text is malformed or corrupt.
    pub fn parse_secret_key(text: &str) -> Result<[Self; 2], SignError> {
        let malformed = || SignError::InvalidText(NoteError::MalformedVerifierKey);
        let text = text.strip_prefix(SECRET_PREFIX).ok_or_else(malformed)?;
        let mut parts = text.splitn(3, '+');
        let (Some(name), Some(id), Some(key)) = (parts.next(), parts.next(), parts.next()) else {
            return Err(malformed());
        };
        let key = BASE64.decode(key).map_err(|_| malformed())?;
        let seed = match key.split_first() {
            Some((kind, seed)) if *kind == SignatureKind::Ed25519Cosignature as u8 => {
                seed.try_into().map_err(|_| SignError::InvalidSeed)?
            }
            _ => return Err(malformed()),
        };
        let signer = Self::from_seed(name, seed)?;
        if format!("{:08x}", signer.key.key_id()) != id {
            return Err(malformed());
        }
        Ok([signer, Self::ml_dsa_from_seed(name, seed)?])
    }

    /// Encodes the seed in the private key format of Go's `note` package.
    ///
    /// # Errors
    /// If the name or the seed is invalid.
    pub fn encode_secret_key(name: &str, seed: &[u8; 32]) -> Result<String, SignError> {
        let id = Self::from_seed(name, seed)?.key.key_id();
        let mut key = vec![SignatureKind::Ed25519Cosignature as u8];
        key.extend_from_slice(seed);
        Ok(format!(
            "{SECRET_PREFIX}{name}+{id:08x}+{}",
            BASE64.encode(key)
        ))
    }

    /// Returns the public key.
    #[must_use]
    pub fn key(&self) -> &WitnessKey {
        &self.key
    }

    /// Cosigns a checkpoint at the time `unix_seconds`. Returns the signature line and a copy of the note that includes
    /// it.
    ///
    /// # Errors
    /// If the note is not a checkpoint, or its origin is too long.
    pub fn cosign(
        &self,
        note: &SignedNote,
        unix_seconds: u64,
    ) -> Result<(NoteSignature, SignedNote), WitnessSignError> {
        let text = note.unverified_text();
        Checkpoint::parse(text)?;
        // The format cannot represent later times.
        let unix_seconds = unix_seconds.min(i64::MAX.unsigned_abs());
        let message = self
            .key
            .message(text, unix_seconds)
            .ok_or(WitnessSignError::SigningFailed)?;
        let mut signature = unix_seconds.to_be_bytes().to_vec();
        match &self.pair {
            Pair::Ed25519(pair) => signature.extend_from_slice(pair.sign(&message).as_ref()),
            Pair::MlDsa44(pair) => {
                let mut signed = vec![0; ML_DSA_44_SIGNING.signature_len()];
                let made = pair.sign(&message, &mut signed);
                made.map_err(|_| WitnessSignError::SigningFailed)?;
                signature.append(&mut signed);
            }
        }
        let line = NoteSignature {
            name: self.key.name().to_owned(),
            key_id: self.key.key_id(),
            signature,
        };
        let mut cosigned = note.clone();
        cosigned.replace_signatures(
            |other| self.key.matches_name_and_key_id(other),
            line.clone(),
        );
        Ok((line, cosigned))
    }
}
