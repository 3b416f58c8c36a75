//! Automatic responses of detection rules never grant access, either immediately or when they
//! expire.
//!
//! This is checked on copies of a state that the run reached, with each operator in turn as the
//! target of a rule.

use mintmark_identity::key_manager::SigningKey;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{Actor, Finding, RecordFindings, WithholdAccess};
use mintmark_state::testing::id_from_byte;
use mintmark_state::{LOCKOUT_DURATION, State};

use super::possible_actions::{
    StateSamples, can_sign_in, first_gain, person, possible_actions, try_command,
};
use super::{Invariant, InvariantInput};

const RULE: &str = "tried";

#[derive(Debug, Default)]
pub struct AutomaticResponsesOnlyWithdraw(StateSamples);

impl Invariant for AutomaticResponsesOnlyWithdraw {
    fn name(&self) -> &'static str {
        "automatic responses only withdraw"
    }

    fn after_step(&mut self, input: InvariantInput<'_>) -> Result<(), String> {
        let Some(before) = self.0.take(input) else {
            return Ok(());
        };
        let people = &input.world.approver_keys;
        let responses: Vec<State> = people
            .iter()
            .map(|(suspect, _)| respond(&before, *suspect))
            .collect();
        check_nothing_gained(&before, &responses, people)
    }
}

/// The state after everything that a server does when a rule has found something about this operator.
fn respond(before: &State, suspect: u8) -> State {
    let mut after = before.clone();
    let now = before.last_command_time();
    let operator_id = id_from_byte(suspect);
    let finding = Finding {
        rule: RULE.to_owned(),
        party: format!("operator/{operator_id}"),
    };
    let withhold = Body::WithholdAccess(WithholdAccess {
        operator_id,
        rule: RULE.to_owned(),
    });
    let record = Body::RecordFindings(RecordFindings {
        next_leaf: before.audit_size(),
        findings: vec![finding],
    });
    let server = before.servers().next().map(|server| server.node_id);
    for body in [withhold, record] {
        // A refused command also changes nothing. The operator may not have signed in yet.
        let server = Actor::server(server.unwrap_or_default());
        try_command(&mut after, server, body, now);
    }
    after
}

fn check_nothing_gained(
    before: &State,
    responses: &[State],
    people: &[(u8, SigningKey)],
) -> Result<(), String> {
    let now = before.last_command_time();
    for at in [now, now.saturating_add(LOCKOUT_DURATION)] {
        for (who, key) in people {
            let actor = person(*who, key);
            let old = possible_actions(before, &actor, at);
            let could_sign_in = can_sign_in(before, *who, key, at);
            let gain = responses.iter().find_map(|after| {
                let signs_in = !could_sign_in && can_sign_in(after, *who, key, at);
                first_gain(&old, &possible_actions(after, &actor, at))
                    .or(signs_in.then_some("sign in"))
            });
            if let Some(action) = gain {
                let who = &actor.spiffe_id;
                return Err(format!("a rule lets {who} {action} at {at}"));
            }
        }
    }
    Ok(())
}
