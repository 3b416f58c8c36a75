//! Operator calls on an agent are linearizable: once a ban is acknowledged, a fresh read on any
//! server reports the agent as banned. The agent's attestation is not observed here, so it may have
//! happened at any time after its token was created.

use super::call_history::{ObservedCall, check_each_key_linearizable};
use super::{Invariant, InvariantInput};
use crate::linearizability::agent::{AgentModel, AgentOp, AgentOutcome, AgentRefusal, AgentStatus};
use crate::oracle::{OperatorAnswer, OrderRecord};
use crate::sim::operator::OperatorOrder;

pub struct AgentCallsAreLinearizable;

impl Invariant for AgentCallsAreLinearizable {
    fn name(&self) -> &'static str {
        "agents stand as operators were told"
    }

    fn at_end(&mut self, seen: InvariantInput<'_>) -> Result<(), String> {
        let asked = &seen.world.oracle.record_order;
        let mut calls: Vec<ObservedCall<'_, AgentOp, AgentOutcome>> =
            asked.iter().filter_map(call).collect();
        for (machine, agent) in &seen.world.agent_ids {
            let token = OperatorOrder::AgentToken(machine.clone());
            let made = asked.iter().find(|one| one.order == token);
            calls.push(ObservedCall {
                key: agent,
                op: AgentOp::Attest {
                    key: 0,
                    repeatable: false,
                    issue: true,
                },
                invoked: made.map(|made| made.invoked).unwrap_or_default(),
                answered: None,
            });
        }
        check_each_key_linearizable("agent", calls, AgentModel)
    }
}

fn call(asked: &OrderRecord) -> Option<ObservedCall<'_, AgentOp, AgentOutcome>> {
    let (key, op) = match &asked.order {
        OperatorOrder::Ban { agent } => (agent, AgentOp::Ban),
        OperatorOrder::ReadAgent { agent } => (agent, AgentOp::Read),
        _ => return None,
    };
    let outcome = |answer: &OperatorAnswer| match (op, answer) {
        (AgentOp::Ban, OperatorAnswer::Done) => Some(AgentOutcome::Done),
        (AgentOp::Ban, OperatorAnswer::NotFound) => {
            Some(AgentOutcome::Refused(AgentRefusal::NotAttested))
        }
        (AgentOp::Read, OperatorAnswer::Agent { banned: true }) => {
            Some(AgentOutcome::Stands(AgentStatus::Banned))
        }
        (AgentOp::Read, OperatorAnswer::Agent { banned: false }) => {
            Some(AgentOutcome::Stands(AgentStatus::Attested))
        }
        (AgentOp::Read, OperatorAnswer::NotFound) => {
            Some(AgentOutcome::Stands(AgentStatus::Absent))
        }
        _ => None,
    };
    let answered = asked.answered.as_ref();
    Some(ObservedCall {
        key,
        op,
        invoked: asked.invoked,
        answered: answered.and_then(|(at, answer)| Some((*at, outcome(answer)?))),
    })
}
