//! Identifies the caller of a request using the current state. Certificate chains are verified without holding the
//! state lock.

use std::sync::Arc;

use mintmark_access::Caller;
use mintmark_access::connection::ConnectionIdentity;
use mintmark_consensus::Consensus;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::svid::x509::VerifiedX509Svid;
use mintmark_runtime::grpc::ConnectionInfo;
use mintmark_state::State;

/// Returns the connection's SVID, if it verifies and the cluster accepts its algorithm.
#[must_use]
pub fn verified_svid(
    info: Option<&ConnectionInfo>,
    consensus: &Consensus,
    now: Timestamp,
) -> Option<Arc<VerifiedX509Svid>> {
    let trust = consensus.read(State::cluster_authorities);
    let identity = ConnectionIdentity::from_connection(trust, info, now);
    let is_accepted = identity.is_post_quantum() || !consensus.read(State::requires_post_quantum);
    identity.into_svid().filter(|_| is_accepted)
}

/// Resolves the caller of a request.
#[must_use]
pub fn resolve_caller(
    info: Option<&ConnectionInfo>,
    consensus: &Consensus,
    now: Timestamp,
) -> Caller {
    let mut identity = ConnectionIdentity::cached(info, now);
    loop {
        let resolved = consensus.read(|state| match &identity {
            Some(identity) if identity.is_current(state) => Ok(identity.caller(state, now)),
            _ => Err(state.cluster_authorities()),
        });
        match resolved {
            Ok(caller) => return caller,
            Err(trust) => identity = Some(ConnectionIdentity::from_connection(trust, info, now)),
        }
    }
}
