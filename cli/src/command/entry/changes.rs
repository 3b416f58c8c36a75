//! What has to change so that a cluster has the entries that files describe.
//!
//! Always: what is so already is not a change; an entry of the cluster stands for at most one of the files; nothing is
//! deleted unless that was asked for. An entry whose selectors change in a file is changed, not created again beside the
//! old one, if it was created from a file of the same name: only then is it known to be the file's.
//!
//! Not here: reading files and making the changes (`apply`).

use std::collections::{BTreeMap, BTreeSet};

use ca_server::api::entry::origin::EntryOrigin;
use ca_server::state::{AGENT_ID_SELECTOR, pending_agent_id};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::DEVELOPMENT_USER_ENTRY_ID;
use mintmark_identity::scope::Scope;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::trust_domain::TrustDomain;

use super::document::EntryDocument;
use super::field_formats::ExpiryTime;
use crate::failure::{Exit, Failure};

/// An entry that files describe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DesiredEntry {
    /// File and line that describe the entry.
    pub source_file: String,
    /// The file or directory that was given.
    pub origin: EntryOrigin,
    /// The revision from which the file was written; 0: it does not say.
    pub revision: i64,
    /// What it says, in the form in which servers give entries.
    pub entry: EntryDocument,
}

/// An entry that has to change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EntryUpdate {
    /// What it has to be, with the identifier of the cluster's.
    pub entry: EntryDocument,
    /// Its fields that differ: name, old value, new value.
    pub fields: Vec<(&'static str, String, String)>,
    /// The revision that is to be changed; 0: whichever there is.
    pub expected_revision: i64,
    /// The revision that the cluster has.
    pub revision: i64,
}

impl EntryUpdate {
    /// Whether somebody has changed the entry since the file was written.
    pub fn is_stale(&self) -> bool {
        self.expected_revision > 0 && self.expected_revision < self.revision
    }

    /// Whether other processes, or those of another node, get the identity afterwards.
    fn moves(&self) -> bool {
        let decides = |name| ["spiffe_id", "parent_id", "selectors"].contains(&name);
        self.fields.iter().any(|(name, _, _)| decides(*name))
    }
}

/// All that has to change.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct EntryChanges {
    /// Entries that are not there.
    pub create: Vec<DesiredEntry>,
    /// Entries that differ.
    pub update: Vec<EntryUpdate>,
    /// Entries that no file describes.
    pub delete: Vec<EntryDocument>,
    /// Entries that no file describes and that stay, for an identity that another entry is created or changed for: those
    /// with its parent or its selectors, and those that were created from these files.
    pub kept: Vec<EntryDocument>,
    /// Entries that are not there, and would have expired.
    pub expired: Vec<EntryDocument>,
    /// How many are as they should be.
    pub unchanged: usize,
    /// How many there were that may be deleted if no file describes them.
    pub prunable_count: usize,
    /// The cluster's, if it has an entry that shows it.
    pub trust_domain: Option<TrustDomain>,
}

/// Whether the entry with this id was not registered, but made when an agent joined with a token that names an alias.
/// Without it, the alias would have no agent.
pub fn is_join_token_alias(id: &str) -> bool {
    id.starts_with("join-token-")
}

/// What makes an entry the same as another: a server has no two entries with these three.
type EntryIdentity = (String, String, BTreeSet<String>);

fn key(entry: &EntryDocument) -> EntryIdentity {
    let selectors = entry.selectors.iter().map(ToString::to_string);
    (
        entry.spiffe_id.clone(),
        settled(&entry.parent_id),
        selectors.map(|selector| settled(&selector)).collect(),
    )
}

/// An agent that joins with a token has one name in entries before that and another one afterwards. This is the first, in
/// the place of either: a file names whichever it was when it was written.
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

/// Refuses files that describe one entry twice.
pub fn check_no_duplicates(desired_entries: &[DesiredEntry]) -> Result<(), Failure> {
    let mut seen: BTreeMap<EntryIdentity, &DesiredEntry> = BTreeMap::new();
    let mut ids: BTreeMap<&str, &DesiredEntry> = BTreeMap::new();
    for one in desired_entries {
        let same_id = (!one.entry.id.is_empty()).then(|| ids.insert(&one.entry.id, one));
        let same_key = seen.insert(key(&one.entry), one);
        if let Some(other) = same_id.flatten().or(same_key) {
            let what = format!(
                "the entry for {} is in the files twice",
                one.entry.spiffe_id
            );
            return Err(Failure::new("MM-3207", Exit::Usage, what)
                .with_reason(format!(
                    "in {} and in {}",
                    other.source_file, one.source_file
                ))
                .with_next_step("keep one of them"));
        }
    }
    Ok(())
}

/// Where an identity is given out: the parts of an entry that stay when its selectors change.
type IdentityLocation = (String, String);

fn identity_location(entry: &EntryDocument) -> IdentityLocation {
    (entry.spiffe_id.clone(), settled(&entry.parent_id))
}

impl EntryChanges {
    /// Compares files with a cluster. What only the cluster has in the scope `prune_scope` is to go.
    pub fn between(
        desired_entries: Vec<DesiredEntry>,
        existing: Vec<EntryDocument>,
        prune_scope: Option<&Scope>,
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
            let id = SpiffeId::parse(&entry.spiffe_id);
            let holds = |scope: &Scope| id.is_ok_and(|id| scope.contains_id(&id));
            let is_own = is_join_token_alias(&entry.id) || entry.id == DEVELOPMENT_USER_ENTRY_ID;
            !is_own && prune_scope.is_some_and(holds)
        };
        let mut ids = existing.iter().map(|entry| &entry.spiffe_id);
        let known = ids.find_map(|id| SpiffeId::parse(id).ok());
        let mut changes = Self {
            trust_domain: known.map(|id| id.trust_domain().clone()),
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
        // The same service on another node is no news, unless a file may have named the wrong node.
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

    /// Takes the entries out of the cluster's that the files describe, and returns what is in the files only.
    fn find_described(
        &mut self,
        wanted: Vec<DesiredEntry>,
        by_id: &mut BTreeMap<String, EntryDocument>,
    ) -> Vec<DesiredEntry> {
        let mut without_id = Vec::new();
        // Those with an identifier first, so that none of the others takes their place.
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

    /// Takes the entries out of the cluster's that were created from these files with other selectors. If several have the
    /// same SPIFFE ID and parent, it does not matter which of them becomes which.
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
            // The cluster has deleted it when its time came, and the file still has it.
            if one.entry.expires_at.has_passed(now) {
                self.expired.push(one.entry);
                continue;
            }
            let candidates = former.get_mut(&identity_location(&one.entry));
            let old = candidates.filter(|_| one.entry.id.is_empty());
            match old.and_then(Vec::pop).and_then(|id| by_id.remove(&id)) {
                // With its revision: an entry that somebody changes in the meantime may be another one's by then.
                Some(old) => self.compare(&old, one, old.revision),
                None => self.create.push(one),
            }
        }
    }

    /// The entries by which other processes get an identity than before, by SPIFFE ID.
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

    /// Whether everything is as it should be.
    pub fn is_empty(&self) -> bool {
        self.create.is_empty() && self.update.is_empty() && self.delete.is_empty()
    }

    /// Notes whether an entry has to change: from the revision that the file names, else from this one.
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
    /// Everything that files decide, as text; lists without an order are sorted.
    fn values(&self) -> Vec<(&'static str, String)> {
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
