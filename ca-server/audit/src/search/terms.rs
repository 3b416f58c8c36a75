//! Words by which a leaf is found.
//!
//! Always: whatever a query asks for is a term of each leaf that answers it. Two texts may share a term, so a leaf that
//! was found by its terms is still compared with the query.
//!
//! Not here: where terms are kept (`segment`, `index_file`).

use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_state::DECISION_DENIED;
use sha2::{Digest as _, Sha256};

/// Buckets of what is said in nearly every leaf: actions, and actors that are not identities.
const COMMON_TERM_BUCKETS: u16 = 64;
/// Buckets of what is said in few: identities, entries, serial numbers.
const NAME_BUCKETS: u16 = 1024;
/// Number of term buckets.
pub const TERM_BUCKETS: u16 = COMMON_TERM_BUCKETS + NAME_BUCKETS;

/// A text of a leaf, hashed. Terms of one bucket are stored together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SearchTerm {
    /// Where it is stored.
    pub bucket: u16,
    /// Which one of the bucket it is.
    pub tag: u32,
}

impl SearchTerm {
    /// An action, or that something was denied.
    #[must_use]
    pub fn from_action(text: &str) -> Self {
        Self::hashed(b'w', text.as_bytes(), 0, COMMON_TERM_BUCKETS)
    }

    /// Who or what a leaf is about: a SPIFFE ID, the ID of an entry, an actor.
    #[must_use]
    pub fn from_subject(text: &str) -> Self {
        if text.len() < NAME_LENGTH_MIN {
            return Self::from_action(text);
        }
        Self::hashed(b'n', text.as_bytes(), COMMON_TERM_BUCKETS, NAME_BUCKETS)
    }

    /// A serial number without leading zeros.
    #[must_use]
    pub fn from_serial(bytes: &[u8]) -> Self {
        Self::hashed(b's', bytes, COMMON_TERM_BUCKETS, NAME_BUCKETS)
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

/// `local`, `nobody` and `server/3` act all the time. No SPIFFE ID and no entry's ID is shorter.
const NAME_LENGTH_MIN: usize = 12;

/// A serial number as it is compared: without leading zeros.
#[must_use]
pub fn trim_serial(bytes: &[u8]) -> &[u8] {
    let zeros = bytes.iter().take_while(|byte| **byte == 0).count();
    bytes.get(zeros..).unwrap_or_default()
}

/// What all actions have in common that begin alike up to the first point.
#[must_use]
pub fn action_family_term(action: &str) -> SearchTerm {
    let name = action.split('.').next().unwrap_or_default();
    SearchTerm::from_action(&format!("{name}.*"))
}

/// All terms of a leaf, each once.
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
    if leaf.decision == DECISION_DENIED {
        terms.push(SearchTerm::from_action(DECISION_DENIED));
    }
    let names = names.into_iter().filter(|name| !name.is_empty());
    terms.extend(names.map(SearchTerm::from_subject));
    terms.sort_unstable();
    terms.dedup();
    terms
}
