//! Provides read access to this server's committed leaves without holding the state lock during reads.

use async_trait::async_trait;
use bytes::Bytes;
use mintmark_consensus::Consensus;
use mintmark_consensus::store::leaves::ReadLeavesError;
use mintmark_state::State;

use super::tail::{CommittedLeaves, LeavesError, LogHead};

#[derive(Debug, Clone)]
pub struct CommittedLog(Consensus<State>);

impl CommittedLog {
    #[must_use]
    pub fn new(consensus: Consensus<State>) -> Self {
        Self(consensus)
    }
}

#[async_trait]
impl CommittedLeaves for CommittedLog {
    fn origin(&self) -> Option<String> {
        self.0
            .read(|state| state.log_key().map(|key| key.origin.clone()))
    }

    fn head(&self) -> LogHead {
        self.0.read(|state| LogHead {
            size: state.audit_size(),
            root: state.audit_root(),
        })
    }

    async fn wait_for_growth(&self, size: u64) {
        let mut applied = self.0.watch_position();
        loop {
            applied.mark_unchanged();
            if self.0.read(|state| state.audit_size()) > size {
                return;
            }
            if applied.changed().await.is_err() {
                // Consensus has stopped, so the log will not grow again.
                std::future::pending::<()>().await;
            }
        }
    }

    fn has_compact_layout(&self) -> bool {
        self.0.has_compact_audit_log()
    }

    async fn replace(&self, leaves: Vec<(u64, Bytes)>) -> Result<(), LeavesError> {
        let replaced = self.0.replace_leaves(leaves).await;
        replaced.map_err(|error| LeavesError::Store(error.into()))
    }

    async fn read(
        &self,
        start: u64,
        end: u64,
        bytes_max: usize,
    ) -> Result<Vec<Bytes>, LeavesError> {
        let read = self.0.read_leaves(start..end, bytes_max).await;
        read.map_err(|error| match error {
            ReadLeavesError::NotFetchedYet { first_unreadable } => {
                LeavesError::NotFetchedYet(first_unreadable)
            }
            ReadLeavesError::BeyondEnd { end } => LeavesError::BeyondEnd { size: end },
            ReadLeavesError::Store(error) => LeavesError::Store(error.into()),
        })
    }
}
