//! Filters for listing and counting entries. Pagination is in `services::filter`.
//!
//! Filters on SPIFFE ID, parent ID or selector use the state's indexes, and each page starts after the last entry of
//! the previous page. Their cost therefore depends on the number of matches rather than the total number of entries.
//! Other filters scan in steps, so that commands can be applied in between.

use std::collections::BTreeSet;

use mintmark_access::ScopedState;
use mintmark_identity::entry::{EntryId, RegistrationEntry};
use mintmark_identity::selector::Selectors;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::convert::ids::parse_trust_domain;
use mintmark_proto::spire::entry::{count_entries_request, list_entries_request};
use mintmark_proto::spire::types;

use crate::request::error::ApiError;
use crate::services::filter::{SetMatch, parse_selector_match};

/// Number of entries scanned per step.
const ENTRIES_PER_SCAN_STEP: usize = 1_000;

#[derive(Debug, Clone, Default)]
pub(super) struct EntryFilter {
    spiffe_id: Option<SpiffeId>,
    parent_id: Option<SpiffeId>,
    selectors: Option<(SetMatch, Selectors)>,
    federates_with: Option<(SetMatch, BTreeSet<TrustDomain>)>,
    hint: Option<String>,
    downstream: Option<bool>,
}

/// SPIRE's count and list filters are distinct types with the same fields.
macro_rules! read_fields {
    ($wire:expr) => {
        EntryFilter {
            spiffe_id: id("by_spiffe_id", $wire.by_spiffe_id.as_ref())?,
            parent_id: id("by_parent_id", $wire.by_parent_id.as_ref())?,
            selectors: $wire
                .by_selectors
                .as_ref()
                .map(|wire| parse_selector_match("by_selectors", wire))
                .transpose()?,
            federates_with: $wire.by_federates_with.as_ref().map(domains).transpose()?,
            // SPIRE's CLI always sends both fields; an empty hint and `false` mean "do not filter".
            hint: $wire
                .by_hint
                .clone()
                .map(Into::into)
                .filter(|hint: &String| !hint.is_empty()),
            downstream: $wire
                .by_downstream
                .map(Into::into)
                .filter(|downstream| *downstream),
        }
    };
}

impl EntryFilter {
    pub(super) fn from_count_request(
        wire: Option<&count_entries_request::Filter>,
    ) -> Result<Self, ApiError> {
        let Some(wire) = wire else {
            return Ok(Self::default());
        };
        Ok(read_fields!(wire))
    }

    pub(super) fn from_list_request(
        wire: Option<&list_entries_request::Filter>,
    ) -> Result<Self, ApiError> {
        let Some(wire) = wire else {
            return Ok(Self::default());
        };
        Ok(read_fields!(wire))
    }

    /// Rewrites the agent IDs in the filter to the form in which entries currently store them.
    pub(super) fn with_current_agent_ids(mut self, view: &ScopedState<'_>) -> Self {
        let parent = self.parent_id.as_ref();
        self.parent_id = parent.map(|parent| view.id_as_stored_in_entries(parent));
        let selectors = self.selectors.take();
        self.selectors = selectors
            .map(|(mode, selectors)| (mode, view.selectors_as_stored_in_entries(selectors)));
        self
    }

    /// Returns the matching entries after `after` in ID order, and a cursor if the scan is incomplete.
    pub(super) fn next_matches<'a>(
        &self,
        view: &ScopedState<'a>,
        after: Option<&EntryId>,
    ) -> (Vec<&'a RegistrationEntry>, Option<EntryId>) {
        let (mut found, next) = match self.indexed(view) {
            Some(found) => (found, None),
            None => view.next_entries(after, ENTRIES_PER_SCAN_STEP),
        };
        found.retain(|entry| after.is_none_or(|after| entry.id > *after) && self.passes(entry));
        (found, next)
    }

    /// Returns a sorted superset of the matches if an index applies.
    fn indexed<'a>(&self, view: &ScopedState<'a>) -> Option<Vec<&'a RegistrationEntry>> {
        let needed = match &self.selectors {
            Some((SetMatch::Exact | SetMatch::Superset, asked)) => asked.first(),
            _ => None,
        };
        match (&self.spiffe_id, &self.parent_id, needed) {
            (Some(id), _, _) => Some(view.entries_by_spiffe_id(id).collect()),
            (_, Some(parent), _) => Some(view.entries_by_parent(parent).collect()),
            (_, _, Some(selector)) => Some(view.entries_by_selector(selector).collect()),
            _ => None,
        }
    }

    fn passes(&self, entry: &RegistrationEntry) -> bool {
        self.spiffe_id
            .as_ref()
            .is_none_or(|id| *id == entry.spiffe_id)
            && self
                .parent_id
                .as_ref()
                .is_none_or(|id| *id == entry.parent_id)
            && has(&self.selectors, &entry.selectors)
            && has(&self.federates_with, &entry.federates_with)
            && self.hint.as_ref().is_none_or(|hint| *hint == entry.hint)
            && self
                .downstream
                .is_none_or(|downstream| downstream == entry.downstream)
    }
}

fn has<T: Ord>(asked: &Option<(SetMatch, BTreeSet<T>)>, have: &BTreeSet<T>) -> bool {
    asked
        .as_ref()
        .is_none_or(|(mode, asked)| mode.matches(have, asked))
}

fn id(field: &'static str, wire: Option<&types::Spiffeid>) -> Result<Option<SpiffeId>, ApiError> {
    let id = wire.map(SpiffeId::try_from).transpose();
    id.map_err(|error| ApiError::Convert(error.with_parent_field(field)))
}

fn domains(
    wire: &types::FederatesWithMatch,
) -> Result<(SetMatch, BTreeSet<TrustDomain>), ApiError> {
    let names = wire.trust_domains.iter();
    let asked: BTreeSet<_> = names
        .map(|name| parse_trust_domain("by_federates_with", name))
        .collect::<Result<_, _>>()?;
    if asked.is_empty() {
        return Err(ApiError::invalid(
            "by_federates_with",
            "must contain at least one trust domain",
        ));
    }
    Ok((SetMatch::from_wire(wire.r#match)?, asked))
}
