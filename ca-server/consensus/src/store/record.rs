//! The envelope of every stored record: version, checksum and content.
//!
//! The checksum also covers the table and the key, so a record found under the wrong key is detected as damaged.

use thiserror::Error;

/// Format of the envelope.
const VERSION: u8 = 1;
/// Version byte and CRC32C.
const HEADER_LEN: usize = 5;

/// The kind of record corruption.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum RecordDamage {
    /// Shorter than its header.
    #[error("it is truncated")]
    Truncated,
    /// Written by a newer server, or damaged.
    #[error("its version {0} is unknown")]
    UnknownVersion(u8),
    #[error("its checksum does not match")]
    ChecksumMismatch,
    /// The checksum matches, but the content is malformed.
    #[error("its content cannot be decoded")]
    UndecodableContent,
    /// The record is stored under the wrong key.
    #[error("it is stored at the wrong position")]
    Misplaced,
}

/// Wraps `content` in an envelope bound to `table` and `key`.
#[must_use]
pub fn encode(table: &str, key: &[u8], content: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(HEADER_LEN.saturating_add(content.len()));
    out.push(VERSION);
    out.extend_from_slice(&checksum(table, key, content).to_le_bytes());
    out.extend_from_slice(content);
    out
}

/// Verifies a record against `table` and `key`, and returns its content.
///
/// # Errors
/// Fails on any mismatch.
pub fn decode<'a>(table: &str, key: &[u8], record: &'a [u8]) -> Result<&'a [u8], RecordDamage> {
    let (version, rest) = record.split_first().ok_or(RecordDamage::Truncated)?;
    let (sum, content) = rest
        .split_first_chunk::<4>()
        .ok_or(RecordDamage::Truncated)?;
    if *version != VERSION {
        return Err(RecordDamage::UnknownVersion(*version));
    }
    if u32::from_le_bytes(*sum) != checksum(table, key, content) {
        return Err(RecordDamage::ChecksumMismatch);
    }
    Ok(content)
}

fn checksum(table: &str, key: &[u8], content: &[u8]) -> u32 {
    let place = crc32c::crc32c(&[VERSION]);
    let place = crc32c::crc32c_append(place, table.as_bytes());
    let place = crc32c::crc32c_append(place, &[0]);
    let place = crc32c::crc32c_append(place, key);
    crc32c::crc32c_append(place, content)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_opens_only_unchanged_and_at_its_place() {
        let record = encode("log", &[7], b"content");
        assert_eq!(decode("log", &[7], &record), Ok(&b"content"[..]));
        assert_eq!(
            decode("log", &[8], &record),
            Err(RecordDamage::ChecksumMismatch)
        );
        assert_eq!(
            decode("meta", &[7], &record),
            Err(RecordDamage::ChecksumMismatch)
        );
        for bit in 0..record.len() * 8 {
            let mut damaged = record.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(decode("log", &[7], &damaged).is_err(), "bit {bit}");
        }
        for length in 0..record.len() {
            assert!(decode("log", &[7], &record[..length]).is_err());
        }
    }
}
