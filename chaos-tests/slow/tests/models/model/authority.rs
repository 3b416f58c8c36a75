//! The life of authorities.
//!
//! Models two issuing servers and two agents that rotate the authority of one kind. It covers the
//! phases (prepared, published, active, old, retired, tainted, revoked), acknowledgements, the
//! deadline, cold start and override. Agents may crash, lag or lose their state, and their messages
//! may be lost, delayed or duplicated.
//!
//! Any command may be proposed at any time, by a lagging server or a retrying client; only the
//! state machine's rules reject it (`rules`). `liveness` covers progress once faults stop. A
//! stopped agent is simply one that takes no steps, so stopping needs no action. Multiple kinds of
//! authority, federation and downstream clusters are not modelled.
//!
//! Mirrors `ca-server`: `state::authorities`, `state::acknowledgements`, `state::bundles`,
//! `state::agents` (attestation forgets acknowledgements) and, in `liveness`,
//! `authority::rotation::plan`. Instants come from `mintmark_identity::rotation` itself. One tick
//! is two hours: an authority lives for twelve and an SVID for two, as the defaults' proportions ask.
//!
//! Servers are interchangeable, so they submit proofs in order. `state_reduction` merges states
//! that have become indistinguishable.

use stateright::{Model, Property};

pub mod liveness;
pub mod rules;
pub mod state_reduction;

use rules::{ActivationReason, AuthorityPhase};

/// A deliberate defect in the modelled protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProtocolBug {
    /// An authority is activated as acknowledged without any acknowledgement.
    ActivateUnacknowledged,
    /// A forced activation does not say who was missing.
    LeafNamesNobody,
    /// An agent takes whatever bundle comes, even an older one.
    OlderBundleTaken,
    /// An old authority leaves the bundle at once.
    RetireAtOnce,
    /// The expiry of an authority's SVIDs is not recorded.
    UseForgotten,
    /// A repeated publish takes an active authority back.
    PublishAgain,
    /// The active authority stays active when its successor is activated.
    TwoActive,
    /// A tainted authority keeps signing.
    TaintedSigns,
    /// No authority is activated without all acknowledgements, and a tainted one is never replaced.
    NoDeadline,
    /// Acknowledgements are not recorded.
    AcknowledgementsLost,
}

/// How much may happen.
#[derive(Debug, Clone, Copy)]
pub struct ModelBounds {
    /// The model starts this long after its first authority, …
    pub from: u8,
    /// … and is looked at until then.
    pub until: u8,
    /// Authorities, the first included.
    pub authorities: usize,
    /// Agents that lose all they had, taints and overrides.
    pub faults: u8,
    /// Whether to go on from every state to see that it settles, which takes most of the time.
    pub settling: bool,
}

pub const AGENT_COUNT: usize = 2;

#[derive(Debug, Clone, Copy)]
pub struct AuthorityLifecycleModel {
    /// How much may happen.
    pub bounds: ModelBounds,
    /// The injected defect, if any.
    pub bug: Option<ProtocolBug>,
}

/// A set of authorities: a bit for each.
pub type AuthoritySet = u16;

#[must_use]
pub fn authority_bit(authority: usize) -> AuthoritySet {
    1 << authority
}

/// An authority's replicated state, followed by fields that exist only in the model.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Authority {
    phase: AuthorityPhase,
    tainted: bool,
    prepared_at: u8,
    /// Servers that proved that they can use it.
    proven: u8,
    /// First bundle that had it; 0: none.
    published: u8,
    /// Until when something that it signed is valid.
    last_svid: Option<u8>,
    /// Servers that the leaf of its activation names as missing.
    named_servers: u8,
    /// Until when something that it signed is valid, in truth.
    truly_last_svid: Option<u8>,
}

/// An agent's local state, and its record in the replicated state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AgentState {
    /// The bundle that it serves: its sequence and the authorities in it.
    holds: Option<(u8, AuthoritySet)>,
    /// Its SVID: by whom, and until when.
    svid: Option<(u8, u8)>,
    /// The highest bundle that it ever acknowledged; the message may arrive at any time.
    sent: u8,
    /// The highest acknowledgement that was recorded since it attested.
    acknowledged: u8,
    /// Until when an SVID was issued to it.
    recorded_until: u8,
    /// Authorities whose activation leaf names it as missing.
    named: AuthoritySet,
}

/// The whole world.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct State {
    now: u8,
    authorities: Vec<Authority>,
    /// Every bundle so far; the sequence of the first is 1.
    bundles: Vec<AuthoritySet>,
    agents: [AgentState; AGENT_COUNT],
    faults: u8,
    /// Whether something went back, or a tainted authority signed.
    went_back: bool,
    tainted_signed: bool,
}

/// A transition of the model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ModelAction {
    /// A command is applied, if the rules allow it.
    Prepare,
    /// The next server shows that it can use this authority.
    Prove(usize),
    /// This authority goes into the bundle.
    Publish(usize),
    /// This authority signs from now on.
    Activate(usize, ActivationReason),
    /// This authority leaves the bundle.
    Retire(usize),
    /// Marks the authority's SVIDs for replacement.
    Taint(usize),
    /// This authority is put out of the bundle.
    Revoke(usize),
    /// A bundle reaches an agent, the newest or one that was under way for long.
    Deliver(usize, u8),
    /// The highest acknowledgement of an agent is recorded.
    Acknowledge(usize),
    /// An agent renews its SVID. The flag is true if the response arrives.
    Renew(usize, bool),
    /// An agent attests again; whether the reply arrives.
    Attest(usize, bool),
    /// An agent loses all it had.
    Wipe(usize),
    /// Time passes.
    Tick,
}

impl State {
    fn sequence(&self) -> u8 {
        u8::try_from(self.bundles.len()).unwrap_or(u8::MAX)
    }

    /// The authorities of the newest bundle.
    fn bundle(&self) -> AuthoritySet {
        self.bundles.last().copied().unwrap_or_default()
    }

    fn active(&self) -> Option<usize> {
        let mut all = self.authorities.iter();
        all.position(|authority| authority.phase == AuthorityPhase::Active)
    }
}

impl Model for AuthorityLifecycleModel {
    type State = State;
    type Action = ModelAction;

    /// The first authority is active, and both agents have it and an SVID.
    fn init_states(&self) -> Vec<State> {
        let now = self.bounds.from;
        // Issued a tick ago.
        let until = now + rules::SVID_TICKS - 1;
        let first = Authority {
            phase: AuthorityPhase::Active,
            tainted: false,
            prepared_at: 0,
            proven: rules::ALL_SERVERS,
            published: 1,
            last_svid: Some(until),
            named_servers: 0,
            truly_last_svid: Some(until),
        };
        let agent = AgentState {
            holds: Some((1, authority_bit(0))),
            svid: Some((0, until)),
            sent: 1,
            acknowledged: 1,
            recorded_until: until,
            named: 0,
        };
        vec![State {
            now,
            authorities: vec![first],
            bundles: vec![authority_bit(0)],
            agents: [agent; AGENT_COUNT],
            faults: self.bounds.faults,
            went_back: false,
            tainted_signed: false,
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<ModelAction>) {
        if state.authorities.len() < self.bounds.authorities {
            actions.push(ModelAction::Prepare);
        }
        for id in 0..state.authorities.len() {
            actions.extend([
                ModelAction::Prove(id),
                ModelAction::Publish(id),
                ModelAction::Retire(id),
            ]);
            let grounds = [
                ActivationReason::Acknowledged,
                ActivationReason::Deadline,
                ActivationReason::ColdStart,
            ];
            actions.extend(grounds.map(|ground| ModelAction::Activate(id, ground)));
            actions.push(ModelAction::Revoke(id));
            if state.faults > 0 {
                actions.push(ModelAction::Activate(id, ActivationReason::Operator));
                actions.push(ModelAction::Taint(id));
            }
        }
        for (n, agent) in state.agents.iter().enumerate() {
            if n > 0 && *agent == state.agents[n - 1] {
                // The previous agent already covers the same actions.
                continue;
            }
            self.agent_actions(state, n, actions);
        }
        if state.now < self.bounds.until {
            actions.push(ModelAction::Tick);
        }
    }

    fn next_state(&self, last: &State, action: ModelAction) -> Option<State> {
        let mut state = last.clone();
        let changed = self.perform(&mut state, action);
        state.went_back |= went_back(last, &state);
        state_reduction::remove_irrelevant_state(&mut state, self.bug);
        changed.then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ACTIVE_IS_ACKNOWLEDGED, |_, state: &State| {
                everybody_knows(state)
            }),
            Property::always(BUNDLE_KEEPS_LIVE_AUTHORITIES, |_, state: &State| {
                bundle_keeps(state)
            }),
            Property::always(STATES_ONLY_ADVANCE, |_, state: &State| !state.went_back),
            Property::always(NO_TAINTED_SIGNATURE, |_, state: &State| {
                !state.tainted_signed
            }),
            Property::always(ROTATION_COMPLETES, |model: &Self, state: &State| {
                !model.bounds.settling || liveness::rotation_completes(*model, state)
            }),
            Property::always(NOBODY_WAITS_FOR_EVER, |model: &Self, state: &State| {
                !model.bounds.settling || liveness::rotates_without_acknowledgements(*model, state)
            }),
            Property::sometimes("an old authority is retired", |_, state: &State| {
                let mut all = state.authorities.iter();
                all.any(|it| it.phase == AuthorityPhase::Retired && it.truly_last_svid.is_some())
            }),
            Property::sometimes("a leaf names a missing agent", |_, state: &State| {
                state.agents.iter().any(|agent| agent.named != 0)
            }),
            Property::sometimes(
                "an agent holds an SVID of the second authority",
                |_, state: &State| {
                    let mut agents = state.agents.iter();
                    agents.any(|agent| matches!(agent.svid, Some((1, until)) if until > state.now))
                },
            ),
        ]
    }
}

impl AuthorityLifecycleModel {
    fn agent_actions(&self, state: &State, n: usize, actions: &mut Vec<ModelAction>) {
        let agent = &state.agents[n];
        if let Some((held, _)) = agent.holds {
            let old = self.bug == Some(ProtocolBug::OlderBundleTaken);
            let from = if old { 1 } else { held + 1 };
            actions.extend((from..=state.sequence()).map(|it| ModelAction::Deliver(n, it)));
        }
        for arrives in [true, false] {
            match agent.holds {
                Some(_) => actions.push(ModelAction::Renew(n, arrives)),
                None => actions.push(ModelAction::Attest(n, arrives)),
            }
        }
        if agent.sent > agent.acknowledged {
            actions.push(ModelAction::Acknowledge(n));
        }
        if state.faults > 0 && agent.holds.is_some() {
            actions.push(ModelAction::Wipe(n));
        }
    }
}

/// P6, first half.
pub const ACTIVE_IS_ACKNOWLEDGED: &str =
    "who counts knows the active authority, or its leaf names him";
/// P6, second half.
pub const BUNDLE_KEEPS_LIVE_AUTHORITIES: &str =
    "the bundle has every unrevoked authority of an unexpired SVID";
/// States only go forward, and one is active.
pub const STATES_ONLY_ADVANCE: &str = "authorities only go forward, and at most one is active";
pub const NO_TAINTED_SIGNATURE: &str = "nothing tainted or revoked signs";
/// Liveness when all parties respond.
pub const ROTATION_COMPLETES: &str = "when agents acknowledge, rotation completes before force";
/// Liveness, when agents renew and never acknowledge.
pub const NOBODY_WAITS_FOR_EVER: &str = "when agents do not acknowledge, signing goes on";

fn everybody_knows(state: &State) -> bool {
    let Some(active) = state.active() else {
        return true;
    };
    let authority = &state.authorities[active];
    let servers = authority.proven | authority.named_servers;
    let mut agents = state.agents.iter();
    let known = agents.all(|agent| {
        let counts = agent.svid.is_some_and(|(_, until)| until > state.now);
        let holds = agent
            .holds
            .is_some_and(|(_, set)| set & authority_bit(active) != 0);
        !counts || holds || agent.named & authority_bit(active) != 0
    });
    servers == rules::ALL_SERVERS && known
}

fn bundle_keeps(state: &State) -> bool {
    let bundle = state.bundle();
    let mut all = state.authorities.iter().enumerate();
    all.all(|(id, authority)| {
        let needed = authority
            .truly_last_svid
            .is_some_and(|last| last >= state.now);
        !needed || authority.phase == AuthorityPhase::Revoked || bundle & authority_bit(id) != 0
    })
}

fn went_back(last: &State, state: &State) -> bool {
    let active = state
        .authorities
        .iter()
        .filter(|it| it.phase == AuthorityPhase::Active);
    let mut both = last.authorities.iter().zip(&state.authorities);
    both.any(|(old, new)| new.phase < old.phase || (old.tainted && !new.tainted))
        || active.count() > 1
}
