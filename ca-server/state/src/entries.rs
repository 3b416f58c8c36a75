//! Registration entries, indexed by ID, parent, SPIFFE ID and selector.
//!
//! - No two entries have the same parent, SPIFFE ID and selectors.
//! - A new entry's revision is higher than that of every deleted entry, so data derived from an entry never matches a
//!   later entry with the same ID.

pub(crate) mod authorization;
pub(crate) mod change_log;
pub(crate) mod commands;
mod diffs;
pub(crate) mod entry_graph;

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::{EntryId, RegistrationEntry};
use mintmark_identity::selector::Selector;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::mintmark::audit::v1::{EntryChange, Leaf};
use mintmark_proto::mintmark::raft::v1::{
    CommandResult, CreateEntries, DeleteEntries, ItemResult, UpdateEntries, update_entries,
};
use mintmark_proto::mintmark::state::v1::{Entry, Snapshot};

use crate::State;
use crate::audit::changes::objects::entry_diff;
use crate::audit::message_sha256;
use crate::core::apply_context::ApplyContext;
use crate::core::event::Event;
use crate::core::format::{FORMAT_POST_QUANTUM, FORMAT_RELEASE_0_3};
use crate::core::multimap::SortedMultimap;
use crate::core::refusals::{CommandRefusal, Decision};
use crate::core::snapshot::SnapshotError;

/// Maximum number of entries per command. Larger requests are split into several commands.
pub const ENTRY_BATCH_MAX: usize = 1_000;

/// The registration entries, with their indexes.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RegistrationEntries {
    /// Entries are stored behind `Arc`s because B-tree nodes are about half empty, and so that readers can hold an
    /// entry while the state changes.
    by_id: BTreeMap<EntryId, Arc<RegistrationEntry>>,
    by_parent: SortedMultimap<SpiffeId, EntryId>,
    /// Points directly to the entries, because a search scans all of them in this order, and looking up each one by ID
    /// would cost more than the search itself.
    by_spiffe_id: SortedMultimap<SpiffeId, EntryOrderedById>,
    by_selector: SortedMultimap<Selector, EntryId>,
    /// Node aliases (entries whose parent is the servers' ID). Each alias is indexed by its first selector only, since
    /// any matching node must have that selector.
    aliases: SortedMultimap<Selector, EntryId>,
    by_expiry: SortedMultimap<Timestamp, EntryId>,
    by_parent_and_expiry: SortedMultimap<(SpiffeId, Timestamp), EntryId>,
    links: Links,
    federation_by_parent: BTreeMap<SpiffeId, SortedMultimap<TrustDomain, EntryId>>,
    /// Entries marked `admin` or `downstream`.
    admin_or_downstream: BTreeSet<EntryId>,
    marked_by_spiffe_id: SortedMultimap<SpiffeId, EntryId>,
    /// Entries with claims or a subject.
    with_claims_by_parent: SortedMultimap<SpiffeId, EntryId>,
    by_federated_domain: SortedMultimap<TrustDomain, EntryId>,
    /// Entries from custom resources, by Kubernetes cluster.
    by_cluster: SortedMultimap<String, EntryId>,
    /// Those that belong to no pod.
    static_by_cluster: SortedMultimap<String, EntryId>,
    /// The highest revision of any deleted entry.
    deleted_revision_max: u64,
}

/// Entries whose SPIFFE ID is the parent of other entries, indexed by their own parent ID.
///
/// An entry stays in this index after its last child is removed, because traversals of earlier graphs still pass
/// through it. These leftover entries depend on the history of the process, so this index is excluded from comparisons.
#[derive(Debug, Clone, Default)]
struct Links(SortedMultimap<SpiffeId, EntryId>);

impl PartialEq for Links {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Links {}

#[derive(Debug, Clone)]
struct EntryOrderedById(Arc<RegistrationEntry>);

impl PartialEq for EntryOrderedById {
    fn eq(&self, other: &Self) -> bool {
        self.0.id == other.0.id
    }
}

impl Eq for EntryOrderedById {}

impl PartialOrd for EntryOrderedById {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for EntryOrderedById {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.id.cmp(&other.0.id)
    }
}

impl RegistrationEntries {
    pub(crate) fn get(&self, id: &EntryId) -> Option<&RegistrationEntry> {
        self.by_id.get(id).map(Arc::as_ref)
    }

    fn get_arc(&self, id: &EntryId) -> Option<Arc<RegistrationEntry>> {
        self.by_id.get(id).map(Arc::clone)
    }

    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = &RegistrationEntry> {
        self.by_id.values().map(Arc::as_ref)
    }

    pub(crate) fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Iterates over the entries with IDs greater than `after`, in ID order.
    pub(crate) fn iter_after(
        &self,
        after: Option<&EntryId>,
    ) -> impl Iterator<Item = &RegistrationEntry> {
        use std::ops::Bound::{Excluded, Unbounded};
        let from = after.map_or(Unbounded, Excluded);
        self.by_id
            .range::<EntryId, _>((from, Unbounded))
            .map(|(_, entry)| entry.as_ref())
    }

    pub(crate) fn with_parent<'a>(
        &'a self,
        parent: &SpiffeId,
    ) -> impl Iterator<Item = &'a RegistrationEntry> + use<'a> {
        self.by_parent.get(parent).filter_map(|id| self.get(id))
    }

    /// The IDs of the entries directly under `parent`.
    pub fn child_ids(&self, parent: &SpiffeId) -> impl Iterator<Item = &EntryId> {
        self.by_parent.get(parent)
    }

    /// The number of entries directly under `parent`.
    #[must_use]
    pub fn child_count(&self, parent: &SpiffeId) -> usize {
        self.by_parent.count(parent)
    }

    /// Returns the children of `parent` that have, or previously had, children of their own.
    fn links_under(&self, parent: &SpiffeId) -> impl Iterator<Item = &RegistrationEntry> {
        self.links.0.get(parent).filter_map(|id| self.get(id))
    }

    /// Returns the children of `parent` that expire after `after` and no later than `until`.
    pub fn expiring_under<'a>(
        &'a self,
        parent: &'a SpiffeId,
        after: Timestamp,
        until: Timestamp,
    ) -> impl Iterator<Item = &'a EntryId> {
        let later = self
            .by_parent_and_expiry
            .iter_after((parent.clone(), after));
        later
            .take_while(move |((key, at), _)| key == parent && *at <= until)
            .map(|(_, id)| id)
    }

    /// Returns the entries that expire after `after`, soonest first.
    pub fn expiring_after(
        &self,
        after: Timestamp,
    ) -> impl Iterator<Item = (Timestamp, &RegistrationEntry)> {
        let later = self.by_expiry.iter_after(after);
        later.filter_map(|(at, id)| Some((*at, self.get(id)?)))
    }

    /// The trust domains that unexpired children of `parent` federate with.
    pub fn federated_domains_under(
        &self,
        parent: &SpiffeId,
        now: Timestamp,
    ) -> impl Iterator<Item = TrustDomain> {
        let is_live = move |id: &EntryId| self.get(id).is_some_and(|entry| entry.is_live(now));
        let domains = self.federation_by_parent.get(parent).into_iter();
        domains.flat_map(move |by_domain| {
            let domains = by_domain.keys();
            domains
                .filter(move |domain| by_domain.get(domain).any(is_live))
                .cloned()
        })
    }

    pub(crate) fn count_with_spiffe_id(&self, id: &SpiffeId) -> usize {
        self.by_spiffe_id.count(id)
    }

    pub(crate) fn with_spiffe_id<'a>(
        &'a self,
        id: &SpiffeId,
    ) -> impl Iterator<Item = &'a RegistrationEntry> + use<'a> {
        self.by_spiffe_id.get(id).map(|entry| entry.0.as_ref())
    }

    /// Iterates over the entries that follow the given entry, ordered by SPIFFE ID and then by entry ID.
    fn iter_by_spiffe_id(
        &self,
        after: Option<&(SpiffeId, EntryId)>,
    ) -> impl Iterator<Item = &RegistrationEntry> {
        let pairs = self.by_spiffe_id.iter_from(after.map(|(first, _)| first));
        let entries = pairs.map(|(_, entry)| entry.0.as_ref());
        entries.skip_while(move |entry| {
            after.is_some_and(|(spiffe_id, id)| (&entry.spiffe_id, &entry.id) <= (spiffe_id, id))
        })
    }

    pub(crate) fn with_selector<'a>(
        &'a self,
        selector: &Selector,
    ) -> impl Iterator<Item = &'a RegistrationEntry> + use<'a> {
        self.by_selector.get(selector).filter_map(|id| self.get(id))
    }

    /// Node aliases whose first selector is this one.
    pub(crate) fn aliases_by_first_selector(
        &self,
        selector: &Selector,
    ) -> impl Iterator<Item = &RegistrationEntry> {
        self.aliases.get(selector).filter_map(|id| self.get(id))
    }

    /// Node aliases whose first selector has this kind.
    pub(crate) fn aliases_of_kind(&self, kind: &str) -> impl Iterator<Item = &RegistrationEntry> {
        let keys = self.aliases.keys().filter(move |key| key.kind() == kind);
        keys.flat_map(|key| self.aliases_by_first_selector(key))
    }

    /// Returns the distinct SPIFFE IDs of entries whose path starts with `prefix`. The prefix must end with a slash.
    pub(crate) fn ids_under<'a>(
        &'a self,
        domain: &TrustDomain,
        prefix: &'a str,
    ) -> impl Iterator<Item = SpiffeId> + use<'a> {
        // A hyphen sorts before every other path character.
        let first = SpiffeId::from_path(domain, &format!("{prefix}-")).ok();
        let ids = first.map(|first| self.by_spiffe_id.keys_from(first));
        let ids = ids.into_iter().flatten();
        ids.take_while(move |id| id.path().starts_with(prefix))
            .cloned()
    }

    pub(crate) fn marked_with_spiffe_id<'a>(
        &'a self,
        id: &SpiffeId,
    ) -> impl Iterator<Item = &'a RegistrationEntry> + use<'a> {
        let ids = self.marked_by_spiffe_id.get(id);
        ids.filter_map(|id| self.get(id))
    }

    /// Entries marked `admin` or `downstream`.
    pub(crate) fn admin_or_downstream(&self) -> impl Iterator<Item = &RegistrationEntry> {
        self.admin_or_downstream
            .iter()
            .filter_map(|id| self.get(id))
    }

    pub(crate) fn with_claims_or_subject(&self) -> impl Iterator<Item = &RegistrationEntry> {
        let pairs = self.with_claims_by_parent.iter_from(None);
        pairs.filter_map(|(_, id)| self.get(id))
    }

    /// Returns the children of `parent` that have claims or a subject.
    pub fn with_claims_or_subject_under<'a>(
        &'a self,
        parent: &SpiffeId,
    ) -> impl Iterator<Item = &'a RegistrationEntry> + use<'a> {
        let ids = self.with_claims_by_parent.get(parent);
        ids.filter_map(|id| self.get(id))
    }

    /// Returns the entries that federate with the given trust domain.
    pub fn federating_with(
        &self,
        domain: &TrustDomain,
    ) -> impl Iterator<Item = &RegistrationEntry> {
        let ids = self.by_federated_domain.get(domain);
        ids.filter_map(|id| self.get(id))
    }

    /// The entry with the same parent, SPIFFE ID and selectors.
    fn find_duplicate(&self, entry: &RegistrationEntry) -> Option<&RegistrationEntry> {
        let same = |other: &&RegistrationEntry| {
            other.parent_id == entry.parent_id
                && other.spiffe_id == entry.spiffe_id
                && other.selectors == entry.selectors
        };
        // A SPIFFE ID can have many parents and a parent can have many children, so search the shorter list.
        if self.by_parent.count(&entry.parent_id) < self.by_spiffe_id.count(&entry.spiffe_id) {
            self.with_parent(&entry.parent_id).find(same)
        } else {
            self.with_spiffe_id(&entry.spiffe_id).find(same)
        }
    }

    /// Returns the IDs of up to `limit` entries that expired before `now`.
    pub(crate) fn expired(&self, now: Timestamp, limit: usize) -> Vec<EntryId> {
        let before = self
            .by_expiry
            .iter_from(None)
            .take_while(|(at, _)| **at <= now);
        before.take(limit).map(|(_, id)| id.clone()).collect()
    }

    /// Entries that expire, earliest expiry first.
    fn iter_by_expiry(&self) -> impl Iterator<Item = &RegistrationEntry> {
        self.by_expiry
            .iter_from(None)
            .filter_map(|(_, id)| self.get(id))
    }

    /// Inserts an entry, and returns the previous entry with the same ID, if any.
    fn put(&mut self, mut entry: RegistrationEntry) -> Option<Arc<RegistrationEntry>> {
        if self.child_count(&entry.parent_id) == 0 {
            for EntryOrderedById(link) in self.by_spiffe_id.get(&entry.parent_id) {
                self.links.0.insert(&link.parent_id, &link.id);
            }
        }
        let old = self.unlink(&entry.id);
        if let Some(parent) = self.by_parent.interned_key(&entry.parent_id) {
            entry.parent_id = parent.clone();
        }
        entry.spiffe_id = entry
            .spiffe_id
            .with_shared_trust_domain(entry.parent_id.trust_domain());
        let entry = Arc::new(entry);
        let id = &entry.id;
        self.by_parent.insert(&entry.parent_id, id);
        if self.child_count(&entry.spiffe_id) > 0 {
            self.links.0.insert(&entry.parent_id, id);
        }
        self.by_spiffe_id
            .insert(&entry.spiffe_id, &EntryOrderedById(Arc::clone(&entry)));
        for selector in &entry.selectors {
            self.by_selector.insert(selector, id);
        }
        if let Some(first) = alias_key(&entry) {
            self.aliases.insert(first, id);
        }
        if let Some(at) = entry.expires_at {
            self.by_expiry.insert(&at, id);
            self.by_parent_and_expiry
                .insert(&(entry.parent_id.clone(), at), id);
        }
        if let Some(cluster) = crate::cluster_of_entry(id) {
            self.by_cluster.insert(&cluster.to_owned(), id);
            if id.as_str().split('.').nth(2) == Some(crate::STATIC_ENTRY_MARKER) {
                self.static_by_cluster.insert(&cluster.to_owned(), id);
            }
        }
        if entry.admin || entry.downstream {
            self.admin_or_downstream.insert(id.clone());
            self.marked_by_spiffe_id.insert(&entry.spiffe_id, id);
        }
        if entry.has_claims_or_subject() {
            self.with_claims_by_parent.insert(&entry.parent_id, id);
        }
        for domain in &entry.federates_with {
            self.by_federated_domain.insert(domain, id);
            let of_parent = self.federation_by_parent.entry(entry.parent_id.clone());
            of_parent.or_default().insert(domain, id);
        }
        self.by_id.insert(id.clone(), entry);
        old
    }

    /// Permanently removes an entry.
    pub(crate) fn remove(&mut self, id: &EntryId) -> Option<Arc<RegistrationEntry>> {
        let old = self.unlink(id)?;
        self.deleted_revision_max = self.deleted_revision_max.max(old.revision);
        Some(old)
    }

    fn unlink(&mut self, id: &EntryId) -> Option<Arc<RegistrationEntry>> {
        let old = EntryOrderedById(self.by_id.remove(id)?);
        self.by_spiffe_id.remove(&old.0.spiffe_id, &old);
        let old = old.0;
        self.links.0.remove(&old.parent_id, id);
        self.by_parent.remove(&old.parent_id, id);
        for selector in &old.selectors {
            self.by_selector.remove(selector, id);
        }
        if let Some(first) = alias_key(&old) {
            self.aliases.remove(first, id);
        }
        if let Some(at) = old.expires_at {
            self.by_expiry.remove(&at, id);
            self.by_parent_and_expiry
                .remove(&(old.parent_id.clone(), at), id);
        }
        if let Some(cluster) = crate::cluster_of_entry(id) {
            self.by_cluster.remove(&cluster.to_owned(), id);
            self.static_by_cluster.remove(&cluster.to_owned(), id);
        }
        self.admin_or_downstream.remove(id);
        self.with_claims_by_parent.remove(&old.parent_id, id);
        self.marked_by_spiffe_id.remove(&old.spiffe_id, id);
        for domain in &old.federates_with {
            self.by_federated_domain.remove(domain, id);
            if let Some(by_domain) = self.federation_by_parent.get_mut(&old.parent_id) {
                by_domain.remove(domain, id);
                if by_domain.keys().next().is_none() {
                    self.federation_by_parent.remove(&old.parent_id);
                }
            }
        }
        Some(old)
    }

    /// Consumes the messages, so that the memory of each message can be reused for the next entry.
    pub(crate) fn decode(snapshot: &mut Snapshot) -> Result<Self, SnapshotError> {
        let mut decoded = Self {
            deleted_revision_max: snapshot.entry_counter,
            ..Self::default()
        };
        for wire in std::mem::take(&mut snapshot.entries) {
            let entry = RegistrationEntry::try_from(&wire);
            decoded.put(entry.map_err(|_| SnapshotError::InvalidRecord("entry"))?);
        }

        Ok(decoded)
    }

    /// Omits the entries themselves, which are encoded one at a time.
    pub(crate) fn encode_into(&self, snapshot: &mut Snapshot) {
        snapshot.entry_counter = self.deleted_revision_max;
    }

    pub(crate) fn static_of_cluster(&self, name: &str) -> Vec<&RegistrationEntry> {
        self.static_by_cluster
            .get(&name.to_owned())
            .filter_map(|id| self.get(id))
            .collect()
    }

    /// Returns the number of entries that a Kubernetes cluster's custom resources manage.
    pub(crate) fn count_of_cluster(&self, name: &str) -> usize {
        self.by_cluster.count(&name.to_owned())
    }

    /// Returns an entry if it is live and still at this revision.
    pub(crate) fn entry_at_revision(
        &self,
        id: &str,
        revision: u64,
        now: Timestamp,
    ) -> Decision<&RegistrationEntry> {
        let id = EntryId::parse(id).map_err(|error| CommandRefusal::invalid(error.to_string()))?;
        let entry = self.get(&id).filter(|entry| entry.is_live(now));
        let entry = entry.ok_or_else(|| CommandRefusal::no_entry(&id))?;
        if entry.revision == revision {
            Ok(entry)
        } else {
            Err(CommandRefusal::entry_changed(&id, entry.revision, revision))
        }
    }

    /// Returns true if an unexpired admin entry exists for this identity.
    pub(crate) fn is_admin(&self, now: Timestamp, id: &str) -> bool {
        let Ok(id) = SpiffeId::parse(id) else {
            return false;
        };
        self.with_spiffe_id(&id)
            .any(|entry| entry.admin && entry.is_live(now))
    }
}

/// Returns the selector under which a node alias is indexed, or `None` if the entry is not a node alias.
pub(crate) fn alias_key(entry: &RegistrationEntry) -> Option<&Selector> {
    if entry.parent_id.is_server() {
        entry.selectors.first()
    } else {
        None
    }
}

impl State {
    /// The indexes of the registration entries.
    #[must_use]
    pub fn entry_index(&self) -> &RegistrationEntries {
        &self.entries
    }

    fn create_entries(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &CreateEntries,
    ) -> Decision<CommandResult> {
        check_batch(body.entries.len())?;
        let items = body
            .entries
            .iter()
            .map(|wire| self.create_entry(context, wire))
            .collect();
        Ok(CommandResult {
            items,
            ..CommandResult::default()
        })
    }

    /// Creates an entry and appends its audit leaf.
    pub(crate) fn create_entry(
        &mut self,
        context: &mut ApplyContext<'_>,
        wire: &Entry,
    ) -> ItemResult {
        match self.acceptable_entry(context, wire) {
            Ok(entry) => {
                self.witnesses.add_unwitnessed_entry(&entry.id);
                self.store_entry(context, "entry.create", entry)
            }
            Err(conflict) => {
                let (refused, existing) = *conflict;
                let leaf = entry_leaf(context, "entry.create", wire);
                let leaf_index = self.append_denial(context, leaf, &refused);
                ItemResult {
                    entry: existing,
                    ..refused.into_item_result(leaf_index)
                }
            }
        }
    }

    /// Validates a new entry and returns it in its stored form. On failure, returns the refusal and the conflicting
    /// entry, if any.
    fn acceptable_entry(
        &self,
        context: &ApplyContext<'_>,
        wire: &Entry,
    ) -> Result<RegistrationEntry, Box<(CommandRefusal, Option<Entry>)>> {
        let checked = self.checked_entry(wire).and_then(|entry| {
            self.check_not_operator_id(&entry.spiffe_id)?;
            self.check_may_register(context, &entry, None)?;
            self.check_key_type(&entry, None)?;
            Ok(entry)
        });
        let mut entry = checked.map_err(|refused| Box::new((refused, None)))?;
        let existing = self
            .entries
            .find_duplicate(&entry)
            .or_else(|| self.entries.get(&entry.id));
        if let Some(existing) = existing {
            let refused = CommandRefusal::entry_exists(&existing.id);
            let existing = context.can_see(existing).then(|| existing.into());
            return Err(Box::new((refused, existing)));
        }
        self.witnesses
            .check_witness_quorum_for_new_identity(context.now)
            .map_err(|refused| Box::new((refused, None)))?;
        entry.created_at = context.now.floor_to_second();
        entry.revision = self.entries.deleted_revision_max.saturating_add(1);
        Ok(entry)
    }

    fn checked_entry(&self, wire: &Entry) -> Decision<RegistrationEntry> {
        let mut entry = RegistrationEntry::try_from(wire)
            .map_err(|error| CommandRefusal::invalid(error.full_message()))?;
        self.use_current_agent_ids(&mut entry);
        entry
            .validate(self.require_trust_domain()?)
            .map_err(|error| CommandRefusal::invalid(error.to_string()))?;
        self.check_token_exchange_entry(&entry)?;
        // The resource's author chooses the entry's workloads, and the controller would undo the change.
        if entry.has_claims_or_subject() && crate::cluster_of_entry(&entry.id).is_some() {
            return Err(CommandRefusal::resource_entry_with_claims(&entry.id));
        }
        Ok(entry)
    }

    /// Checks that the cluster can issue SVIDs of a key type that is new to the entry.
    pub(crate) fn check_key_type(
        &self,
        entry: &RegistrationEntry,
        existing: Option<&RegistrationEntry>,
    ) -> Decision<()> {
        // Other changes, which may revoke access, must not depend on the state of the authorities.
        if entry.key_type == existing.map(|old| old.key_type).unwrap_or_default() {
            return Ok(());
        }
        self.check_format(FORMAT_POST_QUANTUM)?;
        // A join token's alias is a child of its agent, so validation does not recognize it as an alias.
        let names_node = entry
            .selectors
            .iter()
            .any(|one| one.kind() == mintmark_identity::selector::AGENT_ID_SELECTOR);
        if names_node && !entry.key_type.as_field().is_empty() {
            return Err(CommandRefusal::node_name_with_key_type(&entry.spiffe_id));
        }
        if entry.key_type.is_post_quantum() && !self.issues_post_quantum() {
            Err(CommandRefusal::no_post_quantum_authority(&entry.spiffe_id))
        } else {
            Ok(())
        }
    }

    pub(crate) fn store_entry(
        &mut self,
        context: &mut ApplyContext<'_>,
        action: &str,
        entry: RegistrationEntry,
    ) -> ItemResult {
        let wire = Entry::from(&entry);
        let id = entry.id.clone();
        let old = self.entries.put(entry);
        self.log_entry_change(&id, old.clone());
        let before = old.as_deref().map(Entry::from);
        if let Some(old) = old {
            let moved = self.entries.get(&id).is_some_and(|new| is_moved(&old, new));
            if moved {
                context.emit(removal(&old));
            }
        }
        context.emit(Event::EntryChanged(id));
        let leaf = Leaf {
            change: Some(entry_diff(action, before.as_ref(), Some(&wire))),
            ..self.with_selectors(entry_leaf(context, action, &wire), &wire)
        };
        let leaf_index = self.append_leaf(context, leaf);
        ItemResult {
            leaf_index,
            entry: Some(wire),
            ..ItemResult::default()
        }
    }

    fn update_entries(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &UpdateEntries,
    ) -> Decision<CommandResult> {
        check_batch(body.updates.len())?;
        let items = body
            .updates
            .iter()
            .map(|update| self.update_entry(context, update))
            .collect();
        Ok(CommandResult {
            items,
            ..CommandResult::default()
        })
    }

    fn update_entry(
        &mut self,
        context: &mut ApplyContext<'_>,
        update: &update_entries::Update,
    ) -> ItemResult {
        let wire = update.entry.clone().unwrap_or_default();
        let witnessed = self
            .witnesses
            .check_witness_quorum_for_new_identity(context.now);
        let accepted = witnessed
            .and_then(|()| self.acceptable_update(context, &wire, update.expected_revision));
        match accepted {
            Ok(entry) => {
                let old = self.entries.get(&entry.id);
                if old.is_some_and(|old| is_moved(old, &entry)) {
                    self.delegations.unbind_delegations(&entry.id);
                }
                self.store_entry(context, "entry.update", entry)
            }
            Err(refused) => {
                let leaf = entry_leaf(context, "entry.update", &wire);
                let leaf_index = self.append_denial(context, leaf, &refused);
                let current = EntryId::parse(&*wire.id).ok();
                let entry = current
                    .and_then(|id| self.entries.get(&id))
                    .filter(|entry| context.can_see(entry))
                    .map(Entry::from);
                ItemResult {
                    entry,
                    ..refused.into_item_result(leaf_index)
                }
            }
        }
    }

    fn acceptable_update(
        &self,
        context: &ApplyContext<'_>,
        wire: &Entry,
        expected: u64,
    ) -> Decision<RegistrationEntry> {
        let mut entry = self.checked_entry(wire)?;
        let current = self.entries.get(&entry.id);
        let Some(current) = current.filter(|current| context.can_see(current)) else {
            return Err(CommandRefusal::no_entry(&entry.id));
        };
        if entry.spiffe_id != current.spiffe_id {
            self.check_not_operator_id(&entry.spiffe_id)?;
        }
        self.check_may_register(context, &entry, Some(current))?;
        self.check_key_type(&entry, Some(current))?;
        if expected != 0 && expected != current.revision {
            return Err(CommandRefusal::entry_changed(
                &current.id,
                current.revision,
                expected,
            ));
        }
        if let Some(other) = self.entries.find_duplicate(&entry)
            && other.id != entry.id
        {
            return Err(CommandRefusal::same_entry(&other.id));
        }
        entry.created_at = current.created_at;
        entry.revision = current.revision.saturating_add(1);
        Ok(entry)
    }

    fn delete_entries(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &DeleteEntries,
    ) -> Decision<CommandResult> {
        check_batch(body.ids.len())?;
        let items = body
            .ids
            .iter()
            .map(|id| self.delete_entry_if_allowed(context, id))
            .collect();
        Ok(CommandResult {
            items,
            ..CommandResult::default()
        })
    }

    /// Deletes an entry if the actor is authorized to. An entry that is not visible to the actor is reported as not
    /// found.
    fn delete_entry_if_allowed(&mut self, context: &mut ApplyContext<'_>, id: &str) -> ItemResult {
        let entry = EntryId::parse(id).ok().and_then(|id| self.entries.get(&id));
        let Some(entry) = entry.filter(|entry| context.can_see(entry)) else {
            return self.refuse_deletion(context, id, CommandRefusal::no_such_entry());
        };
        match self.check_may_delete(context, entry) {
            Ok(()) => self.delete_entry(context, id, ""),
            Err(refused) => self.refuse_deletion(context, id, refused),
        }
    }

    fn refuse_deletion(
        &mut self,
        context: &mut ApplyContext<'_>,
        id: &str,
        refused: CommandRefusal,
    ) -> ItemResult {
        let wire = Entry {
            id: id.to_owned(),
            ..Entry::default()
        };
        let leaf = entry_leaf(context, "entry.delete", &wire);
        let leaf_index = self.append_denial(context, leaf, &refused);
        refused.into_item_result(leaf_index)
    }

    /// Deletes an entry and appends its audit event. The event includes a reason if the deletion was automatic.
    pub(crate) fn delete_entry(
        &mut self,
        context: &mut ApplyContext<'_>,
        id: &str,
        reason: &str,
    ) -> ItemResult {
        let known = EntryId::parse(id)
            .ok()
            .filter(|id| self.entries.get(id).is_some());
        if let Some(id) = &known {
            self.revoke_secret_access(context, id);
            self.delegations.unbind_delegations(id);
        }
        let Some(old) = known.and_then(|id| self.entries.remove(&id)) else {
            return self.refuse_deletion(context, id, CommandRefusal::no_such_entry());
        };
        self.witnesses.remove_unwitnessed_entry(old.id.as_str());
        self.log_entry_change(&old.id, Some(Arc::clone(&old)));
        let wire = Entry::from(&*old);
        let leaf = Leaf {
            reason: reason.to_owned(),
            change: Some(entry_diff("entry.delete", Some(&wire), None)),
            ..self.with_selectors(entry_leaf(context, "entry.delete", &wire), &wire)
        };
        let leaf_index = self.append_leaf(context, leaf);
        context.emit(removal(&old));
        ItemResult {
            leaf_index,
            entry: Some(wire),
            ..ItemResult::default()
        }
    }

    /// Adds to the audit event the selectors that determine which workloads receive, or previously received, the
    /// identity.
    fn with_selectors(&self, mut leaf: Leaf, entry: &Entry) -> Leaf {
        if self.format_version() >= FORMAT_RELEASE_0_3
            && let Some(change) = &mut leaf.entry
        {
            let selectors = entry.selectors.iter();
            change.selectors = selectors
                .map(|selector| format!("{}:{}", selector.kind, selector.value))
                .collect();
            change.selector_count = u32::try_from(entry.selectors.len()).unwrap_or(u32::MAX);
        }
        leaf
    }
}

/// Returns true if an update changes which processes match the entry or which identity they receive.
pub(crate) fn is_moved(old: &RegistrationEntry, new: &RegistrationEntry) -> bool {
    new.parent_id != old.parent_id
        || new.spiffe_id != old.spiffe_id
        || new.selectors != old.selectors
}

fn removal(old: &RegistrationEntry) -> Event {
    Event::EntryRemoved {
        id: old.id.clone(),
        parent: old.parent_id.clone(),
        spiffe_id: old.spiffe_id.clone(),
        selectors: old.selectors.clone(),
    }
}

fn check_batch(count: usize) -> Decision<()> {
    match count {
        0 => Err(CommandRefusal::invalid("the command names no entry")),
        _ if count > ENTRY_BATCH_MAX => {
            Err(CommandRefusal::too_many_entries(count, ENTRY_BATCH_MAX))
        }
        _ => Ok(()),
    }
}

fn entry_leaf(context: &ApplyContext<'_>, action: &str, entry: &Entry) -> Leaf {
    Leaf {
        action: action.to_owned(),
        subject: entry.id.clone(),
        entry: Some(EntryChange {
            entry_id: entry.id.clone(),
            revision: entry.revision,
            entry_sha256: message_sha256(entry),
            spiffe_id: entry.spiffe_id.clone(),
            parent_id: entry.parent_id.clone(),
            ..EntryChange::default()
        }),
        request_sha256: context.request_sha256.to_vec(),
        ..Leaf::default()
    }
}

/// Read access. Lists are sorted by key.
impl State {
    /// The entry with this id.
    #[must_use]
    pub fn entry(&self, id: &EntryId) -> Option<&RegistrationEntry> {
        self.entries.get(id)
    }

    /// Like `entry`, but returns a shared reference that can be used after the state lock is released.
    #[must_use]
    pub fn entry_arc(&self, id: &EntryId) -> Option<Arc<RegistrationEntry>> {
        self.entries.get_arc(id)
    }

    /// All entries.
    pub fn entries(&self) -> impl ExactSizeIterator<Item = &RegistrationEntry> {
        self.entries.iter()
    }

    /// Iterates over the entries with IDs greater than `after`, for pagination.
    pub fn entries_after(
        &self,
        after: Option<&EntryId>,
    ) -> impl Iterator<Item = &RegistrationEntry> {
        self.entries.iter_after(after)
    }

    /// Returns the entries of a Kubernetes cluster's `ClusterStaticEntry` resources.
    #[must_use]
    pub fn static_entries_of_cluster(&self, name: &str) -> Vec<&RegistrationEntry> {
        self.entries.static_of_cluster(name)
    }

    /// Entries that expire, earliest expiry first.
    pub fn entries_by_expiry(&self) -> impl Iterator<Item = &RegistrationEntry> {
        self.entries.iter_by_expiry()
    }

    /// Entries marked `admin` that have not expired at `now`.
    pub fn entries_marked_admin(&self, now: Timestamp) -> impl Iterator<Item = &RegistrationEntry> {
        let marked = self.entries.admin_or_downstream();
        marked.filter(move |entry| entry.admin && entry.is_live(now))
    }

    /// Returns the number of entries.
    #[must_use]
    pub fn entry_count(&self) -> usize {
        self.entries.len()
    }

    /// Entries directly under this parent.
    pub fn entries_by_parent(&self, parent: &SpiffeId) -> impl Iterator<Item = &RegistrationEntry> {
        self.entries.with_parent(parent)
    }

    /// Returns the entries with this SPIFFE ID.
    pub fn entries_by_spiffe_id(
        &self,
        id: &SpiffeId,
    ) -> impl Iterator<Item = &RegistrationEntry> + use<'_> {
        self.entries.with_spiffe_id(id)
    }

    /// Iterates over the entries after the given entry, ordered by SPIFFE ID and then by entry ID.
    pub fn entries_after_spiffe_id(
        &self,
        after: Option<&(SpiffeId, EntryId)>,
    ) -> impl Iterator<Item = &RegistrationEntry> {
        self.entries.iter_by_spiffe_id(after)
    }

    /// Returns the entries that have this selector, possibly among others.
    pub fn entries_by_selector(
        &self,
        selector: &Selector,
    ) -> impl Iterator<Item = &RegistrationEntry> {
        self.entries.with_selector(selector)
    }
}
