//! Removing a server.
//!
//! Always: first the state says that a server is to leave, then it leaves the Raft group, and only
//! then is it forgotten. Its vote may be needed until the membership has changed, above all in a
//! cluster of two. Any leader can take the next step (`reconcile`). Nobody is removed while there is no quorum: the
//! command would wait in the log of a leader that has lost the others, and take out a healthy server when they are back
//! and nobody thinks of it any more.
//!
//! Not here: the keys that the server may have kept (`authority::rotation` replaces them).

use std::collections::BTreeSet;
use std::time::Duration;

use mintmark_consensus::{ClockState, Consensus, ProposeError};
use mintmark_proto::mintmark::cluster::v1::RemoveServerRequest;
use mintmark_proto::mintmark::raft::v1::{Actor, Refusal, RemoveServer, command};

use crate::request::RequestGuard;
use crate::request::error::ApiError;
use crate::state::{FORMAT_AUTHORITY_REPLACEMENT, State};

/// How long a caller waits until the server has left. With most of the others there it takes a moment.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Takes a server out, and waits a while until it has left; false if it has not yet. A server whose keys somebody else
/// may have is `compromised`, which can also be said when it has left.
///
/// # Errors
/// When the cluster does not take it, or could not go on without this server.
pub async fn remove_server(
    guard: &RequestGuard,
    actor: Actor,
    request: &RemoveServerRequest,
    idempotency_key: Option<[u8; 16]>,
) -> Result<bool, ApiError> {
    let RemoveServerRequest {
        node_id,
        compromised,
        ..
    } = *request;
    if is_voter(guard, node_id) && remaining_voters(guard, node_id).is_empty() {
        return Err(ApiError::Refused {
            kind: Refusal::Conflict,
            detail: "none of the remaining servers has a vote".to_owned(),
        });
    }
    if compromised {
        guard.check_cluster_format(FORMAT_AUTHORITY_REPLACEMENT)?;
    }
    check_quorum(guard, request).await?;
    let body = RemoveServer {
        node_id,
        compromised,
    };
    let body = command::Body::RemoveServer(body);
    guard.propose(actor, body, idempotency_key).await?;
    let left = wait_until_server_removed(&guard.consensus, node_id);
    let timeout = guard.consensus.extend_timeout(REMOVAL_TIMEOUT);
    Ok(tokio::time::timeout(timeout, left).await.is_ok())
}

fn is_voter(guard: &RequestGuard, node_id: u64) -> bool {
    guard
        .consensus
        .watch_status()
        .borrow()
        .voters
        .contains(&node_id)
}

/// Who votes when this server is gone, and those that are leaving already.
#[must_use]
pub fn remaining_voters(guard: &RequestGuard, node_id: u64) -> BTreeSet<u64> {
    let voters = guard.consensus.watch_status().borrow().voters.clone();
    guard.consensus.read(|state| {
        let stays = |voter: &u64| {
            let server = state.server(*voter);
            *voter != node_id && server.is_some_and(|server| !server.leaving)
        };
        voters.into_iter().filter(stays).collect()
    })
}

/// Most voters have to be there now, and most of those that stay. The leader has just heard from a quorum when this
/// returns, so the command that follows does not have to wait for one.
async fn check_quorum(guard: &RequestGuard, asked: &RemoveServerRequest) -> Result<(), ApiError> {
    let consensus = &guard.consensus;
    if let ClockState::Skewed(offset) = consensus.check_clock() {
        return Err(ApiError::Propose(ProposeError::ClockSkew(offset)));
    }
    let voters = consensus.watch_status().borrow().voters.clone();
    let unreachable_servers = consensus.unreachable_among(&voters).await;
    if !is_majority_there(&voters, &unreachable_servers) {
        let unreachable_servers = names(guard, &unreachable_servers);
        return Err(ApiError::NoQuorum {
            unreachable_servers,
        });
    }
    let staying = remaining_voters(guard, asked.node_id);
    if !asked.force
        && is_voter(guard, asked.node_id)
        && !is_majority_there(&staying, &unreachable_servers)
    {
        let unreachable_servers = names(guard, staying.intersection(&unreachable_servers));
        return Err(ApiError::QuorumAtRisk {
            unreachable_servers,
        });
    }
    let read = consensus.read_index().await;
    read.map_err(|_| ApiError::StaleState)
}

fn is_majority_there(voters: &BTreeSet<u64>, unreachable_servers: &BTreeSet<u64>) -> bool {
    let there = voters.difference(unreachable_servers).count();
    there.saturating_mul(2) > voters.len()
}

/// What people call these servers.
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

/// Waits until the state has forgotten a server that was removed. The removed server itself never applies that
/// command, so there it is enough that it is no longer a member.
pub async fn wait_until_server_removed(consensus: &Consensus, node_id: u64) {
    let (mut status, mut applied) = (consensus.watch_status(), consensus.watch_position());
    let is_own = node_id == consensus.node_id();
    loop {
        // Marked as seen before the state is read: what comes meanwhile has it read again.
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
            // Consensus has ended here, which says nothing about the server.
            return std::future::pending().await;
        }
    }
}
