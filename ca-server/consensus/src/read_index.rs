//! Read indexes for linearizable reads.
//!
//! Every entry acknowledged before the request is at or below the returned index. openraft uses the later of the last
//! known committed entry and the first entry of its own term (Raft dissertation, §6.4).

use futures_util::future::BoxFuture;
use openraft::BasicNode;
use openraft::error::CheckIsLeaderError;

use super::type_config::{NodeId, Raft, RaftError};

/// Provides read indexes while this member is the leader.
#[derive(Clone)]
pub struct ReadIndex {
    raft: Raft,
}

impl ReadIndex {
    #[must_use]
    pub const fn new(raft: Raft) -> Self {
        Self { raft }
    }

    /// Returns the read index once a quorum has confirmed this member's leadership.
    ///
    /// # Errors
    /// Fails if this member is not the leader or no quorum responds.
    pub fn confirm(
        &self,
    ) -> BoxFuture<'_, Result<u64, RaftError<CheckIsLeaderError<NodeId, BasicNode>>>> {
        Box::pin(async move {
            let (read, _applied) = self.raft.get_read_log_id().await?;
            Ok(read.map_or(0, |id| id.index))
        })
    }
}
