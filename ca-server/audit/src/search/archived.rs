//! The archive's search index, which tells a search which bundles to read.
//!
//! ```text
//! LOG/index/END-NONCE/node    a segment's summary and the hashes of its shards, or the children of an inner node
//! LOG/index/END-NONCE/NN      a shard: for some of the segment's terms, the bundles that contain them
//! ```
//!
//! The nodes form hash trees whose roots are in the replicated state. A bundle is skipped only on the evidence of a
//! verified object, so a missing or altered index makes a search slower, but never changes its result.

mod writer;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use futures_util::future::{BoxFuture, try_join_all};
use mintmark_archive::{ArchiveError, ObjectStore};
use mintmark_proto::mintmark::state::v1::{IndexNode, IndexNodeContent};
use mintmark_tlog::tile::TILE_WIDTH;
use parking_lot::Mutex;
use prost::Message as _;
use sha2::{Digest as _, Sha256};

pub use self::writer::{IndexWriter, next_segment};
use super::segment::decode_bucket;
use super::terms::SearchTerm;

/// Number of children of an inner node, and of segments that a search looks up concurrently.
pub(super) const FAN_OUT: u64 = 16;
/// A lookup reads one shard of each segment, which is about a thousandth of the size of the segment's events.
const SHARDS: u16 = 64;
const DAMAGE_REPORTS_MAX: usize = 64;

/// Frequent terms share the first shard, because queries often list many actions.
fn shard_of(term: SearchTerm) -> u16 {
    if term.is_common() {
        0
    } else {
        1 + term.bucket % (SHARDS - 1)
    }
}

/// One object of a node, with its expected hash.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct IndexObject {
    first_event: u64,
    path: String,
    sha256: Vec<u8>,
}

impl IndexObject {
    fn node(node: &IndexNode) -> Self {
        Self {
            first_event: node.first,
            path: format!("{}/node", node.directory),
            sha256: node.sha256.clone(),
        }
    }

    fn shard(node: &IndexNode, number: u16, sha256: &[u8]) -> Self {
        Self {
            first_event: node.first,
            path: format!("{}/{number:02}", node.directory),
            sha256: sha256.to_vec(),
        }
    }

    async fn read(&self, store: &dyn ObjectStore) -> Result<Bytes, ArchiveError> {
        let path = self.path.clone();
        match store.get(&path).await? {
            Some(content) if Sha256::digest(&content)[..] == self.sha256[..] => Ok(content),
            Some(_) => Err(ArchiveError::Altered { path }),
            None => Err(ArchiveError::Missing { path }),
        }
    }
}

/// One query's lookup in a range of archived events.
pub(super) struct IndexLookup<'a> {
    pub store: &'a dyn ObjectStore,
    pub events: &'a Range<u64>,
    /// A matching event has a term of each group.
    pub terms: &'a [Vec<SearchTerm>],
    pub valid_at_ms: Option<i64>,
    /// Collects the objects that have to be rebuilt.
    pub damaged: &'a Mutex<BTreeSet<IndexObject>>,
}

/// The index data for a range, by bundle number.
#[derive(Debug, Default)]
pub(super) struct IndexedBundles {
    pub without_match: BTreeSet<u64>,
    pub with_placeholders: BTreeSet<u64>,
}

impl IndexLookup<'_> {
    /// Fails only if the store is unavailable.
    pub fn run<'a>(
        &'a self,
        nodes: &'a [IndexNode],
    ) -> BoxFuture<'a, Result<IndexedBundles, ArchiveError>> {
        Box::pin(async move {
            let mut visits = Vec::new();
            for node in nodes {
                if node.first < self.events.end && self.events.start < node.end {
                    visits.push(self.visit(node));
                }
            }
            let mut all = IndexedBundles::default();
            for bundles in try_join_all(visits).await? {
                all.without_match.extend(bundles.without_match);
                all.with_placeholders.extend(bundles.with_placeholders);
            }
            Ok(all)
        })
    }

    fn has_expired(&self, valid_until_ms: i64) -> bool {
        self.valid_at_ms.is_some_and(|at| valid_until_ms <= at)
    }

    async fn visit(&self, node: &IndexNode) -> Result<IndexedBundles, ArchiveError> {
        let mut bundles = IndexedBundles::default();
        if self.has_expired(node.svids_valid_until_ms) {
            let (start, end) = (
                node.first.max(self.events.start),
                node.end.min(self.events.end),
            );
            bundles
                .without_match
                .extend(start / TILE_WIDTH..end.div_ceil(TILE_WIDTH));
            return Ok(bundles);
        }
        let content = self.read(IndexObject::node(node)).await?;
        let Some(content) = content.and_then(|content| IndexNodeContent::decode(content).ok())
        else {
            return Ok(bundles);
        };
        if !content.children.is_empty() {
            return self.run(&content.children).await;
        }
        let matching = self.match_segment(node, &content).await?;
        for (offset, number) in (0..).zip(node.first / TILE_WIDTH..node.end / TILE_WIDTH) {
            if !matching.contains(&offset) && !content.unindexed.contains(&offset) {
                bundles.without_match.insert(number);
            }
            if content.with_placeholders.contains(&offset) {
                bundles.with_placeholders.insert(number);
            }
        }
        Ok(bundles)
    }

    /// Returns the offsets of the segment's bundles that may have a match.
    async fn match_segment(
        &self,
        node: &IndexNode,
        content: &IndexNodeContent,
    ) -> Result<BTreeSet<u32>, ArchiveError> {
        let mut matching = BTreeSet::new();
        for (offset, until) in (0..).zip(&content.svids_valid_until_ms) {
            matching.extend((!self.has_expired(*until)).then_some(offset));
        }
        let mut shards = BTreeMap::new();
        'groups: for any_of in self.terms {
            if matching.is_empty() {
                break;
            }
            let mut with_term = BTreeSet::new();
            for term in any_of {
                let number = shard_of(*term);
                let shard = match shards.entry(number) {
                    Entry::Occupied(known) => known.into_mut(),
                    Entry::Vacant(place) => place.insert(self.shard(node, content, number).await?),
                };
                let Some(offsets) = shard.as_ref().and_then(|shard| decode_bucket(shard, *term))
                else {
                    // Any bundle could have this term.
                    continue 'groups;
                };
                with_term.extend(offsets.into_iter().map(u32::from));
            }
            matching = &matching & &with_term;
        }
        Ok(matching)
    }

    async fn shard(
        &self,
        node: &IndexNode,
        content: &IndexNodeContent,
        number: u16,
    ) -> Result<Option<Bytes>, ArchiveError> {
        match content.shard_sha256.get(usize::from(number)) {
            Some(sha256) if sha256.is_empty() => Ok(Some(Bytes::new())),
            Some(sha256) => self.read(IndexObject::shard(node, number, sha256)).await,
            None => Ok(None),
        }
    }

    async fn read(&self, object: IndexObject) -> Result<Option<Bytes>, ArchiveError> {
        match object.read(self.store).await {
            Err(error) if error.damaged_path().is_some() => {
                let mut damaged = self.damaged.lock();
                // The events of a cold object are probably cold too, and it is valid again once it is restored.
                if damaged.len() < DAMAGE_REPORTS_MAX && !matches!(error, ArchiveError::Store(_)) {
                    damaged.insert(object);
                }
                Ok(None)
            }
            read => read.map(Some),
        }
    }
}
