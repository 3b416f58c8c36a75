//! Decides how urgent a renewal is, for the workloads' SVIDs and the agent's own.
//!
//! A renewal waits for spare capacity until its SVID nears expiry or revocation. Failures never make it more urgent.

use std::time::Duration;

use mintmark_identity::{
    clock::Timestamp, entry::EntryId, rotation::urgent_renewal_time, validity::Validity,
};
use mintmark_proto::urgency::Urgency;
use mintmark_runtime::backoff::random_fraction;

use super::{
    rotation_plan::TAINT_RENEWAL_WINDOW,
    state::{AgentState, CertificateInputs},
};

/// When the servers want the SVIDs of a tainted authority renewed, counted from when the agent learned of the taint.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TaintSchedule {
    pub spread: Duration,
    /// When to request the renewals in the background. `None` for servers that cannot park requests.
    pub background_delay: Option<Duration>,
    /// Whether the revocation waits for background requests.
    pub is_routine: bool,
}

impl TaintSchedule {
    /// Renews at a random time within the period.
    #[must_use]
    pub const fn spread_over(spread: Duration) -> Self {
        Self {
            spread,
            background_delay: None,
            is_routine: false,
        }
    }

    fn start_delay(self, jitter_seed: u64) -> Duration {
        self.background_delay.map_or_else(
            || random_fraction(self.spread, jitter_seed),
            |delay| delay.min(self.spread / 2),
        )
    }

    fn escalation_delay(self, jitter_seed: u64) -> Option<Duration> {
        let half = self.spread / 2;
        match self.background_delay {
            None => Some(Duration::ZERO),
            Some(_) if self.is_routine => None,
            Some(_) => Some(half.saturating_add(random_fraction(half, jitter_seed))),
        }
    }
}

/// The urgency of a request, and how long it lasts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RenewalUrgency {
    pub level: Urgency,
    /// When the request can no longer wait. `None` if it is already urgent.
    pub escalates_at: Option<Timestamp>,
}

impl RenewalUrgency {
    /// The urgency of an SVID that is missing or unusable.
    pub const AWAITED: Self = Self {
        level: Urgency::Normal,
        escalates_at: None,
    };

    /// Returns the urgency of a request for both SVIDs.
    #[must_use]
    pub fn combine(self, other: Self) -> Self {
        Self {
            level: self.level.max(other.level),
            escalates_at: self.escalates_at.min(other.escalates_at),
        }
    }
}

impl AgentState {
    fn taint(&self, authority_id: &str) -> Option<(Timestamp, TaintSchedule)> {
        let since = *self.tainted_authorities.get(authority_id)?;
        let schedule = self.taint_schedules.get(authority_id).copied();
        Some((
            since,
            schedule.unwrap_or(TaintSchedule::spread_over(TAINT_RENEWAL_WINDOW)),
        ))
    }

    /// Returns when to request the replacement of an SVID signed by this authority, or `None` if it is not tainted.
    #[must_use]
    pub fn taint_replacement_time(&self, authority_id: &str) -> Option<Timestamp> {
        let (since, schedule) = self.taint(authority_id)?;
        Some(since.saturating_add(schedule.start_delay(self.node_jitter_seed)))
    }

    #[must_use]
    pub fn renewal_urgency(
        &self,
        validity: Validity,
        authority_id: &str,
        now: Timestamp,
    ) -> RenewalUrgency {
        let nears_expiry = urgent_renewal_time(validity);
        let nears_revocation = self.taint(authority_id).and_then(|(since, schedule)| {
            Some(since.saturating_add(schedule.escalation_delay(self.node_jitter_seed)?))
        });
        let escalates_at = nears_revocation.map_or(nears_expiry, |at| at.min(nears_expiry));
        let level = if nears_expiry <= now {
            Urgency::Expiring
        } else if escalates_at <= now {
            Urgency::Normal
        } else if self.server_parks_requests {
            Urgency::Background
        } else {
            Urgency::Deferrable
        };
        RenewalUrgency {
            level,
            escalates_at: (now < escalates_at).then_some(escalates_at),
        }
    }

    /// Returns the urgency of an entry's next X.509-SVID, or `None` if the entry is gone.
    #[must_use]
    pub fn entry_urgency(&self, id: &EntryId, now: Timestamp) -> Option<RenewalUrgency> {
        let wanted = CertificateInputs::from_entry(&self.entries.get(id)?.entry);
        // An SVID with an outdated key type may be withheld from its workload.
        let Some(svid) = self
            .svids
            .get(id)
            .filter(|svid| svid.issued_for.key_type == wanted.key_type)
        else {
            return Some(RenewalUrgency::AWAITED);
        };
        let mut urgency = self.renewal_urgency(svid.validity, &svid.authority_id, now);
        // An operator's change is not parked. It may concern every node, so it still yields to waiting workloads.
        if svid.issued_for != wanted {
            urgency.level = urgency.level.max(Urgency::Deferrable);
        }
        Some(urgency)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::testing::{at_second, state};

    #[test]
    fn only_expiry_and_a_fixed_revocation_make_a_renewal_urgent() {
        use Urgency::{Background, Deferrable, Expiring, Normal};
        let validity = Validity::issued_at(at_second(1_000), Duration::from_secs(400));
        let older = TaintSchedule::spread_over(Duration::from_secs(100));
        let fixed = TaintSchedule {
            background_delay: Some(Duration::ZERO),
            ..older
        };
        let routine = TaintSchedule {
            is_routine: true,
            ..fixed
        };
        for (parks, taint, expected) in [
            (true, None, [Background, Background, Background, Expiring]),
            (
                true,
                Some(routine),
                [Background, Background, Background, Expiring],
            ),
            (true, Some(fixed), [Background, Normal, Normal, Expiring]),
            (false, None, [Deferrable, Deferrable, Deferrable, Expiring]),
            (false, Some(older), [Normal, Normal, Normal, Expiring]),
        ] {
            let mut state = state(Vec::new());
            state.server_parks_requests = parks;
            if let Some(schedule) = taint {
                state.tainted_authorities = Arc::new([("old".to_owned(), at_second(1_000))].into());
                state.taint_schedules = Arc::new([("old".to_owned(), schedule)].into());
            }
            for seed in [0, u64::MAX] {
                state.node_jitter_seed = seed;
                let levels = [1_049, 1_100, 1_299, 1_300]
                    .map(|now| state.renewal_urgency(validity, "old", at_second(now)).level);
                assert_eq!(levels, expected, "{taint:?}");
            }
        }
    }
}
