//! One join token, two agents.
//!
//! Models two agents that race with one token through different servers and retry when a response
//! is lost, and a leader whose clock may be behind its predecessor's. Decisions about the token use
//! the same specification as the history checker
//! (`chaos_tests::linearizability::join_token::answers`), and `tests/simulated/specifications.rs`
//! tests the state machine against it. The attested agent and bans are not modelled.
//!
//! Mirrors `ca-server`: `state::join_tokens` (through that specification), `State::apply` (time is
//! the maximum of the leaders' timestamps), and the attestation API, which responds once its own
//! server has applied the command. Requests and responses may be lost, delayed or duplicated, and a
//! leader change may drop the uncommitted tail.

use std::collections::BTreeSet;

use stateright::{Model, Property};

use chaos_tests::linearizability::join_token::{
    TokenOp, TokenOutcome, TokenRefusal, TokenState as Token, possible_answers,
};

/// A deliberate defect in the modelled protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProtocolBug {
    /// Consuming a token leaves no trace.
    ForgetToConsume,
    /// A consumed token is rejected even for the key that consumed it.
    ConsumeOnce,
    /// Expiry is not checked.
    NoExpiry,
    /// The time is the last leader's, not the latest that any leader said.
    TimeGoesBack,
    /// The edge looks whether the token is used, and `apply()` trusts it.
    CheckAtEdge,
}

/// How much may happen.
#[derive(Debug, Clone, Copy)]
pub struct ModelBounds {
    /// Commands in the log.
    pub log: usize,
    /// Requests that each agent sends.
    pub requests: u8,
    /// Changes of leader.
    pub elections: u8,
}

/// From this time on the token is over.
const EXPIRES_AT: u8 = 2;
/// The last time that is looked at.
const TIME_MAX: u8 = 2;
const SERVERS: usize = 2;
const AGENTS: usize = 2;

#[derive(Debug, Clone, Copy)]
pub struct TokenRaceModel {
    /// How much may happen.
    pub bounds: ModelBounds,
    /// The injected defect, if any.
    pub bug: Option<ProtocolBug>,
}

/// The attestation of an agent through a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AttestRequest {
    agent: u8,
    server: u8,
}

/// An attestation in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Command {
    attest: AttestRequest,
    /// The clock of the leader that appended it.
    time: u8,
    /// The outcome that the receiving server determined before proposing, if the model uses it.
    judged: Option<TokenOutcome>,
}

/// The whole world.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct State {
    log: Vec<Command>,
    committed: u8,
    applied: [u8; SERVERS],
    /// Requests that were sent; each may arrive any number of times.
    sent: BTreeSet<AttestRequest>,
    /// Replies that were sent, likewise.
    replies: BTreeSet<(u8, TokenOutcome)>,
    /// The first response that each agent received.
    told: [Option<TokenOutcome>; AGENTS],
    requests: [u8; AGENTS],
    now: u8,
    /// Whether the leader's clock is behind.
    slow: bool,
    elections: u8,
}

/// A transition of the model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ModelAction {
    /// An agent sends a request to a server.
    Send(AttestRequest),
    /// The request arrives, and the leader appends it.
    Append(AttestRequest),
    /// The quorum has one more command.
    Commit,
    /// A server applies its next command, and answers if it was asked.
    Apply(usize),
    /// A reply arrives.
    Tell(u8, TokenOutcome),
    /// Another leader, with a log of this length.
    Elect(u8),
    /// Time passes.
    Tick,
}

impl TokenRaceModel {
    /// Returns the outcome of each command in the log.
    fn outcomes(&self, log: &[Command]) -> Vec<TokenOutcome> {
        let mut time = 0;
        let mut token = Token::Live {
            expires_at: u64::from(EXPIRES_AT),
            used_by: None,
        };
        let decide = |command: &Command| {
            time = match self.bug {
                Some(ProtocolBug::TimeGoesBack) => command.time,
                _ => command.time.max(time),
            };
            let outcome = self.decide(&mut token, command, time);
            match command.judged {
                Some(judged) if outcome == TokenOutcome::Refused(TokenRefusal::Used) => judged,
                _ => outcome,
            }
        };
        log.iter().map(decide).collect()
    }

    fn decide(&self, token: &mut Token, command: &Command, time: u8) -> TokenOutcome {
        let over = time >= EXPIRES_AT && self.bug != Some(ProtocolBug::NoExpiry);
        let used = matches!(
            token,
            Token::Live {
                used_by: Some(_),
                ..
            }
        );
        let stands = if over { Token::Over } else { *token };
        if !over && used && self.bug == Some(ProtocolBug::ConsumeOnce) {
            return TokenOutcome::Refused(TokenRefusal::Used);
        }
        let op = TokenOp::Consume {
            key: u64::from(command.attest.agent),
        };
        let first = possible_answers(stands, op).into_iter().next();
        let Some((outcome, after)) = first else {
            return TokenOutcome::Refused(TokenRefusal::Unknown);
        };
        if !over && self.bug != Some(ProtocolBug::ForgetToConsume) {
            *token = after;
        }
        outcome
    }

    fn append(&self, state: &mut State, attest: AttestRequest) {
        let mut command = Command {
            attest,
            time: state.now - u8::from(state.slow && state.now > 0),
            judged: None,
        };
        if self.bug == Some(ProtocolBug::CheckAtEdge) {
            let known = usize::from(state.applied[usize::from(attest.server)]);
            let mut log = state.log[..known].to_vec();
            log.push(command);
            command.judged = self.outcomes(&log).pop();
        }
        state.log.push(command);
    }

    fn apply(&self, state: &mut State, server: usize) {
        let place = usize::from(state.applied[server]);
        state.applied[server] += 1;
        let attest = state.log[place].attest;
        if usize::from(attest.server) == server {
            let outcome = self.outcomes(&state.log[..=place])[place];
            state.replies.insert((attest.agent, outcome));
        }
    }

    /// Keys that the committed log let in.
    fn winners(&self, state: &State) -> BTreeSet<u8> {
        let log = &state.log[..usize::from(state.committed)];
        let outcomes = self.outcomes(log);
        let won = log
            .iter()
            .zip(outcomes)
            .filter(|(_, it)| *it == TokenOutcome::Done);
        won.map(|(command, _)| command.attest.agent).collect()
    }

    /// Whether a retry succeeds in the absence of other events: for the winner, or for any agent
    /// while there is no winner.
    fn strands_nobody(&self, state: &State) -> bool {
        let mut log = state.log[..usize::from(state.committed)].to_vec();
        let time = log.iter().map(|command| command.time).max().unwrap_or(0);
        if time >= EXPIRES_AT {
            return true;
        }
        let agent = self.winners(state).first().copied().unwrap_or(0);
        log.push(Command {
            attest: AttestRequest { agent, server: 0 },
            time,
            judged: None,
        });
        self.outcomes(&log).last() == Some(&TokenOutcome::Done)
    }

    fn expired_stays_out(&self, state: &State) -> bool {
        let log = &state.log[..usize::from(state.committed)];
        let outcomes = self.outcomes(log);
        let mut over = false;
        log.iter().zip(outcomes).all(|(command, outcome)| {
            over |= command.time >= EXPIRES_AT;
            !over || outcome != TokenOutcome::Done
        })
    }
}

impl Model for TokenRaceModel {
    type State = State;
    type Action = ModelAction;

    fn init_states(&self) -> Vec<State> {
        vec![State {
            log: Vec::new(),
            committed: 0,
            applied: [0; SERVERS],
            sent: BTreeSet::new(),
            replies: BTreeSet::new(),
            told: [None; AGENTS],
            requests: [self.bounds.requests; AGENTS],
            now: 0,
            slow: false,
            elections: self.bounds.elections,
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<ModelAction>) {
        let length = u8::try_from(state.log.len()).unwrap_or(u8::MAX);
        for (agent, server) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
            let attest = AttestRequest { agent, server };
            let may = state.requests[usize::from(agent)] > 0;
            if may && !state.sent.contains(&attest) {
                actions.push(ModelAction::Send(attest));
            }
        }
        if state.log.len() < self.bounds.log {
            actions.extend(state.sent.iter().copied().map(ModelAction::Append));
        }
        if state.committed < length {
            actions.push(ModelAction::Commit);
        }
        for (server, applied) in state.applied.iter().enumerate() {
            if *applied < state.committed {
                actions.push(ModelAction::Apply(server));
            }
        }
        for (agent, outcome) in &state.replies {
            if state.told[usize::from(*agent)].is_none() {
                actions.push(ModelAction::Tell(*agent, *outcome));
            }
        }
        if state.elections > 0 {
            actions.extend((state.committed..=length).map(ModelAction::Elect));
        }
        if state.now < TIME_MAX {
            actions.push(ModelAction::Tick);
        }
    }

    fn next_state(&self, last: &State, action: ModelAction) -> Option<State> {
        let mut state = last.clone();
        match action {
            ModelAction::Send(attest) => {
                state.requests[usize::from(attest.agent)] -= 1;
                state.sent.insert(attest);
            }
            ModelAction::Append(attest) => self.append(&mut state, attest),
            ModelAction::Commit => state.committed += 1,
            ModelAction::Apply(server) => self.apply(&mut state, server),
            ModelAction::Tell(agent, outcome) => state.told[usize::from(agent)] = Some(outcome),
            ModelAction::Elect(length) => {
                state.log.truncate(usize::from(length));
                state.slow = !state.slow;
                state.elections -= 1;
            }
            ModelAction::Tick => state.now += 1,
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ONLY_ONE_KEY_WINS, |model: &Self, state: &State| {
                let joined = state
                    .told
                    .iter()
                    .filter(|it| **it == Some(TokenOutcome::Done));
                model.winners(state).len() <= 1 && joined.count() <= 1
            }),
            Property::always(WINNER_IS_NOT_DENIED, |model: &Self, state: &State| {
                let mut winners = model.winners(state).into_iter();
                winners.all(|key| {
                    !state
                        .replies
                        .contains(&(key, TokenOutcome::Refused(TokenRefusal::Used)))
                })
            }),
            Property::always(LOST_REPLY_IS_RETRYABLE, |model: &Self, state: &State| {
                model.strands_nobody(state)
            }),
            Property::always(EXPIRED_TOKEN_IS_REFUSED, |model: &Self, state: &State| {
                model.expired_stays_out(state)
            }),
            Property::sometimes("one joins and the other is told so", |_, state: &State| {
                state.told
                    == [
                        Some(TokenOutcome::Done),
                        Some(TokenOutcome::Refused(TokenRefusal::Used)),
                    ]
            }),
            Property::sometimes("both come too late", |_, state: &State| {
                state.told == [Some(TokenOutcome::Refused(TokenRefusal::Unknown)); AGENTS]
            }),
        ]
    }
}

pub const ONLY_ONE_KEY_WINS: &str = "a token lets in one key";
/// The same key may repeat.
pub const WINNER_IS_NOT_DENIED: &str = "whoever won is never told that another did";
/// A lost response is recoverable.
pub const LOST_REPLY_IS_RETRYABLE: &str = "within the token's life, the winner can ask again";
/// Expiry, by the latest time that any leader said.
pub const EXPIRED_TOKEN_IS_REFUSED: &str = "nobody joins once the token is over";
