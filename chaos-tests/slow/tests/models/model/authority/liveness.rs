//! Liveness: the progress that is required once faults stop.
//!
//! Continues from a state with the product's rotation job, agents that renew, and no further
//! faults, and checks the result. The continuation is deterministic and bounded. The schedule is in
//! `mintmark_identity::rotation`, and the rules are in `rules`.

use mintmark_identity::rotation::{DueAuthorityStep, SuccessorStatus, due_authority_step};

use super::rules::{AUTHORITY_TICKS, ActivationReason, AuthorityPhase, SVID_TICKS};
use super::{AuthorityLifecycleModel, ModelAction, State};

/// The number of ticks to continue for: the lifetime of an authority plus that of an SVID, so that
/// one full rotation completes from any initial state.
const TICKS: u8 = AUTHORITY_TICKS + SVID_TICKS;
/// Ticks within which whatever was wrong at first must be over: a cold start takes none.
const GRACE: u8 = 1;
/// Commands of the job within one tick; a rotation takes five.
const STEPS_MAX: usize = 16;

/// With agents that accept and acknowledge bundles: some authority can sign at every tick, no
/// activation is forced after the first tick, and old authorities are retired.
pub fn rotation_completes(model: AuthorityLifecycleModel, state: &State) -> bool {
    let mut state = state.clone();
    for tick in 0..TICKS {
        let forced = !go_on(model, &mut state, true);
        if tick >= GRACE && (forced || state.signer(model.bug).is_none()) {
            return false;
        }
        if tick + 1 < TICKS {
            state.now += 1;
        }
    }
    let now = state.now;
    let stale = |it: &super::Authority| it.phase == AuthorityPhase::Old && it.is_expired(now);
    !state.authorities.iter().any(stale) && agents_are_served(&state)
}

/// With agents that renew but never acknowledge: some authority can sign at every tick.
pub fn rotates_without_acknowledgements(model: AuthorityLifecycleModel, state: &State) -> bool {
    let mut state = state.clone();
    for tick in 0..TICKS {
        go_on(model, &mut state, false);
        if tick >= GRACE && state.signer(model.bug).is_none() {
            return false;
        }
        state.now += 1;
    }
    true
}

/// Whether every agent holds an SVID that its own bundle verifies.
fn agents_are_served(state: &State) -> bool {
    let mut agents = state.agents.iter();
    agents.all(|agent| {
        let (Some((_, set)), Some((by, until))) = (agent.holds, agent.svid) else {
            return false;
        };
        until > state.now && set & super::authority_bit(usize::from(by)) != 0
    })
}

/// One tick: agents and job act until nothing is due. Whether nothing was forced.
fn go_on(model: AuthorityLifecycleModel, state: &mut State, cooperative: bool) -> bool {
    let mut unforced = true;
    for _ in 0..STEPS_MAX {
        if cooperative {
            acknowledge_all(model, state);
        }
        let Some(step) = plan(state) else { break };
        unforced &= !matches!(step, ModelAction::Activate(_, ActivationReason::Deadline));
        if !model.perform(state, step) {
            break;
        }
    }
    for n in 0..state.agents.len() {
        let action = match state.agents[n].holds {
            Some(_) => ModelAction::Renew(n, true),
            None => ModelAction::Attest(n, true),
        };
        model.perform(state, action);
    }
    if cooperative {
        acknowledge_all(model, state);
    }
    unforced
}

fn acknowledge_all(model: AuthorityLifecycleModel, state: &mut State) {
    for n in 0..state.agents.len() {
        if state.agents[n].holds.is_some() {
            model.perform(state, ModelAction::Deliver(n, state.sequence()));
            model.perform(state, ModelAction::Acknowledge(n));
        }
    }
}

/// The job's next action, mirroring `authority::rotation::plan`.
fn plan(state: &State) -> Option<ModelAction> {
    let all = || state.authorities.iter().enumerate();
    let useless = |it: &super::Authority| it.tainted || it.is_expired(state.now);
    let mut on_its_way = all().filter(|(_, it)| it.is_pending());
    if let Some((id, _)) = all().find(|(_, it)| it.is_pending() && useless(it)) {
        return Some(ModelAction::Retire(id));
    }
    let active = state.active().map(|id| &state.authorities[id]);
    let tainted = active.is_some_and(|active| active.tainted);
    let validity = active.map(super::Authority::validity);
    let now = super::rules::tick_to_timestamp(state.now);
    let step = match on_its_way.next() {
        None if state.lacks_active_authority() || tainted => Some(ModelAction::Prepare),
        None => (due_authority_step(validity, None, now) == DueAuthorityStep::Prepare)
            .then_some(ModelAction::Prepare),
        Some((id, next)) if next.proven != super::rules::ALL_SERVERS => {
            Some(ModelAction::Prove(id))
        }
        Some((id, _)) if state.lacks_active_authority() => {
            Some(ModelAction::Activate(id, ActivationReason::ColdStart))
        }
        Some((id, next)) if next.phase == AuthorityPhase::Prepared => {
            Some(ModelAction::Publish(id))
        }
        Some((id, next)) => {
            let acknowledged = state.is_acknowledged(id);
            let successor = SuccessorStatus {
                validity: next.validity(),
                acknowledged,
            };
            match due_authority_step(validity, Some(successor), now) {
                _ if tainted && acknowledged => {
                    Some(ModelAction::Activate(id, ActivationReason::Acknowledged))
                }
                _ if tainted => Some(ModelAction::Activate(id, ActivationReason::Deadline)),
                DueAuthorityStep::Activate { forced: false } => {
                    Some(ModelAction::Activate(id, ActivationReason::Acknowledged))
                }
                DueAuthorityStep::Activate { forced: true } => state
                    .is_activation_forced()
                    .then_some(ModelAction::Activate(id, ActivationReason::Deadline)),
                _ => None,
            }
        }
    };
    step.or_else(|| {
        let old = all().find(|(_, it)| {
            it.phase == AuthorityPhase::Old && it.last_svid.is_none_or(|last| last < state.now)
        });
        old.map(|(id, _)| ModelAction::Retire(id))
    })
}
