//! How long authorities last.
//!
//! Responsible for: the validity of those that exist, and the life of those that are made now.
//! Not here: when they are replaced (`rotation`).

use std::ops::RangeInclusive;
use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::validity::Validity;
use mintmark_proto::mintmark::state::v1::{Authority, AuthorityKind, JwtKey, Settings};

/// How long keys last that sign tokens for services outside, at least and at most. Each is published for days before it
/// signs.
pub const JWT_KEY_LIFETIME_RANGE: RangeInclusive<Duration> =
    Duration::from_hours(7 * 24)..=Duration::from_hours(366 * 24);

/// How long an authority lasts that is made now.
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

/// From when until when an authority is valid.
#[must_use]
pub fn authority_validity(authority: &Authority) -> Validity {
    Validity {
        not_before: Timestamp::from_unix_millis(authority.not_before_ms),
        not_after: Timestamp::from_unix_millis(authority.not_after_ms),
    }
}
