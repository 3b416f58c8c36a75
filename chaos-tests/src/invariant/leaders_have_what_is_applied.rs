//! Leader completeness (Raft paper, figure 3): whoever leads has in its log all that any server applied in an
//! earlier term.

use std::collections::BTreeMap;

use super::{Invariant, InvariantInput, Scope};
use crate::server_views::is_leader;

/// The property, and the last entry that was seen applied in each term.
#[derive(Default)]
pub struct LeadersHaveWhatIsApplied {
    applied: BTreeMap<u64, u64>,
}

impl Invariant for LeadersHaveWhatIsApplied {
    fn scope(&self) -> Scope {
        Scope::Epoch
    }

    fn name(&self) -> &'static str {
        "leaders have what is applied"
    }

    fn after_step(&mut self, input: InvariantInput<'_>) -> Result<(), String> {
        for (_, view) in input.servers.changed() {
            let applied = self.applied.entry(view.status.term).or_default();
            *applied = view.status.applied_log_index.unwrap_or(0).max(*applied);
        }
        for (name, view) in input.servers.changed().filter(|(_, view)| is_leader(view)) {
            let term = view.status.term;
            let earlier = self
                .applied
                .range(..term)
                .map(|(_, applied)| *applied)
                .max();
            let last = view.status.last_log_index.unwrap_or(0);
            if earlier.is_some_and(|earlier| earlier > last) {
                return Err(format!(
                    "{name} leads term {term} with a log of {last} entries, of which {earlier:?} were applied before"
                ));
            }
        }
        Ok(())
    }
}
