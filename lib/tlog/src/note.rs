//! Signed notes (C2SP signed-note): a text followed by signature lines.
//!
//! A [`SignedNote`] is always well formed: its text ends in a newline and it has at least one signature line.
//! [`SignedNote::verify`] returns the text only after checking the signature, and a new signature is verified before it
//! is attached.

use std::fmt;

use aws_lc_rs::signature::Ed25519KeyPair;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use thiserror::Error;

use crate::key::{NamedKey, is_key_name};

/// Maximum length of a note. Mintmark's notes are only a few hundred bytes long, and the limit prevents a malicious
/// peer from forcing a scan of megabytes of input.
pub const NOTE_LENGTH_MAX: usize = 64 * 1024;

/// Maximum number of signature lines, which leaves ample room for a log's witnesses.
pub const SIGNATURES_MAX: usize = 64;

/// The prefix of a signature line: an em dash and a space.
const SIGNATURE_PREFIX: &str = "\u{2014} ";

/// A note with its signature lines, well formed but not verified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignedNote {
    text: String,
    signatures: Vec<NoteSignature>,
}

/// One signature line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NoteSignature {
    /// The claimed key name.
    pub name: String,
    /// The claimed key ID.
    pub key_id: u32,
    /// The signature itself.
    pub signature: Vec<u8>,
}

/// An error parsing a note or a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum NoteError {
    /// Longer than [`NOTE_LENGTH_MAX`].
    #[error("the note is too long")]
    TooLong,
    /// The text is empty, does not end in a newline, or is not separated from the signatures by a blank line.
    #[error("the note has no text before its signatures")]
    MalformedText,
    /// Control characters other than newline.
    #[error("the note contains a control character")]
    ControlCharacter,
    /// A signature line is malformed, or the number of lines is zero or exceeds [`SIGNATURES_MAX`].
    #[error("a signature line is malformed")]
    MalformedSignatureLine,
    /// The key name is empty, or contains whitespace or a plus sign.
    #[error("the key name is empty or contains white space or a plus sign")]
    InvalidKeyName,
    /// An encoded verifier key is malformed or has the wrong key ID.
    #[error("the verifier key is malformed")]
    MalformedVerifierKey,
    /// The key has the wrong signature type for this use.
    #[error("the verifier key has another algorithm than is needed here")]
    WrongAlgorithm,
}

/// An error verifying a note.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum NoteVerifyError {
    /// No signature line names this key.
    #[error("the note is not signed by this key")]
    NotSigned,
    /// A signature line for this key does not verify.
    #[error("the signature on the note is wrong")]
    WrongSignature,
}

/// An error signing a note.
#[derive(Debug, Error)]
pub enum SignError {
    /// The text is not valid in a note.
    #[error("the text cannot be signed as a note")]
    InvalidText(#[source] NoteError),
    /// The signer's output does not verify against the corresponding public key.
    #[error("the signer made a signature that does not verify")]
    Unverifiable,
    /// The seed is invalid.
    #[error("the seed makes no key")]
    InvalidSeed,
}

/// A named Ed25519 public key that verifies notes.
pub type NoteVerifier = NamedKey<false>;

impl NoteVerifier {
    /// Builds a note from a text and a signature over its bytes.
    ///
    /// # Errors
    /// If the text is invalid or the signature does not verify.
    pub fn attach_signature(
        &self,
        text: &str,
        signature: Vec<u8>,
    ) -> Result<SignedNote, SignError> {
        check_text(text).map_err(SignError::InvalidText)?;
        if !self.has_signed(text.as_bytes(), &signature) {
            return Err(SignError::Unverifiable);
        }
        let line = NoteSignature {
            name: self.name().to_owned(),
            key_id: self.key_id(),
            signature,
        };
        Ok(SignedNote {
            text: text.to_owned(),
            signatures: vec![line],
        })
    }
}

/// A named, in-memory Ed25519 key pair for signing notes.
pub struct NoteSigner {
    verifier: NoteVerifier,
    key: Ed25519KeyPair,
}

impl fmt::Debug for NoteSigner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NoteSigner")
            .field("verifier", &self.verifier)
            .finish_non_exhaustive()
    }
}

impl NoteSigner {
    /// Creates a signer from a 32-byte Ed25519 seed (RFC 8032 section 5.1.5).
    ///
    /// # Errors
    /// If the name or the seed is invalid.
    pub fn from_seed(name: &str, seed: &[u8; 32]) -> Result<Self, SignError> {
        use aws_lc_rs::signature::KeyPair as _;
        let key = Ed25519KeyPair::from_seed_unchecked(seed).map_err(|_| SignError::InvalidSeed)?;
        let public_key = key
            .public_key()
            .as_ref()
            .try_into()
            .map_err(|_| SignError::InvalidSeed)?;
        let verifier = NoteVerifier::new(name, public_key).map_err(SignError::InvalidText)?;
        Ok(Self { verifier, key })
    }

    /// Returns the public key.
    #[must_use]
    pub fn verifier(&self) -> &NoteVerifier {
        &self.verifier
    }

    /// Signs a text.
    ///
    /// # Errors
    /// If the text is not valid in a note.
    pub fn sign(&self, text: &str) -> Result<SignedNote, SignError> {
        let signature = self.key.sign(text.as_bytes());
        self.verifier
            .attach_signature(text, signature.as_ref().to_vec())
    }
}

impl SignedNote {
    /// Parses a note without verifying it.
    ///
    /// # Errors
    /// If the note is malformed.
    pub fn parse(note: &str) -> Result<Self, NoteError> {
        if note.len() > NOTE_LENGTH_MAX {
            return Err(NoteError::TooLong);
        }
        // Split at the last blank line, because the text itself may contain blank lines.
        let split = note.rfind("\n\n").ok_or(NoteError::MalformedText)?;
        let (text, rest) = note
            .split_at_checked(split.saturating_add(1))
            .ok_or(NoteError::MalformedText)?;
        check_text(text)?;
        let lines = rest
            .strip_prefix('\n')
            .ok_or(NoteError::MalformedSignatureLine)?;
        Ok(Self {
            text: text.to_owned(),
            signatures: parse_signature_lines(lines)?,
        })
    }

    pub(crate) fn unverified_text(&self) -> &str {
        &self.text
    }

    /// Verifies the signature by `verifier` and returns the text. Signatures by other keys are ignored.
    ///
    /// # Errors
    /// If there is no signature by this key, or any line for this key is invalid.
    pub fn verify(&self, verifier: &NoteVerifier) -> Result<&str, NoteVerifyError> {
        let mut signed = false;
        let named = |line: &&NoteSignature| verifier.matches_name_and_key_id(line);
        for line in self.signatures.iter().filter(named) {
            if !verifier.has_signed(self.text.as_bytes(), &line.signature) {
                return Err(NoteVerifyError::WrongSignature);
            }
            signed = true;
        }
        if signed {
            Ok(&self.text)
        } else {
            Err(NoteVerifyError::NotSigned)
        }
    }

    /// Adds the signature lines of another note, such as a witness's, skipping duplicates. Returns false and changes
    /// nothing if the texts differ.
    #[must_use]
    pub fn merge(&mut self, other: &Self) -> bool {
        if self.text != other.text {
            return false;
        }
        for line in &other.signatures {
            if !self.signatures.contains(line) && self.signatures.len() < SIGNATURES_MAX {
                self.signatures.push(line.clone());
            }
        }
        true
    }

    /// Replaces the lines that match `is_replaced` with a verified line. If the note is full, the last of the remaining
    /// lines is dropped to make room.
    pub(crate) fn replace_signatures(
        &mut self,
        is_replaced: impl Fn(&NoteSignature) -> bool,
        line: NoteSignature,
    ) {
        self.signatures.retain(|other| !is_replaced(other));
        self.signatures.truncate(SIGNATURES_MAX.saturating_sub(1));
        self.signatures.push(line);
    }

    /// Returns a copy with only the signature lines that match `is_kept`, or `None` if none do.
    #[must_use]
    pub fn filter_signatures(&self, is_kept: impl Fn(&NoteSignature) -> bool) -> Option<Self> {
        let kept = self.signatures.iter().filter(|line| is_kept(line));
        let signatures: Vec<_> = kept.cloned().collect();
        (!signatures.is_empty()).then(|| Self {
            text: self.text.clone(),
            signatures,
        })
    }

    /// The signature lines, in order.
    #[must_use]
    pub fn signatures(&self) -> &[NoteSignature] {
        &self.signatures
    }
}

impl fmt::Display for SignedNote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.text)?;
        self.signatures
            .iter()
            .try_for_each(|line| writeln!(f, "{line}"))
    }
}

impl fmt::Display for NoteSignature {
    /// Formats the line without its trailing newline.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut value = self.key_id.to_be_bytes().to_vec();
        value.extend_from_slice(&self.signature);
        let value = BASE64.encode(value);
        write!(f, "{SIGNATURE_PREFIX}{} {value}", self.name)
    }
}

/// Parses 1 to [`SIGNATURES_MAX`] newline-terminated signature lines.
pub(crate) fn parse_signature_lines(text: &str) -> Result<Vec<NoteSignature>, NoteError> {
    let lines = text
        .strip_suffix('\n')
        .ok_or(NoteError::MalformedSignatureLine)?;
    let mut signatures = Vec::new();
    for line in lines.split('\n') {
        if signatures.len() == SIGNATURES_MAX {
            return Err(NoteError::MalformedSignatureLine);
        }
        signatures.push(parse_signature_line(line)?);
    }
    Ok(signatures)
}

fn parse_signature_line(line: &str) -> Result<NoteSignature, NoteError> {
    let rest = line
        .strip_prefix(SIGNATURE_PREFIX)
        .ok_or(NoteError::MalformedSignatureLine)?;
    let (name, value) = rest
        .split_once(' ')
        .ok_or(NoteError::MalformedSignatureLine)?;
    let value = BASE64
        .decode(value)
        .map_err(|_| NoteError::MalformedSignatureLine)?;
    let (key_id, signature) = value
        .split_first_chunk::<4>()
        .ok_or(NoteError::MalformedSignatureLine)?;
    if !is_key_name(name) || signature.is_empty() {
        return Err(NoteError::MalformedSignatureLine);
    }
    Ok(NoteSignature {
        name: name.to_owned(),
        key_id: u32::from_be_bytes(*key_id),
        signature: signature.to_vec(),
    })
}

fn check_text(text: &str) -> Result<(), NoteError> {
    if text.len() > NOTE_LENGTH_MAX {
        return Err(NoteError::TooLong);
    }
    if text.len() < 2 || !text.ends_with('\n') {
        return Err(NoteError::MalformedText);
    }
    if text.contains(|c: char| c.is_ascii_control() && c != '\n') {
        return Err(NoteError::ControlCharacter);
    }
    Ok(())
}
