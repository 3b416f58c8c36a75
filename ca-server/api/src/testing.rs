//! One server in memory.
//!
//! Consensus is real, with one member. [`TestServer::new`] signs nothing, because no key is sealed for it;
//! [`TestServer::issuing`] has real keys, and its rotation job creates real authorities.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests"
)]

use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use mintmark_access::proposer::{ApprovalHeaders, Proposer};
use mintmark_access::site_policy::PolicyEvaluator;
use mintmark_attestation::registry::AttestationSettings;
use mintmark_audit::AuditLog;
use mintmark_audit::committed::CommittedLog;
use mintmark_consensus::testing::NoPeers;
use mintmark_consensus::{ClusterId, Consensus, RaftConfig};
use mintmark_federation::settings::FetchSettings;
use mintmark_identity::clock::{Clock, Timestamp};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::svid::x509::VerifiedCsr;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::mintmark::raft::v1::{
    Actor, AdmitServer, AttestNode, CommandResult, CreateJoinToken, InitializeCluster, Refusal,
    actor, command,
};
use mintmark_proto::mintmark::state::v1::{
    AuthorityKind, JoinToken, LogKey, PqMode, Selector, Server, Settings,
    TrustDomainKey as KeyRecord,
};
use mintmark_runtime::Host;
use mintmark_runtime::disk::MODE_DIRECTORY;
use mintmark_runtime::grpc::{ConnectionCache, ConnectionInfo};
use mintmark_runtime::network::ConnectionPeer;
use mintmark_runtime::task::Tasks;
use mintmark_runtime::testing::{ElapsedClock, MemoryHost, MemoryProcess};
use mintmark_signer::authority::upstream::UpstreamSetting;
use mintmark_signer::kek::KekSource;
use mintmark_signer::{Vault, generate_cluster_keys};
use mintmark_tlog::note::NoteSigner;
use rcgen::{CertificateParams, KeyPair};
use rustls_pki_types::CertificateDer;
use sha2::{Digest as _, Sha256};
use tonic::Request;

use crate::components::{Components, ServerResources, ServiceSettings};
use crate::services::routes::Services;
use crate::services::sign_in::SignInSettings;

/// 2026-11-24T11:00:00Z.
pub const START_TIME: Timestamp = Timestamp::from_unix_millis(1_795_518_000_000);
const ORIGIN: &str = "example.org/audit/1";
const FOLDER: &str = "/data";

/// A server of the trust domain `example.org`.
pub struct TestServer {
    components: Box<Components>,
    pub services: Box<Services>,
    pub clock: Arc<WrongClock>,
}

impl Deref for TestServer {
    type Target = Components;

    fn deref(&self) -> &Components {
        &self.components
    }
}

/// A clock that may be set wrong.
#[derive(Debug)]
pub struct WrongClock {
    right: ElapsedClock,
    seconds: AtomicI64,
}

impl WrongClock {
    /// By how many seconds it is ahead from now on.
    pub fn set_offset(&self, seconds: i64) {
        self.seconds.store(seconds, Ordering::SeqCst);
    }
}

impl Clock for WrongClock {
    fn now(&self) -> Timestamp {
        let wrong = self.seconds.load(Ordering::SeqCst) * 1_000;
        Timestamp::from_unix_millis(self.right.now().unix_millis() + wrong)
    }
}

impl TestServer {
    /// A server that administers and does not sign.
    pub async fn new() -> Self {
        Box::pin(Self::founded(|_, _| initialize())).await
    }

    /// A server that signs.
    pub async fn issuing(hybrid: bool) -> Self {
        Self::issuing_with(|settings| {
            settings.pq = if hybrid { PqMode::Hybrid } else { PqMode::Off }.into();
        })
        .await
    }

    /// A server that signs, with other settings.
    pub async fn issuing_with(change: impl FnOnce(&mut Settings)) -> Self {
        let found = |host: &Host, vault: &Vault| {
            let mut body = initialize_with_keys(host, vault);
            change(body.settings.get_or_insert_default());
            body
        };
        let fixture = Box::pin(Self::founded(found)).await;
        let mut applied = fixture.consensus.watch_position();
        let signs = |kind| {
            fixture
                .consensus
                .read(|state| state.active_authority(kind).is_some())
        };
        let ready = async {
            while !(signs(AuthorityKind::X509) && signs(AuthorityKind::Jwt)) {
                applied.changed().await.unwrap();
            }
        };
        tokio::time::timeout(Duration::from_secs(60), ready)
            .await
            .expect("authorities are made");
        fixture
    }

    async fn founded(make: impl FnOnce(&Host, &Vault) -> InitializeCluster) -> Self {
        let memory = MemoryHost::new(START_TIME, 7);
        let clock = Arc::new(WrongClock {
            right: memory.clock,
            seconds: AtomicI64::new(0),
        });
        let host = Host {
            clock: clock.clone(),
            ..memory.host()
        };
        let tasks = Tasks::new();
        host.disk
            .create_dir_all(Path::new(FOLDER), MODE_DIRECTORY)
            .unwrap();
        let config = RaftConfig::new(1, ClusterId([9; 16]), "one:7000", FOLDER);
        let consensus: Consensus = Consensus::open(&host, &config, Arc::new(NoPeers), &tasks)
            .await
            .unwrap();
        consensus.bootstrap().await.unwrap();
        let kek = KekSource::File(Path::new("/data/kek").to_owned());
        let file = Path::new("/data/vault");
        let vault = Vault::open_or_create(&*host.disk, file, kek, &*host.entropy).unwrap();
        let body = make(&host, &vault);
        let leaves = Arc::new(CommittedLog::new(consensus.clone()));
        let folder = Path::new(FOLDER);
        let audit = AuditLog::start(&host, leaves, folder, folder, &tasks).await;
        let audit = audit.unwrap();
        let resources = ServerResources {
            kubernetes: mintmark_kubernetes::clusters::Clusters::new(&host, &consensus, None, &[]),
            host,
            consensus,
            vault,
            audit,
            upstream: UpstreamSetting::Unset,

            limits: Default::default(),
            // A test binary cannot evaluate policies, so every evaluation fails.
            policy_evaluator: PolicyEvaluator::new(Path::new("/no/such/program")),
            bundle_fetching: FetchSettings::default(),
        };
        let components = Components::start(resources, &tasks, tasks.clone());
        let services = components.services(ServiceSettings {
            attestation: &AttestationSettings::default(),
            server_pods: None,
            sign_in: SignInSettings::default(),
            bundle_endpoint: None,
        });
        let fixture = Self {
            components: Box::new(components),
            services: Box::new(services),
            clock,
        };
        fixture.apply(command::Body::InitializeCluster(body)).await;
        fixture
    }

    /// Applies a command of the local administrator's, which must be accepted.
    pub async fn apply(&self, body: command::Body) -> CommandResult {
        let result = self.propose(actor::Kind::Local, body).await;
        assert_eq!(result.refusal(), Refusal::Unspecified, "{}", result.detail);
        result
    }

    /// Applies a command from this kind of actor.
    pub async fn propose(&self, kind: actor::Kind, body: command::Body) -> CommandResult {
        let actor = Actor {
            kind: kind.into(),
            ..Actor::default()
        };
        self.consensus
            .propose(body, actor, None)
            .await
            .unwrap()
            .result
    }

    /// Attests an agent by join token.
    pub async fn join(&self, token: &str, selectors: &[(&str, &str)]) -> SpiffeId {
        let agent = SpiffeId::parse(&format!(
            "spiffe://example.org/spire/agent/join_token/{token}"
        ));
        let agent = agent.unwrap();
        let token_sha256 = Sha256::digest(token.as_bytes()).to_vec();
        let expires_at_ms = START_TIME.unix_millis() + 600_000;
        let made = JoinToken {
            token_sha256: token_sha256.clone(),
            expires_at_ms,
            ..JoinToken::default()
        };
        let made = CreateJoinToken {
            token: Some(made),
            alias_entry: None,
        };
        self.apply(command::Body::CreateJoinToken(made)).await;
        let selector = |(kind, value): &(&str, &str)| Selector {
            kind: (*kind).to_owned(),
            value: (*value).to_owned(),
        };
        let attest = command::Body::AttestNode(AttestNode {
            agent_id: agent.to_string(),
            attestation_type: "join_token".into(),
            selectors: selectors.iter().map(selector).collect(),
            csr_spki_sha256: Sha256::digest(agent.as_str()).to_vec(),
            join_token_sha256: token_sha256,
            ..AttestNode::default()
        });
        let result = self.propose(actor::Kind::Nobody, attest).await;
        assert_eq!(result.refusal(), Refusal::Unspecified, "{}", result.detail);
        agent
    }
}

/// Makes a cluster whose server does not sign.
pub fn initialize() -> InitializeCluster {
    let signer = NoteSigner::from_seed(ORIGIN, &[7; 32]).unwrap();
    InitializeCluster {
        trust_domain: "example.org".into(),
        cluster_id: vec![9; 16],
        settings: Some(Settings {
            ca_ttl_seconds: 86_400,
            x509_svid_ttl_seconds: 3_600,
            jwt_svid_ttl_seconds: 300,
            agent_svid_ttl_seconds: 3_600,
            ..Settings::default()
        }),
        trust_domain_key: Some(KeyRecord {
            certificate: vec![1, 2, 3],
            spki_sha256: vec![4; 32],
            vault_record: "tdk".into(),
        }),
        log_key: Some(LogKey {
            public_key: signer.verifier().public_key().to_vec(),
            origin: ORIGIN.into(),
            vault_record: "log".into(),
        }),
        first_server: Some(Server {
            node_id: 1,
            name: "one".into(),
            incarnation: vec![5; 16],
            peer_address: "one:7000".into(),
            api_address: "one:8081".into(),
            peer_spki_sha256: vec![6; 32],
            peer_certificate: vec![1],
            vault_public_key: vec![2],
            issuing: true,
            admitted_at_ms: 0,
            ..Server::default()
        }),
        epoch: 1,
        ..InitializeCluster::default()
    }
}

/// As [`initialize`], with keys that are sealed for this server.
fn initialize_with_keys(host: &Host, vault: &Vault) -> InitializeCluster {
    let entropy = host.entropy.as_ref();
    let mut body = initialize();
    let cluster_id: [u8; 16] = body.cluster_id.clone().try_into().unwrap();
    let domain = TrustDomain::parse("example.org").unwrap();
    let peer_key = KeyPair::generate().unwrap();
    let csr = CertificateParams::default().serialize_request(&peer_key);
    let keys = generate_cluster_keys(
        &domain,
        cluster_id,
        &VerifiedCsr::verify(csr.unwrap().der()).unwrap(),
        vault.public_key(),
        entropy,
    )
    .unwrap();
    body.trust_domain_key = Some(keys.trust_domain_key);
    body.log_key = Some(keys.log_key);
    body.vault_records = keys.vault_records;
    body.wrapped_data_keys = vec![keys.wrapped_data_key];
    if let Some(server) = &mut body.first_server {
        server.vault_public_key = vault.public_key().as_bytes().to_vec();
    }
    body
}

/// A proposer whose call has no approval metadata.
pub fn proposer(actor: Actor) -> Proposer {
    let approval = ApprovalHeaders::default();
    Proposer { actor, approval }
}

/// A request over the admin socket.
pub fn local_request<T>(message: T) -> Request<T> {
    from(
        message,
        ConnectionPeer::Unix(MemoryProcess::new(1, 0, 0).peer()),
    )
}

/// A request from somewhere, without a certificate.
pub fn anonymous_request<T>(message: T) -> Request<T> {
    from(
        message,
        ConnectionPeer::Tcp(std::net::SocketAddr::from(([192, 0, 2, 1], 40_000))),
    )
}

fn from<T>(message: T, peer: ConnectionPeer) -> Request<T> {
    let mut request = Request::new(message);
    request.extensions_mut().insert(ConnectionInfo {
        peer,
        peer_certificates: Arc::new([]),
        tls_exporter: None,
        cache: ConnectionCache::default(),
    });
    request
}

/// A request authenticated with this certificate chain.
pub fn request_with_chain<T>(message: T, chain: &[Vec<u8>]) -> Request<T> {
    let mut request = anonymous_request(message);
    if let Some(info) = request.extensions_mut().get_mut::<ConnectionInfo>() {
        info.peer_certificates = chain
            .iter()
            .map(|der| CertificateDer::from(der.clone()))
            .collect();
    }
    request
}

/// A server that issues, and never proves that it can use a key.
pub fn silent_server() -> AdmitServer {
    AdmitServer {
        server: Some(Server {
            name: "two".into(),
            incarnation: vec![8; 16],
            peer_address: "two:7000".into(),
            api_address: "two:8081".into(),
            peer_spki_sha256: vec![8; 32],
            peer_certificate: vec![1],
            vault_public_key: vec![2],
            issuing: true,
            ..Server::default()
        }),
        ..AdmitServer::default()
    }
}
