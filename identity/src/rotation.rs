//! When to renew an SVID and when to rotate an authority.
//!
//! Responsible for: turning a validity into the instants at which something is due.
//! Always holds: everything here is a pure function of its arguments; jitter is a number that
//! the caller drew once and keeps, so a decision does not change by being asked for again.
//! Not here: waiting, and doing what is due.

use std::time::Duration;

use crate::clock::Timestamp;
use crate::validity::{MIN_CA_TO_SVID_TTL_RATIO, Validity};

/// How often an SVID is renewed at most in its life, whatever the clock says.
const RENEWALS_PER_LIFETIME_MAX: u32 = 20;
/// Renewal falls due at this part of an SVID's life, in thousandths …
const RENEWAL_EARLIEST_PERMILLE: u64 = 400;
/// … up to this one: early enough that more than half of the life remains to ride out an outage
/// of every server, late enough that a fleet does not renew twice as often as it must.
const RENEWAL_SPREAD_PERMILLE: u64 = 80;

/// When an X.509-SVID should be renewed: at 40 to 48 % of its life, counted from its issue (the
/// backdate is not part of its life). `draw` spreads the fleet; draw it once per SVID.
#[must_use]
pub fn renewal_time(validity: Validity, jitter_seed: u64) -> Timestamp {
    renewal_time_between(validity.issue_time(), validity.not_after, jitter_seed)
}

/// The same for whoever received the SVID at `received_at`, by a clock of its own: never sooner than a
/// twentieth of its life after that. To a clock that runs ahead every new SVID looks half spent; it
/// asks for the next one a bounded number of times, not in a loop.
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

/// When something without a backdate, such as a JWT-SVID, should be renewed.
#[must_use]
pub fn renewal_time_between(
    issued_at: Timestamp,
    expires_at: Timestamp,
    jitter_seed: u64,
) -> Timestamp {
    let life = expires_at.since(issued_at).as_millis();
    // draw / 2^64 is uniform over [0, 1).
    let spread = u128::from(RENEWAL_SPREAD_PERMILLE).saturating_mul(u128::from(jitter_seed));
    let part = (u128::from(RENEWAL_EARLIEST_PERMILLE) << 64).saturating_add(spread);
    // Milliseconds of an i64 take 63 bits, and part less than 73: scale down before multiplying.
    let millis = (life.saturating_mul(part >> 32) >> 32) / 1_000;
    issued_at.saturating_add(Duration::from_millis(
        u64::try_from(millis).unwrap_or(u64::MAX),
    ))
}

/// When to prepare the successor of an authority: at half of its life.
#[must_use]
pub fn successor_preparation_time(active_validity: Validity) -> Timestamp {
    remaining_part(active_validity, 2)
}

/// From when on a prepared successor may become active, provided that it is known everywhere:
/// when one quarter of the old one's life remains.
#[must_use]
pub fn activation_allowed_at(active_validity: Validity) -> Timestamp {
    remaining_part(active_validity, 4)
}

/// When a prepared successor becomes active whoever has not heard of it: when one sixth of the
/// old one's life remains, which is as long as a leaf may live.
#[must_use]
pub fn activation_forced_at(active_validity: Validity) -> Timestamp {
    remaining_part(active_validity, MIN_CA_TO_SVID_TTL_RATIO)
}

/// The instant at which one `parts`th of the life, counted from the issue, remains.
fn remaining_part(validity: Validity, parts: u32) -> Timestamp {
    let life = validity.not_after.since(validity.issue_time());
    validity.not_after.saturating_sub(life / parts.max(1))
}

/// What the one who rotates an authority should do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DueAuthorityStep {
    /// Nothing before this instant, unless acknowledgements come in.
    Wait {
        /// When to ask again at the latest.
        until: Timestamp,
    },
    /// Prepare a successor and publish it.
    Prepare,
    /// Let the prepared successor sign from now on.
    Activate {
        /// Whether this happens although not everybody acknowledged it.
        forced: bool,
    },
    /// There is no authority that could sign: make one and let it sign at once.
    ColdStart,
}

/// The successor of an authority, as far as it has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SuccessorStatus {
    /// When it may sign.
    pub validity: Validity,
    /// Whether everybody who must know it has said so.
    pub acknowledged: bool,
}

/// Decides what is due for the authority that is `active_validity` and its `successor`.
#[must_use]
pub fn due_authority_step(
    active_validity: Option<Validity>,
    successor: Option<SuccessorStatus>,
    now: Timestamp,
) -> DueAuthorityStep {
    // A successor that ran out before it was ever used is as good as none.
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
