//! Computes the changes needed to reconcile a cluster's entries with a set of files. `apply` reads the files and
//! applies the changes.
//!
//! Entries that already match are not changed, each existing entry matches at most one desired entry, and nothing is
//! deleted unless pruning was requested. If an entry's selectors change in a file, the entry is updated in place rather
//! than duplicated. This requires that the entry was created from a file with the same name, since there is no other
//! way to tell which file it belongs to.

use std::collections::{BTreeMap, BTreeSet};

use crate::join_token::is_join_token_alias;
use mintmark_client::failure::{Exit, Failure};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::DEVELOPMENT_USER_ENTRY_ID;
use mintmark_identity::scope::Scope;
use mintmark_identity::selector::AGENT_ID_SELECTOR;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::header::EntryOrigin;
use mintmark_records::join_token::pending_agent_id;

use super::document::EntryDocument;
use super::field_formats::ExpiryTime;

/// An entry defined in a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DesiredEntry {
    /// File and line of the definition.
    pub source_file: String,
    /// The file or directory given on the command line.
    pub origin: EntryOrigin,
    /// The revision that the file is based on, or 0 if unspecified.
    pub revision: i64,
    /// The entry, normalized to the form that servers return.
    pub entry: EntryDocument,
}

impl DesiredEntry {
    /// Normalizes an entry from a file to the form that servers return.
    pub fn new(
        entry: &EntryDocument,
        source_file: &str,
        origin: EntryOrigin,
    ) -> Result<Self, Failure> {
        let wire = entry.to_wire().map_err(|e| e.in_file(source_file))?;
        Ok(Self {
            source_file: source_file.to_owned(),
            origin,
            revision: entry.revision,
            entry: EntryDocument::from_wire(&wire),
        })
    }
}

/// A change to an existing entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EntryUpdate {
    /// The desired entry, with the ID of the existing one.
    pub entry: EntryDocument,
    /// The fields that differ, as name, old value and new value.
    pub fields: Vec<(&'static str, String, String)>,
    /// The expected revision of the entry, or 0 for an unconditional update.
    pub expected_revision: i64,
    /// The entry's current revision in the cluster.
    pub revision: i64,
}

impl EntryUpdate {
    /// Returns true if the entry has changed since the file was written.
    pub fn is_stale(&self) -> bool {
        self.expected_revision > 0 && self.expected_revision < self.revision
    }

    /// Returns true if the update changes which workloads or nodes receive the identity.
    fn moves(&self) -> bool {
        let decides = |name| ["spiffe_id", "parent_id", "selectors"].contains(&name);
        self.fields.iter().any(|(name, _, _)| decides(*name))
    }
}

/// The difference between the files and the cluster.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct EntryChanges {
    pub create: Vec<DesiredEntry>,
    pub update: Vec<EntryUpdate>,
    /// Entries to prune because no file defines them.
    pub delete: Vec<EntryDocument>,
    /// Entries that are kept although they are absent from the files, and that share a SPIFFE ID with a created or
    /// updated entry. An entry is only included if it also has the same parent or selectors, or was created from these
    /// files.
    pub kept: Vec<EntryDocument>,
    /// Entries in the files that do not exist in the cluster and whose expiry has already passed.
    pub expired: Vec<EntryDocument>,
    /// Number of entries that already match.
    pub unchanged: usize,
    /// Number of entries that were eligible for pruning.
    pub prunable_count: usize,
}

/// The SPIFFE ID, parent and selectors, which together are unique among a server's entries.
type EntryIdentity = (String, String, BTreeSet<String>);

fn key(entry: &EntryDocument) -> EntryIdentity {
    let selectors = entry.selectors.iter().map(ToString::to_string);
    (
        entry.spiffe_id.clone(),
        settled(&entry.parent_id),
        selectors.map(|selector| settled(&selector)).collect(),
    )
}

/// Normalizes the ID of a join-token agent to its pre-join form. The agent's ID in entries changes when it joins, and a
/// file may contain either form.
fn settled(text: &str) -> String {
    let alias = text.strip_prefix(AGENT_ID_SELECTOR);
    let (kind, id) = match alias.and_then(|rest| rest.strip_prefix(':')) {
        Some(id) => (format!("{AGENT_ID_SELECTOR}:"), id),
        None => (String::new(), text),
    };
    match SpiffeId::parse(id) {
        Ok(id) => format!("{kind}{}", pending_agent_id(&id)),
        Err(_) => text.to_owned(),
    }
}

/// Rejects files that define the same entry twice.
pub fn check_no_duplicates(desired_entries: &[DesiredEntry]) -> Result<(), Failure> {
    let mut seen: BTreeMap<EntryIdentity, &DesiredEntry> = BTreeMap::new();
    let mut ids: BTreeMap<&str, &DesiredEntry> = BTreeMap::new();
    for one in desired_entries {
        let same_id = (!one.entry.id.is_empty()).then(|| ids.insert(&one.entry.id, one));
        let same_key = seen.insert(key(&one.entry), one);
        if let Some(other) = same_id.flatten().or(same_key) {
            let what = format!("the entry for {} is declared twice", one.entry.spiffe_id);
            return Err(Failure::new("MM-3207", Exit::Usage, what)
                .with_reason(format!(
                    "in {} and in {}",
                    other.source_file, one.source_file
                ))
                .with_next_step("remove one of them"));
        }
    }
    Ok(())
}

/// The SPIFFE ID and parent, used to identify an entry whose selectors have changed.
type IdentityLocation = (String, String);

fn identity_location(entry: &EntryDocument) -> IdentityLocation {
    (entry.spiffe_id.clone(), settled(&entry.parent_id))
}

impl EntryChanges {
    /// Compares the files with the cluster. Entries in `prune_scope` that exist only in the cluster are marked for
    /// deletion.
    pub fn between(
        desired_entries: Vec<DesiredEntry>,
        existing: Vec<EntryDocument>,
        prune_scope: Option<&Scope>,
        now: Timestamp,
    ) -> Self {
        let is_in_scope = |entry: &EntryDocument| {
            let id = SpiffeId::parse(&entry.spiffe_id);
            prune_scope.is_some_and(|scope| id.is_ok_and(|id| scope.contains_id(&id)))
        };
        Self::pruning_where(desired_entries, existing, is_in_scope, now)
    }

    /// Like [`Self::between`], with a predicate that selects the entries that may be deleted.
    pub fn pruning_where(
        desired_entries: Vec<DesiredEntry>,
        existing: Vec<EntryDocument>,
        may_prune: impl Fn(&EntryDocument) -> bool,
        now: Timestamp,
    ) -> Self {
        let origins: BTreeSet<EntryOrigin> = desired_entries.iter().map(|one| one.origin).collect();
        let prefixes: Vec<String> = origins
            .iter()
            .map(|origin| origin.entry_id_prefix())
            .collect();
        let is_own = |entry: &EntryDocument| {
            let mut prefixes = prefixes.iter();
            prefixes.any(|prefix| entry.id.starts_with(prefix))
        };
        let is_prunable = |entry: &EntryDocument| {
            let is_own = is_join_token_alias(&entry.id) || entry.id == DEVELOPMENT_USER_ENTRY_ID;
            !is_own && may_prune(entry)
        };
        let mut changes = Self {
            prunable_count: existing.iter().filter(|entry| is_prunable(entry)).count(),
            ..Self::default()
        };
        let mut by_id: BTreeMap<String, EntryDocument> = existing
            .into_iter()
            .map(|entry| (entry.id.clone(), entry))
            .collect();
        let new = changes.find_described(desired_entries, &mut by_id);
        changes.find_replaced(new, is_own, &mut by_id, now);
        let touched = changes.touched();
        // Don't report entries for the same service on other nodes, unless a file may have specified the wrong node.
        let is_beside_touched = |entry: &EntryDocument| {
            let (id, parent, selectors) = key(entry);
            touched.get(&id).is_some_and(|new| {
                let mut new = new.iter();
                is_own(entry) || new.any(|one| one.1 == parent || one.2 == selectors)
            })
        };
        for entry in by_id.into_values() {
            if is_prunable(&entry) {
                changes.delete.push(entry);
            } else if !is_join_token_alias(&entry.id) && is_beside_touched(&entry) {
                changes.kept.push(entry);
            }
        }
        changes
    }

    /// Removes from `by_id` the entries that are defined in the files, and returns the desired entries that do not
    /// exist in the cluster.
    fn find_described(
        &mut self,
        wanted: Vec<DesiredEntry>,
        by_id: &mut BTreeMap<String, EntryDocument>,
    ) -> Vec<DesiredEntry> {
        let mut without_id = Vec::new();
        // Match by ID first, so that a desired entry without an ID cannot be paired with an entry that is referenced by
        // ID.
        for one in wanted {
            match by_id.remove(&one.entry.id) {
                Some(old) => self.compare(&old, one, 0),
                None => without_id.push(one),
            }
        }
        let mut ids: BTreeMap<EntryIdentity, String> = by_id
            .values()
            .map(|entry| (key(entry), entry.id.clone()))
            .collect();
        let mut new = Vec::new();
        for one in without_id {
            let same = ids.remove(&key(&one.entry));
            match same.and_then(|id| by_id.remove(&id)) {
                Some(old) => self.compare(&old, one, 0),
                None => new.push(one),
            }
        }
        new
    }

    /// Removes from `by_id` the entries that were created from these files but whose selectors have since changed.
    /// Entries with the same SPIFFE ID and parent are paired arbitrarily.
    fn find_replaced(
        &mut self,
        new: Vec<DesiredEntry>,
        is_own: impl Fn(&EntryDocument) -> bool,
        by_id: &mut BTreeMap<String, EntryDocument>,
        now: Timestamp,
    ) {
        let mut former: BTreeMap<IdentityLocation, Vec<String>> = BTreeMap::new();
        for entry in by_id.values().filter(|entry| is_own(entry)) {
            let former = former.entry(identity_location(entry)).or_default();
            former.push(entry.id.clone());
        }
        for one in new {
            // The cluster deleted the entry when it expired, but the file still lists it.
            if one.entry.expires_at.has_passed(now) {
                self.expired.push(one.entry);
                continue;
            }
            let candidates = former.get_mut(&identity_location(&one.entry));
            let old = candidates.filter(|_| one.entry.id.is_empty());
            match old.and_then(Vec::pop).and_then(|id| by_id.remove(&id)) {
                // Make the update conditional on this revision, because a concurrent change may have reassigned the
                // entry to another workload.
                Some(old) => self.compare(&old, one, old.revision),
                None => self.create.push(one),
            }
        }
    }

    /// Returns the entries that change which workloads receive an identity, by SPIFFE ID.
    fn touched(&self) -> BTreeMap<String, Vec<EntryIdentity>> {
        let created = self.create.iter().map(|one| &one.entry);
        let moved = self.update.iter().filter(|one| one.moves());
        let mut touched: BTreeMap<String, Vec<EntryIdentity>> = BTreeMap::new();
        for entry in created.chain(moved.map(|one| &one.entry)) {
            let same_id = touched.entry(entry.spiffe_id.clone()).or_default();
            same_id.push(key(entry));
        }
        touched
    }

    /// Returns true if there is nothing to change.
    pub fn is_empty(&self) -> bool {
        self.create.is_empty() && self.update.is_empty() && self.delete.is_empty()
    }

    /// Records an update if the entries differ. A revision in the file overrides `expected_revision`.
    fn compare(&mut self, old: &EntryDocument, wanted: DesiredEntry, expected_revision: i64) {
        let fields = differences(old, &wanted.entry);
        if fields.is_empty() {
            self.unchanged = self.unchanged.saturating_add(1);
            return;
        }
        let entry = EntryDocument {
            id: old.id.clone(),
            ..wanted.entry
        };
        self.update.push(EntryUpdate {
            entry,
            fields,
            expected_revision: match wanted.revision {
                0 => expected_revision,
                given => given,
            },
            revision: old.revision,
        });
    }
}

fn differences(old: &EntryDocument, new: &EntryDocument) -> Vec<(&'static str, String, String)> {
    let (same_parent, same_selectors) = {
        let (old, new) = (key(old), key(new));
        (old.1 == new.1, old.2 == new.2)
    };
    let values = old.values().into_iter().zip(new.values());
    values
        .filter(|((name, old), (_, new))| match *name {
            "parent_id" => !same_parent,
            "selectors" => !same_selectors,
            _ => old != new,
        })
        .map(|((name, old), (_, new))| (name, old, new))
        .collect()
}

impl EntryDocument {
    /// Returns the fields that can be set in a file, formatted as text. Unordered lists are sorted.
    pub fn values(&self) -> Vec<(&'static str, String)> {
        let sorted = |items: BTreeSet<String>| Vec::from_iter(items).join(" ");
        let ExpiryTime(expires_at) = self.expires_at;
        vec![
            ("spiffe_id", self.spiffe_id.clone()),
            ("parent_id", self.parent_id.clone()),
            (
                "selectors",
                sorted(self.selectors.iter().map(ToString::to_string).collect()),
            ),
            ("x509_svid_ttl", self.x509_svid_ttl.to_string()),
            ("jwt_svid_ttl", self.jwt_svid_ttl.to_string()),
            (
                "federates_with",
                sorted(self.federates_with.iter().cloned().collect()),
            ),
            ("dns_names", self.dns_names.join(" ")),
            ("hint", self.hint.clone()),
            ("expires_at", expires_at.to_string()),
            ("key_type", self.key_type_name().to_owned()),
            (
                "require_post_quantum",
                self.require_post_quantum.to_string(),
            ),
            ("admin", self.admin.to_string()),
            ("downstream", self.downstream.to_string()),
            ("store_svid", self.store_svid.to_string()),
            (
                "disable_x509_svid_prefetch",
                self.disable_x509_svid_prefetch.to_string(),
            ),
            (
                "jwt_svid_include_jti",
                self.jwt_svid_include_jti.to_string(),
            ),
        ]
    }
}

#[cfg(test)]
mod tests;
