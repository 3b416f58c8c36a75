//! Passphrase-encrypted files, compatible with `age -p`.
//!
//! A file's work factor is checked before any key derivation.

use std::io::Read as _;
use std::iter;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use mintmark_identity::{pem, text};
use zeroize::Zeroizing;

use super::error::{AgeError, SCRYPT_WORK_FACTOR_MAX};
use super::stream::{BoundedFile, VERSION_LINE};

/// The scrypt work factor (log2) used by the `age` tool, which takes 256 MiB of memory and about a second. The crate's
/// default depends on the machine's speed and can exceed the limit for decryption.
const SCRYPT_WORK_FACTOR: u8 = 18;
const LABEL: &str = "AGE ENCRYPTED FILE";
const BEGIN: &str = "-----BEGIN AGE ENCRYPTED FILE-----";
const END: &str = "-----END AGE ENCRYPTED FILE-----";

/// Returns true if `content` is an age file, binary or armored.
#[must_use]
pub fn is_encrypted(content: &[u8]) -> bool {
    content.starts_with(VERSION_LINE)
        || text::decode_text(content).is_ok_and(|text| is_armored(&text))
}

fn is_armored(text: &str) -> bool {
    text.trim_start().starts_with(BEGIN)
}

/// Encrypts a short message with a passphrase, and returns it ASCII-armored.
///
/// # Errors
/// If the cryptographic library fails.
pub fn encrypt(content: &[u8], passphrase: &str) -> Result<String, AgeError> {
    encrypt_with(content, passphrase, SCRYPT_WORK_FACTOR)
}

fn encrypt_with(content: &[u8], passphrase: &str, work: u8) -> Result<String, AgeError> {
    let mut recipient = age::scrypt::Recipient::new(passphrase.into());
    recipient.set_work_factor(work);
    let file = age::encrypt(&recipient, content).map_err(|_| AgeError::CryptoFailure)?;
    Ok(pem::encode(LABEL, &file))
}

/// Decrypts a binary or armored file.
///
/// # Errors
/// If the file is corrupt or encrypted to a key, or the passphrase is wrong.
pub fn decrypt(content: &[u8], passphrase: &str) -> Result<Zeroizing<Vec<u8>>, AgeError> {
    let binary = match text::decode_text(content) {
        Ok(text) if is_armored(&text) => Some(dearmor(&text)?),
        _ => None,
    };
    let file = BoundedFile::open(binary.as_deref().unwrap_or(content))?;
    let work = file.work_factor().ok_or(AgeError::NeedsKey)?;
    if work > u32::from(SCRYPT_WORK_FACTOR_MAX) {
        return Err(AgeError::WorkFactorTooHigh(work));
    }
    let mut identity = age::scrypt::Identity::new(passphrase.into());
    // The default limit depends on the machine's speed.
    identity.set_max_work_factor(SCRYPT_WORK_FACTOR_MAX);
    let mut plain = Zeroizing::new(Vec::new());
    file.decrypt(iter::once(&identity as _))?
        .read_to_end(&mut plain)?;
    Ok(plain)
}

/// Removes the ASCII armor. Unlike the `age` crate's reader, this accepts text that has been indented or rewrapped by
/// an editor.
fn dearmor(text: &str) -> Result<Vec<u8>, AgeError> {
    let text = text.trim();
    let body = text
        .strip_prefix(BEGIN)
        .and_then(|text| text.strip_suffix(END))
        .ok_or(AgeError::InvalidHeader(
            "the end marker of its ASCII armor is missing",
        ))?;
    let body: String = body.lines().map(str::trim).collect();
    STANDARD
        .decode(body)
        .map_err(|_| AgeError::InvalidHeader("its ASCII armor is malformed"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use mintmark_identity::entropy::SeededEntropy;

    use super::super::keys::{AgeIdentity, encryptor};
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
    const LIGHT: u8 = 4;

    fn file(work: u8) -> String {
        encrypt_with(b"AGE-SECRET-KEY-1", "open sesame", work).unwrap()
    }

    #[test]
    fn a_passphrase_opens_what_it_closed_however_the_file_was_saved() {
        let text = file(LIGHT);
        let binary = dearmor(&text).unwrap();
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
        let file = dearmor(&file(LIGHT)).unwrap();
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
        let encryptor = encryptor(&[identity.recipient()]).unwrap();
        let file = encryptor.wrap_output(Vec::new()).unwrap().finish().unwrap();
        assert!(matches!(
            decrypt(&file, "open sesame"),
            Err(AgeError::NeedsKey)
        ));
    }
}
