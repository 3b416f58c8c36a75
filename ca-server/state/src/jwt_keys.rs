//! The keys that sign JWT-SVIDs.
//!
//! Responsible for: what kind of key the settings ask for, and how long services outside can read it before it signs.
//! Always holds: a key that such services may know is followed by one that was published for a day, unless somebody else may
//! have it: then the next one signs at once.
//! Not here: the steps of a rotation (`rotation`), how long a key lasts (`authority_lifetime`), and what services read
//! (`mintmark_identity::openid`).

use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::jose::jwk::Jwk;
use mintmark_proto::mintmark::state::v1::{Authority, AuthorityKind, JwtKey, Settings};

use super::State;
use super::authority_lifetime::{
    JWT_KEY_LIFETIME_RANGE, authority_validity, new_authority_lifetime,
};
use super::format::FORMAT_WITHDRAWALS;

/// So long services outside can see a key before it signs. Most of them read keys once a day at least, or when they meet
/// one that they do not know.
pub const JWT_KEY_LEAD_TIME: Duration = Duration::from_hours(24);

/// So long before its end, a key is followed by the next one in any case.
const TAKEOVER_TIME: Duration = Duration::from_hours(4);

/// Whether the settings ask for another kind of key than this authority has.
pub(super) fn has_outdated_jwt_key_type(settings: &Settings, authority: &Authority) -> bool {
    if authority.kind() != AuthorityKind::Jwt {
        return false;
    }
    let is_rsa = Jwk::from_spki(&authority.public_key_spki).is_ok_and(|key| key.is_rsa());
    let wanted = new_authority_lifetime(settings, AuthorityKind::Jwt);
    // One that was made before the life was changed a little may end by itself.
    let is_brief = settings.jwt_key() != JwtKey::ShortLived && life(authority) < wanted / 2;
    is_rsa != (settings.jwt_key() == JwtKey::Rs256) || is_brief
}

fn life(authority: &Authority) -> Duration {
    let validity = authority_validity(authority);
    validity.not_after.since(validity.issue_time())
}

impl State {
    /// From when on `next_authority` may sign in the place of the active authority, as far as services outside are concerned.
    pub(super) fn jwt_key_usable_from(&self, next_authority: &Authority) -> Option<Timestamp> {
        if self.format_version() < FORMAT_WITHDRAWALS {
            return None;
        }
        let active = self.authorities.active(next_authority.kind())?;
        let is_known_outside = next_authority.kind() == AuthorityKind::Jwt
            && life(active) >= *JWT_KEY_LIFETIME_RANGE.start();
        let is_urgent = active.tainted
            || self.may_authority_key_be_exposed(active)
            || self.should_replace_authority(active);
        if !is_known_outside || is_urgent {
            return None;
        }
        let published = Timestamp::from_unix_millis(next_authority.published_at_ms);
        let latest = authority_validity(active)
            .not_after
            .saturating_sub(TAKEOVER_TIME);
        Some(published.saturating_add(JWT_KEY_LEAD_TIME).min(latest))
    }
}
