//! The rules of the state machine, and the behaviour of agents.
//!
//! Implements each model action as the product decides it. A refused command changes nothing, and
//! the bundle is derived from the authorities. Scheduling is defined elsewhere: any action at any
//! time, or `liveness`.

use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::rotation::activation_forced_at;
use mintmark_identity::validity::Validity;

use super::{
    AgentState, Authority, AuthorityLifecycleModel, AuthoritySet, ModelAction, ProtocolBug, State,
    authority_bit,
};

/// Servers that issue.
const SERVERS: u8 = 2;
/// A bit for each of them.
pub const ALL_SERVERS: u8 = (1 << SERVERS) - 1;
/// Life of an authority in ticks.
pub const AUTHORITY_TICKS: u8 = 12;
/// Life of an SVID in ticks: a sixth.
pub const SVID_TICKS: u8 = 2;
/// Authorities that a set has bits for; only a broken protocol makes so many.
const AUTHORITIES_MAX: usize = 16;
/// One tick.
const TICK: Duration = Duration::from_secs(2 * 3_600);

/// How far an authority has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AuthorityPhase {
    /// Its key exists.
    Prepared,
    /// The bundle has it.
    Published,
    /// It signs.
    Active,
    /// Its SVIDs may still be valid.
    Old,
    /// It is out of the bundle.
    Retired,
    /// It was put out of the bundle.
    Revoked,
}

/// Why an authority may sign.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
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

/// The instant of a tick.
#[must_use]
pub fn tick_to_timestamp(tick: u8) -> Timestamp {
    Timestamp::UNIX_EPOCH.saturating_add(TICK * u32::from(tick))
}

impl Authority {
    /// From when until when it may sign.
    #[must_use]
    pub fn validity(&self) -> Validity {
        Validity::issued_at(
            tick_to_timestamp(self.prepared_at),
            TICK * u32::from(AUTHORITY_TICKS),
        )
    }

    pub(super) fn is_expired(&self, now: u8) -> bool {
        self.validity().not_after <= tick_to_timestamp(now)
    }

    pub(super) fn is_bundled(&self) -> bool {
        matches!(
            self.phase,
            AuthorityPhase::Published | AuthorityPhase::Active | AuthorityPhase::Old
        )
    }

    pub(super) fn is_pending(&self) -> bool {
        self.phase <= AuthorityPhase::Published
    }
}

impl State {
    /// Whether no authority is active and unexpired.
    #[must_use]
    pub fn lacks_active_authority(&self) -> bool {
        let active = self.active();
        active.is_none_or(|id| self.authorities[id].is_expired(self.now))
    }

    /// Whether the active authority is unusable or so close to expiry that its successor is
    /// activated despite missing acknowledgements.
    #[must_use]
    pub fn is_activation_forced(&self) -> bool {
        self.active().is_none_or(|id| {
            let active = &self.authorities[id];
            active.tainted || tick_to_timestamp(self.now) >= activation_forced_at(active.validity())
        })
    }

    pub(super) fn missing_servers(&self, id: usize) -> u8 {
        ALL_SERVERS & !self.authorities[id].proven
    }

    /// Whether this agent counts, and has not acknowledged this authority.
    pub(super) fn is_missing(&self, id: usize, agent: &AgentState) -> bool {
        let published = self.authorities[id].published;
        agent.recorded_until > self.now && (published == 0 || agent.acknowledged < published)
    }

    /// Whether all required parties have acknowledged this authority.
    #[must_use]
    pub fn is_acknowledged(&self, id: usize) -> bool {
        let missing = |agent: &AgentState| self.is_missing(id, agent);
        self.missing_servers(id) == 0 && !self.agents.iter().any(missing)
    }

    /// The authority that can sign an SVID now.
    pub(super) fn signer(&self, bug: Option<ProtocolBug>) -> Option<usize> {
        let fits = |authority: &Authority| {
            let clean = !authority.tainted || bug == Some(ProtocolBug::TaintedSigns);
            let outlasts =
                authority.validity().not_after >= tick_to_timestamp(self.now + SVID_TICKS);
            authority.phase == AuthorityPhase::Active && clean && outlasts
        };
        self.authorities.iter().position(fits)
    }

    fn refresh_bundle(&mut self) {
        let all = self.authorities.iter().enumerate();
        let members = all.filter(|(_, authority)| authority.is_bundled());
        let set: AuthoritySet = members.map(|(id, _)| authority_bit(id)).sum();
        if set != self.bundle() {
            self.bundles.push(set);
            let sequence = self.sequence();
            for authority in &mut self.authorities {
                if authority.is_bundled() && authority.published == 0 {
                    authority.published = sequence;
                }
            }
        }
    }
}

impl AuthorityLifecycleModel {
    /// Performs the action if it is allowed. Returns true if the state may have changed.
    pub fn perform(&self, state: &mut State, action: ModelAction) -> bool {
        match action {
            ModelAction::Prepare => prepare(state),
            ModelAction::Prove(id) => prove(state, id),
            ModelAction::Publish(id) => self.publish(state, id),
            ModelAction::Activate(id, ground) => self.activate(state, id, ground),
            ModelAction::Retire(id) => self.retire(state, id),
            ModelAction::Taint(id) => taint(state, id),
            ModelAction::Revoke(id) => revoke(state, id),
            ModelAction::Deliver(agent, sequence) => {
                deliver(state, agent, sequence);
                true
            }
            ModelAction::Acknowledge(agent) => self.acknowledge(state, agent),
            ModelAction::Renew(agent, arrives) => self.renew(state, agent, arrives),
            ModelAction::Attest(agent, arrives) => self.attest(state, agent, arrives),
            ModelAction::Wipe(agent) => fault(state, agent, |agent| {
                agent.holds = None;
                agent.svid = None;
            }),
            ModelAction::Tick => {
                state.now += 1;
                true
            }
        }
    }

    fn publish(&self, state: &mut State, id: usize) -> bool {
        let again = self.bug == Some(ProtocolBug::PublishAgain);
        let it = &mut state.authorities[id];
        let from =
            it.phase == AuthorityPhase::Prepared || (again && it.phase == AuthorityPhase::Active);
        if !from || it.tainted {
            return false;
        }
        it.phase = AuthorityPhase::Published;
        state.refresh_bundle();
        true
    }

    fn activate(&self, state: &mut State, id: usize, activation_reason: ActivationReason) -> bool {
        let it = &state.authorities[id];
        let cold = it.phase == AuthorityPhase::Prepared
            && activation_reason == ActivationReason::ColdStart;
        if (it.phase != AuthorityPhase::Published && !cold)
            || it.tainted
            || it.is_expired(state.now)
        {
            return false;
        }
        let blind = self.bug == Some(ProtocolBug::ActivateUnacknowledged)
            && activation_reason == ActivationReason::Acknowledged;
        let allowed = match activation_reason {
            ActivationReason::Acknowledged => blind || state.is_acknowledged(id),
            ActivationReason::Deadline => {
                state.is_activation_forced() && self.bug != Some(ProtocolBug::NoDeadline)
            }
            ActivationReason::ColdStart => state.lacks_active_authority(),
            ActivationReason::Operator => {
                let any = state.faults > 0;
                state.faults = state.faults.saturating_sub(1);
                any
            }
        };
        if !allowed {
            return false;
        }
        if self.bug != Some(ProtocolBug::LeafNamesNobody) && !blind {
            name_missing(state, id);
        }
        if let Some(previous) = state.active()
            && self.bug != Some(ProtocolBug::TwoActive)
        {
            state.authorities[previous].phase = AuthorityPhase::Old;
        }
        state.authorities[id].phase = AuthorityPhase::Active;
        state.refresh_bundle();
        true
    }

    fn retire(&self, state: &mut State, id: usize) -> bool {
        let hasty = self.bug == Some(ProtocolBug::RetireAtOnce);
        let now = state.now;
        let it = &mut state.authorities[id];
        let unused = it.last_svid.is_none_or(|last| last < now);
        let allowed = match it.phase {
            AuthorityPhase::Prepared | AuthorityPhase::Published => true,
            AuthorityPhase::Old => unused || hasty,
            AuthorityPhase::Active | AuthorityPhase::Retired | AuthorityPhase::Revoked => false,
        };
        if allowed {
            it.phase = AuthorityPhase::Retired;
            state.refresh_bundle();
        }
        allowed
    }

    fn acknowledge(&self, state: &mut State, agent: usize) -> bool {
        let agent = &mut state.agents[agent];
        if self.bug != Some(ProtocolBug::AcknowledgementsLost) {
            agent.acknowledged = agent.acknowledged.max(agent.sent);
        }
        true
    }

    /// An agent that renews over its stream keeps its bundle. One that resumes after its SVID
    /// expired opens a new stream, which starts with the latest bundle.
    fn renew(&self, state: &mut State, agent: usize, arrives: bool) -> bool {
        let resumes = state.agents[agent]
            .svid
            .is_none_or(|(_, until)| until <= state.now);
        let Some(svid) = self.issue(state, agent) else {
            return false;
        };
        if arrives {
            state.agents[agent].svid = Some(svid);
            if resumes {
                let sequence = state.sequence();
                deliver(state, agent, sequence);
            }
        }
        true
    }

    fn attest(&self, state: &mut State, agent: usize, arrives: bool) -> bool {
        state.agents[agent].acknowledged = 0;
        let svid = self.issue(state, agent);
        if arrives && svid.is_some() {
            state.agents[agent].svid = svid;
            let sequence = state.sequence();
            deliver(state, agent, sequence);
        }
        svid.is_some()
    }

    fn issue(&self, state: &mut State, agent: usize) -> Option<(u8, u8)> {
        let id = state.signer(self.bug)?;
        let until = state.now + SVID_TICKS;
        let it = &mut state.authorities[id];
        if self.bug != Some(ProtocolBug::UseForgotten) {
            it.last_svid = it.last_svid.max(Some(until));
        }
        it.truly_last_svid = it.truly_last_svid.max(Some(until));
        state.tainted_signed |= it.tainted || it.phase == AuthorityPhase::Revoked;
        let record = &mut state.agents[agent];
        record.recorded_until = record.recorded_until.max(until);
        Some((u8::try_from(id).unwrap_or(u8::MAX), until))
    }
}

fn fault(state: &mut State, agent: usize, what: impl FnOnce(&mut AgentState)) -> bool {
    state.faults -= 1;
    what(&mut state.agents[agent]);
    true
}

fn prepare(state: &mut State) -> bool {
    let busy = |it: &Authority| it.is_pending() && !it.tainted;
    if state.authorities.iter().any(busy) || state.authorities.len() >= AUTHORITIES_MAX {
        return false;
    }
    state.authorities.push(Authority {
        phase: AuthorityPhase::Prepared,
        tainted: false,
        prepared_at: state.now,
        proven: 0,
        published: 0,
        last_svid: None,
        named_servers: 0,
        truly_last_svid: None,
    });
    true
}

fn prove(state: &mut State, id: usize) -> bool {
    let it = &mut state.authorities[id];
    let allowed = it.phase <= AuthorityPhase::Active && it.proven != ALL_SERVERS;
    if allowed {
        it.proven = it.proven << 1 | 1;
    }
    allowed
}

fn taint(state: &mut State, id: usize) -> bool {
    let it = &mut state.authorities[id];
    let allowed = it.phase <= AuthorityPhase::Old && !it.tainted && state.faults > 0;
    if allowed {
        it.tainted = true;
        state.faults -= 1;
    }
    allowed
}

fn revoke(state: &mut State, id: usize) -> bool {
    let it = &mut state.authorities[id];
    let allowed =
        it.phase <= AuthorityPhase::Old && it.phase != AuthorityPhase::Active && it.tainted;
    if allowed {
        it.phase = AuthorityPhase::Revoked;
        state.refresh_bundle();
    }
    allowed
}

fn name_missing(state: &mut State, id: usize) {
    let missing: Vec<usize> = (0..state.agents.len())
        .filter(|n| state.is_missing(id, &state.agents[*n]))
        .collect();
    for n in missing {
        state.agents[n].named |= authority_bit(id);
    }
    state.authorities[id].named_servers = state.missing_servers(id);
}

/// The agent starts serving this bundle, and acknowledges it.
fn deliver(state: &mut State, agent: usize, sequence: u8) {
    let Some(set) = state.bundles.get(usize::from(sequence).saturating_sub(1)) else {
        return;
    };
    let agent = &mut state.agents[agent];
    agent.holds = Some((sequence, *set));
    agent.sent = agent.sent.max(sequence);
}
