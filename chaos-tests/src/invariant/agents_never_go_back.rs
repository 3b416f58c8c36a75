//! An agent's state only advances: its position and bundle sequence never decrease, and after a
//! restart they are at least the persisted values, unless its configured pin has changed.

use std::collections::BTreeMap;
use std::sync::Arc;

use mintmark_identity::statement::TrustDomainKeyPin;
use node_agent::cache::state::{AgentState, ServerPosition};
use tokio::sync::watch;

use super::{Invariant, InvariantInput};

/// Position and bundle sequence.
type Place = (Option<ServerPosition>, u64);

/// Where an agent was.
struct Last {
    /// In which life.
    life: watch::Receiver<Arc<AgentState>>,
    served: Place,
    kept: Place,
    pin: Option<TrustDomainKeyPin>,
}

/// The property, and where each agent was.
#[derive(Default)]
pub struct AgentsNeverGoBack {
    last: BTreeMap<String, Last>,
}

impl Invariant for AgentsNeverGoBack {
    fn name(&self) -> &'static str {
        "agents never go back"
    }

    fn after_step(&mut self, input: InvariantInput<'_>) -> Result<(), String> {
        for (name, life) in &input.world.agents {
            let state = life.borrow();
            let served = (state.position, state.bundle_sequence);
            drop(state);
            // An agent that lost its cache has not heard anything yet, and cannot know where it was.
            if served.0.is_none() {
                self.last.remove(name);
                continue;
            }
            let pin = input.world.agent_pins.get(name).copied();
            let before = self
                .last
                .get(name)
                .filter(|last| last.pin == pin)
                .map(|last| {
                    if last.life.same_channel(life) {
                        last.served
                    } else {
                        last.kept
                    }
                });
            if before.is_some_and(|before| served.0 < before.0 || served.1 < before.1) {
                return Err(format!("{name} went from {before:?} to {served:?}"));
            }
            let kept = input.world.kept.get(name).and_then(|kept| *kept.borrow());
            let last = Last {
                life: life.clone(),
                served,
                pin,
                kept: kept.map_or((None, 0), |kept| {
                    (Some(kept.position), kept.bundle_sequence)
                }),
            };
            self.last.insert(name.clone(), last);
        }
        Ok(())
    }
}
