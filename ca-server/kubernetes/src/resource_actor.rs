//! The principal that proposes the contents of custom resources.

use mintmark_consensus::Consensus;
use mintmark_proto::mintmark::raft::v1::Actor;
use mintmark_proto::mintmark::raft::v1::actor::Source;

/// Returns a limited principal, because the authors of resources have no role here.
pub fn resource_actor(consensus: &Consensus, allow_roles: bool) -> Actor {
    let server = Actor::server(consensus.node_id());
    consensus.read(|state| state.limited_actor(server, Source::Kubernetes, allow_roles))
}
