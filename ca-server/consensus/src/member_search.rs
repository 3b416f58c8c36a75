//! Searches for the other members while there is no quorum.
//!
//! If all members changed address while offline, every address in the log is stale and there is no leader to update
//! them. A Hello carries our own address and all other addresses known to us, so it is sufficient for all members to
//! reach one common peer. Candidate addresses come from [`super::member_addresses`].

use std::time::Duration;

use futures_util::future::join_all;

use super::peers::PeerClients;
use super::quorum::QuorumTracker;
use super::status::StatusWatch;

/// How long to wait without a quorum before searching, and the interval between searches. This is longer than an
/// election takes.
const SEARCH_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout per address. TCP, TLS and Hello take a round trip each.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs the search loop forever.
pub async fn search_for_members(peers: PeerClients, quorum: QuorumTracker, status: StatusWatch) {
    let own = peers.sessions().own_instance().node_id;
    loop {
        tokio::time::sleep(SEARCH_INTERVAL).await;
        if quorum
            .time_since_quorum()
            .is_some_and(|age| age < peers.extend_timeout(SEARCH_INTERVAL))
        {
            continue;
        }
        let now = status.get();
        let others = now.members.keys().filter(|node| **node != own);
        let remotes = others.filter_map(|node| now.remote_member(*node));
        let looks = remotes.map(|remote| {
            let peers = peers.clone();
            async move { peers.find_member(&remote, PROBE_TIMEOUT).await }
        });
        join_all(looks).await;
    }
}
