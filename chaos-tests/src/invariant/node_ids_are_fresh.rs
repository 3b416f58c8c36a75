//! A server's id belongs to one machine forever.

use std::collections::BTreeMap;

use super::{Invariant, InvariantInput, Scope};

/// The property, and whose each id is.
#[derive(Default)]
pub struct NodeIdsAreFresh {
    owners: BTreeMap<u64, String>,
}

impl Invariant for NodeIdsAreFresh {
    fn scope(&self) -> Scope {
        Scope::Epoch
    }

    fn name(&self) -> &'static str {
        "node ids are fresh"
    }

    fn after_step(&mut self, input: InvariantInput<'_>) -> Result<(), String> {
        for (name, view) in input.servers.changed() {
            let owner = self
                .owners
                .entry(view.node_id)
                .or_insert_with(|| name.clone());
            if owner != name {
                return Err(format!(
                    "{owner} and {name} are both server {}",
                    view.node_id
                ));
            }
        }
        Ok(())
    }
}
