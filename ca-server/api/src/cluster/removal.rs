//! Removes a server from the cluster.
//!
//! The server is first marked as leaving in the state, then leaves the Raft group, and only then has its record
//! deleted. Its vote may be needed until the membership change completes, especially in a two-server cluster. Any
//! leader can continue the process (`reconcile`), and the signer's rotation job replaces any keys that the server may
//! have retained.
//!
//! Removal is rejected without a quorum. The command would otherwise wait in an isolated leader's log, and unexpectedly
//! remove a healthy server once the quorum returns.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::BoxFuture;
use mintmark_access::proposer::Proposer;
use mintmark_consensus::{ClockState, Consensus, ProposeError};
use mintmark_proto::mintmark::cluster::v1::RemoveServerRequest;
use mintmark_proto::mintmark::raft::v1::{Refusal, RemoveServer, command};
use mintmark_state::{FORMAT_ROTATION_DEADLINES, State};

use crate::request::RequestGuard;
use crate::request::error::ApiError;

/// How long a caller waits for the server to leave. With a quorum, removal completes almost immediately.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Removes a server and waits briefly for it to leave. Returns false if it has not left yet. `compromised` marks its
/// keys as possibly exposed, and may also be set after it has left.
///
/// # Errors
/// Fails if the cluster rejects the command or could not operate without this server.
pub fn remove_server<'a>(
    guard: &'a RequestGuard,
    proposer: Proposer,
    request: &'a RemoveServerRequest,
    idempotency_key: Option<[u8; 16]>,
) -> BoxFuture<'a, Result<bool, ApiError>> {
    Box::pin(async move {
        let RemoveServerRequest {
            node_id,
            compromised,
            ..
        } = *request;
        if is_voter(guard, node_id) && remaining_voters(guard, node_id).is_empty() {
            return Err(ApiError::Refused {
                kind: Refusal::Conflict,
                detail: "none of the remaining servers is a voter. Add a server first (`mintmark token server`); after a \
                         compromise, see `mintmark help runbooks/compromise`".to_owned(),
            });
        }
        check_quorum(guard, request).await?;
        let body = RemoveServer {
            node_id,
            compromised,
        };
        let body = command::Body::RemoveServer(body);
        // In older formats, `apply()` would treat a second report as a new compromise.
        let is_repeated = compromised
            && guard.consensus.read(|state| {
                state.format_version() < FORMAT_ROTATION_DEADLINES
                    && state.is_compromise_recorded(node_id)
            });
        if !is_repeated {
            guard.propose(proposer, body, idempotency_key).await?;
        }
        let left = wait_until_server_removed(&guard.consensus, node_id);
        let timeout = guard.consensus.extend_timeout(REMOVAL_TIMEOUT);
        Ok(tokio::time::timeout(timeout, left).await.is_ok())
    })
}

fn is_voter(guard: &RequestGuard, node_id: u64) -> bool {
    guard
        .consensus
        .watch_status()
        .borrow()
        .voters
        .contains(&node_id)
}

/// Returns the voters that remain without this server and any others that are leaving.
#[must_use]
pub(crate) fn remaining_voters(guard: &RequestGuard, node_id: u64) -> BTreeSet<u64> {
    let voters = guard.consensus.watch_status().borrow().voters.clone();
    guard.consensus.read(|state| {
        let stays = |voter: &u64| {
            let server = state.server(*voter);
            *voter != node_id && server.is_some_and(|server| !server.leaving)
        };
        voters.into_iter().filter(stays).collect()
    })
}

/// Checks that a majority of both the current and the remaining voters is reachable. When this returns, the leader has
/// just confirmed its quorum, so the next command will not be left waiting for a quorum.
async fn check_quorum(guard: &RequestGuard, asked: &RemoveServerRequest) -> Result<(), ApiError> {
    let consensus = &guard.consensus;
    if let ClockState::Skewed(offset) = consensus.check_clock() {
        return Err(ApiError::Propose(ProposeError::ClockSkew(offset)));
    }
    let voters = consensus.watch_status().borrow().voters.clone();
    let unreachable_servers = consensus.unreachable_among(&voters).await;
    if !is_majority_reachable(&voters, &unreachable_servers) {
        let unreachable_servers = names(guard, &unreachable_servers);
        return Err(ApiError::NoQuorum {
            unreachable_servers,
        });
    }
    let staying = remaining_voters(guard, asked.node_id);
    if !asked.force
        && is_voter(guard, asked.node_id)
        && !is_majority_reachable(&staying, &unreachable_servers)
    {
        let unreachable_servers = names(guard, staying.intersection(&unreachable_servers));
        return Err(ApiError::QuorumAtRisk {
            unreachable_servers,
        });
    }
    let read = consensus.read_index().await;
    read.map_err(|_| ApiError::StaleState)
}

fn is_majority_reachable(voters: &BTreeSet<u64>, unreachable_servers: &BTreeSet<u64>) -> bool {
    let there = voters.difference(unreachable_servers).count();
    there.saturating_mul(2) > voters.len()
}

/// Formats the names of these servers.
fn names<'a>(guard: &RequestGuard, servers: impl IntoIterator<Item = &'a u64>) -> String {
    let name = |state: &State, node_id: &u64| match state.server(*node_id) {
        Some(server) => server.name.clone(),
        None => format!("node {node_id}"),
    };
    let names = guard.consensus.read(|state| {
        let names = servers.into_iter().map(|node_id| name(state, node_id));
        names.collect::<Vec<_>>()
    });
    names.join(", ")
}

/// Waits until a removed server's record is deleted. The removed server itself never applies that command, so on that
/// server this only waits until it is no longer a member.
pub async fn wait_until_server_removed(consensus: &Consensus, node_id: u64) {
    let (mut status, mut applied) = (consensus.watch_roles(), consensus.watch_changes());
    let is_own = node_id == consensus.node_id();
    loop {
        // Mark as seen before reading, so that a concurrent change triggers another read.
        applied.borrow_and_update();
        let is_member = !status.borrow_and_update().has_left(node_id);
        let is_out = consensus.read(|state| match state.server(node_id) {
            Some(server) => is_own && server.leaving && !is_member,
            None => node_id < state.next_server_id(),
        });
        if is_out {
            return;
        }
        let seen = tokio::select! {
            seen = status.changed() => seen,
            seen = applied.changed() => seen,
        };
        if seen.is_err() {
            // Consensus has stopped locally, which does not indicate whether the removal succeeded.
            return std::future::pending().await;
        }
    }
}
