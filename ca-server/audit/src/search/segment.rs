//! The inverted index of a fixed number of consecutive leaves. `index_file` stores it.
//!
//! Once a segment is full, no more leaves are added to it. Its postings are stored by bucket, so that looking up a rare
//! term reads only a small amount of data.

use bytes::Bytes;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_state::DECISION_DENIED;
use prost::Message as _;
use prost::encoding::{decode_varint, encode_varint};

use super::terms::{SearchTerm, leaf_search_terms};

/// The position of a leaf within its segment.
pub type LeafOffset = u16;

/// Time bounds used to skip a segment without reading its postings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentSummary {
    /// Time of the first leaf that has a timestamp, in milliseconds.
    pub first_leaf_time_ms: i64,
    /// Time of the last leaf.
    pub last_leaf_time_ms: i64,
    /// The latest expiry of any SVID issued in the segment.
    pub svids_valid_until_ms: i64,
}

impl Default for SegmentSummary {
    fn default() -> Self {
        Self {
            first_leaf_time_ms: i64::MAX,
            last_leaf_time_ms: i64::MIN,
            svids_valid_until_ms: i64::MIN,
        }
    }
}

impl SegmentSummary {
    pub fn ingest(&mut self, leaf: &Leaf) {
        self.first_leaf_time_ms = self.first_leaf_time_ms.min(leaf.time_ms);
        self.last_leaf_time_ms = self.last_leaf_time_ms.max(leaf.time_ms);
        if let Some(issuance) = leaf
            .issuance
            .as_ref()
            .filter(|_| leaf.decision != DECISION_DENIED)
        {
            self.svids_valid_until_ms = self.svids_valid_until_ms.max(issuance.not_after_ms);
        }
    }

    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let parts = [
            self.first_leaf_time_ms,
            self.last_leaf_time_ms,
            self.svids_valid_until_ms,
        ];
        parts.iter().flat_map(|part| part.to_be_bytes()).collect()
    }

    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (parts, []) = bytes.as_chunks::<8>() else {
            return None;
        };
        let [first_leaf_time_ms, last_leaf_time_ms, held_until_ms] =
            <[[u8; 8]; 3]>::try_from(parts).ok()?;
        Some(Self {
            first_leaf_time_ms: i64::from_be_bytes(first_leaf_time_ms),
            last_leaf_time_ms: i64::from_be_bytes(last_leaf_time_ms),
            svids_valid_until_ms: i64::from_be_bytes(held_until_ms),
        })
    }
}

/// A segment that is still being filled.
#[derive(Debug, Clone, Default)]
pub struct OpenSegment {
    pub(super) postings: Vec<(SearchTerm, LeafOffset)>,
    leaf_count: u32,
    summary: SegmentSummary,
}

impl OpenSegment {
    /// Creates a segment whose first `offset` leaves are not indexed.
    #[must_use]
    pub fn starting_at(offset: u64) -> Self {
        Self {
            leaf_count: u32::try_from(offset).unwrap_or(u32::MAX),
            ..Self::default()
        }
    }

    /// Indexes the next leaves.
    pub fn append_leaves(&mut self, leaves: &[Bytes]) {
        if self.postings.is_empty() {
            self.postings.push((SearchTerm::prefix_marker(), 0));
            self.postings.push((SearchTerm::placeholder_marker(), 0));
        }
        self.index_leaves_at(self.leaf_count.into(), leaves);
        let count = u32::try_from(leaves.len()).unwrap_or(u32::MAX);
        self.leaf_count = self.leaf_count.saturating_add(count);
    }

    /// Indexes leaves starting at offset `first_index`. A leaf whose contents changed keeps its old terms too, which is
    /// harmless because candidates are checked against the query.
    pub fn index_leaves_at(&mut self, first_index: u64, leaves: &[Bytes]) {
        for (offset, bytes) in (first_index..).zip(leaves) {
            let offset = LeafOffset::try_from(offset).unwrap_or(LeafOffset::MAX);
            // Corrupt leaves are reported by readers of the log.
            if let Ok(leaf) = Leaf::decode(&**bytes) {
                self.summary.ingest(&leaf);
                let terms = leaf_search_terms(&leaf).into_iter();
                self.postings.extend(terms.map(|term| (term, offset)));
            }
        }
    }

    #[must_use]
    pub fn leaf_count(&self) -> u32 {
        self.leaf_count
    }

    #[must_use]
    pub fn summary(&self) -> SegmentSummary {
        self.summary
    }

    /// Returns the leaves that contain the term, possibly with duplicates.
    #[must_use]
    pub fn leaves_with_term(&self, term: SearchTerm) -> Vec<LeafOffset> {
        let found = self.postings.iter().filter(|(one, _)| *one == term);
        found.map(|(_, offset)| *offset).collect()
    }

    /// Encodes the postings of each bucket for storage.
    #[must_use]
    pub fn encode(mut self) -> Vec<(u16, Vec<u8>)> {
        self.postings.sort_unstable();
        self.postings.dedup();
        let buckets = self
            .postings
            .chunk_by(|(a, _), (b, _)| a.bucket == b.bucket);
        buckets.filter_map(encode_bucket).collect()
    }
}

/// Encodes each term as its tag, its number of leaves, and their delta-encoded offsets.
fn encode_bucket(postings: &[(SearchTerm, LeafOffset)]) -> Option<(u16, Vec<u8>)> {
    let (first, _) = postings.first()?;
    let mut out = Vec::new();
    for list in postings.chunk_by(|(a, _), (b, _)| a == b) {
        let (term, _) = list.first()?;
        out.extend_from_slice(&term.tag.to_be_bytes());
        encode_varint(list.len() as u64, &mut out);
        let mut last = 0;
        for (_, offset) in list {
            encode_varint(u64::from(offset.saturating_sub(last)), &mut out);
            last = *offset;
        }
    }
    Some((first.bucket, out))
}

/// Decodes a bucket's postings and returns the leaves that contain the term, or `None` if the postings are corrupt.
#[must_use]
pub fn decode_bucket(mut bytes: &[u8], term: SearchTerm) -> Option<Vec<LeafOffset>> {
    while let Some((tag, rest)) = bytes.split_first_chunk::<4>() {
        bytes = rest;
        let count = decode_varint(&mut bytes).ok()?;
        let is_wanted = u32::from_be_bytes(*tag) == term.tag;
        let mut found = Vec::new();
        let mut last: LeafOffset = 0;
        for _ in 0..count {
            let distance = decode_varint(&mut bytes).ok()?;
            if is_wanted {
                last = last.checked_add(LeafOffset::try_from(distance).ok()?)?;
                found.push(last);
            }
        }
        if is_wanted {
            return Some(found);
        }
    }
    bytes.is_empty().then(Vec::new)
}
