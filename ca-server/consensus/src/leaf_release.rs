//! Makes the leaf store follow the released boundary of the replicated state.
//!
//! Leaves are released only once a durable checkpoint contains the boundary. A member therefore always has the leaves
//! that its state expects, even when it restarts without a quorum, and those that a receiver of its snapshot needs.

use std::time::Duration;

use mintmark_runtime::error_text::describe_with_causes;

use super::replicated_state::ReplicatedState;
use super::state_machine::StateMachine;
use super::type_config::Raft;
use crate::store::leaves::LeafStore;

/// Interval between requests for a checkpoint. openraft ignores a request while it builds an earlier one.
const REQUEST_INTERVAL: Duration = Duration::from_millis(500);

/// Runs until it is dropped.
pub async fn follow_boundary<S: ReplicatedState>(raft: Raft, machine: StateMachine<S>) {
    tokio::join!(save_boundary(&raft, &machine), delete(machine.leaves()));
}

async fn save_boundary<S: ReplicatedState>(raft: &Raft, machine: &StateMachine<S>) {
    loop {
        machine.wait_for_release().await;
        while machine.read(S::released_size) > machine.leaves().first_local() {
            // If openraft has stopped, that is reported elsewhere.
            let _ = raft.trigger().snapshot().await;
            tokio::time::sleep(REQUEST_INTERVAL).await;
        }
    }
}

async fn delete(leaves: &LeafStore) {
    loop {
        leaves.wait_until_deletion_due().await;
        // A failed write also stops the server.
        if let Err(error) = leaves.delete_released().await {
            tracing::warn!(
                error = describe_with_causes(&error),
                "cannot free the disk space of released audit events; retrying at the next release or start"
            );
        }
    }
}
