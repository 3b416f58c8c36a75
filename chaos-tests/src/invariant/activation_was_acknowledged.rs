//! P6: an authority that becomes active is in the bundle of every agent that counts, or its leaf names
//! the ground (deadline, cold start, override) and who was missing.
//!
//! This is checked against the bundles that agents actually serve, not against their
//! acknowledgements.

use std::collections::{BTreeMap, BTreeSet};

use mintmark_proto::mintmark::state::v1::{Authority, AuthorityKind, AuthorityState};

use super::{Invariant, InvariantInput, Scope};
use crate::sim::world::WorldState;

/// The property, and authorities that were seen active.
#[derive(Default)]
pub struct ActivationWasAcknowledged {
    active: BTreeSet<String>,
    /// Agents that served a bundle without it when an authority became active.
    without: BTreeMap<String, BTreeSet<String>>,
    /// Until when the SVID of each agent held, as servers knew it before the last step.
    ends: BTreeMap<String, i64>,
}

/// Whether an agent gives its workloads a bundle with this authority; `None` of one that serves nothing yet.
fn serves(world: &WorldState, agent_id: &str, authority: &Authority) -> Option<bool> {
    let served = world.agents.get(world.machine_of(agent_id)?)?.borrow();
    served.position?;
    let has_it = served.bundles.iter().any(|bundle| {
        if authority.kind() == AuthorityKind::X509 {
            // Under an upstream, the bundle has the root instead of the authority.
            let root = authority.upstream_chain.last();
            let root = root.unwrap_or(&authority.certificate);
            bundle.x509.iter().any(|anchor| anchor.certificate == *root)
        } else {
            bundle.jwt_authority(&authority.id).is_some()
        }
    });
    Some(has_it)
}

impl Invariant for ActivationWasAcknowledged {
    fn scope(&self) -> Scope {
        Scope::Epoch
    }

    fn name(&self) -> &'static str {
        "activation was acknowledged"
    }

    fn after_step(&mut self, input: InvariantInput<'_>) -> Result<(), String> {
        for (_, view) in input.servers.changed() {
            for authority in &view.authorities {
                // A joining server passes through earlier states, in which former authorities are still active.
                let is_new =
                    authority.activated_at_ms != 0 && self.active.insert(authority.id.clone());
                if !is_new || authority.state() != AuthorityState::Active {
                    continue;
                }
                // The state at activation determines which agents count. This view is a few
                // commands later, so an agent that was offline may have an SVID again.
                let counts = view.agents.iter().filter(|agent| {
                    let end = self.ends.get(&agent.agent_id);
                    !agent.banned && end.is_some_and(|end| *end > view.command_time_ms)
                });
                for agent in counts {
                    if serves(input.world, &agent.agent_id, authority) == Some(false) {
                        let without = self.without.entry(authority.id.clone()).or_default();
                        without.insert(agent.agent_id.clone());
                    }
                }
            }
        }
        for (_, view) in input.servers.changed() {
            for agent in &view.agents {
                let end = self.ends.entry(agent.agent_id.clone()).or_default();
                *end = agent.svid_not_after_ms.max(*end);
            }
        }
        Ok(())
    }

    fn at_end(&mut self, input: InvariantInput<'_>) -> Result<(), String> {
        for leaf in input.world.oracle.longest_log() {
            if leaf.action != "authority.activate" || leaf.decision != "accepted" {
                continue;
            }
            let Some(without) = self.without.get(&leaf.subject) else {
                continue;
            };
            let unnamed: Vec<&String> = without
                .iter()
                .filter(|agent| {
                    !leaf
                        .missing
                        .iter()
                        .any(|named| named.contains(agent.as_str()))
                })
                .collect();
            if !unnamed.is_empty() {
                return Err(format!(
                    "{} became active ({}, missing {:?}) while {unnamed:?} served bundles without it",
                    leaf.subject, leaf.reason, leaf.missing
                ));
            }
        }
        Ok(())
    }
}
