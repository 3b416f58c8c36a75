//! Keeps this server's peer certificate and trusted trust-domain keys in sync with the replicated state.
//!
//! Both are saved to disk before the server confirms them in the replicated state, so a server that restarts during a
//! key replacement can still reach its peers. No changes are made while the local state may be stale.

use std::sync::Arc;
use std::time::Duration;

use mintmark_consensus::{Consensus, NodeId};
use mintmark_proto::mintmark::raft::v1::{ConfirmTrustDomainKey, command};
use mintmark_runtime::host::Host;
use mintmark_runtime::task::periodic::{LoopWaker, PeriodicSchedule};
use mintmark_state::State;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::error::StartError;
use super::identity_files::IdentityFiles;
use super::jobs::propose_as_server;
use super::peer_tls::{PeerCredentials, PeerTls};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl PeerCredentials {
    /// Returns the credentials that the state specifies for this server.
    fn wanted(state: &State, node_id: NodeId) -> Option<Self> {
        let certificate = state.server(node_id)?.peer_certificate.clone();
        let keys: Vec<_> = state
            .trusted_peer_signing_keys()
            .map(|key| key.certificate.clone())
            .collect();
        (!certificate.is_empty() && !keys.is_empty()).then_some(Self {
            certificate,
            trust_domain_certificates: keys,
        })
    }
}

/// Returns the key replacement phase that this server has not yet confirmed. The value is true once servers have
/// switched to certificates signed by the next key.
fn unconfirmed(state: &State, node_id: NodeId) -> Option<bool> {
    let mut waited_for = state.servers_pending_key_change();
    let is_own = waited_for.any(|server| server.node_id == node_id);
    state
        .trust_domain_key_change()
        .filter(|_| is_own)
        .map(|change| change.switched)
}

/// Updates the credentials whenever the replicated state changes.
pub async fn update_peer_credentials(
    host: Host,
    consensus: Consensus,
    identity_files: Arc<Mutex<IdentityFiles>>,
    peers: PeerTls,
    stop: CancellationToken,
) {
    let node_id = consensus.node_id();
    let mut schedule = PeriodicSchedule::new(CHECK_INTERVAL, LoopWaker::new(), stop);
    let read = |state: &State| {
        (
            PeerCredentials::wanted(state, node_id),
            unconfirmed(state, node_id),
        )
    };
    while schedule.next().await {
        let (wanted, phase) = consensus.read(read);
        if phase.is_none() && wanted.is_none_or(|wanted| wanted == peers.credentials()) {
            continue;
        }
        // After a restart the local state may be stale, and peers may already use newer keys.
        if consensus.read_index().await.is_err() {
            continue;
        }
        let (Some(wanted), phase) = consensus.read(read) else {
            continue;
        };
        if let Err(error) = install(&host, &identity_files, &peers, wanted).await {
            tracing::error!(%error, "this server cannot switch to the next trust-domain key");
            continue;
        }
        if let Some(switched) = phase {
            confirm(&consensus, switched).await;
        }
    }
}

async fn install(
    host: &Host,
    identity_files: &Arc<Mutex<IdentityFiles>>,
    peers: &PeerTls,
    wanted: PeerCredentials,
) -> Result<(), StartError> {
    if wanted == peers.credentials() {
        return Ok(());
    }
    let (place, kept) = (Arc::clone(identity_files), wanted.clone());
    let keeping = move || {
        let mut place = place.lock();
        place.save_peer_credentials(&kept)
    };
    let kept = host.disk.run(keeping).await;
    kept.map_err(|error| StartError::Init(error.to_string()))??;
    peers
        .update_certificates(wanted)
        .map_err(StartError::Init)?;
    tracing::info!("this server is switching to the new trust-domain key");
    Ok(())
}

async fn confirm(consensus: &Consensus, switched: bool) {
    let node_id = consensus.node_id();
    let body = ConfirmTrustDomainKey { node_id, switched };
    let body = command::Body::ConfirmTrustDomainKey(body);
    propose_as_server(
        consensus,
        body,
        "the confirmation of the next trust-domain key",
    )
    .await;
}
