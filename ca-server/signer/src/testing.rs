//! A signer in memory, with real consensus of one member and real keys.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mintmark_consensus::testing::NoPeers;
use mintmark_consensus::{ClusterId, Consensus, RaftConfig};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::svid::x509::VerifiedCsr;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{
    Actor, AttestNode, CommandResult, CreateJoinToken, InitializeCluster, Refusal, actor,
};
use mintmark_proto::mintmark::state::v1::{AuthorityKind, JoinToken, PqMode, Server};
use mintmark_runtime::disk::MODE_DIRECTORY;
use mintmark_runtime::host::Host;
use mintmark_runtime::task::Tasks;
use mintmark_runtime::testing::MemoryHost;
use mintmark_state::testing::{
    initialize, local_actor, server, sha256_of_text, unidentified_actor,
};

use crate::authority::upstream::UpstreamSetting;
use crate::issuance::batch::{LoadShedder, Overloaded};
use crate::kek::KekSource;
use crate::{Signer, Vault, generate_cluster_keys};

/// 2026-11-24T11:00:00Z.
pub const START_TIME: Timestamp = Timestamp::from_unix_millis(1_795_518_000_000);
const CLUSTER_ID: [u8; 16] = [9; 16];

/// Returns a retry delay of one second for every shed request.
#[derive(Debug)]
pub struct FixedBackoff;

impl LoadShedder for FixedBackoff {
    fn shed(&self, _count: usize) -> Overloaded {
        let retry_after = Duration::from_secs(1);
        Overloaded::new(retry_after)
    }
}

/// The signer of server 1 of the trust domain `example.org`.
pub struct TestSigner {
    pub host: Host,
    pub consensus: Consensus,
    pub signer: Signer,
    pub tasks: Tasks,
}

impl TestSigner {
    /// Creates a cluster without keys, whose server never signs.
    pub async fn new() -> Self {
        Box::pin(Self::start(UpstreamSetting::Unset, |_, _| initialize())).await
    }

    /// Creates a cluster with keys, and waits for its first authorities.
    pub async fn issuing(hybrid: bool) -> Self {
        let with_keys = |host: &Host, vault: &Vault| {
            let mut body = initialize_with_keys(host, vault);
            let pq = if hybrid { PqMode::Hybrid } else { PqMode::Off };
            body.settings.get_or_insert_default().pq = pq.into();
            body
        };
        let this = Box::pin(Self::start(UpstreamSetting::Unset, with_keys)).await;
        let mut applied = this.consensus.watch_position();
        let is_active = |kind| {
            this.consensus
                .read(|state| state.active_authority(kind).is_some())
        };
        while !(is_active(AuthorityKind::X509) && is_active(AuthorityKind::Jwt)) {
            let changed = tokio::time::timeout(Duration::from_secs(60), applied.changed());
            changed.await.unwrap().unwrap();
        }
        this
    }

    pub(crate) async fn start(
        upstream: UpstreamSetting,
        first_command: impl FnOnce(&Host, &Vault) -> InitializeCluster,
    ) -> Self {
        let (host, tasks) = (MemoryHost::new(START_TIME, 7).host(), Tasks::new());
        let directory = Path::new("/data");
        host.disk.create_dir_all(directory, MODE_DIRECTORY).unwrap();
        let config = RaftConfig::new(1, ClusterId(CLUSTER_ID), "one:7000", "/data");
        let opening = Consensus::open(&host, &config, Arc::new(NoPeers), &tasks);
        let consensus: Consensus = opening.await.unwrap();
        consensus.bootstrap().await.unwrap();
        let vault = open_vault(&host, "one");
        let initialize = first_command(&host, &vault);
        let shedder = Arc::new(FixedBackoff);
        let signer = Signer::start(&host, &consensus, vault, upstream, shedder, &tasks);
        let this = Self {
            host,
            consensus,
            signer,
            tasks,
        };
        this.apply(Body::InitializeCluster(initialize)).await;
        this
    }

    /// Applies a command of the local administrator, which must be accepted.
    pub async fn apply(&self, body: Body) -> CommandResult {
        self.apply_as(local_actor(), body).await
    }

    /// Proposes a command by an actor of this kind, and returns the result.
    pub async fn propose(&self, kind: actor::Kind, body: Body) -> CommandResult {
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

    /// Applies a command, which must be accepted.
    pub async fn apply_as(&self, actor: Actor, body: Body) -> CommandResult {
        let result = self
            .consensus
            .propose(body, actor, None)
            .await
            .unwrap()
            .result;
        assert_eq!(result.refusal(), Refusal::Unspecified, "{}", result.detail);
        result
    }

    /// Attests an agent by join token.
    pub async fn join(&self, token: &str) -> SpiffeId {
        let agent = format!("spiffe://example.org/spire/agent/join_token/{token}");
        let create = CreateJoinToken {
            token: Some(JoinToken {
                token_sha256: sha256_of_text(token),
                expires_at_ms: START_TIME.unix_millis() + 600_000,
                ..JoinToken::default()
            }),
            alias_entry: None,
        };
        self.apply(Body::CreateJoinToken(create)).await;
        let attest = AttestNode {
            agent_id: agent.clone(),
            attestation_type: "join_token".into(),
            csr_spki_sha256: sha256_of_text(&agent),
            join_token_sha256: sha256_of_text(token),
            ..AttestNode::default()
        };
        self.apply_as(unidentified_actor(), Body::AttestNode(attest))
            .await;
        SpiffeId::parse(&agent).unwrap()
    }
}

/// Opens the vault of the server `name`, creating it and its KEK the first time.
pub fn open_vault(host: &Host, name: &str) -> Vault {
    let kek = KekSource::File(format!("/data/{name}.kek").into());
    let file = format!("/data/{name}.vault");
    Vault::open_or_create(&*host.disk, Path::new(&file), kek, &*host.entropy).unwrap()
}

/// Returns a CSR for a new key.
pub fn new_csr() -> VerifiedCsr {
    let key = rcgen::KeyPair::generate().unwrap();
    let csr = rcgen::CertificateParams::default().serialize_request(&key);
    VerifiedCsr::verify(csr.unwrap().der()).unwrap()
}

/// Returns the first command of a cluster, with keys that are sealed for `vault`.
pub fn initialize_with_keys(host: &Host, vault: &Vault) -> InitializeCluster {
    let trust_domain = "example.org".parse().unwrap();
    let (peer_key, vault_key) = (new_csr(), vault.public_key());
    let keys = generate_cluster_keys(
        &trust_domain,
        CLUSTER_ID,
        &peer_key,
        vault_key,
        &*host.entropy,
    );
    let keys = keys.unwrap();
    InitializeCluster {
        cluster_id: CLUSTER_ID.to_vec(),
        trust_domain_key: Some(keys.trust_domain_key),
        log_key: Some(keys.log_key),
        first_server: Some(Server {
            peer_spki_sha256: peer_key.spki_sha256().to_vec(),
            peer_certificate: keys.peer_certificate,
            vault_public_key: vault_key.as_bytes().to_vec(),
            ..server(1, "one")
        }),
        vault_records: keys.vault_records,
        wrapped_data_keys: vec![keys.wrapped_data_key],
        ..initialize()
    }
}
