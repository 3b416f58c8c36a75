//! Decodes audit events.

use std::sync::Once;

use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_events::document::decode_leaf_at;
use mintmark_proto::code;
use mintmark_proto::mintmark::audit::v1 as wire;
use mintmark_records::erased::is_erased;
use mintmark_tlog::leaf_hash;
use prost::Message as _;

use crate::newer_leaf::{KNOWN_VERSION, decode_newer_leaf};

/// Replaces the action of an event that this release cannot decode.
const UNDECODED_ACTION: &str = "unknown";

/// Decodes the leaf at `index`, and rejects it if its recorded index does not match. A leaf from a newer release is
/// decoded in part, and the first one prints a warning.
pub fn read_leaf_at(index: u64, bytes: &[u8]) -> Result<wire::Leaf, Failure> {
    let decoded = decode_leaf_at(index, bytes);
    if !decoded
        .as_ref()
        .is_ok_and(|leaf| leaf.version <= KNOWN_VERSION)
        && let Some(leaf) = decode_newer_leaf(bytes).filter(|leaf| leaf.index == index)
    {
        warn_of_newer_leaf(index);
        return Ok(leaf);
    }
    decoded.map_err(|error| {
        let what = format!("cannot read event {index}");
        Failure::new(code::EVENT_UNREADABLE, what).with_cause(&error)
    })
}

/// Like [`read_leaf_at`], for bytes whose hash is in the tree. Such bytes are authentic, so if they do not decode, a
/// newer release wrote them.
pub fn read_hashed_leaf(index: u64, bytes: &[u8]) -> Result<wire::Leaf, Failure> {
    read_leaf_at(index, bytes).or_else(|failure| {
        let is_misplaced = |leaf: wire::Leaf| leaf.version == KNOWN_VERSION && leaf.index != index;
        // The hash of a placeholder does not cover its bytes.
        if bytes.is_empty() || is_erased(bytes) || wire::Leaf::decode(bytes).is_ok_and(is_misplaced)
        {
            return Err(failure);
        }
        warn_of_newer_leaf(index);
        Ok(wire::Leaf {
            index,
            action: UNDECODED_ACTION.to_owned(),
            newer_encoding: bytes.to_vec(),
            ..wire::Leaf::default()
        })
    })
}

/// Decodes the leaves of a server's response. Their recorded hashes distinguish newer leaves from corrupt ones.
pub fn read_streamed_leaves(
    message: &wire::TailResponse,
) -> impl Iterator<Item = Result<wire::Leaf, Failure>> {
    message.leaves.iter().enumerate().map(|(position, bytes)| {
        let index = message.first_index.saturating_add(position as u64);
        read_leaf_at(index, bytes).or_else(|failure| match message.leaf_hashes.get(position) {
            Some(hash) if *hash == leaf_hash(bytes) => read_hashed_leaf(index, bytes),
            _ => Err(failure),
        })
    })
}

/// Returns true if only the index and the bytes of a newer leaf are known.
pub(crate) fn is_undecoded(leaf: &wire::Leaf) -> bool {
    leaf.version == 0 && !leaf.newer_encoding.is_empty()
}

/// The error for a question that only an undecoded leaf can answer.
pub(crate) fn undecoded_error(what: String) -> Failure {
    Failure::new(code::EVENTS_TOO_NEW, what)
        .with_reason("a newer release wrote events that this release cannot decode")
}

fn warn_of_newer_leaf(index: u64) {
    static WARNING: Once = Once::new();
    WARNING.call_once(|| {
        print_note(&format!(
            "warning: some events, such as event {index}, have fields from a newer release. Verification covers \
             these fields, but output and rules omit them: upgrade Mintmark to read them"
        ));
    });
}

/// Returns the bytes from which [`read_leaf_at`] decoded a leaf.
pub fn logged_bytes(leaf: &wire::Leaf) -> Vec<u8> {
    if leaf.newer_encoding.is_empty() {
        leaf.encode_to_vec()
    } else {
        leaf.newer_encoding.clone()
    }
}

/// Decodes a search result without checking its recorded index.
pub(crate) fn decode_search_result(bytes: &[u8]) -> Result<wire::Leaf, Failure> {
    let mut claimed = wire::Leaf::default();
    // The server decoded the leaf to match it, so a failure means that it is newer. The index precedes new fields.
    let _ = claimed.merge(bytes);
    read_hashed_leaf(claimed.index, bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Field 2047, with the value 1.
    const UNKNOWN_FIELD: &[u8] = &[0xf8, 0x7f, 1];

    fn ban() -> Vec<u8> {
        let leaf = wire::Leaf {
            version: 1,
            index: 7,
            action: "agent.ban".into(),
            ..Default::default()
        };
        leaf.encode_to_vec()
    }

    #[test]
    fn a_newer_leaf_is_read_in_part_and_keeps_its_bytes() {
        let inside_issuance = [&[0x52, 3][..], UNKNOWN_FIELD].concat();
        for added in [UNKNOWN_FIELD, inside_issuance.as_slice()] {
            let bytes = [ban().as_slice(), added].concat();
            let leaf = decode_search_result(&bytes).unwrap();
            assert_eq!(leaf.action, "agent.ban");
            assert_eq!(logged_bytes(&leaf), bytes);
            read_leaf_at(8, &bytes).unwrap_err();
            decode_leaf_at(7, &bytes).unwrap_err();
            read_leaf_at(7, &leaf.encode_to_vec()).unwrap_err();
        }
    }

    #[test]
    fn a_malformed_leaf_does_not_pass_as_newer() {
        let erased = mintmark_records::erased::erase_leaf_content(&ban()).unwrap();
        let (repeated_version, truncated) = (&[0x08_u8, 1][..], &[0xf8_u8][..]);
        for (leaf, added) in [
            (erased, UNKNOWN_FIELD),
            (ban(), repeated_version),
            (ban(), truncated),
        ] {
            read_leaf_at(7, &[leaf.as_slice(), added].concat()).unwrap_err();
        }
    }

    #[test]
    fn undecodable_bytes_are_newer_only_if_they_match_their_hash() {
        let bytes = vec![0xff; 3];
        let message = wire::TailResponse {
            first_index: 7,
            leaves: vec![bytes.clone(); 2],
            leaf_hashes: vec![leaf_hash(&bytes).to_vec(), vec![0; 32]],
            tree_size: 9,
        };
        let mut leaves = read_streamed_leaves(&message);
        let leaf = leaves.next().unwrap().unwrap();
        assert!(is_undecoded(&leaf));
        assert_eq!((leaf.index, logged_bytes(&leaf)), (7, bytes));
        leaves.next().unwrap().unwrap_err();
        let erased = mintmark_records::erased::erase_leaf_content(&ban()).unwrap();
        read_hashed_leaf(7, &[erased.as_slice(), UNKNOWN_FIELD].concat()).unwrap_err();
        read_hashed_leaf(8, &ban()).unwrap_err();
    }

    #[test]
    fn a_leaf_at_another_place_is_refused() {
        let leaf = wire::Leaf {
            version: 1,
            index: 7,
            ..Default::default()
        };
        let bytes = leaf.encode_to_vec();
        assert_eq!(read_leaf_at(7, &bytes).unwrap(), leaf);
        let refused = read_leaf_at(8, &bytes).unwrap_err().to_string();
        assert!(refused.contains("index 7"), "{refused}");
    }
}
