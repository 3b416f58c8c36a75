//! Decodes audit events.

use mintmark_client::failure::{Exit, Failure};
use mintmark_events::document::decode_leaf_at;
use mintmark_proto::mintmark::audit::v1 as wire;
use prost::Message as _;

/// Decodes the leaf at `index`, and rejects it if its recorded index does not match.
pub fn read_leaf_at(index: u64, bytes: &[u8]) -> Result<wire::Leaf, Failure> {
    decode_leaf_at(index, bytes).map_err(|e| {
        let what = format!("cannot read event {index}");
        Failure::new("MM-3502", Exit::Unhealthy, what).with_cause(&e)
    })
}

/// Decodes a search result without checking its recorded index.
pub(crate) fn decode_search_result(bytes: &[u8]) -> Result<wire::Leaf, Failure> {
    let claimed = wire::Leaf::decode(bytes).unwrap_or_default();
    read_leaf_at(claimed.index, bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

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
