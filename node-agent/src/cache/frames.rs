//! The cache file's format: AES-256-GCM frames in a file that is only appended to or replaced.
//!
//! The header holds a version and a random salt. The file key is derived from the cache key and the salt, so the frame
//! number can serve as the nonce.
//!
//! - Frames that were modified or reordered are never returned to the reader.
//! - A torn tail left by a crash (truncated, or with zeroed blocks) is dropped. Any other decryption failure is treated
//!   as corruption.
//! - A file that was loaded is never appended to, so no nonce is reused.

use aws_lc_rs::{
    aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey},
    hkdf::{HKDF_SHA256, KeyType, Salt},
};
use zeroize::Zeroizing;

/// A file with another version is treated as damaged, and the cache is rebuilt.
pub const FORMAT_VERSION: u16 = 1;
/// Length in bytes of the cache key and of a file's salt.
pub const KEY_LEN: usize = 32;
/// The smallest unit that a disk writes atomically.
const DISK_BLOCK_LEN: usize = 512;
/// Maximum frame size, which is several times the size of an entire cache.
pub const FRAME_MAX: usize = 64 << 20;

const MAGIC: [u8; 6] = *b"MMKAGC";
const LENGTH_LEN: usize = 4;
const TAG_LEN: usize = 16;
/// Bytes before the first frame.
pub const HEADER_LEN: usize = MAGIC.len() + 2 + KEY_LEN;

/// A failure to read or write frames.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum FrameError {
    /// The header is missing or invalid.
    #[error("not a cache file")]
    NotACache,
    #[error("layout version {0}, expected {FORMAT_VERSION}")]
    UnsupportedVersion(u16),
    /// A frame was modified, reordered, or sealed with another key or for another agent.
    #[error("cannot decrypt frame {0}")]
    Damaged(u64),
    #[error("invalid frame size: {0} bytes")]
    TooLarge(usize),
    #[error("sealing failed")]
    EncryptionFailed,
}

/// Seals the frames of one file.
pub struct FrameSealer {
    key: LessSafeKey,
    context: Vec<u8>,
    salt: [u8; KEY_LEN],
    next: u64,
}

impl std::fmt::Debug for FrameSealer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Sealer")
            .field("next", &self.next)
            .finish_non_exhaustive()
    }
}

struct SealingKey;

impl KeyType for SealingKey {
    fn len(&self) -> usize {
        KEY_LEN
    }
}

impl FrameSealer {
    /// Starts a new file. `salt` must be unique to it. `context` identifies the agent, and must match when the file is
    /// read.
    ///
    /// # Errors
    /// Returns [`FrameError::EncryptionFailed`] if key derivation fails.
    pub fn new(
        key: &[u8; KEY_LEN],
        salt: [u8; KEY_LEN],
        context: &[u8],
    ) -> Result<Self, FrameError> {
        let mut derived = Zeroizing::new([0_u8; KEY_LEN]);
        Salt::new(HKDF_SHA256, &salt)
            .extract(key)
            .expand(&[b"mintmark-agent-cache", context], SealingKey)
            .and_then(|okm| okm.fill(derived.as_mut_slice()))
            .map_err(|_| FrameError::EncryptionFailed)?;
        let key = UnboundKey::new(&AES_256_GCM, derived.as_slice())
            .map_err(|_| FrameError::EncryptionFailed)?;
        Ok(Self {
            key: LessSafeKey::new(key),
            context: context.to_vec(),
            salt,
            next: 0,
        })
    }

    #[must_use]
    pub fn header(&self) -> Vec<u8> {
        let mut header = MAGIC.to_vec();
        header.extend(FORMAT_VERSION.to_be_bytes());
        header.extend(self.salt);
        header
    }

    /// Encrypts the next frame.
    ///
    /// # Errors
    /// Returns [`FrameError::TooLarge`] if it exceeds [`FRAME_MAX`].
    pub fn seal(&mut self, plaintext: &[u8]) -> Result<Vec<u8>, FrameError> {
        let sealed_len = plaintext.len().saturating_add(TAG_LEN);
        if sealed_len > FRAME_MAX {
            return Err(FrameError::TooLarge(sealed_len));
        }
        let length = u32::try_from(sealed_len).map_err(|_| FrameError::TooLarge(sealed_len))?;
        let mut sealed = plaintext.to_vec();
        let (nonce, aad) = self.frame(self.next, length);
        self.key
            .seal_in_place_append_tag(nonce, aad, &mut sealed)
            .map_err(|_| FrameError::EncryptionFailed)?;
        self.next = self.next.saturating_add(1);
        let mut frame = length.to_be_bytes().to_vec();
        frame.append(&mut sealed);
        Ok(frame)
    }

    fn open_frames(&self, number: u64, sealed: &[u8]) -> Result<Zeroizing<Vec<u8>>, FrameError> {
        let length = u32::try_from(sealed.len()).map_err(|_| FrameError::TooLarge(sealed.len()))?;
        let (nonce, aad) = self.frame(number, length);
        let mut opened = Zeroizing::new(sealed.to_vec());
        let plain = self
            .key
            .open_in_place(nonce, aad, &mut opened)
            .map_err(|_| FrameError::Damaged(number))?
            .len();
        opened.truncate(plain);
        Ok(opened)
    }

    /// Returns a frame's nonce and associated data. The associated data covers the frame number and length, the version
    /// and the context.
    fn frame(&self, number: u64, length: u32) -> (Nonce, Aad<Vec<u8>>) {
        let mut nonce = [0_u8; NONCE_LEN];
        for (to, from) in nonce.iter_mut().rev().zip(number.to_le_bytes()) {
            *to = from;
        }
        let mut aad = FORMAT_VERSION.to_be_bytes().to_vec();
        aad.extend(number.to_be_bytes());
        aad.extend(length.to_be_bytes());
        aad.extend(&self.context);
        (Nonce::assume_unique_for_key(nonce), Aad::from(aad))
    }
}

#[derive(Debug)]
pub struct DecryptedFrames {
    /// The frames, in order.
    pub frames: Vec<Zeroizing<Vec<u8>>>,
    /// Whether a torn tail was dropped.
    pub is_truncated: bool,
}

/// Decrypts a whole file.
///
/// # Errors
/// Fails if the file was modified, or does not match this version, key and context.
pub fn open(
    file: &[u8],
    key: &[u8; KEY_LEN],
    context: &[u8],
) -> Result<DecryptedFrames, FrameError> {
    let (header, mut rest) = file
        .split_at_checked(HEADER_LEN)
        .ok_or(FrameError::NotACache)?;
    let rest_of_header = header.strip_prefix(&MAGIC).ok_or(FrameError::NotACache)?;
    let (version, salt) = rest_of_header
        .split_first_chunk::<2>()
        .ok_or(FrameError::NotACache)?;
    if u16::from_be_bytes(*version) != FORMAT_VERSION {
        return Err(FrameError::UnsupportedVersion(u16::from_be_bytes(*version)));
    }
    let salt = <[u8; KEY_LEN]>::try_from(salt).map_err(|_| FrameError::NotACache)?;
    let mut sealer = FrameSealer::new(key, salt, context)?;
    let mut frames = Vec::new();
    let mut torn = false;
    while !rest.is_empty() {
        let Some((sealed, after)) = next_frame(rest)? else {
            torn = true;
            break;
        };
        match sealer.open_frames(sealer.next, sealed) {
            Ok(plain) => frames.push(plain),
            Err(_) if is_torn(file.len().saturating_sub(rest.len()), rest, after) => {
                torn = true;
                break;
            }
            Err(error) => return Err(error),
        }
        sealer.next = sealer.next.saturating_add(1);
        rest = after;
    }
    Ok(DecryptedFrames {
        frames,
        is_truncated: torn,
    })
}

/// A sealed frame and the remaining bytes.
type FrameAndRest<'a> = (&'a [u8], &'a [u8]);

/// Splits off the first frame. Returns `None` if the frame is truncated.
fn next_frame(rest: &[u8]) -> Result<Option<FrameAndRest<'_>>, FrameError> {
    let Some((length, body)) = rest.split_first_chunk::<LENGTH_LEN>() else {
        return Ok(None);
    };
    let length = usize::try_from(u32::from_be_bytes(*length)).unwrap_or(usize::MAX);
    if length > FRAME_MAX {
        return Err(FrameError::TooLarge(length));
    }
    Ok(body.split_at_checked(length))
}

/// Returns true if the undecryptable frame at `offset` was torn by a power failure. The file may already have been
/// extended, so unwritten blocks read as zeros, whereas ciphertext blocks are never all zeros. Only the last frame can
/// be torn, because earlier frames were already durable.
fn is_torn(offset: usize, rest: &[u8], after: &[u8]) -> bool {
    let (in_first_block, others) = rest.split_at(
        rest.len()
            .min(DISK_BLOCK_LEN.saturating_sub(offset % DISK_BLOCK_LEN)),
    );
    let is_lost = |block: &[u8]| !block.is_empty() && block.iter().all(|byte| *byte == 0);
    // The high bytes of a length are zero even if nothing was lost.
    let first_lost = in_first_block.len() >= LENGTH_LEN && is_lost(in_first_block);
    let second_lost = others.chunks(DISK_BLOCK_LEN).next().is_some_and(is_lost);
    let length_lost = first_lost || in_first_block.len() < LENGTH_LEN && second_lost;
    length_lost || after.is_empty() && others.chunks(DISK_BLOCK_LEN).any(is_lost)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]
    use super::*;
    use proptest::prelude::*;

    const KEY: [u8; KEY_LEN] = [7; KEY_LEN];

    fn file(frames: &[&[u8]]) -> Vec<u8> {
        let mut sealer = FrameSealer::new(&KEY, [3; KEY_LEN], b"agent").unwrap();
        let mut file = sealer.header();
        for frame in frames {
            file.extend(sealer.seal(frame).unwrap());
        }
        file
    }

    fn plain(opened: &DecryptedFrames) -> Vec<Vec<u8>> {
        opened.frames.iter().map(|frame| frame.to_vec()).collect()
    }

    #[test]
    fn frames_come_back_in_order() {
        let bytes = file(&[b"one", b"two"]);
        let opened = open(&bytes, &KEY, b"agent").unwrap();
        assert_eq!(plain(&opened), [b"one".to_vec(), b"two".to_vec()]);
        assert!(!opened.is_truncated);
    }

    #[test]
    fn nothing_of_the_content_is_visible_in_the_file() {
        let bytes = file(&[b"a secret that must not show"]);
        assert!(!bytes.windows(6).any(|window| window == b"secret"));
    }

    #[test]
    fn another_key_another_agent_another_version_and_other_files_are_refused() {
        let bytes = file(&[b"one"]);
        assert_eq!(
            open(&bytes, &[8; KEY_LEN], b"agent").unwrap_err(),
            FrameError::Damaged(0)
        );
        assert_eq!(
            open(&bytes, &KEY, b"other").unwrap_err(),
            FrameError::Damaged(0)
        );
        assert_eq!(
            open(b"PK\x03\x04", &KEY, b"agent").unwrap_err(),
            FrameError::NotACache
        );
        assert_eq!(
            open(b"", &KEY, b"agent").unwrap_err(),
            FrameError::NotACache
        );
        let mut newer = bytes.clone();
        newer[MAGIC.len() + 1] = 9;
        assert_eq!(
            open(&newer, &KEY, b"agent").unwrap_err(),
            FrameError::UnsupportedVersion(9)
        );
    }

    #[test]
    fn frames_that_were_swapped_or_left_out_are_damage() {
        let mut sealer = FrameSealer::new(&KEY, [3; KEY_LEN], b"agent").unwrap();
        let header = sealer.header();
        let (one, two) = (sealer.seal(b"one").unwrap(), sealer.seal(b"two").unwrap());
        let swapped = [header.clone(), two.clone(), one].concat();
        assert_eq!(
            open(&swapped, &KEY, b"agent").unwrap_err(),
            FrameError::Damaged(0)
        );
        let gap = [header, two].concat();
        assert_eq!(
            open(&gap, &KEY, b"agent").unwrap_err(),
            FrameError::Damaged(0)
        );
    }

    #[test]
    fn blocks_that_never_reached_the_disk_are_a_torn_tail_and_zeros_elsewhere_are_damage() {
        let frames: [&[u8]; 3] = [&[1; 700], &[2; 700], &[3; 2_000]];
        let (two, all) = (file(&frames[..2]), file(&frames));
        let lose = |from: usize, to: usize| {
            let mut bytes = all.clone();
            bytes[from..to].fill(0);
            open(&bytes, &KEY, b"agent")
        };
        let blocks: Vec<usize> = (two.len()..all.len())
            .filter(|at| *at == two.len() || at % DISK_BLOCK_LEN == 0)
            .chain([all.len()])
            .collect();
        for block in blocks.windows(2) {
            let opened = lose(block[0], block[1]).unwrap();
            assert!(opened.is_truncated, "{block:?}");
            assert_eq!(opened.frames.len(), 2, "{block:?}");
        }
        assert!(lose(two.len(), all.len()).unwrap().is_truncated);
        // A crash cannot zero part of a block, or a frame that is not the last.
        assert_eq!(lose(1024, 1536).unwrap_err(), FrameError::Damaged(1));
        let middle = blocks[2];
        assert_eq!(
            lose(middle + 1, middle + DISK_BLOCK_LEN).unwrap_err(),
            FrameError::Damaged(2)
        );
    }

    #[test]
    fn an_absurd_length_is_refused_before_anything_is_allocated() {
        let mut bytes = file(&[]);
        bytes.extend(u32::MAX.to_be_bytes());
        assert!(matches!(
            open(&bytes, &KEY, b"agent").unwrap_err(),
            FrameError::TooLarge(_)
        ));
    }

    proptest! {
        #[test]
        fn a_crash_at_any_byte_keeps_the_whole_frames_before_it(
            frames in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..40), 0..5),
            cut in any::<prop::sample::Index>(),
        ) {
            let all: Vec<&[u8]> = frames.iter().map(Vec::as_slice).collect();
            let bytes = file(&all);
            let cut = HEADER_LEN + cut.index(bytes.len() - HEADER_LEN + 1);
            let opened = open(&bytes[..cut], &KEY, b"agent").unwrap();
            let kept = opened.frames.len();
            prop_assert_eq!(plain(&opened), frames[..kept].to_vec());
            prop_assert_eq!(file(&all[..kept]).len() == cut, !opened.is_truncated);
        }

        #[test]
        fn an_altered_byte_never_yields_other_content(
            position in any::<prop::sample::Index>(), flip in 1_u8..,
        ) {
            let frames: [&[u8]; 2] = [b"first frame", b"second"];
            let mut bytes = file(&frames);
            let at = position.index(bytes.len());
            bytes[at] ^= flip;
            if let Ok(opened) = open(&bytes, &KEY, b"agent") {
                for (read, written) in plain(&opened).iter().zip(frames) {
                    prop_assert_eq!(read.as_slice(), written);
                }
                prop_assert!(opened.is_truncated, "only a longer length can look like a torn tail");
            }
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            let _ = open(&bytes, &KEY, b"agent");
        }
    }
}
