//! A restore is never more permissive than the state that it replaces.
//!
//! Copies of the state serve as backups. When the run ends, each is restored with the audit log up to each later copy, by
//! the code that `backup restore` uses, and compared with that later copy. The cluster itself is not affected.

mod access;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use mintmark_backup::restore::log_copy::read_log_copy;
use mintmark_backup::restore::replay::Replay;
use mintmark_events::document::LeafDocument;
use mintmark_state::State;
use mintmark_state::testing::next_epoch;

use super::{Invariant, InvariantInput, Scope};

/// The interval between the first backups. It doubles whenever `BACKUPS_MAX` is reached.
const FIRST_INTERVAL: Duration = Duration::from_secs(2);
const BACKUPS_MAX: usize = 8;

#[derive(Debug)]
pub struct RestoresGrantNothing {
    backups: Vec<State>,
    interval: Duration,
    next: Duration,
}

impl Default for RestoresGrantNothing {
    fn default() -> Self {
        Self {
            backups: Vec::new(),
            interval: FIRST_INTERVAL,
            next: Duration::ZERO,
        }
    }
}

impl RestoresGrantNothing {
    fn back_up(&mut self, input: InvariantInput<'_>) {
        let known = self.backups.last().map_or(0, State::audit_size);
        let copy = |state: &State| (state.audit_size() > known).then(|| state.clone());
        let mut servers = input.world.servers.values();
        let state = servers.find_map(|server| server.read(copy));
        self.backups.extend(state);
    }
}

impl Invariant for RestoresGrantNothing {
    fn scope(&self) -> Scope {
        Scope::Epoch
    }

    fn name(&self) -> &'static str {
        "restores grant nothing"
    }

    fn after_step(&mut self, input: InvariantInput<'_>) -> Result<(), String> {
        if input.at < self.next {
            return Ok(());
        }
        if self.backups.len() >= BACKUPS_MAX {
            let backups = std::mem::take(&mut self.backups).into_iter();
            self.backups = backups.step_by(2).collect();
            self.interval *= 2;
        }
        self.next = input.at + self.interval;
        self.back_up(input);
        Ok(())
    }

    fn at_end(&mut self, input: InvariantInput<'_>) -> Result<(), String> {
        self.back_up(input);
        let logs = input.world.oracle.leaves.values();
        let log = logs.max_by_key(|leaves| leaves.len());
        check_restores(&self.backups, log.map_or(&[], Vec::as_slice))?;
        // A history continues. Its next step is compared with the oldest state, and with this one.
        let last = self.backups.pop();
        self.backups.truncate(1);
        self.backups.extend(last);
        Ok(())
    }
}

/// Restores each state in place of each later one that the log covers.
fn check_restores(states: &[State], leaves: &[Vec<u8>]) -> Result<(), String> {
    let line = |(index, leaf): (u64, &Vec<u8>)| {
        let document = LeafDocument::decode(index, leaf).map_err(|error| error.to_string())?;
        serde_json::to_string(&document).map_err(|error| error.to_string())
    };
    let lines: Vec<String> = (0..).zip(leaves).map(line).collect::<Result<_, _>>()?;
    for (position, lost) in states.iter().enumerate() {
        for backup in &states[..position] {
            let (from, to) = (backup.audit_size(), lost.audit_size());
            let Some(copy) = lines.get(from as usize - 1..to as usize) else {
                continue;
            };
            let checked = restore(backup, &copy.join("\n"), lost)
                .and_then(|restored| access::check_nothing_gained(&restored, lost));
            checked.map_err(|seen| format!("restoring leaf {from} at leaf {to}: {seen}"))?;
        }
    }
    Ok(())
}

fn restore(backup: &State, log: &str, lost: &State) -> Result<State, String> {
    let copy = read_log_copy(log.as_bytes(), backup.audit_size(), &BTreeMap::new());
    let denials = copy.and_then(|copy| copy.denials(|_, _| true));
    let denials = denials.map_err(|error| error.to_string())?;
    let replay = Replay::in_newest_format(backup.clone(), &denials, lost.last_command_time());
    let mut replay = replay.map_err(|error| error.to_string())?;
    let begun = replay.begin_epoch(next_epoch(&replay.state));
    begun.map_err(|error| error.to_string())?;
    Ok(replay.state)
}
