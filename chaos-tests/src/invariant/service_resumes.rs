//! Guarantee 2: a consumer has valid SVIDs soon after its node's attestors work and it can reach a server that issues.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Invariant, InvariantInput, Scope};
use crate::sim::consumers::{ConsumerId, Credential};

#[derive(Default)]
pub struct ServiceResumes {
    waiting_since: BTreeMap<ConsumerId, Duration>,
}

impl Invariant for ServiceResumes {
    fn scope(&self) -> Scope {
        Scope::Service
    }

    fn name(&self) -> &'static str {
        "consumers are served once their dependencies return"
    }

    fn after_step(&mut self, input: InvariantInput<'_>) -> Result<(), String> {
        let InvariantInput { at, world, .. } = input;
        if world.truth.sampled_at != at {
            return Ok(());
        }
        let (now, before) = (
            world.time.origin().saturating_add(at),
            std::mem::take(&mut self.waiting_since),
        );
        for (consumer, held) in &world.oracle.consumers {
            let expiry = held.iter().filter_map(Credential::expiry).min();
            if !consumer.kind.needs_svid()
                || expiry >= Some(now)
                || world.banned.contains(&consumer.machine)
            {
                continue;
            }
            let since = before.get(consumer).copied().unwrap_or(at);
            self.waiting_since.insert(consumer.clone(), since);
            if let Some(node) = world.truth.nodes.get(&consumer.machine)
                && let Some(working_since) = node.attestors_work_since
                && world
                    .truth
                    .issuance_deadline(&consumer.machine, since.max(working_since))
                    .is_some_and(|deadline| at > deadline)
            {
                return Err(format!(
                    "{consumer} has lacked a valid SVID since {since:?}: {node:?}"
                ));
            }
        }
        Ok(())
    }
}
