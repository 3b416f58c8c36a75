//! Placeholders for audit leaves whose content was erased (see `mintmark_audit::retention`) or lost.
//!
//! A placeholder keeps the leaf's hash, so that the tree still verifies. It also keeps the time, action and decision,
//! so that the event can still be counted. It does not identify a subject.

use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_tlog::{Hash, leaf_hash};
use prost::Message as _;

/// First byte of every leaf that `apply` produces: the tag of its version field.
const VERSION_KEY: u8 = 0x08;
const HASH_LENGTH: usize = 32;
/// The action recorded for a lost leaf, whose real action is unknown.
pub const LOST_LEAF_ACTION: &str = "audit.lost";

/// Returns true if `stored` is the placeholder of an erased or lost leaf.
#[must_use]
pub fn is_erased(stored: &[u8]) -> bool {
    read_erased(stored).is_some()
}

/// Returns true if `stored` is the placeholder of a lost leaf.
#[must_use]
pub fn is_lost_leaf_placeholder(stored: &[u8]) -> bool {
    read_erased(stored).is_some_and(|leaf| leaf.action == LOST_LEAF_ACTION)
}

/// Decodes `stored` if it is a placeholder.
fn read_erased(stored: &[u8]) -> Option<Leaf> {
    if stored.first() == Some(&VERSION_KEY) {
        return None;
    }
    Leaf::decode(stored).ok().filter(has_hash)
}

/// Returns the placeholder for a leaf, or `None` if it is already erased or is not a leaf.
#[must_use]
pub fn erase_leaf_content(stored: &[u8]) -> Option<Vec<u8>> {
    let leaf = Leaf::decode(stored).ok()?;
    if has_hash(&leaf) {
        return None;
    }
    Some(left_of(&leaf, leaf_hash(stored).to_vec()).encode_to_vec())
}

/// Builds the placeholder for a leaf lost on all servers. `time_ms` is the time of the previous leaf.
#[must_use]
pub fn lost_leaf_placeholder(index: u64, time_ms: i64, hash: Hash) -> Vec<u8> {
    let lost = Leaf {
        index,
        time_ms,
        action: LOST_LEAF_ACTION.to_owned(),
        ..Leaf::default()
    };
    left_of(&lost, hash.to_vec()).encode_to_vec()
}

/// Keeps only the fields that a placeholder may contain.
fn left_of(leaf: &Leaf, erased_sha256: Vec<u8>) -> Leaf {
    Leaf {
        index: leaf.index,
        log_index: leaf.log_index,
        time_ms: leaf.time_ms,
        action: leaf.action.clone(),
        decision: leaf.decision.clone(),
        erased_sha256,
        ..Leaf::default()
    }
}

/// Returns true if the placeholder is valid. A placeholder with additional fields is treated as forged, because they
/// are not covered by any hash.
fn has_hash(leaf: &Leaf) -> bool {
    leaf.erased_sha256.len() == HASH_LENGTH && *leaf == left_of(leaf, leaf.erased_sha256.clone())
}

/// Returns the tree's hash for a stored leaf or placeholder.
#[must_use]
pub fn stored_hash(stored: &[u8]) -> Hash {
    let hash = read_erased(stored).and_then(|leaf| leaf.erased_sha256.try_into().ok());
    hash.unwrap_or_else(|| leaf_hash(stored))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn an_erased_leaf_keeps_its_place_in_the_tree_and_names_nobody() {
        let leaf = Leaf {
            version: 1,
            index: 7,
            time_ms: 9_000,
            actor: "spiffe://example.org/operator".into(),
            action: "x509.issue".into(),
            subject: "spiffe://example.org/web".into(),
            decision: "accepted".into(),
            ..Leaf::default()
        };
        let bytes = leaf.encode_to_vec();
        let left = erase_leaf_content(&bytes).unwrap();
        assert_eq!(stored_hash(&left), leaf_hash(&bytes));
        assert_eq!(stored_hash(&bytes), leaf_hash(&bytes));
        assert!(!String::from_utf8_lossy(&left).contains("spiffe"));
        let read = Leaf::decode(&*left).unwrap();
        assert_eq!((read.index, read.time_ms), (7, 9_000));
        assert_eq!(
            erase_leaf_content(&left),
            None,
            "there is nothing more to erase"
        );
        // Marking a leaf as erased must not allow forging its content.
        let forged = Leaf {
            subject: "spiffe://example.org/somebody-else".into(),
            ..read
        };
        let forged = forged.encode_to_vec();
        assert!(!is_erased(&forged));
        assert_ne!(stored_hash(&forged), leaf_hash(&bytes));
    }
}
