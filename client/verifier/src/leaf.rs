//! Decodes audit events.

use std::sync::Once;

use mintmark_client::failure::{Exit, Failure};
use mintmark_client::notice::print_note;
use mintmark_events::document::decode_leaf_at;
use mintmark_proto::mintmark::audit::v1 as wire;
use prost::Message as _;

use crate::newer_leaf::decode_newer_leaf;

/// Decodes the leaf at `index`, and rejects it if its recorded index does not match. A leaf from a newer release is
/// decoded in part, and the first one prints a warning.
pub fn read_leaf_at(index: u64, bytes: &[u8]) -> Result<wire::Leaf, Failure> {
    static WARNING: Once = Once::new();
    let error = match decode_leaf_at(index, bytes) {
        Ok(leaf) => return Ok(leaf),
        Err(error) => error,
    };
    let Some(leaf) = decode_newer_leaf(bytes).filter(|leaf| leaf.index == index) else {
        let what = format!("cannot read event {index}");
        return Err(Failure::new("MM-3502", Exit::Unhealthy, what).with_cause(&error));
    };
    WARNING.call_once(|| {
        print_note(&format!(
            "warning: some events, such as event {index}, have fields from a newer release. Verification covers \
             these fields, but output and rules omit them: upgrade Mintmark to read them"
        ));
    });
    Ok(leaf)
}

/// Returns the bytes from which [`read_leaf_at`] decoded a leaf.
pub fn logged_bytes(leaf: &wire::Leaf) -> Vec<u8> {
    match leaf.newer_encoding.is_empty() {
        true => leaf.encode_to_vec(),
        false => leaf.newer_encoding.clone(),
    }
}

/// Decodes a search result without checking its recorded index.
pub(crate) fn decode_search_result(bytes: &[u8]) -> Result<wire::Leaf, Failure> {
    let claimed = wire::Leaf::decode(bytes).unwrap_or_default();
    read_leaf_at(claimed.index, bytes)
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
