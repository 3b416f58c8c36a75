//! The sequential specification of the authorities of one kind.
//!
//! Covers prepare, publish, activate, taint, revoke, retire and reads.
//!
//! Phases only advance. At most one authority is active, and its predecessor becomes old in the
//! same step. Only a tainted authority that is not active can be revoked.
//!
//! Bundle acknowledgements, time and expiry are modelled in `slow/tests/models/model/authority.rs`
//! instead. Because of them, an activation may be refused, and an old authority may still be
//! needed.
//!
//! With `jobs`, servers advance authorities automatically between the recorded calls. An
//! observation is then a lower bound on progress, and a refusal is valid if some further step would
//! explain it.

use std::collections::BTreeMap;

use super::{EffectWindow, SequentialModel};

/// How far an authority has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum AuthorityPhase {
    /// Its key exists.
    Prepared,
    /// The bundle has it.
    Published,
    /// It signs.
    Active,
    /// Formerly active. Its SVIDs may still be valid.
    Old,
    /// It is out of the bundle.
    Retired,
    /// It was put out of the bundle.
    Revoked,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Authority {
    /// How far it has come.
    pub phase: AuthorityPhase,
    /// Whether its SVIDs must be replaced.
    pub tainted: bool,
}

/// Why an authority may sign.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ActivationReason {
    /// All parties have acknowledged it.
    Acknowledged,
    /// The active one is near its end, or tainted.
    Deadline,
    /// None is active.
    ColdStart,
    /// An operator forces the activation.
    Operator,
}

/// An operation on the authorities, which are identified by number.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum AuthorityOp {
    Prepare(u64),
    /// Put it into the bundle.
    Publish(u64),
    /// Let it sign.
    Activate(u64, ActivationReason),
    /// Take it out of the bundle.
    Retire(u64),
    /// Marks the authority's SVIDs for replacement.
    Taint(u64),
    /// Put it out of the bundle.
    Revoke(u64),
    Read,
}

/// Why nothing changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum AuthorityRefusal {
    /// There is no such authority.
    NotFound,
    /// It was prepared before.
    Exists,
    /// Not allowed in the current phase, or while another authority is pending.
    Conflict,
    /// Some party has not acknowledged it yet.
    NotAcknowledged,
    /// It is tainted or expired.
    Unusable,
}

/// The result of an operation.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum AuthorityOutcome {
    /// It is done.
    Done,
    /// They stand like this.
    Stand(AuthoritiesState),
    /// Nothing changed.
    Refused(AuthorityRefusal),
}

/// All authorities of the kind.
pub type AuthoritiesState = BTreeMap<u64, Authority>;

/// The authorities of one kind.
#[derive(Debug, Clone, Copy, Default)]
pub struct AuthoritySlotModel {
    /// Whether servers take steps that the history does not show.
    pub jobs: bool,
}

impl SequentialModel for AuthoritySlotModel {
    type State = AuthoritiesState;
    type Op = AuthorityOp;
    type Outcome = AuthorityOutcome;

    fn initial(&self) -> AuthoritiesState {
        AuthoritiesState::new()
    }

    fn step(
        &self,
        state: &AuthoritiesState,
        op: &AuthorityOp,
        observed: Option<&AuthorityOutcome>,
        _: EffectWindow,
    ) -> Vec<AuthoritiesState> {
        if let (true, AuthorityOp::Read, Some(AuthorityOutcome::Stand(seen))) =
            (self.jobs, op, observed)
        {
            return if is_further(state, seen) {
                vec![seen.clone()]
            } else {
                Vec::new()
            };
        }
        let from = if self.jobs {
            further(state, op)
        } else {
            vec![state.clone()]
        };
        let mut after: Vec<AuthoritiesState> = from
            .iter()
            .flat_map(|state| self.answers(state, op))
            .filter(|(outcome, _)| observed.is_none_or(|seen| seen == outcome))
            .map(|(_, after)| after)
            .collect();
        after.sort();
        after.dedup();
        after
    }
}

impl AuthoritySlotModel {
    fn answers(
        self,
        state: &AuthoritiesState,
        op: &AuthorityOp,
    ) -> Vec<(AuthorityOutcome, AuthoritiesState)> {
        let refused = |why| (AuthorityOutcome::Refused(why), state.clone());
        let id = match op {
            AuthorityOp::Read => {
                return vec![(AuthorityOutcome::Stand(state.clone()), state.clone())];
            }
            AuthorityOp::Prepare(id) => return self.prepare(state, *id),
            AuthorityOp::Publish(id)
            | AuthorityOp::Activate(id, _)
            | AuthorityOp::Retire(id)
            | AuthorityOp::Taint(id) => *id,
            AuthorityOp::Revoke(id) => *id,
        };
        let Some(it) = state.get(&id).copied() else {
            return vec![refused(AuthorityRefusal::NotFound)];
        };
        let to = |phase, tainted| {
            (
                AuthorityOutcome::Done,
                with(state, id, Authority { phase, tainted }),
            )
        };
        let stands = it.phase <= AuthorityPhase::Old;
        match op {
            AuthorityOp::Publish(_) if it.phase == AuthorityPhase::Prepared && !it.tainted => {
                vec![to(AuthorityPhase::Published, false)]
            }
            AuthorityOp::Activate(_, ground) => activate(state, id, it, *ground),
            AuthorityOp::Retire(_) if it.phase < AuthorityPhase::Active => {
                vec![to(AuthorityPhase::Retired, it.tainted)]
            }
            AuthorityOp::Retire(_) if it.phase == AuthorityPhase::Old => {
                vec![
                    to(AuthorityPhase::Retired, it.tainted),
                    refused(AuthorityRefusal::Conflict),
                ]
            }
            AuthorityOp::Taint(_) if stands && !it.tainted => vec![to(it.phase, true)],
            AuthorityOp::Revoke(_)
                if stands && it.tainted && it.phase != AuthorityPhase::Active =>
            {
                vec![to(AuthorityPhase::Revoked, true)]
            }
            _ => vec![refused(AuthorityRefusal::Conflict)],
        }
    }

    fn prepare(
        self,
        state: &AuthoritiesState,
        id: u64,
    ) -> Vec<(AuthorityOutcome, AuthoritiesState)> {
        let refused = |why| (AuthorityOutcome::Refused(why), state.clone());
        let fresh = Authority {
            phase: AuthorityPhase::Prepared,
            tainted: false,
        };
        let mut all = Vec::new();
        let on_its_way = |it: &Authority| it.phase <= AuthorityPhase::Published && !it.tainted;
        let busy = state.values().any(on_its_way);
        match state.contains_key(&id) {
            true => all.push(refused(AuthorityRefusal::Exists)),
            false if !busy || self.jobs => {
                all.push((AuthorityOutcome::Done, with(state, id, fresh)))
            }
            false => {}
        }
        if busy || self.jobs {
            all.push(refused(AuthorityRefusal::Conflict));
        }
        all
    }
}

fn with(state: &AuthoritiesState, id: u64, authority: Authority) -> AuthoritiesState {
    let mut after = state.clone();
    after.insert(id, authority);
    after
}

fn activate(
    state: &AuthoritiesState,
    id: u64,
    it: Authority,
    activation_reason: ActivationReason,
) -> Vec<(AuthorityOutcome, AuthoritiesState)> {
    let refused = |why| (AuthorityOutcome::Refused(why), state.clone());
    let ready = it.phase == AuthorityPhase::Published
        || it.phase == AuthorityPhase::Prepared && activation_reason == ActivationReason::ColdStart;
    if !ready {
        return vec![refused(AuthorityRefusal::Conflict)];
    }
    if it.tainted {
        return vec![refused(AuthorityRefusal::Unusable)];
    }
    let active = state.values().find(|it| it.phase == AuthorityPhase::Active);
    let mut all = vec![
        (AuthorityOutcome::Done, activated(state, id)),
        refused(AuthorityRefusal::Unusable),
    ];
    match (activation_reason, active) {
        (ActivationReason::Acknowledged, _) => all.push(refused(AuthorityRefusal::NotAcknowledged)),
        (ActivationReason::Deadline, Some(active)) if !active.tainted => {
            all.push(refused(AuthorityRefusal::Conflict))
        }
        (ActivationReason::ColdStart, Some(_)) => all.push(refused(AuthorityRefusal::Conflict)),
        _ => {}
    }
    all
}

fn activated(state: &AuthoritiesState, id: u64) -> AuthoritiesState {
    let mut after = state.clone();
    for (other, authority) in &mut after {
        if *other == id {
            authority.phase = AuthorityPhase::Active;
        } else if authority.phase == AuthorityPhase::Active {
            authority.phase = AuthorityPhase::Old;
        }
    }
    after
}

/// Whether servers alone could have brought one to the other.
fn leads(from: Authority, to: Authority) -> bool {
    let forward = match from.phase {
        AuthorityPhase::Retired | AuthorityPhase::Revoked => to.phase == from.phase,
        // A tainted one is given up, or replaced.
        _ if from.tainted && from.phase < AuthorityPhase::Active && to.phase != from.phase => {
            to.phase == AuthorityPhase::Retired
        }
        _ => to.phase >= from.phase && to.phase != AuthorityPhase::Revoked,
    };
    forward && to.tainted == from.tainted
}

/// Whether the servers' jobs alone could have advanced `state` to `seen`. Retired and revoked
/// authorities are eventually pruned.
fn is_further(state: &AuthoritiesState, seen: &AuthoritiesState) -> bool {
    let known = state.iter().all(|(id, from)| {
        let retired = Authority {
            phase: AuthorityPhase::Retired,
            ..*from
        };
        match seen.get(id) {
            Some(to) => leads(*from, *to),
            None => from.phase == AuthorityPhase::Revoked || leads(*from, retired),
        }
    });
    let unknown = seen.iter().filter(|(id, _)| !state.contains_key(id));
    let fresh = |it: &Authority| !it.tainted && it.phase != AuthorityPhase::Revoked;
    let active = seen
        .values()
        .filter(|it| it.phase == AuthorityPhase::Active);
    known && unknown.map(|(_, it)| it).all(fresh) && active.count() <= 1
}

/// The states to which servers may have brought the authority that is meant.
fn further(state: &AuthoritiesState, op: &AuthorityOp) -> Vec<AuthoritiesState> {
    let id = match op {
        AuthorityOp::Publish(id)
        | AuthorityOp::Activate(id, _)
        | AuthorityOp::Retire(id)
        | AuthorityOp::Taint(id) => *id,
        AuthorityOp::Revoke(id) => *id,
        AuthorityOp::Prepare(_) | AuthorityOp::Read => return vec![state.clone()],
    };
    let phases = [
        AuthorityPhase::Prepared,
        AuthorityPhase::Published,
        AuthorityPhase::Active,
        AuthorityPhase::Old,
        AuthorityPhase::Retired,
        AuthorityPhase::Revoked,
    ];
    let known = state.get(&id).copied();
    // One that is new here was made by servers, and stood as this does at some time.
    let from = known.unwrap_or(Authority {
        phase: AuthorityPhase::Prepared,
        tainted: false,
    });
    let reached = phases
        .into_iter()
        .map(|phase| Authority { phase, ..from })
        .filter(|to| leads(from, *to));
    let reached = reached.map(|to| match to.phase {
        AuthorityPhase::Active
            if known.is_none_or(|known| known.phase != AuthorityPhase::Active) =>
        {
            activated(&with(state, id, to), id)
        }
        _ => with(state, id, to),
    });
    // Or there is none.
    let unknown = known.is_none().then(|| state.clone());
    reached.chain(unknown).collect()
}
