//! Schedules for renewing SVIDs and rotating authorities.
//!
//! All functions are pure. The caller draws a jitter seed once and keeps it, so repeating a query gives the same
//! result.

use std::time::Duration;

use crate::clock::Timestamp;
use crate::validity::{MIN_CA_TO_SVID_TTL_RATIO, Validity};

/// Maximum number of renewals per SVID lifetime, regardless of clock skew.
const RENEWALS_PER_LIFETIME_MAX: u32 = 20;
/// The start of the renewal window, in thousandths of an SVID's lifetime.
const RENEWAL_EARLIEST_PERMILLE: u64 = 400;
/// Width of the renewal window. The window ends early enough to leave more than half of the lifetime for riding out a
/// total server outage, and starts late enough that a fleet does not renew twice as often as necessary.
const RENEWAL_SPREAD_PERMILLE: u64 = 80;

/// Returns when to renew an X.509-SVID, which is at 40 to 48% of its lifetime from issuance, excluding backdating.
/// `jitter_seed` staggers renewals across the fleet and should be drawn once per SVID.
#[must_use]
pub fn renewal_time(validity: Validity, jitter_seed: u64) -> Timestamp {
    renewal_time_between(validity.issue_time(), validity.not_after, jitter_seed)
}

/// Returns the renewal time, but no earlier than a twentieth of the lifetime after `received_at` on the local clock.
///
/// If the local clock runs fast, every new SVID appears to be due for renewal already. The lower bound prevents a tight
/// renewal loop.
#[must_use]
pub fn renewal_time_after_receipt(
    validity: Validity,
    received_at: Timestamp,
    jitter_seed: u64,
) -> Timestamp {
    let life = validity.not_after.since(validity.issue_time());
    renewal_time(validity, jitter_seed)
        .max(received_at.saturating_add(life / RENEWALS_PER_LIFETIME_MAX))
}

/// Returns when to renew a credential, given its real issue time.
#[must_use]
pub fn renewal_time_between(
    issued_at: Timestamp,
    expires_at: Timestamp,
    jitter_seed: u64,
) -> Timestamp {
    let life = expires_at.since(issued_at).as_millis();
    // jitter_seed / 2^64 is uniform over [0, 1).
    let spread = u128::from(RENEWAL_SPREAD_PERMILLE).saturating_mul(u128::from(jitter_seed));
    let part = (u128::from(RENEWAL_EARLIEST_PERMILLE) << 64).saturating_add(spread);
    // `life` takes up to 63 bits and `part` under 73, so scale down before multiplying.
    let millis = (life.saturating_mul(part >> 32) >> 32) / 1_000;
    issued_at.saturating_add(Duration::from_millis(
        u64::try_from(millis).unwrap_or(u64::MAX),
    ))
}

/// Returns when an SVID starts to count as expiring, which makes its renewal urgent. Renewal starts before the halfway
/// point, so an SVID in its last quarter has been waiting for a while.
#[must_use]
pub fn urgent_renewal_time(validity: Validity) -> Timestamp {
    remaining_part(validity, 4)
}

/// Returns when to prepare an authority's successor: halfway through its lifetime.
#[must_use]
pub fn successor_preparation_time(active_validity: Validity) -> Timestamp {
    remaining_part(active_validity, 2)
}

/// Returns the earliest time at which a fully acknowledged successor may be activated, which is when a quarter of the
/// active authority's lifetime remains.
#[must_use]
pub fn activation_allowed_at(active_validity: Validity) -> Timestamp {
    remaining_part(active_validity, 4)
}

/// Returns the deadline for activating a successor even if acknowledgements are missing. At that point, a sixth of the
/// active authority's lifetime remains, which equals the maximum leaf TTL.
#[must_use]
pub fn activation_forced_at(active_validity: Validity) -> Timestamp {
    remaining_part(active_validity, MIN_CA_TO_SVID_TTL_RATIO)
}

/// Returns the time at which `1 / parts` of the lifetime remains, measured from issuance.
fn remaining_part(validity: Validity, parts: u32) -> Timestamp {
    let life = validity.not_after.since(validity.issue_time());
    validity.not_after.saturating_sub(life / parts.max(1))
}

/// The next step in rotating an authority.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DueAuthorityStep {
    /// Nothing is due yet, unless acknowledgements arrive.
    Wait {
        /// The latest time to check again.
        until: Timestamp,
    },
    /// Prepare a successor and publish it.
    Prepare,
    /// Activate the prepared successor.
    Activate {
        /// Whether acknowledgements are still missing.
        forced: bool,
    },
    /// No authority is able to sign, so a new one must be created and activated immediately.
    ColdStart,
}

/// The state of a prepared successor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SuccessorStatus {
    /// Its validity period.
    pub validity: Validity,
    /// Whether all required parties have acknowledged it.
    pub acknowledged: bool,
}

/// Decides the next rotation step from the active authority's validity and the state of its successor.
#[must_use]
pub fn due_authority_step(
    active_validity: Option<Validity>,
    successor: Option<SuccessorStatus>,
    now: Timestamp,
) -> DueAuthorityStep {
    // Ignore a successor that expired before it was activated.
    let successor = successor.filter(|successor| now < successor.validity.not_after);
    let Some(active_validity) =
        active_validity.filter(|active_validity| now < active_validity.not_after)
    else {
        return match successor {
            Some(successor) => DueAuthorityStep::Activate {
                forced: !successor.acknowledged,
            },
            None => DueAuthorityStep::ColdStart,
        };
    };
    match successor {
        None if now >= successor_preparation_time(active_validity) => DueAuthorityStep::Prepare,
        None => DueAuthorityStep::Wait {
            until: successor_preparation_time(active_validity),
        },
        Some(SuccessorStatus {
            acknowledged: true, ..
        }) if now >= activation_allowed_at(active_validity) => {
            DueAuthorityStep::Activate { forced: false }
        }
        Some(SuccessorStatus { acknowledged, .. })
            if now >= activation_forced_at(active_validity) =>
        {
            DueAuthorityStep::Activate {
                forced: !acknowledged,
            }
        }
        Some(SuccessorStatus {
            acknowledged: true, ..
        }) => DueAuthorityStep::Wait {
            until: activation_allowed_at(active_validity),
        },
        Some(_) => DueAuthorityStep::Wait {
            until: activation_forced_at(active_validity),
        },
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3_600);

    fn at(seconds: i64) -> Timestamp {
        Timestamp::from_unix_secs(seconds)
    }

    /// An authority of 24 hours, issued at 0.
    fn authority() -> Validity {
        Validity::issued_at(Timestamp::UNIX_EPOCH, 24 * HOUR)
    }

    fn successor(acknowledged: bool) -> Option<SuccessorStatus> {
        let validity = Validity::issued_at(successor_preparation_time(authority()), 24 * HOUR);
        Some(SuccessorStatus {
            validity,
            acknowledged,
        })
    }

    #[test]
    fn renewal_falls_due_at_40_to_48_percent_of_life() {
        let hour = Validity::issued_at(at(1_000_000), HOUR);
        assert_eq!(renewal_time(hour, 0), at(1_000_000 + 1_440));
        let latest = renewal_time(hour, u64::MAX);
        assert!(latest <= at(1_000_000 + 1_728) && latest > at(1_000_000 + 1_727));
        let middle = renewal_time(hour, 1 << 63);
        assert_eq!(middle, at(1_000_000 + 1_584));
    }

    #[test]
    fn the_backdate_is_not_part_of_a_short_life() {
        let short = Validity::issued_at(at(1_000), Duration::from_secs(30));
        assert_eq!(renewal_time(short, 0), at(1_012));
        assert!(renewal_time(short, u64::MAX) <= Timestamp::from_unix_millis(1_014_400));
    }

    #[test]
    fn an_authority_of_a_day_is_rotated_in_the_last_half_of_it() {
        assert_eq!(successor_preparation_time(authority()), at(12 * 3_600));
        assert_eq!(activation_allowed_at(authority()), at(18 * 3_600));
        assert_eq!(activation_forced_at(authority()), at(20 * 3_600));
    }

    #[test]
    fn rotation_goes_from_prepare_over_acknowledgement_to_activation() {
        let due =
            |successor, seconds| due_authority_step(Some(authority()), successor, at(seconds));
        let hours = |n: i64| n * 3_600;
        assert_eq!(
            due(None, 0),
            DueAuthorityStep::Wait {
                until: at(hours(12))
            }
        );
        assert_eq!(
            due(None, hours(12) - 1),
            DueAuthorityStep::Wait {
                until: at(hours(12))
            }
        );
        assert_eq!(due(None, hours(12)), DueAuthorityStep::Prepare);
        let waits = DueAuthorityStep::Wait {
            until: at(hours(20)),
        };
        assert_eq!(due(successor(false), hours(19)), waits);
        let known = DueAuthorityStep::Wait {
            until: at(hours(18)),
        };
        assert_eq!(due(successor(true), hours(18) - 1), known);
        assert_eq!(
            due(successor(true), hours(18)),
            DueAuthorityStep::Activate { forced: false }
        );
        assert_eq!(
            due(successor(false), hours(20)),
            DueAuthorityStep::Activate { forced: true }
        );
        assert_eq!(
            due(successor(true), hours(22)),
            DueAuthorityStep::Activate { forced: false }
        );
    }

    #[test]
    fn when_every_authority_is_over_a_cold_start_is_due() {
        let dead = at(48 * 3_600);
        assert_eq!(
            due_authority_step(None, None, dead),
            DueAuthorityStep::ColdStart
        );
        assert_eq!(
            due_authority_step(Some(authority()), None, dead),
            DueAuthorityStep::ColdStart
        );
        assert_eq!(
            due_authority_step(Some(authority()), successor(true), dead),
            DueAuthorityStep::ColdStart
        );
    }

    #[test]
    fn a_successor_steps_in_when_the_active_one_is_over() {
        let over = at(25 * 3_600);
        let due =
            |acknowledged| due_authority_step(Some(authority()), successor(acknowledged), over);
        assert_eq!(due(true), DueAuthorityStep::Activate { forced: false });
        assert_eq!(due(false), DueAuthorityStep::Activate { forced: true });
        let first = due_authority_step(None, successor(true), at(13 * 3_600));
        assert_eq!(first, DueAuthorityStep::Activate { forced: false });
    }

    #[test]
    fn a_successor_that_ran_out_is_prepared_anew() {
        let stale = SuccessorStatus {
            validity: Validity::issued_at(Timestamp::UNIX_EPOCH, HOUR),
            acknowledged: true,
        };
        let due = due_authority_step(Some(authority()), Some(stale), at(13 * 3_600));
        assert_eq!(due, DueAuthorityStep::Prepare);
    }

    #[test]
    fn a_clock_that_runs_ahead_does_not_renew_in_a_loop() {
        let hour = Validity::issued_at(at(1_000_000), Duration::from_secs(3_600));
        let right = at(1_000_001);
        assert_eq!(
            renewal_time_after_receipt(hour, right, 7),
            renewal_time(hour, 7)
        );
        let ahead = at(1_000_000 + 3_000);
        assert_eq!(
            renewal_time_after_receipt(hour, ahead, 7),
            at(1_000_000 + 3_180)
        );
    }

    proptest! {
        #[test]
        fn renewal_leaves_more_than_half_of_the_life(
            issued in -1_000_000_i64..10_000_000_000,
            ttl in 1_u64..4_000_000_000,
            jitter_seed in any::<u64>(),
        ) {
            let validity = Validity::issued_at(at(issued), Duration::from_secs(ttl));
            let due = renewal_time(validity, jitter_seed);
            let life = Duration::from_secs(ttl);
            prop_assert!(due.since(at(issued)) >= life * 39 / 100);
            prop_assert!(due.since(at(issued)) <= life * 48 / 100);
            prop_assert!(validity.remaining(due) * 2 > life);
        }

        #[test]
        fn renewal_arithmetic_has_no_edge(
            issued in any::<i64>(), expires in any::<i64>(), jitter_seed in any::<u64>(),
        ) {
            let (issued, expires) =
                (Timestamp::from_unix_millis(issued), Timestamp::from_unix_millis(expires));
            let due = renewal_time_between(issued, expires, jitter_seed);
            prop_assert!(due >= issued && due <= expires.max(issued));
        }

        #[test]
        fn a_leaf_of_a_sixth_always_fits_while_its_authority_signs(
            ca in 6_u64..1_000_000,
            issued in 0_i64..2_000_000_000,
            after in 0_u64..1_000_000,
        ) {
            let active = Validity::issued_at(at(issued), Duration::from_secs(ca));
            let now = at(issued).saturating_add(Duration::from_secs(after));
            prop_assume!(now <= activation_forced_at(active));
            let leaf = crate::validity::longest_svid_ttl(Duration::from_secs(ca));
            prop_assert!(Validity::issued_at(now, leaf).not_after <= active.not_after);
        }

        #[test]
        fn the_instants_of_a_rotation_are_in_order(ca in 6_u64..1_000_000) {
            let active = Validity::issued_at(at(0), Duration::from_secs(ca));
            prop_assert!(at(0) < successor_preparation_time(active));
            prop_assert!(successor_preparation_time(active) < activation_allowed_at(active));
            prop_assert!(activation_allowed_at(active) < activation_forced_at(active));
            prop_assert!(activation_forced_at(active) < active.not_after);
        }
    }
}
