//! Deterministic tar archives (POSIX ustar).
//!
//! The encoding is canonical: the same files always produce the same bytes, and the reader rejects any other encoding.
//! As a result, no byte can be modified without detection. The archive can be unpacked with any `tar` implementation.

use std::collections::BTreeMap;

use thiserror::Error;

pub type FilesByName = BTreeMap<String, Vec<u8>>;

const BLOCK: usize = 512;
/// Position of the file size in a header.
const HEADER_SIZE_FIELD: std::ops::Range<usize> = 124..136;
const NAME_MAX: usize = 100;

/// An error reading an archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum ArchiveError {
    /// The archive is truncated, or contains something other than files.
    #[error("the archive is incomplete")]
    Damaged,
    /// The archive is not the canonical encoding of its files.
    #[error("the archive was modified outside its files")]
    MetadataModified,
}

/// Encodes files as an archive. Names must be short and trusted.
pub fn write_archive(files: &FilesByName) -> Vec<u8> {
    let mut out = Vec::new();
    for (name, content) in files {
        out.extend_from_slice(&header(name, content.len()));
        out.extend_from_slice(content);
        out.resize(out.len().next_multiple_of(BLOCK), 0);
    }
    out.resize(out.len().saturating_add(2 * BLOCK), 0);
    out
}

fn header(name: &str, length: usize) -> Vec<u8> {
    let size = format!("{length:011o}\0");
    let fields = |checksum: &str| {
        let fields = [
            (name, NAME_MAX),
            ("0000644\0", 8),
            ("0000000\0", 8),
            ("0000000\0", 8),
            (size.as_str(), 12),
            ("00000000000\0", 12),
            (checksum, 8),
            ("0", 1),
            ("", 100),
            ("ustar\x0000", 8),
        ];
        let mut header = Vec::with_capacity(BLOCK);
        for (value, width) in fields {
            let end = header.len().saturating_add(width);
            header.extend(value.bytes().take(width));
            header.resize(end, 0);
        }
        header.resize(BLOCK, 0);
        header
    };
    // The checksum treats its own field as spaces.
    let sum: u32 = fields("        ").iter().map(|byte| u32::from(*byte)).sum();
    fields(&format!("{sum:06o}\0 "))
}

/// Reads an archive produced by [`write_archive`].
pub fn read_archive(bytes: &[u8]) -> Result<FilesByName, ArchiveError> {
    let mut files = FilesByName::new();
    let mut rest = bytes;
    loop {
        let (header, after) = rest.split_at_checked(BLOCK).ok_or(ArchiveError::Damaged)?;
        if header.iter().all(|byte| *byte == 0) {
            break;
        }
        let text = |field: std::ops::Range<usize>| {
            let field = header.get(field)?;
            let end = field.iter().position(|byte| *byte == 0);
            std::str::from_utf8(field.get(..end.unwrap_or(field.len()))?).ok()
        };
        let name = text(0..NAME_MAX).ok_or(ArchiveError::Damaged)?;
        let size = text(HEADER_SIZE_FIELD).and_then(|digits| usize::from_str_radix(digits, 8).ok());
        let size = size.ok_or(ArchiveError::Damaged)?;
        let (content, _) = after.split_at_checked(size).ok_or(ArchiveError::Damaged)?;
        files.insert(name.to_owned(), content.to_vec());
        let whole = size.next_multiple_of(BLOCK);
        rest = after.get(whole..).ok_or(ArchiveError::Damaged)?;
    }
    if write_archive(&files) == bytes {
        Ok(files)
    } else {
        Err(ArchiveError::MetadataModified)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "tests")]

    use super::*;

    fn files() -> FilesByName {
        let file = |name: &str, content: &[u8]| (name.to_owned(), content.to_vec());
        FilesByName::from([
            file("manifest.json", b"{}"),
            file("tile/0/000.p/7", &[7; 512]),
            file("empty", b""),
        ])
    }

    #[test]
    fn files_come_back_as_they_were() {
        assert_eq!(read_archive(&write_archive(&files())), Ok(files()));
        assert_eq!(
            read_archive(&write_archive(&FilesByName::new())),
            Ok(FilesByName::new())
        );
    }

    #[test]
    fn no_byte_beside_the_files_can_be_changed_or_cut() {
        let whole = write_archive(&files());
        for place in 0..whole.len() {
            let mut changed = whole.clone();
            changed[place] ^= 1;
            if let Ok(read) = read_archive(&changed) {
                assert_ne!(read, files(), "byte {place}");
            }
        }
        for length in [0, 1, BLOCK, whole.len() - BLOCK, whole.len() - 1] {
            assert!(read_archive(&whole[..length]).is_err(), "{length}");
        }
    }

    #[test]
    fn other_programs_read_it() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a.tar");
        std::fs::write(&path, write_archive(&files())).unwrap();
        let mut tar = std::process::Command::new("tar");
        let done = tar.arg("-xf").arg(&path).arg("-C").arg(folder.path());
        assert!(done.status().unwrap().success());
        for (name, content) in files() {
            assert_eq!(std::fs::read(folder.path().join(name)).unwrap(), content);
        }
    }
}
