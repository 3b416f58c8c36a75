//! The principal that proposes the contents of custom resources.

use mintmark_consensus::Consensus;
use mintmark_proto::mintmark::raft::v1::Actor;

/// Returns a restricted principal, because the authors of custom resources have no Mintmark role.
pub fn resource_actor(consensus: &Consensus, cluster: &str, allow_roles: bool) -> Actor {
    let server = Actor::server(consensus.node_id());
    consensus.read(|state| state.resource_actor(server, cluster, allow_roles))
}
