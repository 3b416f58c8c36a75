//! The age payload: 64 KiB chunks, each encrypted with a nonce that holds its index and a last-chunk flag.

use std::io::{self, BufRead, BufReader, Read};

use aws_lc_rs::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce};
use mintmark_identity::entropy::{Entropy, draw_bytes};
use zeroize::Zeroizing;

use super::header::Stanza;
use super::{AgeError, AgeIdentity, AgeRecipient, FILE_KEY_BYTES, derive, header};

/// Plaintext size of a chunk.
const PIECE_BYTES: usize = 64 * 1024;
/// Length of the salt from which the payload key is derived.
const SALT_BYTES: usize = 16;

/// The payload key and the chunk counter.
struct ChunkCipher {
    key: LessSafeKey,
    next: u64,
}

impl ChunkCipher {
    fn new(file_key: &[u8; FILE_KEY_BYTES], salt: &[u8; SALT_BYTES]) -> Result<Self, AgeError> {
        let key = derive(file_key, salt, b"payload")?;
        let key = header::cipher(&key)?;
        Ok(Self { key, next: 0 })
    }

    fn nonce(&mut self, is_last: bool) -> Nonce {
        let mut nonce = [0; NONCE_LEN];
        let [_, _, _, number @ .., last] = &mut nonce;
        number.copy_from_slice(&self.next.to_be_bytes());
        *last = is_last.into();
        self.next = self.next.saturating_add(1);
        Nonce::assume_unique_for_key(nonce)
    }
}

/// A streaming encryptor.
pub struct Encryptor {
    pieces: ChunkCipher,
    /// Ciphertext that the caller has not taken yet.
    out: Vec<u8>,
    /// Buffered plaintext. A chunk is only known not to be the last once more input arrives.
    waiting: Vec<u8>,
}

impl Encryptor {
    /// Starts a file for these recipients.
    ///
    /// # Errors
    /// If the cryptographic library fails.
    pub fn new(recipients: &[AgeRecipient], entropy: &dyn Entropy) -> Result<Self, AgeError> {
        let file_key = Zeroizing::new(draw_bytes::<FILE_KEY_BYTES>(entropy));
        let stanzas = recipients.iter().map(|one| one.wrap(&file_key, entropy));
        let stanzas: Vec<Stanza> = stanzas.collect::<Result<_, _>>()?;
        Self::with_file_key(&file_key, &stanzas, entropy)
    }

    /// Starts a file with the given file key and stanzas.
    pub(super) fn with_file_key(
        file_key: &[u8; FILE_KEY_BYTES],
        stanzas: &[Stanza],
        entropy: &dyn Entropy,
    ) -> Result<Self, AgeError> {
        let mut out = header::write(file_key, stanzas)?;
        let salt = draw_bytes::<SALT_BYTES>(entropy);
        out.extend_from_slice(&salt);
        Ok(Self {
            pieces: ChunkCipher::new(file_key, &salt)?,
            out,
            waiting: Vec::new(),
        })
    }

    /// Appends plaintext.
    ///
    /// # Errors
    /// If the cryptographic library fails.
    pub fn push(&mut self, mut content: &[u8]) -> Result<(), AgeError> {
        while !content.is_empty() {
            if self.waiting.len() == PIECE_BYTES {
                self.seal(false)?;
            }
            let room = PIECE_BYTES
                .saturating_sub(self.waiting.len())
                .min(content.len());
            let (now, later) = content.split_at(room);
            self.waiting.extend_from_slice(now);
            content = later;
        }
        Ok(())
    }

    /// Takes the ciphertext produced so far.
    pub fn take_output(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.out)
    }

    /// Encrypts the last chunk and returns the remaining ciphertext.
    ///
    /// # Errors
    /// If the cryptographic library fails.
    pub fn finish(mut self) -> Result<Vec<u8>, AgeError> {
        self.seal(true)?;
        Ok(self.out)
    }

    fn seal(&mut self, is_last: bool) -> Result<(), AgeError> {
        let nonce = self.pieces.nonce(is_last);
        let sealed =
            self.pieces
                .key
                .seal_in_place_append_tag(nonce, Aad::empty(), &mut self.waiting);
        sealed.map_err(|_| AgeError::CryptoFailure)?;
        self.out.append(&mut self.waiting);
        Ok(())
    }
}

/// A streaming decryptor.
pub struct Decryptor<R> {
    input: BufReader<R>,
    pieces: ChunkCipher,
    piece: io::Cursor<Vec<u8>>,
    given: u64,
    is_over: bool,
}

impl<R: Read> Decryptor<R> {
    /// Reads the header and unwraps the file key with a matching identity.
    ///
    /// # Errors
    /// If the input is not a valid age file, or no identity matches.
    pub fn new(input: R, identities: &[AgeIdentity]) -> Result<Self, AgeError> {
        Self::with_key_finder(input, |stanzas| {
            header::unwrap_file_key(stanzas, identities)
        })
    }

    /// Like `new`, but obtains the file key from `find_file_key`.
    pub(super) fn with_key_finder(
        input: R,
        find_file_key: impl FnOnce(&[Stanza]) -> Result<Zeroizing<[u8; FILE_KEY_BYTES]>, AgeError>,
    ) -> Result<Self, AgeError> {
        let mut input = BufReader::with_capacity(PIECE_BYTES, input);
        let file_key = header::read_file_key(&mut input, find_file_key)?;
        let mut salt = [0; SALT_BYTES];
        let read = input.read_exact(&mut salt);
        read.map_err(|_| AgeError::DamagedAfterBytes(0))?;
        Ok(Self {
            input,
            pieces: ChunkCipher::new(&file_key, &salt)?,
            piece: io::Cursor::default(),
            given: 0,
            is_over: false,
        })
    }

    fn next_piece(&mut self) -> Result<(), AgeError> {
        let mut piece = Vec::with_capacity(PIECE_BYTES + CHACHA20_POLY1305.tag_len());
        let length = (PIECE_BYTES + CHACHA20_POLY1305.tag_len()) as u64;
        (&mut self.input).take(length).read_to_end(&mut piece)?;
        self.is_over = self.input.fill_buf()?.is_empty();
        let is_first = self.pieces.next == 0;
        let nonce = self.pieces.nonce(self.is_over);
        let opened = self
            .pieces
            .key
            .open_in_place(nonce, Aad::empty(), &mut piece);
        let length = opened
            .map_err(|_| AgeError::DamagedAfterBytes(self.given))?
            .len();
        // An empty chunk is only valid if the whole payload is empty.
        if length == 0 && !is_first {
            return Err(AgeError::DamagedAfterBytes(self.given));
        }
        piece.truncate(length);
        self.given = self.given.saturating_add(length as u64);
        self.piece = io::Cursor::new(piece);
        Ok(())
    }
}

impl<R: Read> Read for Decryptor<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        loop {
            let read = self.piece.read(out)?;
            if read > 0 || out.is_empty() || self.is_over {
                return Ok(read);
            }
            self.next_piece().map_err(|error| match error {
                AgeError::Io(error) => error,
                error => io::Error::new(io::ErrorKind::InvalidData, error),
            })?;
        }
    }
}
