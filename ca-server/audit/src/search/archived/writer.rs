//! Builds the archive's search index, one segment at a time.
//!
//! New events, the events of an older archive, and discarded nodes are all ranges that no root covers, so the same code
//! indexes them. Each node has a new directory, which allows repairs in a write-once store.

use std::ops::Range;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all, try_join_all};
use mintmark_archive::{ArchiveError, ObjectStore};
use mintmark_identity::entropy::{Entropy, draw_u64};
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::state::v1::{AuditStorage, IndexNode, IndexNodeContent};
use mintmark_tlog::tile::TILE_WIDTH;
use prost::Message as _;
use sha2::{Digest as _, Sha256};

use super::{FAN_OUT, IndexObject, SHARDS, shard_of};
use crate::search::ARCHIVE_READS_MAX;
use crate::search::segment::{LeafOffset, OpenSegment, SegmentSummary};
use crate::search::terms::{SearchTerm, leaf_search_terms};
use crate::tail::{CommittedLeaves, LeavesError, read_when_stored};

/// Returns the first segment of `width` events that is archived, but not indexed.
#[must_use]
pub fn next_segment(storage: &AuditStorage, width: u64) -> Option<Range<u64>> {
    let mut first = storage.dropped - storage.dropped.checked_rem(width)?;
    for root in &storage.index {
        if (root.first..root.end).contains(&first) {
            first = root.end;
        }
    }
    let end = first.checked_add(width)?;
    (end <= storage.archived).then_some(first..end)
}

/// Writes nodes. The caller commits the roots.
#[derive(Debug)]
pub struct IndexWriter<'a> {
    pub store: &'a dyn ObjectStore,
    pub leaves: &'a dyn CommittedLeaves,
    pub entropy: &'a dyn Entropy,
    /// The directory of the current log.
    pub log: &'a str,
}

impl IndexWriter<'_> {
    /// Indexes the result of [`next_segment`], and returns the new roots.
    ///
    /// # Errors
    /// If the store or the local log is unavailable.
    pub fn add_segment(
        &self,
        mut roots: Vec<IndexNode>,
        events: Range<u64>,
    ) -> BoxFuture<'_, Result<Vec<IndexNode>, LeavesError>> {
        Box::pin(async move {
            let (content, segment) = self.read_segment(&events).await?;
            let node = self.write_node(events, content, segment.encode()).await;
            let mut node = node.map_err(LeavesError::Archive)?;
            roots.retain(|root| root.end > self.leaves.first_available());
            loop {
                let width = (node.end - node.first).saturating_mul(FAN_OUT);
                let first = node.first - node.first % width;
                roots.insert(roots.partition_point(|root| root.first < node.first), node);
                let is_child = |root: &IndexNode| {
                    root.first / width == first / width && root.end - root.first == width / FAN_OUT
                };
                let (children, others): (Vec<_>, _) = roots.iter().cloned().partition(is_child);
                if (children.len() as u64) < FAN_OUT {
                    return Ok(roots);
                }
                let content = IndexNodeContent {
                    children,
                    ..IndexNodeContent::default()
                };
                let parent = self
                    .write_node(first..first + width, content, Vec::new())
                    .await;
                (roots, node) = (others, parent.map_err(LeavesError::Archive)?);
            }
        })
    }

    /// Removes the node of an object that is still damaged. Its ancestors are replaced by their other children.
    pub(crate) async fn discard(
        &self,
        roots: &mut Vec<IndexNode>,
        object: &IndexObject,
    ) -> Result<(), ArchiveError> {
        if self.read_if_intact(object).await?.is_some() {
            return Ok(());
        }
        let mut rest = roots.clone();
        let covers = |node: &IndexNode| (node.first..node.end).contains(&object.first_event);
        // The loop ends without a change if the node has already been replaced.
        while let Some(position) = rest.iter().position(covers) {
            let node = rest.remove(position);
            let content = self.read_if_intact(&IndexObject::node(&node)).await?;
            let Some(content) = content.filter(|_| !object.path.starts_with(&node.directory))
            else {
                *roots = rest;
                break;
            };
            let children = IndexNodeContent::decode(content)
                .unwrap_or_default()
                .children;
            rest.splice(position..position, children);
        }
        Ok(())
    }

    async fn read_if_intact(&self, object: &IndexObject) -> Result<Option<Bytes>, ArchiveError> {
        match object.read(self.store).await {
            Err(ArchiveError::Missing { .. } | ArchiveError::Altered { .. }) => Ok(None),
            read => read.map(Some),
        }
    }

    /// In the returned postings, buckets are shards, and offsets count bundles.
    async fn read_segment(
        &self,
        events: &Range<u64>,
    ) -> Result<(IndexNodeContent, OpenSegment), LeavesError> {
        let (mut content, mut segment) = (IndexNodeContent::default(), OpenSegment::default());
        let numbers = Vec::from_iter(events.start / TILE_WIDTH..events.end / TILE_WIDTH);
        let mut offsets = 0..LeafOffset::MAX;
        for batch in numbers.chunks(ARCHIVE_READS_MAX) {
            let reads = Vec::from_iter(batch.iter().map(|number| self.read_bundle(*number)));
            for (leaves, offset) in join_all(reads).await.into_iter().zip(&mut offsets) {
                let Some(leaves) = leaves? else {
                    content.unindexed.push(offset.into());
                    content.svids_valid_until_ms.push(i64::MAX);
                    continue;
                };
                let mut summary = SegmentSummary::default();
                leaves.iter().for_each(|leaf| summary.ingest(leaf));
                if leaves.iter().any(|leaf| !leaf.erased_sha256.is_empty()) {
                    content.with_placeholders.push(offset.into());
                    summary.svids_valid_until_ms = i64::MAX;
                }
                content
                    .svids_valid_until_ms
                    .push(summary.svids_valid_until_ms.max(0));
                let mut terms = Vec::from_iter(leaves.iter().flat_map(leaf_search_terms));
                terms.sort_unstable();
                terms.dedup();
                let posting = |term| {
                    (
                        SearchTerm {
                            bucket: shard_of(term),
                            ..term
                        },
                        offset,
                    )
                };
                segment.postings.extend(terms.into_iter().map(posting));
                // Hashing the terms of a whole batch would delay other tasks.
                tokio::task::yield_now().await;
            }
        }
        Ok((content, segment))
    }

    /// Returns `None` if the bundle is damaged or has expired.
    async fn read_bundle(&self, number: u64) -> Result<Option<Vec<Leaf>>, LeavesError> {
        let (first, mut leaves) = (number * TILE_WIDTH, Vec::new());
        while (leaves.len() as u64) < TILE_WIDTH {
            let next = first + leaves.len() as u64;
            match read_when_stored(self.leaves, next, first + TILE_WIDTH, usize::MAX).await {
                Err(error) if error.is_gap() => return Ok(None),
                read => leaves.extend(read?),
            }
        }
        Ok(leaves
            .into_iter()
            .map(|leaf| Leaf::decode(leaf).ok())
            .collect())
    }

    async fn write_node(
        &self,
        events: Range<u64>,
        mut content: IndexNodeContent,
        shards: Vec<(u16, Vec<u8>)>,
    ) -> Result<IndexNode, ArchiveError> {
        let expiries = content
            .children
            .iter()
            .map(|child| &child.svids_valid_until_ms);
        let latest = expiries.chain(&content.svids_valid_until_ms).max().copied();
        let mut node = IndexNode {
            first: events.start,
            end: events.end,
            directory: format!(
                "{}/index/{:020}-{:016x}",
                self.log,
                events.end,
                draw_u64(self.entropy)
            ),
            sha256: Vec::new(),
            svids_valid_until_ms: latest.unwrap_or(i64::MAX),
        };
        let mut writes = Vec::new();
        for (number, shard) in shards {
            let sha256 = Sha256::digest(&shard).to_vec();
            writes.push(self.write(IndexObject::shard(&node, number, &sha256), shard));
            content.shard_sha256.resize(number.into(), Vec::new());
            content.shard_sha256.push(sha256);
        }
        content.shard_sha256.resize(SHARDS.into(), Vec::new());
        let content = content.encode_to_vec();
        node.sha256 = Sha256::digest(&content).to_vec();
        writes.push(self.write(IndexObject::node(&node), content));
        while !writes.is_empty() {
            try_join_all(writes.split_off(writes.len().saturating_sub(ARCHIVE_READS_MAX))).await?;
        }
        Ok(node)
    }

    async fn write(&self, object: IndexObject, content: Vec<u8>) -> Result<(), ArchiveError> {
        self.store.create(&object.path, content.into()).await?;
        object.read(self.store).await.map(drop)
    }
}
