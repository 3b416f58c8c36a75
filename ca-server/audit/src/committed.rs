//! Provides read access to this server's committed leaves without holding the state lock during reads.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use mintmark_consensus::Consensus;
use mintmark_consensus::store::leaves::ReadLeavesError;
use mintmark_proto::mintmark::audit::v1::{ClockReset, Gap};
use mintmark_proto::mintmark::state::v1::AuditStorage;
use mintmark_state::State;
use mintmark_tlog::Hash;
use mintmark_tlog::prefix::TreePrefix;

use super::archive::Archive;
use super::released::ReleasedLog;
use super::tail::{CommittedLeaves, LeavesError, LogHead};

#[derive(Debug, Clone)]
pub struct CommittedLog {
    consensus: Consensus<State>,
    released: Arc<ReleasedLog>,
}

impl CommittedLog {
    #[must_use]
    pub fn new(consensus: Consensus<State>) -> Self {
        Self {
            consensus,
            released: Arc::default(),
        }
    }

    /// Reads released leaves from `archive`.
    #[must_use]
    pub fn with_archive(self, archive: Archive) -> Self {
        let released = Arc::new(ReleasedLog::new(archive));
        Self { released, ..self }
    }
}

#[async_trait]
impl CommittedLeaves for CommittedLog {
    fn origin(&self) -> Option<String> {
        self.consensus
            .read(|state| state.log_key().map(|key| key.origin.clone()))
    }

    fn head(&self) -> LogHead {
        self.consensus.read(|state| LogHead {
            size: state.audit_size(),
            root: state.audit_root(),
        })
    }

    async fn wait_for_growth(&self, size: u64) {
        let mut applied = self.consensus.watch_position();
        loop {
            applied.mark_unchanged();
            if self.consensus.read(|state| state.audit_size()) > size {
                return;
            }
            if applied.changed().await.is_err() {
                // Consensus has stopped, so the log will not grow again.
                std::future::pending::<()>().await;
            }
        }
    }

    fn first_local(&self) -> u64 {
        self.consensus.read(|state| state.audit_storage().released)
    }

    fn first_available(&self) -> u64 {
        self.consensus.read(|state| state.audit_storage().dropped)
    }

    fn storage(&self) -> (AuditStorage, TreePrefix) {
        self.consensus.read(|state| {
            (
                state.audit_storage().clone(),
                state.released_prefix().clone(),
            )
        })
    }

    fn archive(&self) -> Archive {
        self.released.archive()
    }

    fn clock_resets(&self) -> Vec<ClockReset> {
        self.consensus
            .read(|state| state.audit_storage().clock_resets.clone())
    }

    fn restore_gaps(&self) -> Vec<Gap> {
        self.consensus.read(State::restore_gaps)
    }

    async fn read_released_tile(&self, level: u8, number: u64) -> Result<Vec<Hash>, LeavesError> {
        self.released.hash_tile(self, level, number).await
    }

    fn has_compact_layout(&self) -> bool {
        self.consensus.has_compact_audit_log()
    }

    async fn replace(&self, leaves: Vec<(u64, Bytes)>) -> Result<(), LeavesError> {
        let replaced = self.consensus.replace_leaves(leaves).await;
        replaced.map_err(|error| LeavesError::Store(error.into()))
    }

    async fn read(
        &self,
        start: u64,
        end: u64,
        bytes_max: usize,
    ) -> Result<Vec<Bytes>, LeavesError> {
        if start >= self.first_local() {
            match self.consensus.read_leaves(start..end, bytes_max).await {
                Ok(leaves) => return Ok(leaves),
                // The leaves were released during the read.
                Err(ReadLeavesError::Released { .. }) => {}
                Err(ReadLeavesError::NotFetchedYet { first_unreadable }) => {
                    return Err(LeavesError::NotFetchedYet(first_unreadable));
                }
                Err(ReadLeavesError::BeyondEnd { end }) => {
                    return Err(LeavesError::BeyondEnd { size: end });
                }
                Err(ReadLeavesError::Store(error)) => return Err(LeavesError::Store(error.into())),
            }
        }
        Box::pin(self.released.read(self, start..end, bytes_max)).await
    }
}
