//! Passphrase-encrypted files, compatible with `age -p`.
//!
//! A file's work factor is checked before any key derivation.

use std::io::Read as _;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use mintmark_identity::entropy::{Entropy, draw_bytes};
use mintmark_identity::{pem, text};
use scrypt::{Params, scrypt};
use zeroize::Zeroizing;

use super::header::{self, SCRYPT_TYPE, Stanza, open_file_key, seal_file_key};
use super::{AgeError, Decryptor, Encryptor, FILE_KEY_BYTES, KEY_BYTES};

/// The scrypt work factor (log2) that `age` uses: 256 MiB of memory and about a second.
const SCRYPT_WORK_FACTOR: u32 = 18;
/// Maximum work factor accepted for decryption: 1 GiB of memory.
pub const SCRYPT_WORK_FACTOR_MAX: u32 = 20;
const SALT_BYTES: usize = 16;
const WRAP_INFO: &[u8] = b"age-encryption.org/v1/scrypt";
const LABEL: &str = "AGE ENCRYPTED FILE";
const BEGIN: &str = "-----BEGIN AGE ENCRYPTED FILE-----";
const END: &str = "-----END AGE ENCRYPTED FILE-----";

/// Returns true if `content` is an age file, binary or armored.
#[must_use]
pub fn is_encrypted(content: &[u8]) -> bool {
    header::has_age_header(content)
        || text::decode_text(content).is_ok_and(|text| is_armored(&text))
}

fn is_armored(text: &str) -> bool {
    text.trim_start().starts_with(BEGIN)
}

/// Encrypts a short message with a passphrase, and returns it ASCII-armored.
///
/// # Errors
/// If the cryptographic library fails.
pub fn encrypt(
    content: &[u8],
    passphrase: &str,
    entropy: &dyn Entropy,
) -> Result<String, AgeError> {
    encrypt_with(content, passphrase, SCRYPT_WORK_FACTOR, entropy)
}

fn encrypt_with(
    content: &[u8],
    passphrase: &str,
    work: u32,
    entropy: &dyn Entropy,
) -> Result<String, AgeError> {
    let file_key = Zeroizing::new(draw_bytes::<FILE_KEY_BYTES>(entropy));
    let salt = draw_bytes::<SALT_BYTES>(entropy);
    let key = wrap_key(passphrase, &salt, work)?;
    let stanza = Stanza {
        kind: SCRYPT_TYPE.to_owned(),
        arguments: vec![STANDARD_NO_PAD.encode(salt), work.to_string()],
        body: seal_file_key(&key, &file_key)?,
    };
    let mut encryptor = Encryptor::with_file_key(&file_key, &[stanza], entropy)?;
    encryptor.push(content)?;
    Ok(pem::encode(LABEL, &encryptor.finish()?))
}

/// Decrypts a binary or armored file.
///
/// # Errors
/// If the file is corrupt or encrypted to a key, or the passphrase is wrong.
pub fn decrypt(content: &[u8], passphrase: &str) -> Result<Zeroizing<Vec<u8>>, AgeError> {
    let binary = match text::decode_text(content) {
        Ok(text) if is_armored(&text) => Some(bare(&text)?),
        _ => None,
    };
    let file = binary.as_deref().unwrap_or(content);
    let mut plain = Zeroizing::new(Vec::new());
    let mut decryptor = Decryptor::with_key_finder(file, |stanzas| file_key(stanzas, passphrase))?;
    decryptor.read_to_end(&mut plain)?;
    Ok(plain)
}

fn file_key(
    stanzas: &[Stanza],
    passphrase: &str,
) -> Result<Zeroizing<[u8; FILE_KEY_BYTES]>, AgeError> {
    // The scrypt stanza must be the only one, or another recipient could have forged the file without the passphrase.
    let [stanza] = stanzas else {
        return Err(AgeError::NeedsKey);
    };
    if stanza.kind != SCRYPT_TYPE {
        return Err(AgeError::NeedsKey);
    }
    let malformed = AgeError::InvalidHeader("the part for its passphrase is malformed");
    let [salt, work] = stanza.arguments.as_slice() else {
        return Err(malformed);
    };
    let salt = STANDARD_NO_PAD.decode(salt).ok();
    let salt = salt.and_then(|salt| <[u8; SALT_BYTES]>::try_from(salt).ok());
    let work = work.parse::<u32>().ok().filter(|work| *work > 0);
    let (Some(salt), Some(work)) = (salt, work) else {
        return Err(malformed);
    };
    if work > SCRYPT_WORK_FACTOR_MAX {
        return Err(AgeError::WorkFactorTooHigh(work));
    }
    let key = wrap_key(passphrase, &salt, work)?;
    open_file_key(&key, &stanza.body)?.ok_or(AgeError::WrongPassphrase)
}

fn wrap_key(
    passphrase: &str,
    salt: &[u8; SALT_BYTES],
    work: u32,
) -> Result<Zeroizing<[u8; KEY_BYTES]>, AgeError> {
    let work = u8::try_from(work).map_err(|_| AgeError::CryptoFailure)?;
    let parameters = Params::new(work, 8, 1).map_err(|_| AgeError::CryptoFailure)?;
    let salt = [WRAP_INFO, salt].concat();
    let mut key = Zeroizing::new([0; KEY_BYTES]);
    scrypt(
        passphrase.as_bytes(),
        &salt,
        &parameters,
        key.as_mut_slice(),
    )
    .map_err(|_| AgeError::CryptoFailure)?;
    Ok(key)
}

fn bare(text: &str) -> Result<Vec<u8>, AgeError> {
    let text = text.trim();
    let body = text
        .strip_prefix(BEGIN)
        .and_then(|text| text.strip_suffix(END))
        .ok_or(AgeError::InvalidHeader(
            "the last line of its text is missing",
        ))?;
    let body: String = body.lines().map(str::trim).collect();
    STANDARD
        .decode(body)
        .map_err(|_| AgeError::InvalidHeader("its text is damaged"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use mintmark_identity::entropy::SeededEntropy;

    use super::super::AgeIdentity;
    use super::*;

    /// Output of `age-keygen | age -p -a`.
    const OF_AGE: &str = "\
-----BEGIN AGE ENCRYPTED FILE-----
YWdlLWVuY3J5cHRpb24ub3JnL3YxCi0+IHNjcnlwdCA4WVdtRWx4c2V2bkJtMkYv
MjRkbm13IDE4CklkRnladDhOcTlzdU1BUkxWZHEzcnNzRmp6bmxTQjRQSHhOcUVW
dnNGNlUKLS0tIFlKUkdCYVpkM2d3dnNBYjAvMFNmczZ0d1k2NmJNYXE2TytKYTVu
ZlFQT3MKDskMuQTv0oyyNg/7R+HeJGvgLc6DQB6LfoE9x/qGgDOad/SCYoA2wTdQ
ehmDgN9r62ckqoESm61KErWeuwce5J1wplrCo/SfPPgyEyJ7oH5ZgEc4QZ25xeHH
IhayEH8MELdFOgU55EMzQZ6fBsKy7ikAQ0Y3wBPY4eevnakRk3/enP2iNG9RzvVo
/VE5+CnFm0ovWmWYiae+Uwwh/cozeYxi8oPhTvRhfYZypcX6RbxjopyJlJbVZuXA
tXf81sdKvLQiWIswCsAlpjN94W7DtvZdi6J5U1z5
-----END AGE ENCRYPTED FILE-----";
    const ITS_RECIPIENT: &str = "age1xn0x9wshgn94jlzzjylcahjsu7t4geqtnzs7nz4j937mcgqvhd9sq8fqmm";

    /// A low work factor that keeps the tests fast.
    const LIGHT: u32 = 4;

    fn file(work: u32) -> String {
        encrypt_with(
            b"AGE-SECRET-KEY-1",
            "open sesame",
            work,
            &SeededEntropy::new(1),
        )
        .unwrap()
    }

    #[test]
    fn a_passphrase_opens_what_it_closed_however_the_file_was_saved() {
        let text = file(LIGHT);
        let binary = bare(&text).unwrap();
        let saved = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        for file in [text.as_bytes(), &binary, saved.as_bytes()] {
            assert!(is_encrypted(file));
            assert_eq!(
                **decrypt(file, "open sesame").unwrap(),
                b"AGE-SECRET-KEY-1"[..]
            );
            let other = decrypt(file, "open barley");
            assert!(matches!(other, Err(AgeError::WrongPassphrase)));
        }
        assert!(!is_encrypted(b"AGE-SECRET-KEY-1"));
    }

    #[test]
    fn a_key_that_age_protected_is_read() {
        let text = decrypt(OF_AGE.as_bytes(), "open sesame").unwrap();
        let keys = AgeIdentity::parse_file(std::str::from_utf8(&text).unwrap()).unwrap();
        let recipients: Vec<_> = keys.iter().map(|key| key.recipient().to_string()).collect();
        assert_eq!(recipients, [ITS_RECIPIENT]);
    }

    #[test]
    fn a_file_that_demands_too_much_work_is_refused_at_once() {
        let file = bare(&file(LIGHT)).unwrap();
        let end = file.windows(3).position(|bytes| bytes == b" 4\n").unwrap();
        let (head, rest) = (file.get(..end).unwrap(), file.get(end + 2..).unwrap());
        for work in ["21", "63", "4000000000"] {
            let greedy = [head, b" ", work.as_bytes(), rest].concat();
            let found = decrypt(&greedy, "open sesame");
            assert!(
                matches!(found, Err(AgeError::WorkFactorTooHigh(_))),
                "{found:?}"
            );
        }
    }

    #[test]
    fn a_file_for_a_key_is_no_file_for_a_passphrase() {
        let identity = AgeIdentity::generate(&SeededEntropy::new(1)).unwrap();
        let encryptor = Encryptor::new(&[identity.recipient()], &SeededEntropy::new(2)).unwrap();
        let file = encryptor.finish().unwrap();
        assert!(matches!(
            decrypt(&file, "open sesame"),
            Err(AgeError::NeedsKey)
        ));
    }
}
