//! Read indexes for linearizable reads.
//!
//! Every entry acknowledged before the request is at or below the returned index. openraft uses the later of the last
//! known committed entry and the first entry of its own term (Raft dissertation, §6.4).

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use openraft::BasicNode;
use openraft::error::CheckIsLeaderError;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::type_config::{NodeId, Raft, RaftError};

/// Delay before retrying a read index.
pub const READ_RETRY_PAUSE: Duration = Duration::from_millis(50);

type ConfirmError = RaftError<CheckIsLeaderError<NodeId, BasicNode>>;

/// Provides read indexes while this member is the leader.
#[derive(Clone)]
pub struct ReadIndex {
    raft: Raft,
    /// Reads share a recent failure. Otherwise each waiting request would dial every unreachable member on each retry.
    last_failure: Arc<Mutex<Option<(Instant, ConfirmError)>>>,
}

impl ReadIndex {
    #[must_use]
    pub fn new(raft: Raft) -> Self {
        Self {
            raft,
            last_failure: Arc::default(),
        }
    }

    /// Returns the read index once a quorum has confirmed this member's leadership.
    ///
    /// # Errors
    /// Fails if this member is not the leader or no quorum responds.
    pub fn confirm(&self) -> BoxFuture<'_, Result<u64, ConfirmError>> {
        Box::pin(async move {
            if let Some((at, error)) = &*self.last_failure.lock()
                && at.elapsed() < READ_RETRY_PAUSE
            {
                return Err(error.clone());
            }
            let (read, _applied) = self.raft.get_read_log_id().await.inspect_err(|error| {
                if let Some(CheckIsLeaderError::QuorumNotEnough(_)) = error.api_error() {
                    *self.last_failure.lock() = Some((Instant::now(), error.clone()));
                }
            })?;
            Ok(read.map_or(0, |id| id.index))
        })
    }
}
