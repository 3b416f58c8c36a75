//! The key type of JWT authorities, and how long a key is published to external services before it is activated.
//!
//! The successor of a long-lived key is published for a day before activation, for services that ignore cache headers.
//! A manual rotation or a server's removal waits only as long as `mintmark_queries::key_set_cache` requires.

use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::jose::jwk::Jwk;
use mintmark_proto::mintmark::state::v1::{Authority, AuthorityKind, JwtKey, Settings};

use crate::State;
use crate::authorities::authority_lifetime::{
    JWT_KEY_LIFETIME_RANGE, authority_validity, new_authority_lifetime,
};
use crate::core::format::FORMAT_RELEASE_0_3;

/// How long a key is published before it is activated. Most external services refresh their keys at least daily, or
/// when they encounter an unknown key.
pub const JWT_KEY_LEAD_TIME: Duration = Duration::from_hours(24);

/// Minimum time between a key's replacement and its expiry.
const TAKEOVER_TIME: Duration = Duration::from_hours(4);

/// Returns true if the settings call for another key type or a much longer lifetime than this authority has.
#[must_use]
pub fn has_outdated_jwt_key_type(settings: &Settings, authority: &Authority) -> bool {
    if authority.kind() != AuthorityKind::Jwt {
        return false;
    }
    let is_rsa = Jwk::from_spki(&authority.public_key_spki).is_ok_and(|key| key.is_rsa());
    let wanted = new_authority_lifetime(settings, AuthorityKind::Jwt);
    // If the lifetime only changed slightly, the existing key is left to expire normally.
    let is_brief = settings.jwt_key() != JwtKey::ShortLived && life(authority) < wanted / 2;
    is_rsa != (settings.jwt_key() == JwtKey::Rs256) || is_brief
}

fn life(authority: &Authority) -> Duration {
    let validity = authority_validity(authority);
    validity.not_after.since(validity.issue_time())
}

impl State {
    /// Returns the earliest time at which `next_authority` can replace the active authority without disrupting external
    /// services.
    #[must_use]
    pub fn jwt_key_usable_from(&self, next_authority: &Authority) -> Option<Timestamp> {
        if self.format_version() < FORMAT_RELEASE_0_3 {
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
