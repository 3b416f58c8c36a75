//! Creates a cluster by generating its keys and proposing its initial commands. The first authorities are created by
//! the rotation job.
//!
//! Keys are sealed before they are proposed. An interrupted attempt starts over, which is safe because the cluster is
//! not visible to any other party until its first command commits.

use mintmark_consensus::Consensus;
use mintmark_identity::validity::TtlPolicy;
use mintmark_proto::mintmark::raft::v1::{Actor, InitializeCluster, RaiseFormat, Refusal, command};
use mintmark_proto::mintmark::state::v1::{Server, Settings};
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::host::Host;
use mintmark_signer::{VaultPublicKey, generate_cluster_keys};
use mintmark_state::{FORMAT_NEWEST, State};

use super::error::StartError;
use super::identity_files::PeerKey;
use crate::config::Config;

pub const FIRST_SERVER_ID: u64 = 1;
const EPOCH: u64 = 1;

/// The identity and addresses of the founding server.
#[derive(Debug, Clone)]
pub struct FirstServer {
    /// Distinguishes this server's stores from those of a server whose disk was wiped.
    pub incarnation: [u8; 16],
    pub peer_address: String,
    pub api_address: String,
}

impl FirstServer {
    fn record(&self, config: &Config, peer_key: &PeerKey) -> Server {
        Server {
            node_id: FIRST_SERVER_ID,
            name: config.name.clone(),
            incarnation: self.incarnation.to_vec(),
            peer_address: self.peer_address.clone(),
            api_address: self.api_address.clone(),
            peer_spki_sha256: peer_key.verified_csr().spki_sha256().to_vec(),
            issuing: true,
            ..Server::default()
        }
    }
}

/// A cluster that is about to be created.
pub struct NewCluster {
    /// Certificate of its trust-domain key.
    pub trust_domain_key_certificate: Vec<u8>,
    /// The founder's peer certificate.
    pub peer_certificate: Vec<u8>,
    body: InitializeCluster,
}

impl NewCluster {
    /// Generates and seals the cluster's keys.
    ///
    /// # Errors
    /// Fails on a cryptographic library error.
    pub fn generate_keys(
        host: &Host,
        config: &Config,
        cluster_id: [u8; 16],
        founder: &FirstServer,
        peer_key: &PeerKey,
        vault_key: &VaultPublicKey,
    ) -> Result<Self, StartError> {
        let keys = generate_cluster_keys(
            &config.trust_domain,
            cluster_id,
            peer_key.verified_csr(),
            vault_key,
            host.entropy.as_ref(),
        );
        let keys = keys.map_err(|error| StartError::Init(describe_with_causes(&error)))?;
        let trust_domain_key_certificate = keys.trust_domain_key.certificate.clone();
        let peer_certificate = keys.peer_certificate;
        let body = InitializeCluster {
            trust_domain: config.trust_domain.to_string(),
            cluster_id: cluster_id.to_vec(),
            settings: Some(settings(config)),
            trust_domain_key: Some(keys.trust_domain_key),
            log_key: Some(keys.log_key),
            first_server: Some(Server {
                peer_certificate: peer_certificate.clone(),
                vault_public_key: vault_key.as_bytes().to_vec(),
                ..founder.record(config, peer_key)
            }),
            vault_records: keys.vault_records,
            wrapped_data_keys: vec![keys.wrapped_data_key],
            epoch: EPOCH,
        };
        Ok(Self {
            trust_domain_key_certificate,
            peer_certificate,
            body,
        })
    }

    /// Proposes the commands that initialize the cluster and upgrade it to the newest format.
    ///
    /// # Errors
    /// Fails if a command is not committed or is rejected.
    pub async fn propose(self, consensus: &Consensus) -> Result<(), StartError> {
        commit(consensus, command::Body::InitializeCluster(self.body)).await?;
        finish_creation(consensus).await
    }
}

/// Raises the format of a cluster whose only audit event is its initialization. A restart may separate the two commands.
///
/// # Errors
/// Fails if the command is not committed or is rejected.
pub async fn finish_creation(consensus: &Consensus) -> Result<(), StartError> {
    if consensus.read(State::audit_size) > 1 {
        return Ok(());
    }
    let format = FORMAT_NEWEST;
    commit(
        consensus,
        command::Body::RaiseFormat(RaiseFormat { format }),
    )
    .await
}

async fn commit(consensus: &Consensus, body: command::Body) -> Result<(), StartError> {
    let actor = Actor::server(FIRST_SERVER_ID);
    let proposed = consensus.propose(body, actor, None).await;
    let result = proposed
        .map_err(|error| StartError::Init(describe_with_causes(&error)))?
        .result;
    if result.refusal() != Refusal::Unspecified {
        return Err(StartError::Init(result.detail));
    }
    Ok(())
}

/// Returns the initial settings of a new cluster.
fn settings(config: &Config) -> Settings {
    // Configuration validation has already resolved the same TTLs.
    let ttl = TtlPolicy::resolve(config.ttl).unwrap_or_default();
    Settings {
        ca_ttl_seconds: ttl.ca.as_secs(),
        x509_svid_ttl_seconds: ttl.x509_svid.as_secs(),
        jwt_svid_ttl_seconds: ttl.jwt_svid.as_secs(),
        agent_svid_ttl_seconds: ttl.agent_svid.as_secs(),
        pq: config.pq.unwrap_or_default().into(),
        jwt_issuer: config.jwt_issuer.clone().unwrap_or_default(),
        development: config.development,
        revision: 0,
        ..Settings::default()
    }
}
