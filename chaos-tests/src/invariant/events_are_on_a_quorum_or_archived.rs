//! Every committed audit event is on a quorum of the servers or in the archive.
//!
//! When the first server releases an event, the archive must hold it durably, with its hash. A fault may damage the object
//! afterwards. At the end, those copies must equal the log, which `audit_log_is_one` verifies, and a majority must read all
//! other events from their own stores. The servers' record of what is archived plays no part.

use mintmark_state::State;
use mintmark_tlog::leaf_hash;

use super::{Invariant, InvariantInput, Scope};
use crate::sim::archive::{BUNDLE_WIDTH, Objects, durable_objects, find_tile, split_bundle};

#[derive(Default)]
pub struct EventsAreOnAQuorumOrArchived {
    /// The released events, as the archive held them at their release.
    released: Vec<Vec<u8>>,
    /// The number of events that earlier epochs released.
    first: Option<usize>,
}

impl Invariant for EventsAreOnAQuorumOrArchived {
    fn scope(&self) -> Scope {
        Scope::Epoch
    }

    fn name(&self) -> &'static str {
        "every event is on a quorum or in the archive"
    }

    fn after_step(&mut self, input: InvariantInput<'_>) -> Result<(), String> {
        for (name, view) in input.servers.changed() {
            // A server that has just started may not have applied its log yet.
            if view.audit_size == 0 {
                continue;
            }
            let start = *self.first.get_or_insert(view.released as usize);
            while start + self.released.len() < view.released as usize {
                let first = start + self.released.len();
                let directory =
                    input.world.servers[name].read(|state| log_directory(state, first as u64));
                let mut objects = durable_objects(input.world);
                objects.retain(|path, _| path.contains(&directory));
                let events = read_bundle(&objects, first / BUNDLE_WIDTH);
                let events = events
                    .map_err(|problem| format!("{name} releases event {first}, but {problem}"))?;
                self.released.extend(events);
            }
        }
        Ok(())
    }

    fn at_end(&mut self, input: InvariantInput<'_>) -> Result<(), String> {
        let oracle = &input.world.oracle;
        let shortest = oracle.leaves.values().min_by_key(|log| log.len());
        let Some(log) = shortest.filter(|_| !oracle.local_events.is_empty()) else {
            return Ok(());
        };
        let start = self.first.unwrap_or(0);
        let servers = oracle.local_events.values();
        for (index, event) in (0_u64..).zip(log).skip(start) {
            let copies = servers
                .clone()
                .filter(|local| local.contains(&index))
                .count();
            if self.released.get(index as usize - start) != Some(event)
                && copies <= servers.len() / 2
            {
                return Err(format!(
                    "event {index} is not archived, and is on {copies} of {} servers",
                    servers.len()
                ));
            }
        }
        // Otherwise, reading the log would not have tested the archive.
        match oracle
            .local_events
            .iter()
            .find(|(_, local)| local.contains(&0) && input.shape.history.is_none())
        {
            Some((name, _)) => Err(format!("{name} has not deleted the released events")),
            None => Ok(()),
        }
    }
}

/// Returns the directory of the log that archived this event.
fn log_directory(state: &State, event: u64) -> String {
    let mut parts = state.audit_storage().parts.iter();
    parts
        .rfind(|part| part.first <= event)
        .map(|part| format!("/{}/", part.log))
        .unwrap_or_default()
}

fn read_bundle(objects: &Objects, index: usize) -> Result<Vec<Vec<u8>>, &'static str> {
    let (_, bundle) = find_tile(objects, "entries", index).ok_or("the archive lacks its bundle")?;
    let (_, hashes) = find_tile(objects, "0", index).ok_or("the archive lacks its hash tile")?;
    let events = split_bundle(bundle).filter(|events| events.len() == BUNDLE_WIDTH);
    let events = events.ok_or("its archived bundle is malformed")?;
    if events
        .iter()
        .flat_map(|event| leaf_hash(event))
        .ne(hashes.iter().copied())
    {
        return Err("its archived bundle does not match the hash tile");
    }
    Ok(events.into_iter().map(<[u8]>::to_vec).collect())
}

#[cfg(test)]
mod tests {
    use mintmark_tlog::tile::encode_bundle;

    use super::*;

    #[test]
    fn a_missing_or_altered_object_does_not_count_as_archived() {
        let events: Vec<Vec<u8>> = (0..=u8::MAX).map(|byte| vec![byte; 8]).collect();
        let hashes = events.iter().flat_map(|event| leaf_hash(event)).collect();
        let intact = Objects::from([
            (
                "log/tile/entries/001".to_owned(),
                encode_bundle(&events).unwrap(),
            ),
            ("log/tile/0/001".to_owned(), hashes),
        ]);
        assert_eq!(read_bundle(&intact, 1), Ok(events));
        for path in intact.keys() {
            let mut damaged = intact.clone();
            damaged.get_mut(path).unwrap()[4] ^= 1;
            assert!(read_bundle(&damaged, 1).is_err(), "{path} is altered");
            damaged.remove(path);
            assert!(read_bundle(&damaged, 1).is_err(), "{path} is missing");
        }
    }
}
