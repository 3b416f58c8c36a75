//! The validity of existing authorities and the lifetime of new ones. `rotation` decides when they are replaced.

use std::ops::RangeInclusive;
use std::time::Duration;

use mintmark_proto::mintmark::state::v1::{AuthorityKind, JwtKey, Settings};
pub use mintmark_records::authority::authority_validity;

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
