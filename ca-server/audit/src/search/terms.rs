//! The hashed terms under which a leaf is indexed.
//!
//! A leaf is indexed under every term that a matching query could look up. Different values can hash to the same term,
//! so each candidate is still checked against the query. Archives keep their index, so existing terms must never change.

use mintmark_events::query::{LeafQuery, trim_serial};
use mintmark_governance::permitted_scopes::PermittedScopes;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_state::DECISION_DENIED;
use sha2::{Digest as _, Sha256};

/// Number of buckets for frequent terms: actions, and actors that are not identities.
const COMMON_TERM_BUCKETS: u16 = 64;
/// Number of buckets for rare terms: identities, entry IDs and serial numbers.
const NAME_BUCKETS: u16 = 1024;
/// Number of term buckets.
pub const TERM_BUCKETS: u16 = COMMON_TERM_BUCKETS + NAME_BUCKETS;

/// A hashed value from a leaf. The terms of one bucket are stored together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SearchTerm {
    pub bucket: u16,
    /// Distinguishes the terms within a bucket.
    pub tag: u32,
}

impl SearchTerm {
    /// Returns the term for an action, or for a denial.
    #[must_use]
    pub fn from_action(text: &str) -> Self {
        Self::hashed(b'w', text.as_bytes(), 0, COMMON_TERM_BUCKETS)
    }

    /// Returns the term for a SPIFFE ID, an entry ID or an actor.
    #[must_use]
    pub fn from_subject(text: &str) -> Self {
        if text.len() < NAME_LENGTH_MIN {
            return Self::from_action(text);
        }
        Self::hashed(b'n', text.as_bytes(), COMMON_TERM_BUCKETS, NAME_BUCKETS)
    }

    /// Returns the term for a serial number, ignoring leading zeros.
    #[must_use]
    pub fn from_serial(bytes: &[u8]) -> Self {
        Self::hashed(b's', bytes, COMMON_TERM_BUCKETS, NAME_BUCKETS)
    }

    /// Returns the term for all events under a path prefix.
    fn from_prefix(path: &str) -> Self {
        Self::hashed(b'p', path.as_bytes(), COMMON_TERM_BUCKETS, NAME_BUCKETS)
    }

    /// Returns the term that marks a segment as indexed by path prefix. Segments written by release 0.3 lack it.
    #[must_use]
    pub fn prefix_marker() -> Self {
        Self::from_prefix("")
    }

    /// Returns the term for events about agents and servers, which belong to no scope.
    #[must_use]
    pub fn nodes() -> Self {
        Self::from_prefix(NODE_PREFIX)
    }

    /// Returns the term for erased and lost leaves.
    #[must_use]
    pub fn placeholder() -> Self {
        Self::hashed(b'e', b"leaf", COMMON_TERM_BUCKETS, NAME_BUCKETS)
    }

    /// Returns the term that marks a segment as indexed by [`Self::placeholder`].
    #[must_use]
    pub fn placeholder_marker() -> Self {
        Self::hashed(b'e', b"", COMMON_TERM_BUCKETS, NAME_BUCKETS)
    }

    #[must_use]
    pub fn is_common(self) -> bool {
        self.bucket < COMMON_TERM_BUCKETS
    }

    fn hashed(kind: u8, text: &[u8], first: u16, buckets: u16) -> Self {
        let mut hash = Sha256::new();
        hash.update([kind]);
        hash.update(text);
        let [a, b, c, d, e, f, ..] = <[u8; 32]>::from(hash.finalize());
        let bucket = u16::from_be_bytes([a, b]).checked_rem(buckets);
        Self {
            bucket: first.saturating_add(bucket.unwrap_or_default()),
            tag: u32::from_be_bytes([c, d, e, f]),
        }
    }
}

/// Shorter names, such as the actors `local`, `nobody` and `server/3`, are treated as frequent terms. SPIFFE IDs and
/// generated entry IDs are normally longer.
const NAME_LENGTH_MIN: usize = 12;

/// Maximum number of path segments in an indexed prefix, which bounds the number of terms per leaf.
const PREFIX_DEPTH_MAX: usize = 8;
/// The paths of agents and servers. No scope lies under it, so longer prefixes are not indexed.
const NODE_PREFIX: &str = "/spire";

/// Returns the indexed prefixes of a path, shortest first.
fn prefixes(path: &str) -> impl Iterator<Item = &str> {
    let is_node = path.split('/').nth(1) == NODE_PREFIX.strip_prefix('/');
    let ends = path.match_indices('/').map(|(at, _)| at);
    let ends = ends.chain([path.len()]).filter(|end| *end > 0);
    let depth = if is_node { 1 } else { PREFIX_DEPTH_MAX };
    ends.take(depth).filter_map(|end| path.get(..end))
}

/// Returns the path of a SPIFFE ID, or `None` for any other text.
fn spiffe_path(id: &str) -> Option<&str> {
    let rest = id.strip_prefix("spiffe://")?;
    rest.get(rest.find('/')?..)
}

/// Returns terms of which every event in the scopes has at least one, or `None` if the scopes include everything.
#[must_use]
pub fn scope_terms(scopes: &PermittedScopes) -> Option<Vec<SearchTerm>> {
    let paths = scopes.scopes().iter();
    let longest = paths.filter_map(|scope| prefixes(scope.as_str()).last());
    (!scopes.is_everywhere()).then(|| longest.map(SearchTerm::from_prefix).collect())
}

/// Returns the term shared by all actions with the same prefix before the first dot.
fn action_family_term(action: &str) -> SearchTerm {
    let name = action.split('.').next().unwrap_or_default();
    SearchTerm::from_action(&format!("{name}.*"))
}

/// Returns the distinct terms of a leaf.
#[must_use]
pub fn leaf_search_terms(leaf: &Leaf) -> Vec<SearchTerm> {
    let mut names = vec![leaf.subject.as_str(), leaf.actor.as_str()];
    let mut terms = vec![
        SearchTerm::from_action(&leaf.action),
        action_family_term(&leaf.action),
    ];
    if let Some(issuance) = &leaf.issuance {
        names.extend([issuance.agent.as_str(), issuance.entry_id.as_str()]);
        names.push(&issuance.on_behalf_of);
        if !issuance.serial.is_empty() {
            terms.push(SearchTerm::from_serial(trim_serial(&issuance.serial)));
        }
    }
    if let Some(entry) = &leaf.entry {
        names.extend([entry.spiffe_id.as_str(), entry.entry_id.as_str()]);
    }
    if !leaf.erased_sha256.is_empty() {
        terms.push(SearchTerm::placeholder());
    }
    if leaf.decision == DECISION_DENIED {
        terms.push(SearchTerm::from_action(DECISION_DENIED));
    }
    let names = names.into_iter().filter(|name| !name.is_empty());
    terms.extend(names.map(SearchTerm::from_subject));
    // These are the fields from which `ScopedState::can_see_leaf` determines an event's scope.
    let paths = [
        spiffe_path(&leaf.subject),
        leaf.entry
            .as_ref()
            .and_then(|entry| spiffe_path(&entry.spiffe_id)),
        leaf.grant.as_ref().map(|grant| grant.scope.as_str()),
    ];
    let paths = paths.into_iter().flatten();
    terms.extend(paths.flat_map(prefixes).map(SearchTerm::from_prefix));
    terms.sort_unstable();
    terms.dedup();
    terms
}

/// Returns groups of terms, most selective first. A matching leaf has at least one term of each group.
#[must_use]
pub fn query_terms(query: &LeafQuery) -> Vec<Vec<SearchTerm>> {
    let request = query.request();
    let mut terms = Vec::new();
    if !request.serial.is_empty() {
        terms.push(vec![SearchTerm::from_serial(&request.serial)]);
    }
    let names = [
        &request.spiffe_id,
        &request.entry_id,
        &request.agent,
        &request.actor,
    ];
    let names = names.into_iter().filter(|name| !name.is_empty());
    terms.extend(names.map(|name| vec![SearchTerm::from_subject(name)]));
    if request.denied {
        terms.push(vec![SearchTerm::from_action(DECISION_DENIED)]);
    }
    if !request.actions.is_empty() {
        let term = |pattern: &String| {
            if pattern.ends_with('*') {
                action_family_term(pattern)
            } else {
                SearchTerm::from_action(pattern)
            }
        };
        terms.push(request.actions.iter().map(term).collect());
    }
    terms
}
