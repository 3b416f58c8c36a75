//! Guarantee 2: a consumer loses a valid SVID, a secret or a foreign root only if an operator has asked to withdraw it, and
//! its SVIDs keep their order. A new process gets everything that its predecessor had, or an error that is not a denial.

use std::collections::BTreeMap;

use super::withdrawals::{has_lapsed, withdrawals, withdraws};
use super::{Invariant, InvariantInput, Scope};
use crate::sim::consumers::{ConsumerId, ConsumerKind, Credential, Delivery};

#[derive(Default)]
pub struct OnlyWithdrawalsTakeIdentities {
    checked: usize,
    /// By consumer and boot count, because an agent that loses power may lose its newest entries.
    previous: BTreeMap<(ConsumerId, u64), Vec<Credential>>,
}

impl Invariant for OnlyWithdrawalsTakeIdentities {
    fn scope(&self) -> Scope {
        Scope::Service
    }

    fn name(&self) -> &'static str {
        "only a withdrawal takes an identity away"
    }

    fn after_step(&mut self, input: InvariantInput<'_>) -> Result<(), String> {
        let world = input.world;
        let checked = std::mem::replace(&mut self.checked, world.oracle.deliveries.len());
        for Delivery {
            consumer,
            credentials,
            is_first,
        } in &world.oracle.deliveries[checked..]
        {
            let key = (
                consumer.clone(),
                world.machines[&consumer.machine].start_count(),
            );
            let mut required = self
                .previous
                .insert(key, credentials.clone())
                .unwrap_or_default();
            // Authorities also leave the bundle by rotation.
            required.retain(|one| {
                !matches!(one, Credential::Authority(_))
                    && !withdrawals(world)
                        .any(|record| withdraws(&record.order, consumer, one, world))
            });
            // A withdrawal waits only briefly for the replacement of a lapsed SVID. If none remains, it is a denial.
            if !is_first && required.iter().any(|one| has_lapsed(consumer, one, world)) {
                required.retain(|one| one.expiry().is_some() && !has_lapsed(consumer, one, world));
            }
            // Files hold only the default identity, which changes back when the first entry's SVID returns.
            if consumer.kind == ConsumerKind::Files {
                required.retain(|one| !one.name().starts_with("/extra/"));
            }
            let mut remaining = credentials.iter();
            if let Some(lost) = required
                .iter()
                .find(|old| !remaining.any(|new| new.name() == old.name()))
            {
                let names: Vec<&str> = credentials.iter().map(Credential::name).collect();
                return Err(format!(
                    "{consumer} got {names:?}, in which {} is missing or has moved",
                    lost.name()
                ));
            }
        }
        Ok(())
    }
}
