//! Keeps the archive's search index up to date. Searches work without it, so a failure never stops archiving.

use std::ops::Range;

use mintmark_archive::ObjectStore;
use mintmark_proto::mintmark::raft::v1::RecordAuditArchive;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::state::v1::{ArchiveIndex, IndexNode};
use mintmark_records::format::FORMAT_ARCHIVE_INDEX;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_state::State;

use super::round::{Round, RoundError};
use crate::search::archived::{IndexWriter, next_segment};

impl Round {
    pub(super) fn unindexed_segment(&self) -> Option<Range<u64>> {
        next_segment(&self.storage, self.audit.search.segment_width())
            .filter(|_| self.consensus.read(State::format_version) >= FORMAT_ARCHIVE_INDEX)
    }

    /// Indexes one segment. Returns true if more are waiting.
    pub(super) async fn extend_index(&mut self) -> bool {
        let Some(events) = self.unindexed_segment() else {
            return false;
        };
        if let Err(error) = Box::pin(self.index_segment(events)).await {
            tracing::warn!(%error, "cannot index the audit archive; searches are slower until a retry succeeds");
            return false;
        }
        self.unindexed_segment().is_some()
    }

    async fn index_segment(&mut self, events: Range<u64>) -> Result<(), RoundError> {
        let (store, roots) = (self.store()?, self.storage.index.clone());
        let roots = self.index_writer(&*store).add_segment(roots, events).await;
        let roots = roots.map_err(|error| RoundError::Archive(describe_with_causes(&error)))?;
        self.record_index(roots).await
    }

    /// Removes the nodes that this server's searches found damaged, so that the leader rebuilds them. After a failure,
    /// the next search reports them again.
    pub(super) async fn discard_damaged_index(&mut self) -> Result<(), RoundError> {
        let mut roots = self.storage.index.clone();
        for object in self.audit.search.take_damaged_objects() {
            let store = self.store()?;
            self.index_writer(&*store)
                .discard(&mut roots, &object)
                .await?;
        }
        if roots != self.storage.index {
            self.record_index(roots).await?;
            tracing::warn!(
                "the audit archive's search index has missing or altered objects; rebuilding them"
            );
        }
        Ok(())
    }

    fn index_writer<'a>(&'a self, store: &'a dyn ObjectStore) -> IndexWriter<'a> {
        IndexWriter {
            store,
            leaves: &*self.audit.leaves,
            entropy: &*self.host.entropy,
            log: &self.log,
        }
    }

    async fn record_index(&mut self, roots: Vec<IndexNode>) -> Result<(), RoundError> {
        // Every object of an unmounted volume looks lost.
        self.confirm_ownership().await?;
        let record = RecordAuditArchive {
            log: self.log.clone(),
            index: Some(ArchiveIndex { roots }),
            ..RecordAuditArchive::default()
        };
        self.propose(Body::RecordAuditArchive(record)).await
    }
}
