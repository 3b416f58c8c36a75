//! The actor of a command, together with the approval metadata of the originating RPC.

use mintmark_proto::mintmark::raft::v1::Actor;

/// Approval metadata of an RPC.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ApprovalHeaders {
    /// The idempotency key, which becomes the ID of the approval request.
    pub idempotency_key: Option<[u8; 16]>,
    /// The reason shown to approvers.
    pub reason: String,
    /// Whether the action is executed immediately, subject to later confirmation.
    pub emergency: bool,
}

/// Proposes commands. Handlers obtain a proposer from [`Permit::proposer`](crate::Permit::proposer), so any command
/// that requires approval always carries the caller's metadata.
#[derive(Debug, Clone)]
pub struct Proposer {
    pub actor: Actor,
    pub approval: ApprovalHeaders,
}

impl Proposer {
    /// Creates a proposer for the server's own commands, which never require approval.
    #[must_use]
    pub fn server(node_id: u64) -> Self {
        Self {
            actor: Actor::server(node_id),
            approval: ApprovalHeaders::default(),
        }
    }
}
