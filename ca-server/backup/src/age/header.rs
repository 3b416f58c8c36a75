//! The age header: the file key wrapped for each recipient, followed by a MAC.

use std::io::{BufRead, Read as _};

use aws_lc_rs::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD as BASE64;
use zeroize::Zeroizing;

use super::{AgeError, AgeIdentity, FILE_KEY_BYTES, KEY_BYTES, derive};

/// The first line of the header.
const VERSION: &str = "age-encryption.org/v1";
/// Stanza type for an X25519 recipient.
pub(super) const X25519_TYPE: &str = "X25519";
/// Stanza type for a passphrase.
pub(super) const SCRYPT_TYPE: &str = "scrypt";
/// Line length of a stanza body. A shorter line ends the body.
const BODY_LINE_LENGTH: usize = 64;
/// Maximum header size. Mintmark's own headers are a few hundred bytes.
const HEAD_MAX: u64 = 64 * 1024;

/// The file key wrapped for one recipient.
pub(super) struct Stanza {
    pub(super) kind: String,
    pub(super) arguments: Vec<String>,
    pub(super) body: Vec<u8>,
}

impl Stanza {
    pub(super) fn x25519(share: &[u8; KEY_BYTES], body: &[u8]) -> Self {
        Self {
            kind: X25519_TYPE.to_owned(),
            arguments: vec![BASE64.encode(share)],
            body: body.to_vec(),
        }
    }

    pub(super) fn ephemeral_share(&self) -> Result<[u8; KEY_BYTES], AgeError> {
        let [share] = self.arguments.as_slice() else {
            return Err(AgeError::InvalidHeader("a recipient has not one key share"));
        };
        let share = BASE64.decode(share).ok();
        share
            .and_then(|share| share.try_into().ok())
            .ok_or(AgeError::InvalidHeader("a key share is malformed"))
    }

    fn write_header(&self, out: &mut String) {
        out.push_str("-> ");
        out.push_str(&self.kind);
        for argument in &self.arguments {
            out.push(' ');
            out.push_str(argument);
        }
        out.push('\n');
        let body = BASE64.encode(&self.body);
        let mut rest = body.as_str();
        while let Some((line, more)) = rest.split_at_checked(BODY_LINE_LENGTH) {
            out.push_str(line);
            out.push('\n');
            rest = more;
        }
        out.push_str(rest);
        out.push('\n');
    }
}

pub(super) fn cipher(key: &[u8; KEY_BYTES]) -> Result<LessSafeKey, AgeError> {
    let key = UnboundKey::new(&CHACHA20_POLY1305, key).map_err(|_| AgeError::CryptoFailure)?;
    Ok(LessSafeKey::new(key))
}

/// Returns the all-zero nonce, which is safe because each wrapping key is used once.
fn only_nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; NONCE_LEN])
}

pub(super) fn seal_file_key(
    key: &[u8; KEY_BYTES],
    file_key: &[u8; FILE_KEY_BYTES],
) -> Result<Vec<u8>, AgeError> {
    let mut sealed = file_key.to_vec();
    cipher(key)?
        .seal_in_place_append_tag(only_nonce(), Aad::empty(), &mut sealed)
        .map_err(|_| AgeError::CryptoFailure)?;
    Ok(sealed)
}

/// Unwraps the file key, or returns `None` if it was wrapped for another recipient.
pub(super) fn open_file_key(
    key: &[u8; KEY_BYTES],
    sealed: &[u8],
) -> Result<Option<Zeroizing<[u8; FILE_KEY_BYTES]>>, AgeError> {
    // Otherwise a file could be crafted to decrypt to different contents under different keys.
    if sealed.len() != FILE_KEY_BYTES + CHACHA20_POLY1305.tag_len() {
        return Err(AgeError::InvalidHeader("a sealed key has a wrong length"));
    }
    let mut sealed = Zeroizing::new(sealed.to_vec());
    let opened = cipher(key)?.open_in_place(only_nonce(), Aad::empty(), &mut sealed);
    let Ok(opened) = opened else { return Ok(None) };
    let file_key = <[u8; FILE_KEY_BYTES]>::try_from(&*opened);
    Ok(file_key.ok().map(Zeroizing::new))
}

fn mac_key(file_key: &[u8; FILE_KEY_BYTES]) -> Result<hmac::Key, AgeError> {
    let key = derive(file_key, &[], b"header")?;
    Ok(hmac::Key::new(hmac::HMAC_SHA256, key.as_slice()))
}

/// Serializes the header of a new file.
pub(super) fn write(
    file_key: &[u8; FILE_KEY_BYTES],
    stanzas: &[Stanza],
) -> Result<Vec<u8>, AgeError> {
    let mut head = format!("{VERSION}\n");
    for stanza in stanzas {
        stanza.write_header(&mut head);
    }
    head.push_str("---");
    let tag = hmac::sign(&mac_key(file_key)?, head.as_bytes());
    head.push(' ');
    head.push_str(&BASE64.encode(tag));
    head.push('\n');
    Ok(head.into_bytes())
}

/// Returns true if `content` starts with the age version line.
pub(super) fn has_age_header(content: &[u8]) -> bool {
    content.starts_with(VERSION.as_bytes())
}

/// Reads a header, unwraps the file key from its stanzas, and verifies the MAC.
pub(super) fn read_file_key(
    input: &mut impl BufRead,
    find_file_key: impl FnOnce(&[Stanza]) -> Result<Zeroizing<[u8; FILE_KEY_BYTES]>, AgeError>,
) -> Result<Zeroizing<[u8; FILE_KEY_BYTES]>, AgeError> {
    let mut lines = HeaderLines {
        input,
        text: Vec::new(),
    };
    if lines.next()? != VERSION {
        return Err(AgeError::NotAgeFile);
    }
    let mut stanzas = Vec::new();
    let tag = loop {
        let line = lines.next()?;
        if let Some(tag) = line.strip_prefix("--- ") {
            break tag.to_owned();
        }
        let words = line.strip_prefix("-> ");
        let mut words = words
            .ok_or(AgeError::InvalidHeader("a line is out of place"))?
            .split(' ')
            .map(str::to_owned);
        let kind = words.next().unwrap_or_default();
        let arguments = words.collect();
        let body = lines.body()?;
        stanzas.push(Stanza {
            kind,
            arguments,
            body,
        });
    };
    let file_key = find_file_key(&stanzas)?;
    let tag = BASE64
        .decode(tag)
        .map_err(|_| AgeError::InvalidHeader("its seal is malformed"))?;
    // The MAC covers everything up to and including the dashes.
    let sealed = lines
        .text
        .len()
        .saturating_sub(BASE64.encode(&tag).len() + 2);
    let sealed = lines.text.get(..sealed).unwrap_or_default();
    hmac::verify(&mac_key(&file_key)?, sealed, &tag)
        .map_err(|_| AgeError::InvalidHeader("its seal does not fit"))?;
    Ok(file_key)
}

/// Unwraps the file key with the first matching identity.
pub(super) fn unwrap_file_key(
    stanzas: &[Stanza],
    identities: &[AgeIdentity],
) -> Result<Zeroizing<[u8; FILE_KEY_BYTES]>, AgeError> {
    for stanza in stanzas {
        if stanza.kind == SCRYPT_TYPE {
            return Err(AgeError::NeedsPassphrase);
        }
        for identity in identities {
            if let Some(key) = identity.unwrap(stanza)? {
                return Ok(key);
            }
        }
    }
    Err(AgeError::NoMatchingKey)
}

/// Reads header lines, and keeps the raw bytes for the MAC.
struct HeaderLines<'a, R> {
    input: &'a mut R,
    text: Vec<u8>,
}

impl<R: BufRead> HeaderLines<'_, R> {
    fn next(&mut self) -> Result<String, AgeError> {
        let start = self.text.len();
        let left = HEAD_MAX.saturating_sub(start as u64);
        (&mut *self.input)
            .take(left)
            .read_until(b'\n', &mut self.text)?;
        let line = self.text.get(start..).unwrap_or_default();
        let Some(line) = line.strip_suffix(b"\n") else {
            return Err(match start {
                0 => AgeError::NotAgeFile,
                _ => AgeError::InvalidHeader("it has no end"),
            });
        };
        let line = std::str::from_utf8(line).map_err(|_| AgeError::NotAgeFile)?;
        Ok(line.to_owned())
    }

    fn body(&mut self) -> Result<Vec<u8>, AgeError> {
        let mut text = String::new();
        loop {
            let line = self.next()?;
            if line.len() > BODY_LINE_LENGTH {
                return Err(AgeError::InvalidHeader("a line is too long"));
            }
            text.push_str(&line);
            if line.len() < BODY_LINE_LENGTH {
                break;
            }
        }
        let body = BASE64.decode(text);
        body.map_err(|_| AgeError::InvalidHeader("a sealed key is malformed"))
    }
}
