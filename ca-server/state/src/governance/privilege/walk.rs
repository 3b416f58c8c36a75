//! A lazy breadth-first traversal of the privilege graph, in either direction.
//!
//! Each identity is expanded once, so cycles terminate. Taking n steps costs about n index lookups.

use std::collections::{BTreeSet, VecDeque};

use mintmark_identity::entry::RegistrationEntry;
use mintmark_identity::spiffe_id::SpiffeId;

use super::edges::{Step, Steps};
use crate::State;

#[derive(Clone, Copy)]
enum Direction {
    /// From a holder to what it can obtain.
    Down,
    Up,
}

pub(super) struct Walk<'a> {
    state: &'a State,
    direction: Direction,
    seen: BTreeSet<SpiffeId>,
    unexpanded: VecDeque<SpiffeId>,
    /// The remaining edges of the identities and entries that are being expanded.
    pending: Vec<Steps<'a>>,
}

impl<'a> Walk<'a> {
    pub(super) fn down(state: &'a State, from: &[SpiffeId]) -> Self {
        let mut walk = Self {
            direction: Direction::Down,
            ..Self::up(state)
        };
        from.iter().for_each(|id| walk.visit(id.clone()));
        walk
    }

    /// Starts an upward walk with nothing to visit yet.
    pub(super) fn up(state: &'a State) -> Self {
        Self {
            state,
            direction: Direction::Up,
            seen: BTreeSet::new(),
            unexpanded: VecDeque::new(),
            pending: Vec::new(),
        }
    }

    pub(super) fn visit(&mut self, id: SpiffeId) {
        if self.seen.insert(id.clone()) {
            self.unexpanded.push_back(id);
        }
    }

    /// Continues upward from a single entry, ignoring other entries with the same SPIFFE ID.
    pub(super) fn visit_entry(&mut self, entry: &'a RegistrationEntry) {
        self.pending.push(self.state.steps_into_entry(entry));
    }

    /// Completes the walk and returns every identity that it visited.
    pub(super) fn finish(mut self) -> BTreeSet<SpiffeId> {
        self.by_ref().for_each(drop);
        self.seen
    }
}

impl<'a> Iterator for Walk<'a> {
    type Item = Step<'a>;

    fn next(&mut self) -> Option<Step<'a>> {
        loop {
            let Some(steps) = self.pending.last_mut() else {
                let id = self.unexpanded.pop_front()?;
                self.pending.push(match self.direction {
                    Direction::Down => self.state.steps_from(id),
                    Direction::Up => self.state.steps_into(id),
                });
                continue;
            };
            let Some(step) = steps.next() else {
                self.pending.pop();
                continue;
            };
            self.visit(match self.direction {
                Direction::Down => step.to.clone(),
                Direction::Up => step.from.clone(),
            });
            return Some(step);
        }
    }
}
