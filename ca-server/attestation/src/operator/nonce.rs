//! Nonces for browser sign-ins.
//!
//! A nonce is single-use, expires after [`NONCE_LIFETIME`], and is only valid on the server that issued it. Unused
//! nonces are not stored, so an attacker cannot evict other users' nonces. `oidc` handles the ID token's separate nonce
//! claim, which binds the token to a key.

use std::collections::BTreeMap;
use std::time::Duration;

use aws_lc_rs::hmac;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entropy::{Entropy, draw_bytes};
use parking_lot::Mutex;

/// How long a user may take to sign in at the provider.
pub const NONCE_LIFETIME: Duration = Duration::from_secs(10 * 60);
/// Length of a nonce in bytes: its expiry, random bytes and this server's HMAC.
const LENGTH: usize = 8 + 16 + 32;

/// The nonces of one server.
#[derive(Debug)]
pub struct SignInNonces {
    key: hmac::Key,
    /// Consumed nonces and their expiry times.
    used: Mutex<BTreeMap<Vec<u8>, Timestamp>>,
}

impl SignInNonces {
    /// Generates the HMAC key that this server uses to authenticate its nonces.
    #[must_use]
    pub fn new(entropy: &dyn Entropy) -> Self {
        Self {
            key: hmac::Key::new(hmac::HMAC_SHA256, &draw_bytes::<32>(entropy)),
            used: Mutex::default(),
        }
    }

    #[must_use]
    pub fn issue(&self, entropy: &dyn Entropy, now: Timestamp) -> Vec<u8> {
        let end = now
            .saturating_add(NONCE_LIFETIME)
            .unix_millis()
            .to_be_bytes();
        let mut nonce = [&end[..], &draw_bytes::<16>(entropy)].concat();
        let proof = hmac::sign(&self.key, &nonce);
        nonce.extend(proof.as_ref());
        nonce
    }

    /// Returns true if this server issued the nonce and it has not expired. This check is cheap.
    #[must_use]
    pub fn is_valid(&self, nonce: &[u8], now: Timestamp) -> bool {
        self.end(nonce).is_some_and(|end| now < end)
    }

    /// Consumes a nonce once its ID token has been presented. Returns true if it was valid and unused.
    pub fn consume(&self, nonce: &[u8], now: Timestamp) -> bool {
        let Some(end) = self.end(nonce).filter(|end| now < *end) else {
            return false;
        };
        let mut used = self.used.lock();
        used.retain(|_, end| now < *end);
        used.insert(nonce.to_vec(), end).is_none()
    }

    fn end(&self, nonce: &[u8]) -> Option<Timestamp> {
        let (said, proof) = nonce.split_at_checked(LENGTH - 32)?;
        hmac::verify(&self.key, said, proof).ok()?;
        let end = said.first_chunk::<8>()?;
        Some(Timestamp::from_unix_millis(i64::from_be_bytes(*end)))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::indexing_slicing, reason = "tests")]

    use mintmark_identity::entropy::SeededEntropy;

    use super::*;

    #[test]
    fn a_nonce_is_good_once_for_ten_minutes_on_its_own_server() {
        let entropy = SeededEntropy::new(1);
        let (nonces, others) = (SignInNonces::new(&entropy), SignInNonces::new(&entropy));
        let now = Timestamp::from_unix_secs(1_800_000_000);
        let nonce = nonces.issue(&entropy, now);
        assert!(nonces.is_valid(&nonce, now) && !others.is_valid(&nonce, now));
        assert!(nonces.consume(&nonce, now) && !nonces.consume(&nonce, now));
        let late = nonces.issue(&entropy, now);
        assert!(!nonces.consume(&late, now.saturating_add(NONCE_LIFETIME)));
        let mut longer = nonces.issue(&entropy, now);
        longer[0] = 0x7f;
        for wrong in [&longer[..], b"", &late[..LENGTH - 1]] {
            assert!(!nonces.is_valid(wrong, now));
        }
    }

    /// Ten thousand abandoned sign-ins leave no state behind.
    #[test]
    fn nonces_that_nobody_uses_take_no_memory() {
        let entropy = SeededEntropy::new(1);
        let nonces = SignInNonces::new(&entropy);
        let now = Timestamp::from_unix_secs(1_800_000_000);
        let own = nonces.issue(&entropy, now);
        for _ in 0..10_000 {
            let _ = nonces.issue(&entropy, now);
        }
        assert!(nonces.consume(&own, now));
        assert_eq!(nonces.used.lock().len(), 1);
    }
}
