//! What one registration entry promises.
//!
//! Responsible for: create, update, delete and read of one entry id, with revisions and idempotency
//! keys.
//! Always holds: a revision rises by one at each update, and a new life of the id begins above every
//! revision of the lives before it; who expects another revision is told that theirs is stale; a
//! repeated idempotency key gets its first answer and changes nothing.
//! Not here: whether two ids say the same (that touches two keys: give each id a content of its own),
//! expiry of entries, and keys older than the 24 h for which they are remembered.

use std::collections::BTreeMap;

use super::{EffectWindow, SequentialModel};

/// What is asked of an entry.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum EntryOp {
    Create {
        /// Idempotency key.
        key: Option<u64>,
        /// Stands for everything that the entry says.
        content: u64,
    },
    Update {
        /// Idempotency key.
        key: Option<u64>,
        /// Only if it is at this revision.
        expected: Option<u64>,
        /// What it is to say.
        content: u64,
    },
    Delete {
        /// Idempotency key.
        key: Option<u64>,
    },
    /// Look at it, by a linearizable read.
    Read,
}

impl EntryOp {
    fn key(&self) -> Option<u64> {
        match self {
            Self::Create { key, .. } | Self::Update { key, .. } | Self::Delete { key } => *key,
            Self::Read => None,
        }
    }
}

/// An entry as a client sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ObservedEntry {
    pub revision: u64,
    /// What it says.
    pub content: u64,
}

/// Why an entry was not changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum EntryRefusal {
    /// There is none.
    NotFound,
    /// There is one.
    AlreadyExists,
    /// It is at another revision.
    Stale,
    /// The idempotency key belongs to another request.
    KeyReused,
}

/// What an entry answers. `V` is how it names what it is about: [`ObservedEntry`] to clients.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum EntryOutcome<V = ObservedEntry> {
    /// It stands like this.
    Found(V),
    /// It is not there.
    Absent,
    /// It stands like this from now on.
    Created(V),
    /// It stands like this from now on.
    Updated(V),
    /// It is gone.
    Deleted,
    /// Nothing changed; a client may learn how it stands.
    Refused(EntryRefusal, Option<V>),
}

/// A revision whose number nobody may have seen yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RevisionRef {
    life: usize,
    updates: u64,
    content: u64,
}

/// One life of the id, from a create to its delete.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Life {
    /// The revision it began with, once somebody saw it.
    first: Option<u64>,
    updates: u64,
    content: u64,
}

/// What is known of one id.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct EntryState {
    lives: Vec<Life>,
    alive: bool,
    results: BTreeMap<u64, (EntryOp, EntryOutcome<RevisionRef>)>,
}

impl EntryState {
    fn current(&self) -> Option<RevisionRef> {
        let life = self.lives.last().filter(|_| self.alive)?;
        Some(RevisionRef {
            life: self.lives.len() - 1,
            updates: life.updates,
            content: life.content,
        })
    }

    /// The state in which this place is what the client saw; `None` if that cannot be.
    fn learn(mut self, revision_ref: RevisionRef, observed_entry: ObservedEntry) -> Option<Self> {
        let first = observed_entry.revision.checked_sub(revision_ref.updates)?;
        let life = self.lives.get_mut(revision_ref.life)?;
        if revision_ref.content != observed_entry.content
            || life.first.is_some_and(|known| known != first)
        {
            return None;
        }
        life.first = Some(first);
        self.is_rising().then_some(self)
    }

    /// Whether every life begins above the one before it.
    fn is_rising(&self) -> bool {
        let mut least = 1;
        self.lives.iter().all(|life| {
            let first = life.first.unwrap_or(least);
            let rises = first >= least;
            least = first + life.updates + 1;
            rises
        })
    }
}

/// One entry id.
#[derive(Debug, Clone, Copy, Default)]
pub struct EntryModel;

impl SequentialModel for EntryModel {
    type State = EntryState;
    type Op = EntryOp;
    type Outcome = EntryOutcome;

    fn initial(&self) -> EntryState {
        EntryState {
            lives: Vec::new(),
            alive: false,
            results: BTreeMap::new(),
        }
    }

    fn step(
        &self,
        state: &EntryState,
        op: &EntryOp,
        observed: Option<&EntryOutcome>,
        _: EffectWindow,
    ) -> Vec<EntryState> {
        let answers = match op.key().and_then(|key| state.results.get(&key)) {
            Some((first, answer)) if first == op => vec![(answer.clone(), state.clone())],
            Some(_) => vec![(
                EntryOutcome::Refused(EntryRefusal::KeyReused, None),
                state.clone(),
            )],
            None => first_time(state, op),
        };
        let explained = answers
            .into_iter()
            .filter_map(|(answer, after)| match observed {
                Some(observed) => explain(after, &answer, observed),
                None => Some(after),
            });
        explained.collect()
    }
}

/// What an operation may answer that was not asked under its key before, and what it leads to.
fn first_time(state: &EntryState, op: &EntryOp) -> Vec<(EntryOutcome<RevisionRef>, EntryState)> {
    let mut answers = decide(state, op);
    if let Some(key) = op.key() {
        for (answer, after) in &mut answers {
            after.results.insert(key, (op.clone(), answer.clone()));
        }
    }
    answers
}

fn decide(state: &EntryState, op: &EntryOp) -> Vec<(EntryOutcome<RevisionRef>, EntryState)> {
    let refused = |why, current| vec![(EntryOutcome::Refused(why, current), state.clone())];
    match (op, state.current()) {
        (EntryOp::Read, None) => vec![(EntryOutcome::Absent, state.clone())],
        (EntryOp::Read, Some(place)) => vec![(EntryOutcome::Found(place), state.clone())],
        (EntryOp::Create { .. }, Some(place)) => refused(EntryRefusal::AlreadyExists, Some(place)),
        (EntryOp::Update { .. } | EntryOp::Delete { .. }, None) => {
            refused(EntryRefusal::NotFound, None)
        }
        (EntryOp::Create { content, .. }, None) => created(state, *content),
        (EntryOp::Delete { .. }, Some(_)) => {
            let mut after = state.clone();
            after.alive = false;
            vec![(EntryOutcome::Deleted, after)]
        }
        (
            EntryOp::Update {
                expected, content, ..
            },
            Some(place),
        ) => update(state, place, *expected, *content),
    }
}

fn created(state: &EntryState, content: u64) -> Vec<(EntryOutcome<RevisionRef>, EntryState)> {
    let mut after = state.clone();
    after.lives.push(Life {
        first: None,
        updates: 0,
        content,
    });
    after.alive = true;
    let place = after.current().map(EntryOutcome::Created);
    place
        .into_iter()
        .map(|answer| (answer, after.clone()))
        .collect()
}

/// While nobody has seen the number of the revision, an expected one may be right or stale.
fn update(
    state: &EntryState,
    revision_ref: RevisionRef,
    expected: Option<u64>,
    content: u64,
) -> Vec<(EntryOutcome<RevisionRef>, EntryState)> {
    let mut answers = Vec::new();
    let number = state.lives[revision_ref.life]
        .first
        .map(|first| first + revision_ref.updates);
    let fits = match expected {
        None => Some(state.clone()),
        Some(revision) => {
            if number != Some(revision) {
                answers.push((
                    EntryOutcome::Refused(EntryRefusal::Stale, Some(revision_ref)),
                    state.clone(),
                ));
            }
            let content = revision_ref.content;
            state
                .clone()
                .learn(revision_ref, ObservedEntry { revision, content })
        }
    };
    if let Some(mut after) = fits {
        let life = &mut after.lives[revision_ref.life];
        life.updates += 1;
        life.content = content;
        if let Some(place) = after.current() {
            answers.push((EntryOutcome::Updated(place), after));
        }
    }
    answers
}

/// The state in which this answer reads as the observed one.
fn explain(
    state: EntryState,
    answer: &EntryOutcome<RevisionRef>,
    observed: &EntryOutcome,
) -> Option<EntryState> {
    match (answer, observed) {
        (EntryOutcome::Found(place), EntryOutcome::Found(seen))
        | (EntryOutcome::Created(place), EntryOutcome::Created(seen))
        | (EntryOutcome::Updated(place), EntryOutcome::Updated(seen)) => state.learn(*place, *seen),
        (EntryOutcome::Absent, EntryOutcome::Absent)
        | (EntryOutcome::Deleted, EntryOutcome::Deleted) => Some(state),
        (EntryOutcome::Refused(why, current), EntryOutcome::Refused(observed, seen))
            if why == observed =>
        {
            match (current, seen) {
                (_, None) => Some(state),
                (Some(place), Some(seen)) => state.learn(*place, *seen),
                (None, Some(_)) => None,
            }
        }
        _ => None,
    }
}
