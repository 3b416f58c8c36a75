//! Every request for an uncached token succeeds during a routine step of a history.

use super::{Invariant, InvariantInput};

pub struct RoutineStepsFailNoCall;

impl Invariant for RoutineStepsFailNoCall {
    fn name(&self) -> &'static str {
        "routine steps fail no call"
    }

    fn after_step(&mut self, input: InvariantInput<'_>) -> Result<(), String> {
        for (node, calls) in &input.world.token_callers {
            if let Some(failure) = &calls.failure {
                return Err(format!("on {node}, {failure}"));
            }
        }
        Ok(())
    }
}
