//! Looking for the other members while no quorum answers.
//!
//! Responsible for: a cluster whose members got new addresses while they were down, so that the log is wrong about all of
//! them and no leader can correct it. Always holds: whoever is greeted learns our address, and those that we know; so it is
//! enough that one member is found by all. Not here: which addresses may be right ([`super::member_addresses`]).

use std::time::Duration;

use futures_util::future::join_all;

use super::peers::PeerClients;
use super::quorum::QuorumTracker;
use super::status::StatusWatch;

/// How long no quorum answers before anybody is looked for, and how often then. An election takes less.
const SEARCH_INTERVAL: Duration = Duration::from_secs(2);
/// Time for one address: TCP, TLS and Hello take a round trip each.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Looks again and again, for ever.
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
