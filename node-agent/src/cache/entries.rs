//! The registration entries that this agent may serve, indexed for matching by selectors.
//!
//! Each entry appears in the selector index exactly once. Matches are ordered oldest first, then by ID, and are
//! deduplicated by non-empty hint.

use std::{collections::BTreeSet, ops::Bound, sync::Arc};

use mintmark_identity::{
    clock::Timestamp,
    entry::{DEVELOPMENT_USER_ENTRY_ID, EntryId, RegistrationEntry},
    selector::{Selector, Selectors},
    spiffe_id::SpiffeId,
};
use rpds::RedBlackTreeMapSync;

use super::index::EntryIndex;
use crate::workload::lookups::{Lookup, Lookups};

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CachedEntry {
    pub entry: Arc<RegistrationEntry>,
    /// When the agent received this revision of the entry.
    pub received_at: Timestamp,
    /// A locally assigned version number for the entry. Responses to requests made for an earlier version are dropped.
    pub arrival_number: u64,
    /// Whether other nodes serve this entry too. Its SVID is then issued on first use only.
    pub is_shared: bool,
    /// The time until which the SVID is kept renewed, based on its last use by a local workload.
    pub in_use_until: Option<Timestamp>,
}

impl CachedEntry {
    /// Returns true unless the entry has expired or is reserved for an SVID store.
    #[must_use]
    pub fn is_served(&self, now: Timestamp) -> bool {
        !self.entry.store_svid && self.entry.is_live(now)
    }

    fn rank(&self) -> (bool, Timestamp, &EntryId) {
        let is_for_everything = self.entry.id.as_str() == DEVELOPMENT_USER_ENTRY_ID;
        (is_for_everything, self.entry.created_at, &self.entry.id)
    }
}

/// An entry that almost matches a caller.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NearMatch {
    pub entry: CachedEntry,
    /// The entry's selectors that the caller lacks.
    pub missing: Vec<Selector>,
}

/// All entries of this agent. A clone shares all data with the original.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct CachedEntries {
    by_id: RedBlackTreeMapSync<EntryId, CachedEntry>,
    /// Indexes each entry by one of its selectors, since a caller without that selector cannot match. The least common
    /// selector is chosen, because thousands of entries may share a namespace or a group.
    by_selector: EntryIndex<Selector>,
    by_expiry: EntryIndex<Timestamp>,
    by_lookup: EntryIndex<Lookup>,
}

impl CachedEntries {
    #[must_use]
    pub fn len(&self) -> usize {
        self.by_id.size()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    #[must_use]
    pub fn get(&self, id: &EntryId) -> Option<&CachedEntry> {
        self.by_id.get(id)
    }

    /// Iterates over all entries in ID order.
    pub fn iter(&self) -> impl Iterator<Item = &CachedEntry> {
        self.by_id.values()
    }

    /// Inserts or replaces an entry, and returns whether anything changed. An identical entry keeps its arrival time
    /// and number.
    pub fn put(
        &mut self,
        entry: RegistrationEntry,
        arrived_at: Timestamp,
        arrival_number: u64,
    ) -> bool {
        let previous = self.by_id.get(&entry.id);
        if previous.is_some_and(|held| *held.entry == entry) {
            return false;
        }
        let is_shared = previous.is_some_and(|held| held.is_shared);
        let in_use_until = previous.and_then(|held| held.in_use_until);
        self.remove(&entry.id);
        let selectors = entry.selectors.iter();
        if let Some(rarest) = selectors.min_by_key(|one| self.by_selector.count(one)) {
            self.by_selector.insert(rarest, &entry.id);
        }
        for lookup in entry.selectors.iter().filter_map(Lookup::for_selector) {
            self.by_lookup.insert(&lookup, &entry.id);
        }
        if let Some(expires_at) = &entry.expires_at {
            self.by_expiry.insert(expires_at, &entry.id);
        }
        let held = CachedEntry {
            entry: Arc::new(entry),
            received_at: arrived_at,
            arrival_number,
            is_shared,
            in_use_until,
        };
        self.by_id.insert_mut(held.entry.id.clone(), held);
        true
    }

    /// Returns whether the flag changed.
    pub(super) fn set_shared(&mut self, id: &EntryId, is_shared: bool) -> bool {
        let held = self.by_id.get_mut(id);
        held.is_some_and(|held| std::mem::replace(&mut held.is_shared, is_shared) != is_shared)
    }

    /// Returns whether the time changed.
    pub(super) fn set_in_use_until(&mut self, id: &EntryId, until: Timestamp) -> bool {
        let held = self.by_id.get_mut(id);
        held.is_some_and(|held| held.in_use_until.replace(until) != Some(until))
    }

    /// Removes an entry. Returns whether it was there.
    pub fn remove(&mut self, id: &EntryId) -> bool {
        let Some(held) = self.by_id.get(id) else {
            return false;
        };
        for selector in &held.entry.selectors {
            self.by_selector.remove(selector, id);
            if let Some(lookup) = Lookup::for_selector(selector) {
                self.by_lookup.remove(&lookup, id);
            }
        }
        if let Some(expires_at) = &held.entry.expires_at {
            self.by_expiry.remove(expires_at, id);
        }
        self.by_id.remove_mut(id)
    }

    /// Returns the lookups that no entry's selectors need.
    #[must_use]
    pub fn unneeded_lookups(&self) -> Lookups {
        Lookup::ALL
            .into_iter()
            .filter(|lookup| self.by_lookup.count(lookup) == 0)
            .collect()
    }

    /// Returns true if an entry needs one of these lookups.
    #[must_use]
    pub fn need_any(&self, lookups: &Lookups) -> bool {
        lookups
            .iter()
            .any(|lookup| self.by_lookup.count(lookup) > 0)
    }

    /// Returns the candidate entries that must be compared with these selectors.
    pub(super) fn candidates(&self, selectors: &Selectors) -> Vec<&CachedEntry> {
        let ids = selectors.iter().flat_map(|one| self.by_selector.get(one));
        ids.filter_map(|id| self.by_id.get(id)).collect()
    }

    /// Returns the entries that match a caller. The first is its default identity (WLA-N1). Among entries with the same
    /// hint, only the oldest is returned (WLA-19).
    #[must_use]
    pub fn matching(&self, caller_selectors: &Selectors, now: Timestamp) -> Vec<CachedEntry> {
        let mut found: Vec<&CachedEntry> = self
            .candidates(caller_selectors)
            .into_iter()
            .filter(|held| held.is_served(now) && held.entry.matches(caller_selectors))
            .collect();
        found.sort_by(|a, b| a.rank().cmp(&b.rank()));
        let mut hints: BTreeSet<&str> = BTreeSet::new();
        found
            .into_iter()
            .filter(|held| held.entry.hint.is_empty() || hints.insert(&held.entry.hint))
            .cloned()
            .collect()
    }

    /// Returns true if any matching entry requires post-quantum, even one that is hidden by its hint.
    #[must_use]
    pub fn require_post_quantum(&self, caller_selectors: &Selectors, now: Timestamp) -> bool {
        self.candidates(caller_selectors).iter().any(|held| {
            held.entry.require_post_quantum
                && held.is_served(now)
                && held.entry.matches(caller_selectors)
        })
    }

    /// Returns the entries that a caller could match if it had selectors that start with `prefix`, in addition to its
    /// own. The prefix is a kind, optionally followed by a colon and the start of a value.
    pub fn candidates_with_prefix<'a>(
        &'a self,
        selectors: &Selectors,
        prefix: &'a str,
    ) -> impl Iterator<Item = &'a CachedEntry> + use<'a> {
        // A value cannot be empty, so NUL is the lowest.
        let first = Selector::parse(prefix).or_else(|_| Selector::new(prefix, "\0"));
        let indexed = first
            .into_iter()
            .flat_map(move |first| self.by_selector.range(first..))
            .take_while(move |(key, _)| key.as_str().starts_with(prefix))
            .filter_map(move |(_, id)| self.by_id.get(id));
        self.candidates(selectors).into_iter().chain(indexed)
    }

    /// Returns the entries that [`Self::matching`] omits because an older one has the same hint.
    #[must_use]
    pub fn hidden_by_hint(&self, caller_selectors: &Selectors, now: Timestamp) -> Vec<CachedEntry> {
        let served = self.matching(caller_selectors, now);
        self.candidates(caller_selectors)
            .into_iter()
            .filter(|held| held.is_served(now) && held.entry.matches(caller_selectors))
            .filter(|held| served.iter().all(|one| one.entry.id != held.entry.id))
            .cloned()
            .collect()
    }

    /// Returns up to `limit` entries that almost match, closest first. They share at least one selector with the
    /// caller, or differ only in selector values.
    #[must_use]
    pub fn near_matches(
        &self,
        caller_selectors: &Selectors,
        now: Timestamp,
        limit: usize,
    ) -> Vec<NearMatch> {
        let kinds: BTreeSet<&str> = caller_selectors.iter().map(kind_and_key).collect();
        let mut near: Vec<NearMatch> = self
            .by_id
            .values()
            .filter(|held| held.is_served(now) && !held.entry.matches(caller_selectors))
            .filter(|held| {
                held.entry.selectors.iter().any(|selector| {
                    caller_selectors.contains(selector)
                        || kinds.contains(kind_and_key(selector))
                        // Nearly every process has a unit, even if that attestor is disabled.
                        || selector.kind() == "systemd"
                })
            })
            .map(|held| NearMatch {
                entry: held.clone(),
                missing: held.entry.missing_selectors(caller_selectors),
            })
            // Every pod on the node may have an entry for its own UID. Entries for other pods can never match.
            .filter(|near| {
                !near
                    .missing
                    .iter()
                    .any(|one| one.kind() == "k8s" && kind_and_key(one) == "pod-uid")
            })
            .collect();
        near.sort_by(|a, b| {
            (a.missing.len(), a.entry.rank()).cmp(&(b.missing.len(), b.entry.rank()))
        });
        near.truncate(limit);
        near
    }

    #[must_use]
    pub fn with_spiffe_id(&self, id: &SpiffeId) -> Vec<CachedEntry> {
        self.by_id
            .values()
            .filter(|held| held.entry.spiffe_id == *id)
            .cloned()
            .collect()
    }

    /// Returns the next entry expiry after `now`.
    #[must_use]
    pub fn next_expiry(&self, now: Timestamp) -> Option<Timestamp> {
        let later = (Bound::Excluded(now), Bound::Unbounded);
        self.by_expiry.range(later).next().map(|(end, _)| *end)
    }

    /// The entries that expired after `last_checked_at` and by `now`.
    pub fn expired_between(
        &self,
        last_checked_at: Timestamp,
        now: Timestamp,
    ) -> impl Iterator<Item = &EntryId> {
        let later = (Bound::Excluded(last_checked_at), Bound::Unbounded);
        let ends = self.by_expiry.range(later);
        ends.take_while(move |(end, _)| **end <= now)
            .map(|(_, id)| id)
    }
}

/// Returns a selector's key, such as `uid` for `unix:uid:1000`.
fn kind_and_key(selector: &Selector) -> &str {
    selector
        .value()
        .split_once(':')
        .map_or(selector.value(), |(key, _)| key)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]
    use super::*;
    use crate::testing::entry;

    fn at(seconds: i64) -> Timestamp {
        Timestamp::from_unix_secs(seconds)
    }

    fn selectors(list: &[&str]) -> Selectors {
        list.iter()
            .map(|text| Selector::parse(text).unwrap())
            .collect()
    }

    fn held(list: Vec<RegistrationEntry>) -> CachedEntries {
        let mut entries = CachedEntries::default();
        for (arrival_number, entry) in (1..).zip(list) {
            entries.put(entry, at(100), arrival_number);
        }
        entries
    }

    fn ids(found: &[CachedEntry]) -> Vec<&str> {
        found.iter().map(|held| held.entry.id.as_str()).collect()
    }

    #[test]
    fn an_entry_matches_only_with_all_its_selectors() {
        let entries = held(vec![entry("a", "/a", &["unix:uid:1", "unix:gid:2"])]);
        assert_eq!(
            ids(&entries.matching(&selectors(&["unix:uid:1"]), at(200))),
            Vec::<&str>::new()
        );
        let caller_selectors = selectors(&["unix:uid:1", "unix:gid:2", "unix:user:x"]);
        assert_eq!(ids(&entries.matching(&caller_selectors, at(200))), ["a"]);
    }

    #[test]
    fn wla_n1_matches_come_oldest_first_and_ties_by_id() {
        let mut old = entry("z", "/z", &["unix:uid:1"]);
        old.created_at = at(1);
        let mut young = entry("b", "/b", &["unix:uid:1"]);
        young.created_at = at(9);
        let mut tie = entry("a", "/a", &["unix:uid:1"]);
        tie.created_at = at(9);
        // A development cluster's catch-all entry is never the default.
        let everything = entry(DEVELOPMENT_USER_ENTRY_ID, "/user", &["unix:uid:1"]);
        let entries = held(vec![young, everything, old, tie]);
        assert_eq!(
            ids(&entries.matching(&selectors(&["unix:uid:1"]), at(200))),
            ["z", "a", "b", DEVELOPMENT_USER_ENTRY_ID]
        );
    }

    #[test]
    fn wla_19_of_entries_with_one_hint_the_oldest_is_shown_and_empty_hints_stay() {
        let mut list = Vec::new();
        for (id, created, hint) in [
            ("a", 5, "internal"),
            ("b", 4, "internal"),
            ("c", 6, ""),
            ("d", 7, ""),
        ] {
            let mut one = entry(id, &format!("/{id}"), &["unix:uid:1"]);
            one.created_at = at(created);
            one.hint = hint.to_owned();
            list.push(one);
        }
        let entries = held(list);
        assert_eq!(
            ids(&entries.matching(&selectors(&["unix:uid:1"]), at(200))),
            ["b", "c", "d"]
        );
        let hidden = entries.hidden_by_hint(&selectors(&["unix:uid:1"]), at(200));
        assert_eq!(ids(&hidden), ["a"]);
    }

    #[test]
    fn entries_for_svid_stores_and_ended_entries_are_not_shown() {
        let mut store = entry("a", "/a", &["unix:uid:1"]);
        store.store_svid = true;
        let mut ended = entry("b", "/b", &["unix:uid:1"]);
        ended.expires_at = Some(at(200));
        let entries = held(vec![store, ended]);
        assert_eq!(
            ids(&entries.matching(&selectors(&["unix:uid:1"]), at(199))),
            ["b"]
        );
        assert_eq!(
            ids(&entries.matching(&selectors(&["unix:uid:1"]), at(200))),
            Vec::<&str>::new()
        );
        assert_eq!(entries.next_expiry(at(199)), Some(at(200)));
        assert_eq!(entries.next_expiry(at(200)), None);
        assert_eq!(entries.expired_between(at(199), at(200)).count(), 1);
        assert_eq!(entries.expired_between(at(200), at(300)).count(), 0);
    }

    #[test]
    fn an_equal_entry_keeps_its_arrival_and_a_changed_one_gets_a_new() {
        let mut entries = held(vec![entry("a", "/a", &["unix:uid:1"])]);
        assert!(!entries.put(entry("a", "/a", &["unix:uid:1"]), at(500), 7));
        let id = EntryId::parse("a").unwrap();
        assert_eq!(entries.get(&id).unwrap().arrival_number, 1);
        assert!(entries.put(entry("a", "/a", &["unix:uid:2"]), at(500), 7));
        assert_eq!(entries.get(&id).unwrap().arrival_number, 7);
        assert!(
            entries
                .matching(&selectors(&["unix:uid:1"]), at(600))
                .is_empty()
        );
        assert!(entries.remove(&id));
        assert!(!entries.remove(&id));
        assert_eq!(entries, CachedEntries::default());
    }

    #[test]
    fn the_entry_of_another_pod_is_no_near_match() {
        let entries = held(vec![
            entry("other", "/other", &["k8s:pod-uid:2"]),
            entry(
                "own",
                "/own",
                &["k8s:pod-uid:1", "k8s:container-name:proxy"],
            ),
        ]);
        let near = entries.near_matches(&selectors(&["k8s:pod-uid:1"]), at(200), 10);
        let ids: Vec<&str> = near
            .iter()
            .map(|near| near.entry.entry.id.as_str())
            .collect();
        assert_eq!(ids, ["own"]);
    }

    #[test]
    fn near_matches_name_what_is_missing_nearest_first() {
        let entries = held(vec![
            entry(
                "far",
                "/far",
                &["unix:uid:1", "unix:path:/x", "unix:sha256:00"],
            ),
            entry("near", "/near", &["unix:uid:1", "unix:path:/x"]),
            entry("other", "/other", &["k8s:ns:default"]),
            entry("value", "/value", &["unix:uid:2"]),
            entry("match", "/match", &["unix:uid:1"]),
        ]);
        let near = entries.near_matches(&selectors(&["unix:uid:1", "unix:gid:1"]), at(200), 10);
        let shown: Vec<(&str, usize)> = near
            .iter()
            .map(|near| (near.entry.entry.id.as_str(), near.missing.len()))
            .collect();
        assert_eq!(shown, [("near", 1), ("value", 1), ("far", 2)]);
        assert_eq!(near[0].missing, [Selector::parse("unix:path:/x").unwrap()]);
        assert_eq!(
            entries
                .near_matches(&selectors(&["unix:uid:1"]), at(200), 1)
                .len(),
            1
        );
    }
}
