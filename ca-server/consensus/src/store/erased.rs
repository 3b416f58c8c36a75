//! Leaves whose text is gone.
//!
//! Always: what stands in the place of such a leaf has its hash, so that the tree verifies; its time, kind and outcome,
//! so that it can be counted; and nothing of whom it was about.
//!
//! Not here: which leaves are erased, and when (`mintmark_audit::retention`).

use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_tlog::{Hash, leaf_hash};
use prost::Message as _;

/// First byte of each leaf that `apply` makes: the key of its version.
const VERSION_KEY: u8 = 0x08;
const HASH_LENGTH: usize = 32;
/// The action of a leaf that was lost. What it was is not known.
pub const LOST_LEAF_ACTION: &str = "audit.lost";

/// Whether only this is left of a leaf.
#[must_use]
pub fn is_erased(stored: &[u8]) -> bool {
    read_erased(stored).is_some()
}

/// Whether this stands for a leaf that was lost.
#[must_use]
pub fn is_lost_leaf_placeholder(stored: &[u8]) -> bool {
    read_erased(stored).is_some_and(|leaf| leaf.action == LOST_LEAF_ACTION)
}

/// What is left of a leaf, if it was erased or lost.
fn read_erased(stored: &[u8]) -> Option<Leaf> {
    if stored.first() == Some(&VERSION_KEY) {
        return None;
    }
    Leaf::decode(stored).ok().filter(has_hash)
}

/// What is left of a leaf. `None` if it is erased already, or is not a leaf.
#[must_use]
pub fn erase_leaf_content(stored: &[u8]) -> Option<Vec<u8>> {
    let leaf = Leaf::decode(stored).ok()?;
    if has_hash(&leaf) {
        return None;
    }
    Some(left_of(&leaf, leaf_hash(stored).to_vec()).encode_to_vec())
}

/// What stands for a leaf that no server has any more, with the time of the one before it.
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

/// All that may be left of a leaf.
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

/// Whether it is an erased leaf. One that says anything more is forged: no hash covers its text.
fn has_hash(leaf: &Leaf) -> bool {
    leaf.erased_sha256.len() == HASH_LENGTH && *leaf == left_of(leaf, leaf.erased_sha256.clone())
}

/// The hash that the tree has for what is stored.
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
        // Nobody can put words into the place of a leaf by calling it erased.
        let forged = Leaf {
            subject: "spiffe://example.org/somebody-else".into(),
            ..read
        };
        let forged = forged.encode_to_vec();
        assert!(!is_erased(&forged));
        assert_ne!(stored_hash(&forged), leaf_hash(&bytes));
    }
}
