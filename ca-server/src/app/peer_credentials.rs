//! Renews this server's peer key, and keeps its certificate and trusted trust-domain keys in sync with the state.
//!
//! All are saved to disk before the server confirms them in the replicated state, so a server that restarts during a
//! key replacement can still reach its peers. No changes are made while the local state may be stale.

use std::sync::Arc;

use mintmark_consensus::{Consensus, NodeId};
use mintmark_identity::key_manager::KeyAlgorithm;
use mintmark_proto::mintmark::raft::v1::{ConfirmTrustDomainKey, RetirePeerKey, command};
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::host::Host;
use mintmark_runtime::job_failures::{JobFailures, ServerJob};
use mintmark_runtime::task::periodic::{LoopWaker, PeriodicSchedule};
use mintmark_signer::AdmissionKeys;
use mintmark_state::{PeerKeyStep, State};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::error::StartError;
use super::identity_files::{IdentityFiles, PeerKey};
use super::jobs::propose_as_server;
use super::peer_tls::{CHECK_INTERVAL, PeerCredentials, PeerTls};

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

/// Returns the step of a key renewal that this server can take now.
fn renewal_step(state: &State, node_id: NodeId) -> Option<PeerKeyStep> {
    let step = state.peer_key_step(node_id);
    step.filter(|step| {
        matches!(step, PeerKeyStep::Retire(_)) || !state.may_trust_domain_key_be_exposed()
    })
}

/// The job that maintains this server's peer credentials.
pub(super) struct PeerCredentialsJob {
    pub host: Host,
    pub consensus: Consensus,
    pub identity_files: Arc<Mutex<IdentityFiles>>,
    pub peers: PeerTls,
    pub signer: AdmissionKeys,
    pub failures: JobFailures,
    /// A saved key that is not in use yet. Retries reuse it, so that they do not fill the keys directory.
    pub next_key: Option<(KeyAlgorithm, PeerKey)>,
}

impl PeerCredentialsJob {
    pub async fn run(mut self, stop: CancellationToken) {
        let mut schedule = PeriodicSchedule::new(CHECK_INTERVAL, LoopWaker::new(), stop);
        let mut last_error = None;
        while schedule.next().await {
            self.suspend_if_renewal_is_lost().await;
            let error = self.reconcile().await.err();
            if error == last_error {
                continue;
            }
            match &error {
                None => self.failures.clear_failure(ServerJob::PeerKey),
                Some(error) => {
                    tracing::error!(error, "cannot update this server's peer key or certificate");
                    let what = format!("cannot update the peer key or certificate: {error}");
                    self.failures.record_failure(ServerJob::PeerKey, what);
                }
            }
            last_error = error;
        }
    }

    async fn suspend_if_renewal_is_lost(&self) {
        let consensus = &self.consensus;
        let lost = || consensus.read(|state| self.peers.server_with_lost_renewal(state));
        // The read rules out that this server is merely behind. It fails once the server is suspended.
        if lost().is_some()
            && (consensus.log_conflict().is_some() || consensus.read_index().await.is_ok())
            && let Some(member) = lost()
        {
            consensus.report_log_conflict(member);
        }
    }

    /// Takes at most one step of a renewal. The pause after each lets peers apply the new key before it is presented, and
    /// lets calls with the old key finish before it is retired.
    async fn reconcile(&mut self) -> Result<(), String> {
        let node_id = self.consensus.node_id();
        let read = |state: &State| {
            self.peers.record_retired_keys(state);
            (
                PeerCredentials::wanted(state, node_id),
                unconfirmed(state, node_id),
                renewal_step(state, node_id),
            )
        };
        let (wanted, phase, step) = self.consensus.read(read);
        let current = self.peers.credentials();
        if phase.is_none() && step.is_none() && wanted.is_none_or(|wanted| wanted == current) {
            return Ok(());
        }
        // After a restart the local state may be stale, and peers may already use newer keys.
        if self.consensus.read_index().await.is_err() {
            return Ok(());
        }
        let (Some(wanted), phase, step) = self.consensus.read(read) else {
            return Ok(());
        };
        if wanted != current {
            self.install(wanted).await?;
        } else if let Some(step) = step {
            let body = match step {
                PeerKeyStep::Renew(algorithm) => self.prepare_renewal(algorithm).await?,
                PeerKeyStep::Retire(generation) => {
                    command::Body::RetirePeerKey(RetirePeerKey { generation })
                }
            };
            propose_as_server(&self.consensus, body, "the renewal of the peer key").await;
        }
        if let Some(switched) = phase {
            confirm(&self.consensus, switched).await;
        }
        Ok(())
    }

    async fn prepare_renewal(&mut self, algorithm: KeyAlgorithm) -> Result<command::Body, String> {
        let key = match self.next_key.take() {
            Some((saved, key)) if saved == algorithm => key,
            _ => {
                self.on_disk(move |files| files.add_peer_key(algorithm))
                    .await?
            }
        };
        let renewal = self.signer.renew_own_key(key.verified_csr());
        self.next_key = Some((algorithm, key));
        renewal
            .map(command::Body::RenewPeerKey)
            .map_err(|error| describe_with_causes(&error))
    }

    async fn install(&mut self, wanted: PeerCredentials) -> Result<(), String> {
        let saved = wanted.clone();
        let key = self.on_disk(move |files| {
            let key = files.peer_key_for(&saved.certificate)?;
            files.save_peer_credentials(&saved)?;
            files.prune_peer_keys(&key);
            Ok(key)
        });
        let (private_key, _) = key.await?.into_parts();
        self.peers.set_credentials(wanted, private_key)?;
        self.next_key = None;
        tracing::info!("this server has switched to new peer credentials");
        Ok(())
    }

    async fn on_disk(
        &self,
        work: impl FnOnce(&mut IdentityFiles) -> Result<PeerKey, StartError> + Send + 'static,
    ) -> Result<PeerKey, String> {
        let files = Arc::clone(&self.identity_files);
        let done = self.host.disk.run(move || work(&mut files.lock())).await;
        done.map_err(|error| error.to_string())?
            .map_err(|error| describe_with_causes(&error))
    }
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
