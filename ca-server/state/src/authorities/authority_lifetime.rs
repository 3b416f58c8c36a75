//! The validity of existing authorities and the lifetime of new ones. `rotation` decides when they are replaced.

use std::ops::RangeInclusive;
use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::validity::Validity;
use mintmark_proto::mintmark::state::v1::{Authority, AuthorityKind, JwtKey, Settings};

/// The allowed lifetime of keys that sign tokens for external services. Each key is published days before it becomes
/// active.
pub const JWT_KEY_LIFETIME_RANGE: RangeInclusive<Duration> =
    Duration::from_hours(7 * 24)..=Duration::from_hours(366 * 24);

/// Returns the lifetime of a newly created authority.
#[must_use]
pub fn new_authority_lifetime(settings: &Settings, kind: AuthorityKind) -> Duration {
    let seconds = match kind {
        AuthorityKind::Jwt if settings.jwt_key() != JwtKey::ShortLived => {
            settings.jwt_key_life_seconds
        }
        _ => settings.ca_ttl_seconds,
    };
    Duration::from_secs(seconds)
}

/// Returns an authority's validity period.
#[must_use]
pub fn authority_validity(authority: &Authority) -> Validity {
    Validity {
        not_before: Timestamp::from_unix_millis(authority.not_before_ms),
        not_after: Timestamp::from_unix_millis(authority.not_after_ms),
    }
}
