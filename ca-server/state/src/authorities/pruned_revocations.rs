//! Remembers the keys of revoked authorities after their records are pruned.
//!
//! An authority that expired under a wrong clock is valid again once the time is reset, and could then be imported.

use mintmark_identity::clock::Timestamp;
use mintmark_identity::key_manager::spki_sha256;
use mintmark_proto::mintmark::state::v1::{Authority, AuthorityState};

use super::Authorities;
use super::foreign_authorities::FOREIGN_AUTHORITIES_MAX;
use crate::State;
use crate::core::format::FORMAT_TIME_RESET;

/// Enough for all authorities, own and foreign, that a single jump of the clock can expire.
const KEYS_MAX: usize = 2 * FOREIGN_AUTHORITIES_MAX;

impl Authorities {
    pub(super) fn was_revoked_and_pruned(&self, authority: &Authority) -> bool {
        let key = spki_sha256(&authority.public_key_spki);
        self.pruned_revoked_keys.iter().any(|one| *one == key)
    }
}

impl State {
    /// Records the tainted and revoked authorities that are about to be pruned.
    pub(crate) fn remember_expired_revocations(&mut self, now: Timestamp) {
        if self.format_version() < FORMAT_TIME_RESET {
            return;
        }
        let all = &mut self.authorities;
        let expired = all.iter().chain(all.foreign()).filter(|one| {
            (one.tainted || one.state() == AuthorityState::Revoked)
                && (1..=now.unix_millis()).contains(&one.not_after_ms)
                && !all.was_revoked_and_pruned(one)
        });
        let keys = Vec::from_iter(expired.map(|one| spki_sha256(&one.public_key_spki).to_vec()));
        all.pruned_revoked_keys.extend(keys);
        let excess = all.pruned_revoked_keys.len().saturating_sub(KEYS_MAX);
        all.pruned_revoked_keys.drain(..excess);
    }
}
