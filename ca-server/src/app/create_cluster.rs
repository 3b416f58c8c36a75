//! Creates a cluster: its keys and its first commands. The rotation job creates the first authorities.
//!
//! Keys are sealed before they are proposed. An interrupted attempt starts over, which is safe because no other party
//! knows the cluster until its first command commits.

use mintmark_consensus::Consensus;
use mintmark_identity::statement::trust_domain_key_pin;
use mintmark_identity::svid::x509::CaCertificate;
use mintmark_identity::svid::x509::peer_certificate::PeerName;
use mintmark_identity::validity::TtlPolicy;
use mintmark_proto::mintmark::raft::v1::{Actor, InitializeCluster, RaiseFormat, Refusal, command};
use mintmark_proto::mintmark::state::v1::{
    Server, Settings, TrustDomainKey as KeyRecord, WrappedDataKey,
};
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::host::Host;
use mintmark_vault::seal::SealKey;
use mintmark_vault::seal_record;
use mintmark_vault::trust_domain_key::{TRUST_DOMAIN_KEY_RECORD, TrustDomainKey};
use mintmark_vault::wrap::{VaultPublicKey, WrapContext};

use super::error::StartError;
use super::identity_files::PeerKey;
use crate::authority::log_key::generate_log_key;
use crate::config::Config;
use crate::state::FORMAT_NEWEST;

pub const FIRST_SERVER_ID: u64 = 1;
const EPOCH: u64 = 1;
const DATA_KEY_VERSION: u32 = 1;

/// The identity and addresses of the founding server.
#[derive(Debug, Clone)]
pub struct FirstServer {
    /// Distinguishes its stores from those of a server whose disk was wiped.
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
        let failed = |error: &dyn std::error::Error| StartError::Init(describe_with_causes(error));
        let entropy = host.entropy.as_ref();
        let key = TrustDomainKey::generate(&config.trust_domain, entropy)
            .map_err(|error| failed(&error))?;
        let trust_domain_key_certificate = key.certificate().to_vec();
        let name = PeerName {
            trust_domain: config.trust_domain.clone(),
            epoch: EPOCH,
            node_id: FIRST_SERVER_ID,
        };
        let spki = peer_key.verified_csr().public_key_spki();
        let peer_certificate = key
            .certify_peer(&name, spki, entropy)
            .map_err(|error| failed(&error))?;
        let authority =
            CaCertificate::parse(&trust_domain_key_certificate).map_err(|error| failed(&error))?;
        let pin = trust_domain_key_pin(&authority).map_err(|error| failed(&error))?;

        let data_key = SealKey::generate(entropy);
        let seal = |name: &str, bytes: &[u8]| {
            seal_record(
                &data_key,
                DATA_KEY_VERSION,
                &cluster_id,
                name,
                bytes,
                entropy,
            )
            .map_err(|error| StartError::Init(describe_with_causes(&error)))
        };
        let key_bytes = key.key().to_bytes().map_err(|error| failed(&error))?;
        let (log_key, log_record) = generate_log_key(host, &config.trust_domain, EPOCH, seal)?;
        let context = WrapContext {
            cluster_id: &cluster_id,
            data_key_version: DATA_KEY_VERSION,
        };
        let wrapped = vault_key
            .wrap(&context, &data_key, entropy)
            .map_err(|error| failed(&error))?;
        let body = InitializeCluster {
            trust_domain: config.trust_domain.to_string(),
            cluster_id: cluster_id.to_vec(),
            settings: Some(settings(config)),
            trust_domain_key: Some(KeyRecord {
                certificate: trust_domain_key_certificate.clone(),
                spki_sha256: pin.to_vec(),
                vault_record: TRUST_DOMAIN_KEY_RECORD.to_owned(),
            }),
            log_key: Some(log_key),
            first_server: Some(Server {
                peer_certificate: peer_certificate.clone(),
                vault_public_key: vault_key.as_bytes().to_vec(),
                ..founder.record(config, peer_key)
            }),
            vault_records: vec![seal(TRUST_DOMAIN_KEY_RECORD, &key_bytes)?, log_record],
            wrapped_data_keys: vec![WrappedDataKey {
                node_id: FIRST_SERVER_ID,
                version: DATA_KEY_VERSION,
                wrapped,
            }],
            epoch: EPOCH,
        };
        Ok(Self {
            trust_domain_key_certificate,
            peer_certificate,
            body,
        })
    }

    /// Proposes the commands that initialize the cluster and raise it to the newest format.
    ///
    /// # Errors
    /// Fails if a command is not committed or is rejected.
    pub async fn propose(self, consensus: &Consensus) -> Result<(), StartError> {
        let actor = Actor::server(FIRST_SERVER_ID);
        let format = RaiseFormat {
            format: FORMAT_NEWEST,
        };
        for body in [
            command::Body::InitializeCluster(self.body),
            command::Body::RaiseFormat(format),
        ] {
            let proposed = consensus.propose(body, actor.clone(), None).await;
            let result = proposed
                .map_err(|error| StartError::Init(describe_with_causes(&error)))?
                .result;
            if result.refusal() != Refusal::Unspecified {
                return Err(StartError::Init(result.detail));
            }
        }
        Ok(())
    }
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
