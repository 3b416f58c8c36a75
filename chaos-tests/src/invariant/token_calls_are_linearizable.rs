//! Calls on a join token by operators and agents are linearizable: on every server, the token
//! always admits the first key that used it, and rejects all others as used.

use std::time::Duration;

use super::call_history::{ObservedCall, check_each_key_linearizable};
use super::{Invariant, InvariantInput};
use crate::linearizability::join_token::{TokenModel, TokenOp, TokenOutcome, TokenRefusal};
use crate::oracle::{AttestationAttempt, AttestationOutcome, OperatorAnswer, OrderRecord};
use crate::sim::agent::RACER_PREFIX;
use crate::sim::machine::name_hash;
use crate::sim::operator::{OperatorOrder, TOKEN_TTL, is_compromised};

/// Nanoseconds by which a server's clock may be wrong: more than any fault makes it.
const SKEW: u64 = 20_000_000_000;

pub struct TokenCallsAreLinearizable;

impl Invariant for TokenCallsAreLinearizable {
    fn name(&self) -> &'static str {
        "join tokens stand as agents were told"
    }

    fn at_end(&mut self, input: InvariantInput<'_>) -> Result<(), String> {
        let oracle = &input.world.oracle;
        let asked = oracle.record_order.iter();
        let mut calls: Vec<ObservedCall<'_, TokenOp, TokenOutcome>> = asked
            .filter_map(|asked| match &asked.order {
                OperatorOrder::AgentToken(machine) => creation(token_of(machine), asked),
                OperatorOrder::RacersToken(_) => creation(RACER_PREFIX, asked),
                OperatorOrder::Ban { agent } => Some(end(input.world.machine_of(agent)?, asked)),
                // This voids the token only if it is unused, and does so again when the server has left.
                OperatorOrder::RemoveServer(id) if is_compromised(*id) => Some(ObservedCall {
                    answered: None,
                    ..end(RACER_PREFIX, asked)
                }),
                _ => None,
            })
            .collect();
        calls.extend(oracle.attempts.iter().map(consumption));
        check_each_key_linearizable("join token", calls, TokenModel { skew: SKEW })
    }
}

/// The name of a machine's token. All racing agents share one.
fn token_of(machine: &str) -> &str {
    if machine.starts_with(RACER_PREFIX) {
        RACER_PREFIX
    } else {
        machine
    }
}

/// A token whose creation was not acknowledged is unknown to every client.
fn creation<'a>(
    key: &'a str,
    order: &OrderRecord,
) -> Option<ObservedCall<'a, TokenOp, TokenOutcome>> {
    let (at, answer) = order.answered.as_ref()?;
    let expires_at = u64::try_from((order.invoked + TOKEN_TTL).as_nanos()).ok()?;
    (*answer == OperatorAnswer::Done).then_some(ObservedCall {
        key,
        op: TokenOp::Create { expires_at },
        invoked: order.invoked,
        answered: Some((*at, TokenOutcome::Done)),
    })
}

fn end<'a>(key: &'a str, order: &OrderRecord) -> ObservedCall<'a, TokenOp, TokenOutcome> {
    let done = |(at, answer): &(Duration, OperatorAnswer)| {
        (*answer == OperatorAnswer::Done).then_some((*at, TokenOutcome::Done))
    };
    ObservedCall {
        key,
        op: TokenOp::End,
        invoked: order.invoked,
        answered: order.answered.as_ref().and_then(done),
    }
}

fn consumption(attempt: &AttestationAttempt) -> ObservedCall<'_, TokenOp, TokenOutcome> {
    let outcome = |(at, admission)| {
        let outcome = match admission {
            AttestationOutcome::Admitted => TokenOutcome::Done,
            AttestationOutcome::TokenUsed => TokenOutcome::Refused(TokenRefusal::Used),
            AttestationOutcome::TokenUnknown => TokenOutcome::Refused(TokenRefusal::Unknown),
        };
        (at, outcome)
    };
    ObservedCall {
        key: token_of(&attempt.machine),
        op: TokenOp::Consume {
            key: name_hash(&attempt.machine),
        },
        invoked: attempt.invoked,
        answered: attempt.answered.map(outcome),
    }
}
