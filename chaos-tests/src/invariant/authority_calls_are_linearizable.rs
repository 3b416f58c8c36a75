//! Operator calls on the X.509 authorities are linearizable: a fresh read shows every authority in
//! a phase at least as advanced as in any earlier observation, and includes every authority whose
//! preparation was acknowledged. Servers also advance authorities automatically.

use std::collections::BTreeMap;
use std::time::Duration;

use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::state::v1::{Authority as Record, AuthorityState};

use super::call_history::{ObservedCall, check_each_key_linearizable};
use super::{Invariant, InvariantInput};
use crate::linearizability::authority_slot::{
    AuthoritiesState, Authority, AuthorityOp, AuthorityOutcome, AuthorityPhase, AuthorityRefusal,
    AuthoritySlotModel,
};
use crate::oracle::{OperatorAnswer, OrderRecord};
use crate::sim::operator::{AuthorityId as Named, OperatorOrder, is_compromised};

pub struct AuthorityCallsAreLinearizable;

/// Numbers of authorities, by their ids.
#[derive(Default)]
struct Numbers<'a>(BTreeMap<&'a str, u64>);

impl<'a> Numbers<'a> {
    fn of(&mut self, id: &'a str) -> u64 {
        let next = self.0.len() as u64;
        *self.0.entry(id).or_insert(next)
    }
}

impl Invariant for AuthorityCallsAreLinearizable {
    fn name(&self) -> &'static str {
        "authorities stand as operators were told"
    }

    fn at_end(&mut self, input: InvariantInput<'_>) -> Result<(), String> {
        let log = input.world.oracle.longest_log();
        let by_servers: Vec<Leaf> = log.filter(is_x509_step_by_server).collect();
        let mut numbers = Numbers::default();
        let asked = input.world.oracle.record_order.iter();
        // In a history, `authority rotate` may have run before any of these calls.
        let replacement = asked.clone().find(|one| {
            input.shape.history.is_some()
                || matches!(one.order, OperatorOrder::RemoveServer(id) if is_compromised(id))
        });
        let mut calls: Vec<_> = asked
            .filter_map(|asked| call(asked, &mut numbers))
            .collect();
        // The servers' taints and revocations are delayed effects of that call. Without it, they are violations.
        if let Some(order) = replacement {
            for leaf in &by_servers {
                if !numbers.0.contains_key(leaf.subject.as_str()) {
                    continue;
                }
                let op = match leaf.action.as_str() {
                    "authority.taint" => AuthorityOp::Taint(numbers.of(&leaf.subject)),
                    "authority.revoke" => AuthorityOp::Revoke(numbers.of(&leaf.subject)),
                    _ => continue,
                };
                calls.push(observed_call(op, order, None));
            }
        }
        check_each_key_linearizable(
            "authorities of kind",
            calls,
            AuthoritySlotModel { jobs: true },
        )
    }
}

fn is_x509_step_by_server(leaf: &Leaf) -> bool {
    leaf.decision == "accepted"
        && leaf.actor.starts_with("server/")
        && leaf
            .authority
            .as_ref()
            .is_some_and(|one| one.kind == "x509")
}

fn call<'a>(
    order: &'a OrderRecord,
    numbers: &mut Numbers<'a>,
) -> Option<ObservedCall<'static, AuthorityOp, AuthorityOutcome>> {
    let op = match &order.order {
        OperatorOrder::Taint(Named(id)) => Some(AuthorityOp::Taint(numbers.of(id))),
        OperatorOrder::Revoke(Named(id)) => Some(AuthorityOp::Revoke(numbers.of(id))),
        _ => None,
    };
    if let Some(op) = op {
        let answered = order.answered.as_ref();
        let answered = answered.and_then(|(at, answer)| Some((*at, withdrawn(answer)?)));
        return Some(observed_call(op, order, answered));
    }
    // Other calls without a response carry no information, because servers also prepare authorities
    // automatically.
    let (at, answer) = order.answered.as_ref()?;
    let (op, outcome) = match (&order.order, answer) {
        (OperatorOrder::Rotate, OperatorAnswer::Prepared(id)) => {
            (AuthorityOp::Prepare(numbers.of(id)), AuthorityOutcome::Done)
        }
        (OperatorOrder::Rotate, OperatorAnswer::Refused(_)) => (
            AuthorityOp::Prepare(u64::MAX),
            AuthorityOutcome::Refused(AuthorityRefusal::Conflict),
        ),
        (OperatorOrder::ReadAuthorities, OperatorAnswer::Authorities(all)) => (
            AuthorityOp::Read,
            AuthorityOutcome::Stand(authorities_state(all, numbers)),
        ),
        _ => return None,
    };
    Some(observed_call(op, order, Some((*at, outcome))))
}

fn observed_call(
    op: AuthorityOp,
    order: &OrderRecord,
    answered: Option<(Duration, AuthorityOutcome)>,
) -> ObservedCall<'static, AuthorityOp, AuthorityOutcome> {
    ObservedCall {
        key: "X.509",
        op,
        invoked: order.invoked,
        answered,
    }
}

/// The outcome of a taint or a revocation, or `None` if it is unknown.
fn withdrawn(answer: &OperatorAnswer) -> Option<AuthorityOutcome> {
    match answer {
        OperatorAnswer::Done => Some(AuthorityOutcome::Done),
        OperatorAnswer::NotFound => Some(AuthorityOutcome::Refused(AuthorityRefusal::NotFound)),
        OperatorAnswer::Refused(_) => Some(AuthorityOutcome::Refused(AuthorityRefusal::Conflict)),
        _ => None,
    }
}

fn authorities_state<'a>(all: &'a [Record], numbers: &mut Numbers<'a>) -> AuthoritiesState {
    let known = all.iter().filter_map(|one| {
        let phase = match one.state() {
            AuthorityState::Prepared => AuthorityPhase::Prepared,
            AuthorityState::Published => AuthorityPhase::Published,
            AuthorityState::Active => AuthorityPhase::Active,
            AuthorityState::Old => AuthorityPhase::Old,
            AuthorityState::Retired => AuthorityPhase::Retired,
            AuthorityState::Revoked => AuthorityPhase::Revoked,
            AuthorityState::Unspecified => return None,
        };
        let tainted = one.tainted;
        Some((numbers.of(&one.id), Authority { phase, tainted }))
    });
    known.collect()
}
