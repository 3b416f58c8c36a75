//! Validity periods and TTL policy.
//!
//! A [`Validity`] is the period in which a credential is valid, and a [`TtlPolicy`] is a consistent set of lifetimes. A
//! resolved policy never yields an SVID that outlives its authority, at any point while that authority is active.
//! Renewal and rotation times are in `rotation`.

use std::time::Duration;

use crate::clock::Timestamp;
pub use crate::duration::DurationText;

/// How far SVIDs are backdated, so that a relying party with a slightly slow clock accepts them immediately.
pub const SVID_BACKDATE: Duration = Duration::from_secs(10);

/// Minimum ratio of an authority's TTL to a leaf's TTL. An authority stays active until a sixth of its lifetime remains
/// (see `rotation`), and the last leaves it signs must expire within that time.
pub const MIN_CA_TO_SVID_TTL_RATIO: u32 = 6;

/// Default TTL of an authority.
pub const DEFAULT_CA_TTL: Duration = Duration::from_secs(24 * 3_600);
/// Default TTL of an X.509-SVID.
pub const DEFAULT_X509_SVID_TTL: Duration = Duration::from_secs(3_600);
/// Default TTL of a JWT-SVID.
pub const DEFAULT_JWT_SVID_TTL: Duration = Duration::from_secs(5 * 60);

/// Minimum TTL of an SVID. Dates in certificates and tokens have a resolution of one second.
pub const SVID_TTL_MIN: Duration = Duration::from_secs(1);
/// Maximum TTL of an authority: a hundred years, well within the range of X.509 dates.
pub const CA_TTL_MAX: Duration = Duration::from_secs(100 * 365 * 86_400);

/// A validity period, inclusive at both ends (RFC 5280 section 4.1.2.5).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Validity {
    /// The first moment at which it is valid.
    pub not_before: Timestamp,
    /// The last moment at which it is valid.
    pub not_after: Timestamp,
}

impl Validity {
    /// Returns the validity of a certificate issued at `now` with this TTL, backdated and rounded to whole seconds.
    #[must_use]
    pub fn issued_at(now: Timestamp, ttl: Duration) -> Self {
        let issued = now.floor_to_second();
        Self {
            not_before: issued.saturating_sub(SVID_BACKDATE),
            not_after: issued.saturating_add(ttl).floor_to_second(),
        }
    }

    /// Caps the expiry at `limit`.
    #[must_use]
    pub fn capped_at(self, limit: Timestamp) -> Self {
        Self {
            not_after: self.not_after.min(limit),
            ..self
        }
    }

    /// Returns the overlap of both periods, which may be empty.
    #[must_use]
    pub fn intersection(self, other: Self) -> Self {
        Self {
            not_before: self.not_before.max(other.not_before),
            not_after: self.not_after.min(other.not_after),
        }
    }

    /// Returns true if `now` is within the period.
    #[must_use]
    pub fn contains(&self, now: Timestamp) -> bool {
        self.not_before <= now && now <= self.not_after
    }

    /// Returns the time until expiry, or zero if it has expired.
    #[must_use]
    pub fn remaining(&self, now: Timestamp) -> Duration {
        self.not_after.since(now)
    }

    /// Returns the length of the period, including the backdate.
    #[must_use]
    pub fn lifetime(&self) -> Duration {
        self.not_after.since(self.not_before)
    }

    /// Returns the time of issuance, which is `not_before` plus the backdate.
    #[must_use]
    pub fn issue_time(&self) -> Timestamp {
        self.not_before
            .saturating_add(SVID_BACKDATE)
            .min(self.not_after)
    }
}

/// The TTLs that an operator configured; `None` selects a default.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RequestedTtls {
    /// TTL of authorities.
    pub ca: Option<Duration>,
    /// TTL of X.509-SVIDs.
    pub x509_svid: Option<Duration>,
    /// TTL of JWT-SVIDs.
    pub jwt_svid: Option<Duration>,
    /// TTL of agent SVIDs.
    pub agent_svid: Option<Duration>,
    /// The remaining lifetime of the upstream CA, if there is one.
    pub upstream_remaining_ttl: Option<Duration>,
}

/// A consistent set of TTLs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TtlPolicy {
    /// TTL of authorities.
    pub ca: Duration,
    /// TTL of X.509-SVIDs, unless their entry overrides it.
    pub x509_svid: Duration,
    /// TTL of JWT-SVIDs, unless their entry overrides it.
    pub jwt_svid: Duration,
    /// TTL of agent SVIDs.
    pub agent_svid: Duration,
}

/// An invalid or inconsistent TTL. The message shows the calculation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TtlError {
    /// A TTL is not a whole number of seconds.
    #[error("{setting_name} is {}, but lifetimes are whole seconds", DurationText(*.ttl))]
    FractionalSeconds {
        /// Name of the setting or of the entry's field.
        setting_name: &'static str,
        /// The requested TTL.
        ttl: Duration,
    },
    /// A TTL is below the minimum.
    #[error("{setting_name} is {}, but at least {} is needed", DurationText(*.ttl), DurationText(*.minimum))]
    TooShort {
        /// Name of the setting or of the entry's field.
        setting_name: &'static str,
        /// The requested TTL.
        ttl: Duration,
        /// The minimum TTL.
        minimum: Duration,
    },
    /// The authority's TTL exceeds a hundred years.
    #[error("ca_ttl is {}, but at most {} is possible", DurationText(*.ttl), DurationText(CA_TTL_MAX))]
    TooLong {
        /// The requested TTL.
        ttl: Duration,
    },
    /// An SVID could outlive the authority that signs it.
    #[error(
        "{setting_name} {} × 6 = {} is more than ca_ttl {}{}: an authority signs until a sixth of its \
         life remains, so its last SVIDs would be cut short; lower {setting_name} to at most {} or raise \
         ca_ttl to at least {}",
        DurationText(*.ttl), DurationText(.ttl.saturating_mul(MIN_CA_TO_SVID_TTL_RATIO)),
        DurationText(*.ca), if *.ca_is_default { " (the default)" } else { "" },
        DurationText(longest_svid_ttl(*.ca)), DurationText(.ttl.saturating_mul(MIN_CA_TO_SVID_TTL_RATIO))
    )]
    LeafOutlivesAuthority {
        /// Name of the setting or of the entry's field.
        setting_name: &'static str,
        /// The requested TTL.
        ttl: Duration,
        /// The lifetime of the authority.
        ca: Duration,
        /// Whether that lifetime is the default rather than configured.
        ca_is_default: bool,
    },
    /// The authority could outlive the upstream authority that signs it.
    #[error(
        "ca_ttl {} is more than the {} that remain of the upstream authority; lower ca_ttl or \
         renew the upstream authority first",
        DurationText(*.ca), DurationText(*.upstream_remaining_ttl)
    )]
    AuthorityOutlivesUpstream {
        /// The requested TTL.
        ca: Duration,
        /// Remaining lifetime of the upstream authority.
        upstream_remaining_ttl: Duration,
    },
}

impl TtlError {
    /// Returns the message, using the key names from the server's configuration file.
    ///
    /// The `Display` text must not change: up to format 4 it is part of the replicated state, which must be identical
    /// on servers of all releases.
    #[must_use]
    pub fn message_with_config_keys(&self) -> String {
        let mut text = self.to_string();
        for (name, key) in [
            ("ca_ttl", "ttl.ca"),
            ("x509_svid_ttl", "ttl.x509_svid"),
            ("jwt_svid_ttl", "ttl.jwt_svid"),
            ("agent_svid_ttl", "ttl.agent_svid"),
        ] {
            text = text.replace(name, key);
        }
        text
    }
}

/// Returns the longest SVID TTL, in whole seconds, that an authority with this TTL can always issue without truncation.
#[must_use]
pub fn longest_svid_ttl(ca: Duration) -> Duration {
    Duration::from_secs(ca.as_secs() / u64::from(MIN_CA_TO_SVID_TTL_RATIO))
}

impl TtlPolicy {
    /// Fills in unset TTLs with defaults, shortened where necessary to fit the configured ones.
    ///
    /// # Errors
    /// Fails if the configured TTLs are invalid or inconsistent. Configured values are never adjusted.
    pub fn resolve(request: RequestedTtls) -> Result<Self, TtlError> {
        let ca = resolve_ca(&request)?;
        let ca_is_default = request.ca.is_none();
        let leaf = |setting_name, asked: Option<Duration>, default: Duration| match asked {
            None => Ok(default.min(longest_svid_ttl(ca))),
            Some(ttl) => check_leaf(setting_name, ttl, ca, ca_is_default),
        };
        let x509_svid = leaf("x509_svid_ttl", request.x509_svid, DEFAULT_X509_SVID_TTL)?;
        let jwt_svid = leaf("jwt_svid_ttl", request.jwt_svid, DEFAULT_JWT_SVID_TTL)?;
        // As in SPIRE, an agent's SVID defaults to the TTL of its workloads' SVIDs.
        let agent_svid = leaf("agent_svid_ttl", request.agent_svid, x509_svid)?;
        Ok(Self {
            ca,
            x509_svid,
            jwt_svid,
            agent_svid,
        })
    }

    /// Returns the TTL for an X.509-SVID: the requested or default one, capped so that it cannot outlive its authority.
    #[must_use]
    pub fn x509_svid_ttl_for(&self, requested: Option<Duration>) -> Duration {
        requested
            .unwrap_or(self.x509_svid)
            .min(longest_svid_ttl(self.ca))
    }

    /// Returns the TTL for a JWT-SVID: the requested or default one, capped so that it cannot outlive its authority.
    #[must_use]
    pub fn jwt_svid_ttl_for(&self, requested: Option<Duration>) -> Duration {
        requested
            .unwrap_or(self.jwt_svid)
            .min(longest_svid_ttl(self.ca))
    }
}

impl Default for TtlPolicy {
    fn default() -> Self {
        Self {
            ca: DEFAULT_CA_TTL,
            x509_svid: DEFAULT_X509_SVID_TTL,
            jwt_svid: DEFAULT_JWT_SVID_TTL,
            agent_svid: DEFAULT_X509_SVID_TTL,
        }
    }
}

fn resolve_ca(request: &RequestedTtls) -> Result<Duration, TtlError> {
    let limit = request.upstream_remaining_ttl.unwrap_or(CA_TTL_MAX);
    let ca = match request.ca {
        Some(ca) if ca > CA_TTL_MAX => return Err(TtlError::TooLong { ttl: ca }),
        Some(ca) if ca > limit => {
            return Err(TtlError::AuthorityOutlivesUpstream {
                ca,
                upstream_remaining_ttl: limit,
            });
        }
        Some(ca) => ca,
        None => Duration::from_secs(DEFAULT_CA_TTL.min(limit).as_secs()),
    };
    let minimum = SVID_TTL_MIN.saturating_mul(MIN_CA_TO_SVID_TTL_RATIO);
    check_whole("ca_ttl", ca, minimum)
}

fn check_leaf(
    setting_name: &'static str,
    ttl: Duration,
    ca: Duration,
    ca_is_default: bool,
) -> Result<Duration, TtlError> {
    check_whole(setting_name, ttl, SVID_TTL_MIN)?;
    if ttl > longest_svid_ttl(ca) {
        return Err(TtlError::LeafOutlivesAuthority {
            setting_name,
            ttl,
            ca,
            ca_is_default,
        });
    }
    Ok(ttl)
}

fn check_whole(
    setting_name: &'static str,
    ttl: Duration,
    minimum: Duration,
) -> Result<Duration, TtlError> {
    if ttl < minimum {
        return Err(TtlError::TooShort {
            setting_name,
            ttl,
            minimum,
        });
    }
    if ttl.subsec_nanos() != 0 {
        return Err(TtlError::FractionalSeconds { setting_name, ttl });
    }
    Ok(ttl)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const MINUTE: Duration = Duration::from_secs(60);
    const HOUR: Duration = Duration::from_secs(3_600);

    #[test]
    fn a_certificate_is_backdated_and_counts_whole_seconds() {
        let now = Timestamp::from_unix_millis(1_000_700);
        let validity = Validity::issued_at(now, MINUTE);
        assert_eq!(validity.not_before, Timestamp::from_unix_secs(990));
        assert_eq!(validity.not_after, Timestamp::from_unix_secs(1_060));
        assert_eq!(validity.issue_time(), Timestamp::from_unix_secs(1_000));
        assert_eq!(validity.lifetime(), MINUTE + SVID_BACKDATE);
        assert_eq!(
            validity.remaining(Timestamp::from_unix_secs(1_050)),
            10 * SECOND
        );
        assert_eq!(
            validity.remaining(Timestamp::from_unix_secs(2_000)),
            Duration::ZERO
        );
        let cut = validity.capped_at(Timestamp::from_unix_secs(1_030));
        assert_eq!(cut.not_after, Timestamp::from_unix_secs(1_030));
        assert_eq!(
            validity.capped_at(Timestamp::from_unix_secs(9_999)),
            validity
        );
    }

    #[test]
    fn both_ends_of_a_validity_are_inside() {
        let validity = Validity::issued_at(Timestamp::from_unix_secs(100), MINUTE);
        let at = Timestamp::from_unix_millis;
        for (millis, inside) in [
            (89_999, false),
            (90_000, true),
            (160_000, true),
            (160_001, false),
        ] {
            assert_eq!(validity.contains(at(millis)), inside, "{millis}");
        }
    }

    #[test]
    fn an_empty_request_gives_the_defaults() {
        assert_eq!(
            TtlPolicy::resolve(RequestedTtls::default()),
            Ok(TtlPolicy::default())
        );
    }

    #[test]
    fn default_ttls_shrink_to_fit_the_ca_lifetime() {
        let short_ca = RequestedTtls {
            ca: Some(3 * MINUTE),
            ..RequestedTtls::default()
        };
        let policy = TtlPolicy::resolve(short_ca).unwrap();
        assert_eq!(policy.x509_svid, 30 * SECOND);
        assert_eq!(policy.jwt_svid, 30 * SECOND);
        assert_eq!(policy.agent_svid, 30 * SECOND);
        let upstream_remaining_ttl = RequestedTtls {
            upstream_remaining_ttl: Some(2 * HOUR),
            ..RequestedTtls::default()
        };
        let policy = TtlPolicy::resolve(upstream_remaining_ttl).unwrap();
        assert_eq!((policy.ca, policy.x509_svid), (2 * HOUR, 20 * MINUTE));
    }

    #[test]
    fn an_agent_follows_the_workloads_unless_told_otherwise() {
        let request = RequestedTtls {
            x509_svid: Some(30 * SECOND),
            ..RequestedTtls::default()
        };
        assert_eq!(TtlPolicy::resolve(request).unwrap().agent_svid, 30 * SECOND);
        let request = RequestedTtls {
            agent_svid: Some(HOUR),
            ..request
        };
        assert_eq!(TtlPolicy::resolve(request).unwrap().agent_svid, HOUR);
    }

    #[test]
    fn lifetimes_of_seconds_can_be_expressed() {
        let request = RequestedTtls {
            ca: Some(6 * SECOND),
            x509_svid: Some(SECOND),
            ..RequestedTtls::default()
        };
        let policy = TtlPolicy::resolve(request).unwrap();
        assert_eq!(
            (policy.ca, policy.x509_svid, policy.jwt_svid),
            (6 * SECOND, SECOND, SECOND)
        );
    }

    #[test]
    fn a_leaf_that_could_be_cut_short_is_refused_with_the_sum() {
        let request = RequestedTtls {
            x509_svid: Some(6 * HOUR),
            ..RequestedTtls::default()
        };
        let error = TtlPolicy::resolve(request).unwrap_err().to_string();
        assert_eq!(
            error,
            "x509_svid_ttl 6h × 6 = 36h is more than ca_ttl 24h (the default): an authority signs \
             until a sixth of its life remains, so its last SVIDs would be cut short; lower \
             x509_svid_ttl to at most 4h or raise ca_ttl to at least 36h"
        );
        let fits = RequestedTtls {
            ca: Some(36 * HOUR),
            ..request
        };
        assert_eq!(TtlPolicy::resolve(fits).unwrap().x509_svid, 6 * HOUR);
        let short = RequestedTtls {
            ca: Some(36 * HOUR - SECOND),
            ..request
        };
        assert!(TtlPolicy::resolve(short).is_err());
        for set in [
            RequestedTtls {
                jwt_svid: Some(5 * HOUR),
                ..RequestedTtls::default()
            },
            RequestedTtls {
                agent_svid: Some(5 * HOUR),
                ..RequestedTtls::default()
            },
        ] {
            let refused = TtlPolicy::resolve(set);
            assert!(
                matches!(refused, Err(TtlError::LeafOutlivesAuthority { .. })),
                "{refused:?}"
            );
        }
    }

    #[test]
    fn impossible_lifetimes_are_refused_by_name() {
        let resolve = |ca| {
            TtlPolicy::resolve(RequestedTtls {
                ca: Some(ca),
                ..RequestedTtls::default()
            })
        };
        let minimum = 6 * SECOND;
        let short = 5 * SECOND;
        assert_eq!(
            resolve(short),
            Err(TtlError::TooShort {
                setting_name: "ca_ttl",
                ttl: short,
                minimum
            })
        );
        let long = CA_TTL_MAX + SECOND;
        assert_eq!(resolve(long), Err(TtlError::TooLong { ttl: long }));
        let uneven = Duration::from_millis(60_500);
        assert_eq!(
            resolve(uneven),
            Err(TtlError::FractionalSeconds {
                setting_name: "ca_ttl",
                ttl: uneven
            })
        );
        let zero = TtlPolicy::resolve(RequestedTtls {
            x509_svid: Some(Duration::ZERO),
            ..Default::default()
        });
        assert!(matches!(
            zero,
            Err(TtlError::TooShort {
                setting_name: "x509_svid_ttl",
                ..
            })
        ));
        let beyond = TtlPolicy::resolve(RequestedTtls {
            ca: Some(2 * HOUR),
            upstream_remaining_ttl: Some(HOUR),
            ..RequestedTtls::default()
        });
        let error = TtlError::AuthorityOutlivesUpstream {
            ca: 2 * HOUR,
            upstream_remaining_ttl: HOUR,
        };
        assert_eq!(beyond, Err(error));
    }

    #[test]
    fn a_requested_ttl_is_capped_to_avoid_truncation() {
        let policy = TtlPolicy::default();
        assert_eq!(policy.x509_svid_ttl_for(None), HOUR);
        assert_eq!(policy.x509_svid_ttl_for(Some(2 * HOUR)), 2 * HOUR);
        assert_eq!(policy.x509_svid_ttl_for(Some(9 * HOUR)), 4 * HOUR);
        assert_eq!(policy.jwt_svid_ttl_for(None), 5 * MINUTE);
        assert_eq!(policy.jwt_svid_ttl_for(Some(9 * HOUR)), 4 * HOUR);
    }

    proptest! {
        #[test]
        fn a_resolved_policy_always_fits(
            ca in proptest::option::of(1_u64..200_000),
            x509 in proptest::option::of(0_u64..40_000),
            jwt in proptest::option::of(0_u64..40_000),
            agent in proptest::option::of(0_u64..40_000),
            upstream_remaining_ttl in proptest::option::of(0_u64..200_000),
        ) {
            let seconds = |n: Option<u64>| n.map(Duration::from_secs);
            let request = RequestedTtls {
                ca: seconds(ca),
                x509_svid: seconds(x509),
                jwt_svid: seconds(jwt),
                agent_svid: seconds(agent),
                upstream_remaining_ttl: seconds(upstream_remaining_ttl),
            };
            if let Ok(policy) = TtlPolicy::resolve(request) {
                for leaf in [policy.x509_svid, policy.jwt_svid, policy.agent_svid] {
                    prop_assert!(leaf >= SVID_TTL_MIN && leaf * 6 <= policy.ca);
                }
                prop_assert!(request.upstream_remaining_ttl.is_none_or(|limit| policy.ca <= limit));
                prop_assert!(request.ca.is_none_or(|asked| asked == policy.ca));
                prop_assert!(request.x509_svid.is_none_or(|asked| asked == policy.x509_svid));
            }
        }
    }
}
