//! Streaming decryption. Plaintext is returned only after its chunk is authenticated, and truncation is detected at the
//! end of the file.

use std::io::{self, BufReader, Chain, Cursor, Read};

use age::stream::StreamReader;

use super::error::AgeError;
use super::keys::AgeIdentity;

/// The first line of the header.
pub(super) const VERSION_LINE: &[u8] = b"age-encryption.org/v1\n";
/// Maximum header size, which `age` does not limit. Mintmark's own headers take up to 1.6 kB for each recipient.
const HEADER_BYTES_MAX: u64 = 64 * 1024;
/// Maximum number of header lines. This is limited because `age` reparses the header after each line. Each recipient
/// takes two lines.
const HEADER_LINES_MAX: usize = 1_000;

type Input<R> = BufReader<Chain<Cursor<Vec<u8>>, R>>;

/// An age file whose header is known to end within the size limit.
pub(super) struct BoundedFile<R> {
    start: Vec<u8>,
    rest: R,
}

impl<R: Read> BoundedFile<R> {
    pub(super) fn open(mut input: R) -> Result<Self, AgeError> {
        let mut start = Vec::new();
        input
            .by_ref()
            .take(HEADER_BYTES_MAX)
            .read_to_end(&mut start)?;
        if !start.starts_with(VERSION_LINE) {
            return Err(AgeError::NotAgeFile);
        }
        let is_mac_line = |line: &[u8]| line.starts_with(b"--- ") && line.ends_with(b"\n");
        if !start
            .split_inclusive(|byte| *byte == b'\n')
            .take(HEADER_LINES_MAX)
            .any(is_mac_line)
        {
            return Err(AgeError::InvalidHeader(
                "it is truncated, or exceeds 64 KiB or 1,000 lines",
            ));
        }
        Ok(Self { start, rest: input })
    }

    /// Returns the scrypt work factor from the header, or `None` if the file is not passphrase-encrypted.
    pub(super) fn work_factor(&self) -> Option<u32> {
        let stanza = self.start.split(|byte| *byte == b'\n').nth(1)?;
        let arguments = str::from_utf8(stanza).ok()?.strip_prefix("-> scrypt ")?;
        // `age` rejects a malformed stanza.
        let work = arguments
            .split_once(' ')
            .and_then(|(_, work)| work.parse().ok());
        Some(work.unwrap_or(0))
    }

    pub(super) fn decrypt<'a>(
        self,
        identities: impl Iterator<Item = &'a dyn age::Identity>,
    ) -> Result<Decryptor<R>, AgeError> {
        let input = BufReader::new(Cursor::new(self.start).chain(self.rest));
        Ok(Decryptor {
            plaintext: age::Decryptor::new_buffered(input)?.decrypt(identities)?,
            position: 0,
        })
    }
}

/// A reader of the plaintext of an age file.
pub struct Decryptor<R> {
    plaintext: StreamReader<Input<R>>,
    position: u64,
}

impl<R: Read> Decryptor<R> {
    /// Reads the header and unwraps the file key with a matching identity.
    ///
    /// # Errors
    /// If the input is not a valid age file, or no identity matches.
    pub fn new(input: R, identities: &[AgeIdentity]) -> Result<Self, AgeError> {
        let file = BoundedFile::open(input)?;
        if file.work_factor().is_some() {
            return Err(AgeError::NeedsPassphrase);
        }
        file.decrypt(identities.iter().map(AgeIdentity::as_age))
    }
}

impl<R: Read> Read for Decryptor<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        use io::ErrorKind::{InvalidData, UnexpectedEof};
        let read = self
            .plaintext
            .read(out)
            .map_err(|error| match error.kind() {
                InvalidData | UnexpectedEof => {
                    io::Error::new(InvalidData, AgeError::DamagedAfterBytes(self.position))
                }
                _ => error,
            })?;
        self.position = self.position.saturating_add(read as u64);
        Ok(read)
    }
}
