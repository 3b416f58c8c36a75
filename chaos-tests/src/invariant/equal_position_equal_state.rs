//! State-machine safety (Raft paper, figure 3): each log position has the same content on every
//! server, permanently. This is observed through the size and root of the audit tree, the bundle
//! sequence and the sizes of the other tables, on which every command has a deterministic effect.
//! At the end of the run, the full states are compared.

use std::collections::BTreeMap;

use mintmark_state::StatePosition;

use super::{Invariant, InvariantInput, Scope};

type Fingerprint = (u64, Vec<u8>, u64, [usize; 4]);

/// The invariant, with the first observation at each position from any server.
#[derive(Default)]
pub struct EqualPositionEqualState {
    seen: BTreeMap<StatePosition, (Fingerprint, String)>,
    last: BTreeMap<String, StatePosition>,
}

impl Invariant for EqualPositionEqualState {
    fn scope(&self) -> Scope {
        Scope::Epoch
    }

    fn name(&self) -> &'static str {
        "equal position, equal state"
    }

    fn after_step(&mut self, input: InvariantInput<'_>) -> Result<(), String> {
        for (name, view) in input.servers.changed() {
            if self.last.insert(name.clone(), view.position) == Some(view.position) {
                continue;
            }
            let fingerprint = (
                view.audit_size,
                view.audit_root.clone(),
                view.bundle_sequence,
                view.table_sizes,
            );
            let (first, whose) = self
                .seen
                .entry(view.position)
                .or_insert_with(|| (fingerprint.clone(), name.clone()));
            if *first != fingerprint {
                return Err(format!(
                    "at {:?} {whose} has {} leaves, bundle {} and tables of {:?}, {name} has {}, {} and {:?}, \
                     root {}",
                    view.position,
                    first.0,
                    first.2,
                    first.3,
                    fingerprint.0,
                    fingerprint.2,
                    fingerprint.3,
                    if first.1 == fingerprint.1 {
                        "equal"
                    } else {
                        "different"
                    },
                ));
            }
        }
        Ok(())
    }

    fn at_end(&mut self, input: InvariantInput<'_>) -> Result<(), String> {
        let mut states: BTreeMap<StatePosition, (Vec<u8>, &String)> = BTreeMap::new();
        for (name, consensus) in &input.world.servers {
            let (position, state) = consensus.read(|state| (state.position(), state.encode()));
            let (first, whose) = states
                .entry(position)
                .or_insert_with(|| (state.clone(), name));
            if *first != state {
                return Err(format!(
                    "at {position:?} the snapshots of {whose} and {name} differ"
                ));
            }
        }
        Ok(())
    }
}
