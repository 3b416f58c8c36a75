//! Startup: opens directories, sockets, keys and the replicated log.
//!
//! Fallible steps run before any change that is visible to other servers. If the first start or admission is
//! interrupted, it is completed on the next start.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mintmark_consensus::{ClusterId, Consensus, RaftConfig};
use mintmark_identity::entropy::draw_bytes;
use mintmark_proto::mintmark::cluster::v1::{JoinRequest, JoinResponse};
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::host::Host;
use mintmark_runtime::task::Tasks;
use mintmark_signer::Vault;
use mintmark_state::{FORMAT_NEWEST, State};
use tokio::time::Instant;

use super::create_cluster::{FIRST_SERVER_ID, FirstServer, NewCluster, finish_creation};
use super::error::StartError;
use super::identity_files::{ClusterMembership, IdentityFiles, PeerKey};
use super::jobs::OwnServerRecord;
use super::kek::open_vault;
use super::listeners::Listeners;
use super::peer_tls::{PeerCredentials, PeerTls};
use crate::cluster::join::{JoinTarget, request_admission};
use crate::config::checked::JoinSecret;
use crate::config::{Config, JoinConfig};

/// How long a server retries joining an unreachable cluster.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay between join attempts.
const JOIN_PAUSE: Duration = Duration::from_millis(200);

/// Resources acquired before consensus is opened.
pub struct ServerStartup {
    pub(super) host: Host,
    pub(super) config: Arc<Config>,
    pub(super) identity_files: IdentityFiles,
    pub(super) peer_key: PeerKey,
    pub(super) vault: Box<Vault>,
    pub(super) peers: PeerTls,
    pub(super) listeners: Listeners,
    pub(super) tasks: Tasks,
}

impl ServerStartup {
    /// Runs all startup steps that do not change the cluster.
    pub(super) async fn prepare(
        host: Host,
        config: Config,
        tasks: Tasks,
    ) -> Result<Self, StartError> {
        let disk = Arc::clone(&host.disk);
        let place = IdentityFiles::open(Arc::clone(&disk), &config, host.entropy.as_ref())?;
        place.check_keys()?;
        let listeners = Listeners::bind(&host, &config).await?;
        let vault = Box::pin(open_vault(&host, &config)).await?;
        let peer_key = place.peer_key()?;
        let peers = PeerTls::new(Arc::clone(&host.clock))?;
        let config = Arc::new(config);
        Ok(Self {
            host,
            config,
            identity_files: place,
            peer_key,
            vault: Box::new(vault),
            peers,
            listeners,
            tasks,
        })
    }

    /// Requests admission from a member.
    pub(super) async fn join_cluster(
        &mut self,
        join_config: &JoinConfig,
        record: &OwnServerRecord,
    ) -> Result<(), StartError> {
        let read = |path: &PathBuf| {
            let content = self.host.disk.read(path);
            content.map_err(|error| StartError::File {
                path: path.clone(),
                problem: error.to_string(),
            })
        };
        let token = match &join_config.token {
            JoinSecret::Value(token) => token.expose().to_vec(),
            JoinSecret::File(path) => {
                self.host.disk.warn_if_exposed(path);
                read(path)?
            }
            JoinSecret::PodToken(path) => read(path)?,
        };
        let token = String::from_utf8_lossy(token.trim_ascii()).into_owned();
        let door = JoinTarget {
            address: join_config.address.clone(),
            pin: join_config.pin,
            trust_domain: self.config.trust_domain.clone(),
        };
        let request = JoinRequest {
            token,
            name: record.name.clone(),
            peer_csr: self.peer_key.csr().to_vec(),
            incarnation: self.identity_files.incarnation().to_vec(),
            peer_address: record.peer_address.clone(),
            api_address: record.api_address.clone(),
            vault_public_key: self.vault.public_key().as_bytes().to_vec(),
            format: FORMAT_NEWEST,
            is_pod_token: matches!(join_config.token, JoinSecret::PodToken(_)),
        };
        let answer = self.admitted(&door, request).await?;
        let cluster_id = <[u8; 16]>::try_from(answer.cluster_id.as_slice()).map_err(|_| {
            StartError::InvalidJoinResponse("cluster_id is not 16 bytes".to_owned())
        })?;
        tracing::info!(node_id = answer.node_id, "admitted to the cluster");
        self.identity_files.save_membership(ClusterMembership::new(
            answer.node_id,
            cluster_id,
            &answer.trust_domain_key_certificate,
            &answer.peer_certificate,
            false,
        ))?;
        Ok(())
    }

    /// Requests admission, retrying while the member is unreachable, since a new cluster may not have a server SVID
    /// yet. Retries are idempotent because the token admits only one key.
    async fn admitted(
        &self,
        target: &JoinTarget,
        request: JoinRequest,
    ) -> Result<JoinResponse, StartError> {
        let patience = Instant::now() + JOIN_TIMEOUT;
        loop {
            let refused = match request_admission(&self.host, target, request.clone()).await {
                Ok(answer) => return Ok(answer),
                Err(refused) => refused,
            };
            if !refused.is_temporary() || Instant::now() >= patience {
                if refused.is_temporary() && request.is_pod_token {
                    return Err(StartError::RecordedClusterUnreachable(Box::new(refused)));
                }
                return Err(refused.into());
            }
            tracing::info!(
                reason = describe_with_causes(&refused),
                "retrying the request to join the cluster"
            );
            tokio::time::sleep(JOIN_PAUSE).await;
        }
    }

    /// Opens the log, and creates the cluster if it does not exist.
    pub(super) async fn open_consensus(
        &mut self,
        record: &OwnServerRecord,
    ) -> Result<Consensus, StartError> {
        let known = self.identity_files.membership().cloned();
        let cluster_id = match &known {
            Some(known) => known
                .cluster_id()
                .ok_or_else(|| self.bad_identity("cluster_id"))?,
            None => draw_bytes::<16>(self.host.entropy.as_ref()),
        };
        let node_id = known
            .as_ref()
            .map_or(FIRST_SERVER_ID, |known| known.node_id);
        if let Some(known) = &known {
            let shown = known.peer_credentials();
            self.show(shown.ok_or_else(|| self.bad_identity("a certificate"))?)?;
        } else {
            // Save the membership before creating the log, so that an interrupted start can continue.
            self.identity_files.save_membership(ClusterMembership::new(
                FIRST_SERVER_ID,
                cluster_id,
                &[],
                &[],
                true,
            ))?;
        }
        let join = self.config.join.as_ref();
        let raft = RaftConfig {
            fallback_member_host: join.map(|join| join.address.host().to_owned()),
            timing: self.config.raft_timing,
            ..RaftConfig::new(
                node_id,
                ClusterId(cluster_id),
                record.peer_address.clone(),
                self.identity_files.raft_folder(),
            )
        }
        .with_snapshots_every(self.config.snapshot_entries);
        let auth = Arc::new(self.peers.clone());
        let consensus: Consensus = Consensus::open(&self.host, &raft, auth, &self.tasks).await?;
        self.peers.attach_consensus(consensus.clone());
        Ok(consensus)
    }

    /// Creates the cluster if this server is its founder and it does not exist yet.
    pub(super) async fn create_cluster_if_needed(
        &mut self,
        consensus: &Consensus,
        record: &OwnServerRecord,
    ) -> Result<(), StartError> {
        let known = self
            .identity_files
            .membership()
            .filter(|known| known.founder);
        let Some(cluster_id) = known.and_then(ClusterMembership::cluster_id) else {
            return Ok(());
        };
        let complete = known.and_then(ClusterMembership::key_and_peer_certificates);
        if complete.is_some_and(|(key, own)| !key.is_empty() && !own.is_empty()) {
            if consensus.is_member() {
                return Ok(());
            }
            // Only the log was lost. Initializing it again would generate new keys.
            let identity = self.identity_files.data_dir().join("server.json");
            return Err(StartError::AlreadyFounded {
                directory: self.identity_files.raft_folder(),
                evidence: format!("the file {}", identity.display()),
            });
        }
        if consensus.is_member() {
            // A previous start was interrupted. Check the log to see which steps were completed.
            let interrupted =
                |_| StartError::Init("initialization of the Raft log has stalled".to_owned());
            consensus.read_index().await.map_err(interrupted)?;
            if let Some((key, own)) = consensus.read(founded) {
                Box::pin(finish_creation(consensus)).await?;
                return self.founded(cluster_id, &key, &own);
            }
        } else {
            consensus
                .bootstrap()
                .await
                .map_err(|error| StartError::Init(error.to_string()))?;
        }
        let founder = FirstServer {
            incarnation: self.identity_files.incarnation(),
            peer_address: record.peer_address.clone(),
            api_address: record.api_address.clone(),
        };
        let foundation = NewCluster::generate_keys(
            &self.host,
            &self.config,
            cluster_id,
            &founder,
            &self.peer_key,
            self.vault.public_key(),
        )?;
        let (key, own) = (
            foundation.trust_domain_key_certificate.clone(),
            foundation.peer_certificate.clone(),
        );
        // Boxed because it runs once and would enlarge every enclosing future.
        Box::pin(foundation.propose(consensus)).await?;
        self.founded(cluster_id, &key, &own)?;
        tracing::info!(trust_domain = %self.config.trust_domain, "cluster created");
        Ok(())
    }

    fn founded(&mut self, cluster_id: [u8; 16], key: &[u8], own: &[u8]) -> Result<(), StartError> {
        self.show(PeerCredentials {
            certificate: own.to_vec(),
            trust_domain_certificates: vec![key.to_vec()],
        })?;
        self.identity_files.save_membership(ClusterMembership::new(
            FIRST_SERVER_ID,
            cluster_id,
            key,
            own,
            true,
        ))
    }

    fn show(&self, peer_credentials: PeerCredentials) -> Result<(), StartError> {
        if peer_credentials.certificate.is_empty()
            || peer_credentials
                .trust_domain_certificates
                .iter()
                .any(Vec::is_empty)
        {
            return Ok(());
        }
        let private = self.peer_key.pkcs8().clone();
        self.peers
            .set_credentials(peer_credentials, private)
            .map_err(|problem| self.bad_identity(&format!("the peer certificate ({problem})")))
    }

    fn bad_identity(&self, what: &str) -> StartError {
        let problem = format!("cannot use {what}");
        StartError::File {
            path: self.identity_files.data_dir().join("server.json"),
            problem,
        }
    }
}

/// Returns the certificates of the trust-domain key and the founder, once the cluster exists.
fn founded(state: &State) -> Option<(Vec<u8>, Vec<u8>)> {
    let key = state.trust_domain_key()?.certificate.clone();
    Some((key, state.server(FIRST_SERVER_ID)?.peer_certificate.clone()))
}
