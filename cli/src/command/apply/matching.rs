//! Finds the existing entry that each declared entry refers to.
//!
//! An entry without an `id` whose selectors were edited can only be recognized by its SPIFFE ID and parent. That is
//! harmless if the files determine the whole result. It is refused if access to a secret is tied to an entry ID, because
//! the access would follow the guess. Delegations need no such check: servers unbind them when selectors change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mintmark_client::failure::Failure;
use mintmark_proto::code;

use super::ownership::Source;
use crate::command::entry::changes::{find_existing, key};
use crate::command::entry::document::EntryDocument;

pub struct DeclaredEntry<'a> {
    pub source: Arc<Source>,
    /// The entry in the form that servers return. Its revision is that in the file, or 0.
    pub entry: EntryDocument,
    pub has_expired: bool,
    pub existing: Option<&'a EntryDocument>,
    /// The entries that it might refer to, if that is ambiguous.
    pub candidates: Vec<&'a EntryDocument>,
}

impl DeclaredEntry<'_> {
    /// Identifies the entry even if it has no ID yet.
    pub fn key(&self) -> String {
        let (id, parent, selectors) = key(&self.entry);
        format!("{id} below {parent} with {selectors:?}")
    }

    pub fn ambiguity(&self) -> Option<Failure> {
        self.candidates.first()?;
        let lines = self
            .candidates
            .iter()
            .map(|one| one.parent_and_selectors_line());
        let what = format!(
            "cannot tell which entry for {} was edited in {}",
            self.entry.spiffe_id, self.source.file
        );
        let lines = Vec::from_iter(lines).join("; ");
        let why = format!("a secret or a move depends on whether it replaces one of: {lines}");
        Some(Failure::new(code::AMBIGUOUS_EDIT, what).with_reason(why))
    }
}

/// Rejects files that declare the same entry twice.
pub fn check_no_duplicates(declared: &[DeclaredEntry<'_>]) -> Result<(), Failure> {
    let mut files = BTreeMap::new();
    for one in declared {
        let file = &one.source.file;
        for name in [one.key(), one.entry.id.clone()] {
            if !name.is_empty()
                && let Some(other) = files.insert(name, file.clone())
            {
                let what = format!("the entry for {} is declared twice", one.entry.spiffe_id);
                return Err(Failure::new(code::DUPLICATE_ENTRY, what)
                    .with_reason(format!("in {other} and in {file}"))
                    .with_next_step("remove one of them"));
            }
        }
    }
    Ok(())
}

/// Returns the IDs of the entries that the files refer to, or might refer to.
pub fn matched_ids<'a>(declared: &[DeclaredEntry<'a>]) -> BTreeSet<&'a str> {
    let mut ids = BTreeSet::new();
    for one in declared {
        ids.extend(
            one.existing
                .iter()
                .chain(&one.candidates)
                .map(|old| old.id.as_str()),
        );
    }
    ids
}

/// The entries with one SPIFFE ID and parent that no `id` identifies.
#[derive(Default)]
struct Siblings<'a, 'b> {
    added: Vec<&'b mut DeclaredEntry<'a>>,
    removed: Vec<&'a EntryDocument>,
    /// Whether the identity of any of them matters. Even one that looks unchanged may have traded its selectors.
    is_pinned: bool,
}

/// Sets `existing` or `candidates`. `pinned` contains the entry IDs that access to a secret is tied to.
pub fn match_entries<'a>(
    declared: &mut [DeclaredEntry<'a>],
    existing: &'a [EntryDocument],
    is_own: &dyn Fn(&EntryDocument) -> bool,
    pinned: &BTreeSet<&str>,
    can_choose_ids: bool,
) {
    let found = find_existing(
        &Vec::from_iter(declared.iter().map(|one| &one.entry)),
        existing,
    );
    for (one, old) in declared.iter_mut().zip(found) {
        one.existing = old;
    }
    let matched = matched_ids(declared);
    let mut groups = BTreeMap::<_, Siblings<'_, '_>>::new();
    for old in existing
        .iter()
        .filter(|one| !matched.contains(&*one.id) && is_own(one))
    {
        let (id, parent, _) = key(old);
        let group = groups.entry((id, parent)).or_default();
        group.removed.push(old);
        group.is_pinned |= pinned.contains(&*old.id);
    }
    for one in declared {
        let (id, parent, _) = key(&one.entry);
        let Some(group) = groups.get_mut(&(id, parent)) else {
            continue;
        };
        let is_new = can_choose_ids && !one.entry.id.is_empty();
        match one.existing {
            Some(old) => group.is_pinned |= old.id != one.entry.id && pinned.contains(&*old.id),
            None if is_new || one.has_expired => {}
            None => {
                // Either these files edited it, or its new owner did.
                group.is_pinned |= one.source.moved_to.is_some();
                group.added.push(one);
            }
        }
    }
    groups.into_values().for_each(Siblings::pair);
}

/// Returns true if an update cannot bring a secret to any new process or identity.
pub fn reaches_no_further(old: &EntryDocument, new: &EntryDocument) -> bool {
    let (old, new) = (key(old), key(new));
    old.0 == new.0 && old.1 == new.1 && new.2.is_superset(&old.2)
}

impl Siblings<'_, '_> {
    fn pair(self) {
        let is_narrowed = matches!((&*self.added, &*self.removed), ([new], [old]) if reaches_no_further(old, &new.entry));
        for (position, one) in self.added.into_iter().enumerate() {
            if self.is_pinned && !is_narrowed {
                one.candidates.clone_from(&self.removed)
            } else {
                one.existing = self.removed.get(position).copied();
            }
        }
    }
}
