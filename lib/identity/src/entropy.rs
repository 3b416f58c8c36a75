//! Sources of randomness.
//!
//! All randomness comes from an [`Entropy`] source, except that the cryptographic library uses its own for key
//! generation and signing. A seeded source always yields the same sequence, so a simulated cluster can be replayed.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::secret::SecretBytes;

/// A source of random bytes.
pub trait Entropy: Send + Sync + fmt::Debug {
    /// Fills `out` completely.
    fn fill(&self, out: &mut [u8]);
}

/// The operating system's generator, through the cryptographic library.
#[derive(Debug, Clone, Copy, Default)]
pub struct SystemEntropy;

impl Entropy for SystemEntropy {
    #[expect(
        clippy::expect_used,
        reason = "no identity may be made from predictable bytes, and there is no other source"
    )]
    fn fill(&self, out: &mut [u8]) {
        aws_lc_rs::rand::fill(out).expect("the operating system provides random bytes");
    }
}

/// A deterministic generator for tests and the simulator. Never use it for real keys.
pub struct SeededEntropy {
    seed: u64,
    drawn: AtomicU64,
}

impl SeededEntropy {
    /// Creates a generator from `seed`.
    #[must_use]
    pub const fn new(seed: u64) -> Self {
        Self {
            seed,
            drawn: AtomicU64::new(0),
        }
    }

    /// Derives an independent sequence for `purpose`, so that one consumer's draws do not affect another's.
    #[must_use]
    pub fn fork(&self, purpose: &str) -> Self {
        let seed = purpose
            .bytes()
            .fold(mix(self.seed), |seed, byte| mix(seed ^ u64::from(byte)));
        Self::new(seed)
    }

    fn next(&self) -> u64 {
        // Splitmix64, which increments a counter by the golden ratio and applies a finaliser.
        let position = self.drawn.fetch_add(1, Ordering::SeqCst).wrapping_add(1);
        mix(self
            .seed
            .wrapping_add(position.wrapping_mul(0x9E37_79B9_7F4A_7C15)))
    }
}

fn mix(mut word: u64) -> u64 {
    word = (word ^ (word >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    word = (word ^ (word >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    word ^ (word >> 31)
}

impl fmt::Debug for SeededEntropy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SeededEntropy")
            .field("seed", &self.seed)
            .finish_non_exhaustive()
    }
}

impl Entropy for SeededEntropy {
    fn fill(&self, out: &mut [u8]) {
        for chunk in out.chunks_mut(8) {
            for (byte, random) in chunk.iter_mut().zip(self.next().to_le_bytes()) {
                *byte = random;
            }
        }
    }
}

/// Returns `N` random bytes.
#[must_use]
pub fn draw_bytes<const N: usize>(entropy: &dyn Entropy) -> [u8; N] {
    let mut bytes = [0; N];
    entropy.fill(&mut bytes);
    bytes
}

/// Returns a uniformly distributed `u64`.
#[must_use]
pub fn draw_u64(entropy: &dyn Entropy) -> u64 {
    u64::from_le_bytes(draw_bytes(entropy))
}

/// Returns random bytes that are zeroized on drop.
#[must_use]
pub fn draw_secret(entropy: &dyn Entropy, length: usize) -> SecretBytes {
    let mut bytes = vec![0; length];
    entropy.fill(&mut bytes);
    SecretBytes::new(bytes)
}

/// Generates a version 4 UUID string.
#[must_use]
pub fn draw_uuid(entropy: &dyn Entropy) -> String {
    let random = u128::from_be_bytes(draw_bytes(entropy));
    let version_4 = (random & !(0xF << 76)) | (0x4 << 76);
    let bits = (version_4 & !(0x3 << 62)) | (0x2 << 62);
    format!(
        "{:08x}-{:04x}-{:04x}-{:04x}-{:012x}",
        bits >> 96,
        (bits >> 80) & 0xFFFF,
        (bits >> 64) & 0xFFFF,
        (bits >> 48) & 0xFFFF,
        bits & 0xFFFF_FFFF_FFFF,
    )
}

/// Returns true if `text` is a UUID of any version.
#[must_use]
pub fn is_uuid(text: &str) -> bool {
    let is_allowed = |byte: u8| byte == b'-' || byte.is_ascii_hexdigit();
    let groups = text.split('-').map(str::len);
    groups.eq([8, 4, 4, 4, 12]) && text.bytes().all(is_allowed)
}

/// Generates a join token: a bearer secret of 122 random bits, formatted as a UUID for compatibility with SPIRE's
/// tools.
#[must_use]
pub fn draw_token(entropy: &dyn Entropy) -> String {
    draw_uuid(entropy)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn the_same_seed_gives_the_same_sequence() {
        let (one, two) = (SeededEntropy::new(7), SeededEntropy::new(7));
        let draws: Vec<u64> = (0..100).map(|_| draw_u64(&one)).collect();
        assert_eq!(draws, (0..100).map(|_| draw_u64(&two)).collect::<Vec<_>>());
        assert_eq!(draws.iter().collect::<BTreeSet<_>>().len(), 100);
        assert_ne!(
            draws.first().copied(),
            Some(draw_u64(&SeededEntropy::new(8)))
        );
    }

    #[test]
    fn a_fork_does_not_depend_on_what_its_parent_drew() {
        let parent = SeededEntropy::new(7);
        let before = draw_u64(&parent.fork("raft"));
        let _ = draw_u64(&parent);
        assert_eq!(before, draw_u64(&parent.fork("raft")));
        assert_ne!(before, draw_u64(&parent.fork("disk")));
    }

    #[test]
    fn every_byte_of_an_odd_length_is_filled() {
        let entropy = SeededEntropy::new(1);
        let seen_non_zero = (0..64).fold([false; 13], |mut seen, _| {
            for (seen, byte) in seen.iter_mut().zip(draw_bytes::<13>(&entropy)) {
                *seen |= byte != 0;
            }
            seen
        });
        assert_eq!(seen_non_zero, [true; 13]);
    }

    #[test]
    fn a_uuid_has_its_version_and_variant() {
        for entropy in [&SystemEntropy as &dyn Entropy, &SeededEntropy::new(3)] {
            for _ in 0..50 {
                let uuid = draw_uuid(entropy);
                assert!(is_uuid(&uuid) && !is_uuid(&uuid.replace('-', "")), "{uuid}");
                let groups: Vec<&str> = uuid.split('-').collect();
                assert_eq!(
                    groups.iter().map(|g| g.len()).collect::<Vec<_>>(),
                    [8, 4, 4, 4, 12]
                );
                assert!(
                    groups.concat().bytes().all(|b| b.is_ascii_hexdigit()),
                    "{uuid}"
                );
                assert!(groups[2].starts_with('4'), "{uuid}");
                assert!(groups[3].starts_with(['8', '9', 'a', 'b']), "{uuid}");
            }
        }
        assert_ne!(draw_token(&SystemEntropy), draw_token(&SystemEntropy));
    }

    #[test]
    fn a_secret_has_the_length_asked_for() {
        assert_eq!(draw_secret(&SystemEntropy, 32).expose().len(), 32);
    }
}
