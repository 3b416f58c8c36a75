//! A test cluster with a manual clock, and shorthands for commands.

#![allow(
    missing_docs,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::new_without_default,
    clippy::must_use_candidate,
    reason = "for tests, which read better with short words"
)]

pub mod approval_log;

use std::sync::LazyLock;

use mintmark_governance::approval::sign_approval;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::key_manager::{SigningKey, spki_sha256};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::raft::v1::actor::Kind;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::intent::{
    AdminMint, AgentSubject, EntrySubject, Kind as IntentKind, ServerSubject, Subject,
};
use mintmark_proto::mintmark::raft::v1::{
    ActivateAuthority, Actor, ApproveAction, AttestNode, Command, CommandResult, CreateEntries,
    EnableGovernance, EndGrant, InitializeCluster, Intent, IssueBatch, ItemResult,
    PrepareAuthority, ProveAuthority, PublishAuthority, PutGrant, PutOperator, RaiseFormat,
    Refusal, SetOperatorState, activate_authority,
};
use mintmark_proto::mintmark::state::v1::{
    Authority, AuthorityKind, Entry, Grant, LogKey, Operator, PqMode, Role, Selector, Server,
    Settings, TrustDomainKey, VaultRecord,
};
use mintmark_tlog::note::NoteSigner;
use prost::Message as _;
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, KeyUsagePurpose};
use sha2::{Digest as _, Sha256};

use crate::{
    ApplyOutcome, COMMAND_VERSION, FORMAT_NEWEST, MissingQuorumEffect, State, refusal_code,
};

pub const TRUST_DOMAIN: &str = "example.org";
pub const LOG_ORIGIN: &str = "example.org/audit/1";
/// 2026-11-24T11:00:00Z, in milliseconds.
pub const START_MS: i64 = 1_795_518_000_000;
pub const MINUTE: i64 = 60_000;
pub const HOUR: i64 = 60 * MINUTE;
pub const CA_TTL: i64 = 24 * HOUR;

/// Accessors that only tests use.
impl State {
    /// How many join tokens there are, consumed and expired ones included until they are pruned.
    pub fn join_token_count(&self) -> usize {
        self.tokens.len()
    }

    /// Returns the number of recorded evictions.
    pub fn eviction_count(&self) -> usize {
        let evictions = self.evictions.as_ref();
        evictions.map_or(0, |evictions| evictions.encode().evicted.len())
    }

    /// Returns the number of external tokens recorded as exchanged.
    pub fn spent_token_count(&self) -> usize {
        let exchanges = self.token_exchanges.encode();
        exchanges.map_or(0, |exchanges| exchanges.spent.len())
    }

    /// Returns the current effect of a missing witness quorum.
    pub fn missing_quorum_effect(&self, now: Timestamp) -> MissingQuorumEffect {
        self.witnesses.missing_quorum_effect(now.max(self.now))
    }

    /// Returns the number of stored idempotent results.
    pub fn remembered_result_count(&self) -> usize {
        self.idempotency.records().count()
    }

    /// Returns the stored result for this idempotency key.
    pub fn remembered_result(&self, key: &[u8]) -> Option<CommandResult> {
        let record = self.idempotency.records().find(|record| record.key == key);
        record.map(|record| CommandResult::decode(&*record.result).unwrap())
    }

    /// Returns when a removed server last left. It may have kept the keys that it received until then.
    pub fn server_left_at(&self) -> Timestamp {
        Timestamp::from_unix_millis(self.servers.last_departure_ms())
    }
}

/// A generated certificate and SPKI for tests.
pub struct KeyMaterial {
    pub certificate: Vec<u8>,
    pub spki: Vec<u8>,
}

impl KeyMaterial {
    /// Generates a self-signed CA, optionally with a URI SAN.
    pub fn generate(uri: Option<&str>) -> Self {
        use rcgen::PublicKeyData as _;
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let name = uri.map(|uri| rcgen::SanType::URI(uri.try_into().unwrap()));
        params.subject_alt_names.extend(name);
        Self {
            certificate: params.self_signed(&key).unwrap().der().to_vec(),
            spki: key.subject_public_key_info(),
        }
    }
}

static MATERIAL: LazyLock<Vec<KeyMaterial>> =
    LazyLock::new(|| (0..24).map(|_| KeyMaterial::generate(None)).collect());

pub fn key_material(n: usize) -> &'static KeyMaterial {
    &MATERIAL[n % MATERIAL.len()]
}

pub fn spiffe_id_text(path: &str) -> String {
    format!("spiffe://{TRUST_DOMAIN}{path}")
}

pub fn test_spiffe_id(path: &str) -> SpiffeId {
    SpiffeId::parse(&spiffe_id_text(path)).unwrap()
}

pub fn sha256_of_text(text: &str) -> Vec<u8> {
    Sha256::digest(text.as_bytes()).to_vec()
}

pub fn selector(text: &str) -> Selector {
    let (kind, value) = text.split_once(':').unwrap();
    Selector {
        kind: kind.into(),
        value: value.into(),
    }
}

pub fn selectors(texts: &[&str]) -> Vec<Selector> {
    let mut all: Vec<Selector> = texts.iter().map(|text| selector(text)).collect();
    all.sort_by(|a, b| (&a.kind, &a.value).cmp(&(&b.kind, &b.value)));
    all
}

pub fn entry(entry_id: &str, parent: &str, path: &str, with: &[&str]) -> Entry {
    Entry {
        id: entry_id.into(),
        spiffe_id: spiffe_id_text(path),
        parent_id: spiffe_id_text(parent),
        selectors: selectors(with),
        ..Entry::default()
    }
}

pub fn settings() -> Settings {
    Settings {
        ca_ttl_seconds: 24 * 3600,
        x509_svid_ttl_seconds: 3600,
        jwt_svid_ttl_seconds: 300,
        agent_svid_ttl_seconds: 3600,
        pq: PqMode::Off.into(),
        ..Settings::default()
    }
}

pub fn server(node_id: u64, name: &str) -> Server {
    Server {
        peer_key_renewal: None,
        node_id,
        name: name.into(),
        incarnation: sha256_of_text(name)[..16].to_vec(),
        peer_address: format!("{name}:7000"),
        api_address: format!("{name}:8081"),
        peer_spki_sha256: sha256_of_text(&format!("peer {name}")),
        peer_certificate: vec![1],
        vault_public_key: vec![2],
        issuing: true,
        admitted_at_ms: 0,
        leaving: false,
        compromised: false,
        non_voter: false,
        kek_migration: None,
    }
}

pub fn log_signer() -> NoteSigner {
    NoteSigner::from_seed(LOG_ORIGIN, &[7; 32]).unwrap()
}

pub fn initialize() -> InitializeCluster {
    InitializeCluster {
        trust_domain: TRUST_DOMAIN.into(),
        cluster_id: vec![9; 16],
        settings: Some(settings()),
        trust_domain_key: Some(TrustDomainKey {
            certificate: vec![1, 2, 3],
            spki_sha256: sha256_of_text("trust-domain key"),
            vault_record: "tdk".into(),
        }),
        log_key: Some(LogKey {
            public_key: log_signer().verifier().public_key().to_vec(),
            origin: LOG_ORIGIN.into(),
            vault_record: "log".into(),
        }),
        first_server: Some(server(1, "one")),
        vault_records: vec![record("log", 1)],
        wrapped_data_keys: Vec::new(),
        epoch: 1,
    }
}

/// Builds the command that starts this state's next epoch with the same servers.
pub fn next_epoch(state: &State) -> mintmark_proto::mintmark::raft::v1::BeginEpoch {
    let epoch = state.epoch() + 1;
    let origin = format!("{}/audit/{epoch}-0a0b0c0d", state.trust_domain().unwrap());
    let signer = NoteSigner::from_seed(&origin, &[8; 32]).unwrap();
    mintmark_proto::mintmark::raft::v1::BeginEpoch {
        epoch,
        ground: "restored".into(),
        known_until_ms: state.last_command_time().unix_millis(),
        log_key: Some(LogKey {
            public_key: signer.verifier().public_key().to_vec(),
            origin,
            vault_record: "log".into(),
        }),
        log_key_record: Some(record("log", state.data_key_version().max(1))),
        ..Default::default()
    }
}

pub fn record(name: &str, version: u32) -> VaultRecord {
    VaultRecord {
        name: name.into(),
        data_key_version: version,
        sealed: vec![0xee; 48],
    }
}

pub fn local_actor() -> Actor {
    Actor {
        kind: Kind::Local.into(),
        ..Actor::default()
    }
}

pub fn unidentified_actor() -> Actor {
    Actor {
        kind: Kind::Nobody.into(),
        ..Actor::default()
    }
}

pub fn server_actor(node_id: u64) -> Actor {
    Actor::server(node_id)
}

pub fn agent_actor(path: &str) -> Actor {
    Actor {
        kind: Kind::Agent.into(),
        spiffe_id: spiffe_id_text(path),
        ..Actor::default()
    }
}

pub fn admin_actor(path: &str) -> Actor {
    Actor {
        kind: Kind::Admin.into(),
        spiffe_id: spiffe_id_text(path),
        ..Actor::default()
    }
}

/// A signed-in operator whose ID repeats this byte.
pub fn operator_actor(operator: u8) -> Actor {
    role_actor(&operator_path(operator))
}

/// A user with a session key.
pub fn person_actor(operator: u8, key: &SigningKey) -> Actor {
    Actor {
        key_sha256: spki_sha256(key.spki_der()).to_vec(),
        ..operator_actor(operator)
    }
}

/// An actor with an SVID for this path, who is authorized by roles.
pub fn role_actor(path: &str) -> Actor {
    Actor {
        kind: Kind::Operator.into(),
        spiffe_id: spiffe_id_text(path),
        ..Actor::default()
    }
}

pub fn operator_path(operator: u8) -> String {
    format!("/mintmark/operator/{}", id_from_byte(operator))
}

/// An ID that repeats one byte.
pub fn id_from_byte(byte: u8) -> String {
    hex::encode([byte; 16])
}

pub fn grant(byte: u8, who: &[&str], role: Role, scope: &str) -> Grant {
    Grant {
        id: id_from_byte(byte),
        who: selectors(who),
        role: role.into(),
        scope: scope.into(),
        ..Grant::default()
    }
}

pub fn put_grant(grant: Grant) -> Body {
    Body::PutGrant(PutGrant { grant: Some(grant) })
}

pub fn end_grant(byte: u8) -> Body {
    Body::EndGrant(EndGrant {
        id: id_from_byte(byte),
    })
}

pub fn set_suspended(operator: u8, suspended: bool) -> Body {
    Body::SetOperatorState(SetOperatorState {
        id: id_from_byte(operator),
        suspended,
    })
}

/// The path of an agent that joined with this token.
pub fn token_agent(token: &str) -> String {
    format!("/spire/agent/join_token/{token}")
}

/// The state, log index and clock of a test cluster.
#[derive(Clone)]
pub struct TestCluster {
    pub state: State,
    pub index: u64,
    pub now: i64,
    pub leaves: Vec<Vec<u8>>,
    pub serials: u64,
}

impl TestCluster {
    /// Nothing applied yet.
    pub fn uninitialized() -> Self {
        Self {
            state: State::new(),
            index: 0,
            now: START_MS,
            leaves: Vec::new(),
            serials: 0,
        }
    }

    /// Initialised, without authorities.
    pub fn new() -> Self {
        let mut cluster = Self::uninitialized();
        cluster.accept(local_actor(), Body::InitializeCluster(initialize()));
        cluster
    }

    /// With active authorities of X.509 (`x0`) and JWT (`j0`), and one agent,
    /// `/spire/agent/test/a`, with an SVID that has acknowledged the bundle.
    pub fn with_authorities() -> Self {
        let mut cluster = Self::new();
        cluster.start_authority("x0", AuthorityKind::X509, 0);
        cluster.start_authority("j0", AuthorityKind::Jwt, 1);
        cluster.join("/spire/agent/test/a", &["node:a"]);
        cluster
    }

    /// Like `with_authorities`, in the newest format and with an admin grant for `group:admins`.
    pub fn with_governance() -> Self {
        let mut cluster = Self::with_authorities();
        let format = FORMAT_NEWEST;
        cluster.accept(server_actor(1), Body::RaiseFormat(RaiseFormat { format }));
        let first = Some(grant(0, &["group:admins"], Role::Admin, "/"));
        cluster.accept(
            local_actor(),
            Body::EnableGovernance(EnableGovernance { first }),
        );
        cluster
    }

    /// Builds the command for a sign-in with these selectors.
    pub fn sign_in(&self, operator: u8, shown: &[&str]) -> Body {
        let operator = Some(Operator {
            id: id_from_byte(operator),
            selectors: selectors(shown),
            suspended: false,
            signed_in_at_ms: self.now,
            session_until_ms: self.now + 12 * HOUR,
            key_sha256: Vec::new(),
        });
        Body::PutOperator(PutOperator { operator })
    }

    /// Builds the sign-in of an identity provider's user with this session key.
    pub fn sign_in_person(&self, operator: u8, group: &str, key: &SigningKey) -> Body {
        let person = format!("oidc:sub:{operator}");
        let Body::PutOperator(mut body) = self.sign_in(operator, &[group, &person]) else {
            unreachable!("a sign-in is one");
        };
        if let Some(operator) = &mut body.operator {
            operator.key_sha256 = spki_sha256(key.spki_der()).to_vec();
        }
        Body::PutOperator(body)
    }

    /// Builds a user's approval of a request in its current state.
    pub fn approve(&self, request: &str, key: &SigningKey) -> Body {
        let id = request.parse().unwrap();
        let action = self.state.action_request(&id);
        let action = action.map(|request| self.state.action_sha256(request));
        Body::ApproveAction(ApproveAction {
            id: request.to_owned(),
            public_key: key.spki_der().to_vec(),
            signature: sign_approval(key, &action.unwrap_or_default()).unwrap(),
            assertion: None,
        })
    }

    pub fn timestamp(&self) -> Timestamp {
        Timestamp::from_unix_millis(self.now)
    }

    pub fn sleep(&mut self, millis: i64) {
        self.now += millis;
    }

    pub fn command(&self, actor: Actor, body: Body) -> Command {
        Command {
            version: COMMAND_VERSION,
            time_ms: self.now,
            actor: Some(actor),
            body: Some(body),
            ..Command::default()
        }
    }

    /// Applies any command at the next index and keeps its leaves.
    pub fn apply_command(&mut self, command: &Command) -> ApplyOutcome {
        self.index += 1;
        let before = self.state.audit_size();
        assert_eq!(before, self.leaves.len() as u64, "every leaf was returned");
        let applied = self.state.apply(self.index, command);
        assert_eq!(applied.first_leaf_index, before);
        self.leaves.extend(applied.leaves.iter().cloned());
        assert_eq!(self.state.audit_size(), self.leaves.len() as u64);
        applied
    }

    pub fn apply(&mut self, actor: Actor, body: Body) -> ApplyOutcome {
        let command = self.command(actor, body);
        self.apply_command(&command)
    }

    /// Applies a command that must be accepted, with all its items.
    pub fn accept(&mut self, actor: Actor, body: Body) -> ApplyOutcome {
        let shown = format!("{body:?}");
        let applied = self.apply(actor, body);
        let result = &applied.result;
        assert_eq!(
            result.refusal(),
            Refusal::Unspecified,
            "{} of {shown}",
            result.detail
        );
        for item in &result.items {
            assert_eq!(
                item.refusal(),
                Refusal::Unspecified,
                "{} of {shown}",
                item.detail
            );
        }
        applied
    }

    /// Applies a command that must be refused as a whole, leaving one denial.
    pub fn refuse(&mut self, actor: Actor, body: Body, refusal: Refusal) -> CommandResult {
        let shown = format!("{body:?}");
        let before = self.snapshot_without_logs();
        self.check_repeated(self.command(actor.clone(), body.clone()));
        let applied = self.apply(actor, body);
        let result = applied.result.clone();
        assert_eq!(result.refusal(), refusal, "{} of {shown}", result.detail);
        assert!(!result.detail.is_empty(), "a refusal says why: {shown}");
        assert!(applied.events.is_empty(), "{:?}", applied.events);
        if refusal == Refusal::Stale {
            assert!(applied.leaves.is_empty(), "stale leaves no leaf");
        } else {
            let leaf = last_leaf(&applied);
            assert_eq!(leaf.decision, "denied");
            assert_eq!(leaf.reason, refusal_code(refusal));
        }
        assert_eq!(
            self.snapshot_without_logs(),
            before,
            "a refusal changes nothing: {shown}"
        );
        result
    }

    /// Checks that retrying a refused command gives the same result, although the newest format stores no message.
    fn check_repeated(&self, command: Command) {
        let mut copy = self.clone();
        let format = FORMAT_NEWEST;
        copy.apply(local_actor(), Body::RaiseFormat(RaiseFormat { format }));
        let key = vec![0xaa; 16];
        let command = Command {
            idempotency_key: key.clone(),
            ..command
        };
        let first = copy.apply_command(&command).result;
        let again = copy.apply_command(&command).result;
        assert_eq!(
            (again.refusal(), &again.detail),
            (first.refusal(), &first.detail)
        );
        let stored = copy.state.remembered_result(&key).unwrap_or_default();
        let fields = stored.reason.iter().flat_map(|reason| &reason.fields);
        let mut texts = fields.chain([&stored.detail]);
        assert!(!texts.any(|text| text.contains(' ')), "{stored:?}");
    }

    /// Returns the state without the audit tree and log positions.
    fn snapshot_without_logs(&self) -> mintmark_proto::mintmark::state::v1::Snapshot {
        let encoded = self.state.encode();
        let mut snapshot =
            mintmark_proto::mintmark::state::v1::Snapshot::decode(&*encoded).unwrap();
        snapshot.audit_frontier.clear();
        snapshot.recent_roots.clear();
        snapshot.idempotency.clear();
        snapshot.applied_index = 0;
        snapshot.command_time_ms = 0;
        snapshot.downtime = None;
        snapshot
    }

    pub fn create(&mut self, entry: Entry) -> ItemResult {
        let body = Body::CreateEntries(CreateEntries {
            entries: vec![entry],
        });
        self.apply(local_actor(), body).result.items.remove(0)
    }

    pub fn authority(&self, authority_id: &str, kind: AuthorityKind, n: usize) -> Authority {
        let material = key_material(n);
        Authority {
            id: authority_id.into(),
            kind: kind.into(),
            not_before_ms: self.now - 10_000,
            not_after_ms: self.now + CA_TTL,
            certificate: match kind {
                AuthorityKind::X509 => material.certificate.clone(),
                _ => Vec::new(),
            },
            public_key_spki: material.spki.clone(),
            ..Authority::default()
        }
    }

    pub fn prepare(&self, authority_id: &str, kind: AuthorityKind, n: usize) -> Body {
        Body::PrepareAuthority(PrepareAuthority {
            authority: Some(self.authority(authority_id, kind, n)),
            key: Some(record(
                &format!("authority/{authority_id}"),
                self.state.data_key_version().max(1),
            )),
            cold_start: false,
        })
    }

    pub fn start_authority(&mut self, authority_id: &str, kind: AuthorityKind, n: usize) {
        let prepare = self.prepare(authority_id, kind, n);
        self.accept(server_actor(1), prepare);
        self.accept(server_actor(1), publish_authority(authority_id));
        self.accept(server_actor(1), prove_authority(authority_id, 1));
        let ground = if self.state.lacks_active_authority(kind, self.timestamp()) {
            activate_authority::Ground::ColdStart
        } else {
            activate_authority::Ground::Acknowledged
        };
        self.accept(server_actor(1), activate(authority_id, ground));
    }

    pub fn attest(&self, path: &str, node_selectors: &[&str], key: &str) -> AttestNode {
        AttestNode {
            agent_id: spiffe_id_text(path),
            attestation_type: path.split('/').nth(3).unwrap().into(),
            selectors: selectors(node_selectors),
            csr_spki_sha256: sha256_of_text(key),
            join_token_sha256: Vec::new(),
            can_reattest: true,
            evidence_sha256: sha256_of_text("evidence"),
            ..AttestNode::default()
        }
    }

    /// Attests an agent with key `<path> key`, gives it an SVID, acknowledges.
    pub fn join(&mut self, path: &str, node_selectors: &[&str]) {
        let attest = self.attest(path, node_selectors, &format!("{path} key"));
        self.accept(unidentified_actor(), Body::AttestNode(attest));
        let intent = self.agent_intent(path, &[], &format!("{path} key"));
        assert_eq!(self.issue(intent).refusal(), Refusal::Unspecified);
        let sequence = self.state.bundle_sequence();
        self.accept(server_actor(1), acknowledge(path, sequence));
    }

    pub fn next_serial(&mut self) -> Vec<u8> {
        self.serials += 1;
        let mut serial = vec![0x11; 8];
        serial.extend_from_slice(&self.serials.to_be_bytes());
        serial
    }

    /// An X.509 intent that every rule allows, but for its subject.
    pub fn intent(&mut self, subject: Subject, spiffe_id: String) -> Intent {
        let second = self.now / 1000 * 1000;
        Intent {
            kind: IntentKind::X509.into(),
            subject: Some(subject),
            spiffe_id,
            requesting_agent: String::new(),
            spki_sha256: sha256_of_text("workload key"),
            serial: self.next_serial(),
            svid_hash: sha256_of_text("tbs"),
            profile_version: 1,
            authority_id: "x0".into(),
            not_before_ms: second - 10_000,
            not_after_ms: second + HOUR,
            audience_sha256: Vec::new(),
            on_behalf_of: String::new(),
        }
    }

    pub fn entry_intent(&mut self, agent: &str, entry_id: &str) -> Intent {
        let entry_id_ = entry_id.parse().unwrap();
        let known = self.state.entry(&entry_id_).expect("the entry is there");
        let (revision, spiffe_id) = (known.revision, known.spiffe_id.to_string());
        let subject = Subject::Entry(EntrySubject {
            id: entry_id.into(),
            revision,
        });
        Intent {
            requesting_agent: spiffe_id_text(agent),
            ..self.intent(subject, spiffe_id)
        }
    }

    pub fn agent_intent(&mut self, agent: &str, presented: &[u8], key: &str) -> Intent {
        let subject = Subject::Agent(AgentSubject {
            agent_id: spiffe_id_text(agent),
            presented_serial: presented.to_vec(),
        });
        Intent {
            spki_sha256: sha256_of_text(key),
            ..self.intent(subject, spiffe_id_text(agent))
        }
    }

    pub fn server_intent(&mut self, node_id: u64) -> Intent {
        let subject = Subject::Server(ServerSubject { node_id });
        self.intent(subject, spiffe_id_text("/spire/server"))
    }

    pub fn mint_intent(&mut self, path: &str) -> Intent {
        self.intent(Subject::AdminMint(AdminMint {}), spiffe_id_text(path))
    }

    /// Issues one intent as a server's batch.
    pub fn issue(&mut self, intent: Intent) -> ItemResult {
        self.issue_by(server_actor(1), intent)
    }

    pub fn issue_by(&mut self, actor: Actor, intent: Intent) -> ItemResult {
        let applied = self.apply(actor, issue_batch(vec![intent]));
        assert_eq!(
            applied.result.refusal(),
            Refusal::Unspecified,
            "{}",
            applied.result.detail
        );
        applied.result.items[0].clone()
    }

    pub fn node(&self, path: &str) -> mintmark_proto::mintmark::state::v1::AttestedNode {
        self.state
            .agent_record(&test_spiffe_id(path))
            .expect("the agent is attested")
            .clone()
    }

    /// Every leaf so far, decoded.
    pub fn decoded_leaves(&self) -> Vec<Leaf> {
        self.leaves
            .iter()
            .map(|bytes| Leaf::decode(&**bytes).unwrap())
            .collect()
    }
}

pub fn connect_cluster(name: &str, identities: &[&str]) -> Body {
    let cluster = Some(mintmark_proto::mintmark::kubernetes::v1::Cluster {
        name: name.to_owned(),
        identities: identities.iter().map(ToString::to_string).collect(),
        dns_suffixes: vec![format!("{name}.test")],
        federates_with: vec![format!("partner-of-{name}.test")],
        namespace: "mintmark".to_owned(),
        ..Default::default()
    });
    Body::ConnectKubernetesCluster(
        mintmark_proto::mintmark::raft::v1::ConnectKubernetesCluster { cluster },
    )
}

pub fn issue_batch(intents: Vec<Intent>) -> Body {
    Body::IssueBatch(IssueBatch { intents })
}

pub fn publish_authority(authority_id: &str) -> Body {
    Body::PublishAuthority(PublishAuthority {
        authority_id: authority_id.into(),
    })
}

pub fn prove_authority(authority_id: &str, node_id: u64) -> Body {
    let signature = vec![1; 70];
    Body::ProveAuthority(ProveAuthority {
        authority_id: authority_id.into(),
        node_id,
        signature,
    })
}

pub fn activate(authority_id: &str, ground: activate_authority::Ground) -> Body {
    Body::ActivateAuthority(ActivateAuthority {
        authority_id: authority_id.into(),
        ground: ground.into(),
    })
}

pub fn acknowledge(path: &str, sequence: u64) -> Body {
    acknowledge_bundle_streaming(path, sequence, true)
}

pub fn acknowledge_bundle_streaming(path: &str, sequence: u64, streams: bool) -> Body {
    use mintmark_proto::mintmark::raft::v1::AcknowledgeBundle;
    use mintmark_proto::mintmark::raft::v1::acknowledge_bundle::Acknowledgement;
    Body::AcknowledgeBundle(AcknowledgeBundle {
        acknowledgements: vec![Acknowledgement {
            agent_id: spiffe_id_text(path),
            sequence,
            streams,
            version: "test".into(),
            ..Acknowledgement::default()
        }],
    })
}

/// The last leaf that a command appended.
pub fn last_leaf(applied: &ApplyOutcome) -> Leaf {
    Leaf::decode(&**applied.leaves.last().expect("a leaf was appended")).unwrap()
}

/// All leaves that a command appended.
pub fn leaves(applied: &ApplyOutcome) -> Vec<Leaf> {
    applied
        .leaves
        .iter()
        .map(|bytes| Leaf::decode(&**bytes).unwrap())
        .collect()
}
