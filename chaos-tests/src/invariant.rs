//! The invariants, one per file, each named after its property.
//!
//! State invariants are checked after each simulation step, and history invariants at the end of
//! the run. A violation reports the invariant, the time and the observation.
//!
//! Observations come from `crate::server_views` and `crate::oracle`.

use std::fmt;
use std::time::Duration;

use crate::server_views::ServerViews;
use crate::sim::plan::RunParameters;
use crate::sim::world::WorldState;

mod activation_was_acknowledged;
mod agent_calls_are_linearizable;
mod agents_never_go_back;
mod audit_log_is_one;
mod authorities_go_forward;
mod authority_calls_are_linearizable;
mod automatic_responses_only_withdraw;
mod banned_agents_get_nothing;
mod bundles_keep_live_authorities;
mod cached_key_sets_verify_tokens;
mod call_history;
mod changes_are_in_the_log;
mod critical_actions_are_approved;
mod deleted_entries_get_nothing;
mod doctor_reports_outages;
mod entry_calls_are_linearizable;
mod equal_position_equal_state;
mod events_are_on_a_quorum_or_archived;
mod evicted_agents_get_nothing;
mod failing_servers_release_proxies;
mod keys_stay_off_disks;
mod leaders_have_what_is_applied;
mod nobody_renews_in_a_loop;
mod node_ids_are_fresh;
mod one_leader_at_a_time;
mod only_withdrawals_take_identities;
mod operators_stay_in_their_roles;
mod partners_know_active_authorities;
mod policies_only_forbid;
mod positions_only_rise;
mod possible_actions;
mod released_secrets_are_in_the_log;
mod released_svids_are_in_the_log;
mod restores_grant_nothing;
mod routine_steps_fail_no_call;
mod serials_are_unique;
mod service_resumes;
pub mod sinks_miss_nothing;
mod suspended_operators_hear_nothing;
mod svids_are_valid_when_given;
mod svids_end_with_their_authority;
mod svids_live_as_entries_say;
mod token_calls_are_linearizable;
mod tokens_admit_one_key;
mod withdrawals;
mod withdrawals_reach_every_consumer;

#[cfg(test)]
mod tests;

/// A property that was broken.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InvariantViolation {
    pub property: &'static str,
    pub at: Duration,
    /// The observation that violates the invariant.
    pub seen: String,
}

impl InvariantViolation {
    pub fn new(property: &'static str, at: Duration, seen: impl Into<String>) -> Self {
        Self {
            property,
            at,
            seen: seen.into(),
        }
    }
}

impl fmt::Display for InvariantViolation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let at = self.at.as_secs_f64();
        write!(
            f,
            "\"{}\" is broken at {at:.3} s: {}",
            self.property, self.seen
        )
    }
}

/// The input to an invariant.
#[derive(Clone, Copy)]
pub struct InvariantInput<'a> {
    /// Virtual time.
    pub at: Duration,
    /// The size of the run.
    pub shape: &'a RunParameters,
    pub servers: &'a ServerViews,
    /// Everything else.
    pub world: &'a WorldState,
}

/// The part of a cluster's life that a property spans.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    Life,
    /// From one restore or recovery to the next.
    Epoch,
    /// From one outage of the whole cluster to the next.
    Service,
}

pub trait Invariant {
    fn scope(&self) -> Scope {
        Scope::Life
    }

    /// Its name, a sentence.
    fn name(&self) -> &'static str;

    /// Checks it after a step.
    ///
    /// # Errors
    /// Describes the violation.
    fn after_step(&mut self, _seen: InvariantInput<'_>) -> Result<(), String> {
        Ok(())
    }

    /// Checks it when the run ended, healed.
    ///
    /// # Errors
    /// Describes the violation.
    fn at_end(&mut self, _seen: InvariantInput<'_>) -> Result<(), String> {
        Ok(())
    }
}

/// All properties, for one run.
pub struct Invariants {
    all: Vec<Box<dyn Invariant>>,
    pub is_service_suspended: bool,
}

impl Invariants {
    /// All of them.
    pub fn all() -> Self {
        let all: Vec<Box<dyn Invariant>> = vec![
            Box::<one_leader_at_a_time::OneLeaderAtATime>::default(),
            Box::<positions_only_rise::PositionsOnlyRise>::default(),
            Box::<equal_position_equal_state::EqualPositionEqualState>::default(),
            Box::<authorities_go_forward::AuthoritiesGoForward>::default(),
            Box::<activation_was_acknowledged::ActivationWasAcknowledged>::default(),
            Box::<bundles_keep_live_authorities::BundlesKeepLiveAuthorities>::default(),
            Box::<agents_never_go_back::AgentsNeverGoBack>::default(),
            Box::<svids_are_valid_when_given::SvidsAreValidWhenGiven>::default(),
            Box::<nobody_renews_in_a_loop::NobodyRenewsInALoop>::default(),
            Box::<node_ids_are_fresh::NodeIdsAreFresh>::default(),
            Box::<audit_log_is_one::AuditLogIsOne>::default(),
            Box::<events_are_on_a_quorum_or_archived::EventsAreOnAQuorumOrArchived>::default(),
            Box::<leaders_have_what_is_applied::LeadersHaveWhatIsApplied>::default(),
            Box::new(partners_know_active_authorities::PartnersKnowActiveAuthorities),
            Box::new(cached_key_sets_verify_tokens::CachedKeySetsVerifyTokens),
            Box::new(changes_are_in_the_log::ChangesAreInTheLog),
            Box::new(critical_actions_are_approved::CriticalActionsAreApproved),
            Box::<policies_only_forbid::PoliciesOnlyForbid>::default(),
            Box::<automatic_responses_only_withdraw::AutomaticResponsesOnlyWithdraw>::default(),
            Box::new(svids_live_as_entries_say::SvidsLiveAsEntriesSay),
            Box::new(released_svids_are_in_the_log::ReleasedSvidsAreInTheLog),
            Box::new(released_secrets_are_in_the_log::ReleasedSecretsAreInTheLog),
            Box::<restores_grant_nothing::RestoresGrantNothing>::default(),
            Box::new(serials_are_unique::SerialsAreUnique),
            Box::new(banned_agents_get_nothing::BannedAgentsGetNothing),
            Box::new(evicted_agents_get_nothing::EvictedAgentsGetNothing),
            Box::new(deleted_entries_get_nothing::DeletedEntriesGetNothing),
            Box::new(tokens_admit_one_key::TokensAdmitOneKey),
            Box::<sinks_miss_nothing::SinksMissNothing>::default(),
            Box::new(keys_stay_off_disks::KeysStayOffDisks),
            Box::new(entry_calls_are_linearizable::EntryCallsAreLinearizable),
            Box::new(operators_stay_in_their_roles::OperatorsStayInTheirRoles),
            Box::new(suspended_operators_hear_nothing::SuspendedOperatorsHearNothing),
            Box::new(token_calls_are_linearizable::TokenCallsAreLinearizable),
            Box::new(agent_calls_are_linearizable::AgentCallsAreLinearizable),
            Box::new(authority_calls_are_linearizable::AuthorityCallsAreLinearizable),
            Box::<svids_end_with_their_authority::SvidsEndWithTheirAuthority>::default(),
            Box::new(withdrawals_reach_every_consumer::WithdrawalsReachEveryConsumer),
            Box::<only_withdrawals_take_identities::OnlyWithdrawalsTakeIdentities>::default(),
            Box::<service_resumes::ServiceResumes>::default(),
            Box::new(failing_servers_release_proxies::FailingServersReleaseProxies),
            Box::new(routine_steps_fail_no_call::RoutineStepsFailNoCall),
            Box::new(doctor_reports_outages::DoctorReportsOutages),
        ];
        Self {
            all,
            is_service_suspended: false,
        }
    }

    /// Makes the properties of this scope forget what they have seen.
    pub fn restart(&mut self, scope: Scope) {
        for (old, new) in self.all.iter_mut().zip(Self::all().all) {
            if old.scope() == scope {
                *old = new;
            }
        }
    }

    /// The names of all properties.
    pub fn names(&self) -> Vec<&'static str> {
        self.all.iter().map(|one| one.name()).collect()
    }

    /// Checks all after a step.
    ///
    /// # Errors
    /// The first that is broken.
    pub fn after_step(
        &mut self,
        at: Duration,
        shape: &RunParameters,
        servers: &ServerViews,
        world: &WorldState,
    ) -> Result<(), InvariantViolation> {
        let seen = InvariantInput {
            at,
            shape,
            servers,
            world,
        };
        self.check(seen, |one| one.after_step(seen))
    }

    /// Checks all when the run ended.
    ///
    /// # Errors
    /// The first that is broken.
    pub fn at_end(
        &mut self,
        at: Duration,
        shape: &RunParameters,
        servers: &ServerViews,
        world: &WorldState,
    ) -> Result<(), InvariantViolation> {
        let seen = InvariantInput {
            at,
            shape,
            servers,
            world,
        };
        self.check(seen, |one| one.at_end(seen))
    }

    fn check(
        &mut self,
        input: InvariantInput<'_>,
        holds: impl Fn(&mut dyn Invariant) -> Result<(), String>,
    ) -> Result<(), InvariantViolation> {
        for one in &mut self.all {
            if self.is_service_suspended && one.scope() == Scope::Service {
                continue;
            }
            holds(one.as_mut())
                .map_err(|what| InvariantViolation::new(one.name(), input.at, what))?;
        }
        Ok(())
    }
}
