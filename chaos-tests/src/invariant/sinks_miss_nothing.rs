//! An audit sink receives every event at least once, in order. Its file may end with a partial line, which
//! the sink truncates when it resumes. The sink of a new server may omit the events that were
//! released before it joined.

use std::collections::BTreeMap;
use std::path::Path;

use mintmark_runtime::disk::Disk as _;

use super::{Invariant, InvariantInput, Scope};
use crate::sim::disk::SimDisk;
use crate::sim::server::SINK_PATH;

#[derive(Default)]
pub struct SinksMissNothing {
    /// The number of released events when each server joined, by node ID.
    released_at_join: BTreeMap<u64, u64>,
}

/// Returns the size of the log that a copy has reached. The copy must start at or before `first_max`.
///
/// # Errors
/// When it misses one, or has something else.
pub fn copied_leaf_count(disk: &SimDisk, first_max: u64) -> Result<u64, String> {
    let copy = match disk.read(Path::new(SINK_PATH)) {
        Ok(copy) => copy,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(0),
        Err(error) => return Err(error.to_string()),
    };
    let whole = copy
        .iter()
        .rposition(|byte| *byte == b'\n')
        .map_or(0, |end| end + 1);
    let mut next = 0_u64;
    for line in copy[..whole]
        .split(|byte| *byte == b'\n')
        .filter(|line| !line.is_empty())
    {
        let leaf: serde_json::Value =
            serde_json::from_slice(line).map_err(|error| format!("a line is no leaf: {error}"))?;
        let index = leaf["index"].as_u64().ok_or("a line has no index")?;
        if index > next && (next > 0 || index > first_max) {
            return Err(format!("{index} follows {next} leaves"));
        }
        next = next.max(index + 1);
    }
    Ok(next)
}

impl Invariant for SinksMissNothing {
    fn scope(&self) -> Scope {
        Scope::Epoch
    }

    fn name(&self) -> &'static str {
        "sinks miss nothing"
    }

    fn after_step(&mut self, input: InvariantInput<'_>) -> Result<(), String> {
        for (name, view) in input.servers.changed() {
            let is_non_voter =
                input.world.non_voters.contains(name) && view.servers.contains_key(&view.node_id);
            if is_non_voter || view.status.voters.contains(&view.node_id) {
                self.released_at_join
                    .entry(view.node_id)
                    .or_insert(view.released);
            }
        }
        Ok(())
    }

    fn at_end(&mut self, input: InvariantInput<'_>) -> Result<(), String> {
        for (name, leaves) in &input.world.oracle.leaves {
            let first_max = input
                .servers
                .servers()
                .get(name)
                .and_then(|view| self.released_at_join.get(&view.node_id))
                .copied()
                .unwrap_or(0);
            let copied = copied_leaf_count(&input.world.machines[name].disk(), first_max);
            let copied = copied.map_err(|problem| format!("in the copy on {name}, {problem}"))?;
            if copied < leaves.len() as u64 {
                return Err(format!(
                    "the copy on {name} has {copied} of {} leaves",
                    leaves.len()
                ));
            }
        }
        Ok(())
    }
}
