//! Queries which members have seen an agent.
//!
//! Members are queried only when an operator requests it, so agent churn adds no overhead. If a member is slow or runs
//! an older release, its data is simply missing from the result.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use mintmark_proto::header::AGENTS_PER_QUERY_MAX;
use mintmark_proto::mintmark::cluster::v1::AgentSight;
use mintmark_proto::mintmark::raft::v1 as pb;

use super::member_addresses::RemoteMember;
use super::peers::{Lane, PeerClients};
use super::status::StatusWatch;
use super::type_config::NodeId;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// This server's local record of agent activity.
pub trait AgentPresenceSource: Send + Sync + std::fmt::Debug {
    /// Returns this server's last-seen information for each of `agents`, omitting agents that it has not seen.
    fn agent_presence(&self, agents: &[String]) -> Vec<AgentSight>;
}

/// Sends and serves agent presence queries. Clones share state.
#[derive(Clone)]
pub struct AgentPresenceCollector {
    pub peers: PeerClients,
    pub status: StatusWatch,
    /// Set once the server is serving agent streams.
    pub local_source: Arc<OnceLock<Arc<dyn AgentPresenceSource>>>,
}

impl AgentPresenceCollector {
    #[must_use]
    pub fn new(peers: PeerClients, status: StatusWatch) -> Self {
        let own = Arc::default();
        Self {
            peers,
            status,
            local_source: own,
        }
    }

    #[must_use]
    pub fn local_presence(&self, agents: &[String]) -> Vec<AgentSight> {
        let asked = agents.get(..AGENTS_PER_QUERY_MAX).unwrap_or(agents);
        self.local_source
            .get()
            .map_or_else(Vec::new, |own| own.agent_presence(asked))
    }

    /// Returns the last-seen information from all members, along with the members that did not respond.
    pub fn collect_from_members<'a>(
        &'a self,
        agents: &'a [String],
    ) -> BoxFuture<'a, (Vec<AgentSight>, BTreeSet<NodeId>)> {
        Box::pin(async move {
            let (own, status) = (
                self.peers.sessions().own_instance().node_id,
                self.status.get(),
            );
            let others = status.members.keys().filter(|node| **node != own);
            let asked = others.filter_map(|node| status.remote_member(*node));
            let asked = asked.map(|member| async move {
                let answer = self.ask(&member, agents).await;
                (member.node, answer)
            });
            let (mut sights, mut silent) = (self.local_presence(agents), BTreeSet::new());
            for (node, answer) in join_all(asked).await {
                match answer {
                    Some(seen) => sights.extend(seen.into_iter().take(AGENTS_PER_QUERY_MAX)),
                    None => {
                        silent.insert(node);
                    }
                }
            }
            (sights, silent)
        })
    }

    async fn ask(&self, member: &RemoteMember, agents: &[String]) -> Option<Vec<AgentSight>> {
        let request = || pb::SeeAgentsRequest {
            agent_ids: agents.to_vec(),
        };
        let answer = self
            .peers
            .call_on(
                Lane::Bulk,
                member,
                self.peers.extend_timeout(ANSWER_TIMEOUT),
                request,
                |mut client, request| async move { client.see_agents(request).await },
            )
            .await;
        answer.ok().map(|answer| answer.agents)
    }
}
