//! A server for agents to talk to: real gRPC over real TLS, an authority in memory, and a
//! history of updates that tests write.
//!
//! Invariants: every issued SVID verifies, and positions only increase unless a test rewinds them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use mintmark_identity::{
    authority_key::AuthorityKey,
    bundle::{Bundle, BundleCertificate, BundleSet, JwtAuthority},
    clock::{Clock, Timestamp},
    entropy::{SystemEntropy, draw_bytes},
    entry::RegistrationEntry,
    jose::JwsAlgorithm,
    key_manager::{KeyAlgorithm, SigningKey, spki_sha256, verify_signature},
    secret::SecretBytes,
    spiffe_id::SpiffeId,
    statement::{TrustDomainKeyPin, sign_trust_statement, trust_domain_key_pin},
    svid::{
        jwt::{Audience, JwtClaims, jwt_signing_input, svid_hash_of_token},
        x509::{
            CaCertificate, CaSubject, LeafRequest, LeafSubject, Serial, Usage, VerificationPolicy,
            VerifiedCsr, X509Svid, authority::post_quantum_authority, prepare_leaf,
            self_signed_authority, svid_hash_of_certificate, verify_x509_svid,
        },
    },
    tls::{Authorizer, BundleSource, BundleTrustPolicy, ClientAuth, server_config},
    trust_domain::TrustDomain,
    validity::Validity,
};
use mintmark_proto::mintmark::secrets::v1::secrets_server::SecretsServer;
use mintmark_proto::urgency::{URGENCY_HEADER, Urgency};
use mintmark_proto::{
    google::rpc::{ErrorInfo, Status as RpcStatus},
    mintmark::agent::v1::{
        self as pb, agent_message, agent_server, issue_x509_response, server_message,
    },
    spire::{
        agent::{
            AttestAgentRequest, AttestAgentResponse, agent_server as spire, attest_agent_request,
            attest_agent_response,
        },
        types,
    },
};
use mintmark_runtime::{
    drain::{DrainTrigger, drain},
    grpc::{ConnectionInfo, GrpcLimits, GrpcServer},
    network::Address,
    task::Tasks,
};
use node_agent::grpc_status::status_with_code;
use prost::{Message, Name};
use rustls_pki_types::CertificateDer;
use tokio::sync::{mpsc, watch};
use tonic::{Code, Request, Response, Status, Streaming, service::Routes};

use crate::fake_log::FakeLog;
use crate::fake_secrets::FakeSecrets;
use crate::network::test_host;

pub const DOMAIN: &str = "example.org";
pub const TOKEN: &str = "11111111-2222-4333-8444-555555555555";

pub fn domain() -> TrustDomain {
    TrustDomain::parse(DOMAIN).unwrap()
}

/// The current state of the trust domain.
pub struct Inner {
    pub entries: BTreeMap<String, RegistrationEntry>,
    /// The IDs of shared entries; `None` for a server of release 0.3.
    pub shared_entries: Option<BTreeSet<String>>,
    pub federated: BTreeMap<TrustDomain, Bundle>,
    pub tainted: BTreeSet<String>,
    pub epoch: u64,
    pub history: Vec<pb::Update>,
    /// Updates below this are forgotten: a resuming agent gets everything.
    pub forgotten: u64,
    pub tokens: BTreeMap<String, Option<[u8; 32]>>,
    /// Keys by agent.
    pub agents: BTreeMap<String, Vec<[u8; 32]>>,
    pub nonces: BTreeMap<Vec<u8>, [u8; 32]>,
    pub acknowledged: Vec<(u64, u64)>,
    pub resumed_from: Vec<Option<(u64, u64)>>,
    /// The answers to the next attempts to open a stream.
    pub stream_refusals: Vec<Status>,
    /// Ends an open stream with this error.
    pub stream_error: Option<Status>,
    /// Whether an agent that renews its own SVID gets no answer.
    pub is_silent_to_renewals: bool,
    /// The urgency of each X.509 request, and its number of workload SVIDs.
    pub x509_requests: Vec<(Urgency, usize)>,
    /// The bundle before the last rotation, and how many statements still tell of it.
    pub outdated: Option<Bundle>,
    pub outdated_statements: usize,
    pub authority: Arc<Authority>,
    /// The last one signs for ML-DSA entries.
    pub post_quantum_roots: Vec<Arc<Authority>>,
    pub old_anchors: Vec<Vec<u8>>,
    /// An authority that the servers lost. It is back in the bundle once an agent shows a statement.
    pub lost_anchor: Option<Vec<u8>>,
    pub bundle_sequence: u64,
    pub x509_ttl: Duration,
    pub agent_ttl: Duration,
    pub jwt_ttl: Duration,
    /// Refuses to issue with this, for all or for one entry.
    pub refuse: BTreeMap<String, Status>,
    pub banned: bool,
    pub evicted: bool,
    /// Answers an attestation or a renewal into the void this many times.
    pub lose_replies: usize,
    /// The error with which Kubernetes node attestation is rejected.
    pub attestation_error_code: Option<&'static str>,
    /// People who let every workload act for them, by SPIFFE ID.
    pub delegating: BTreeSet<String>,
    /// How often it was accepted.
    pub attested: usize,
    pub issued: Vec<(String, u64)>,
    pub servers: Vec<String>,
    pub log: FakeLog,
    /// The name in the SVID that servers present.
    pub server_id: SpiffeId,
    pub handshakes: usize,
}

/// X.509 and JWT keys of one rotation.
pub struct Authority {
    pub key: AuthorityKey,
    pub x509: CaCertificate,
    pub jwt: SigningKey,
    pub kid: String,
}

impl Authority {
    pub fn new(now: Timestamp, hybrid: bool) -> Self {
        let key = AuthorityKey::generate(hybrid).unwrap();
        let serial = Serial::draw(&SystemEntropy);
        let validity = Validity::issued_at(now, Duration::from_secs(86_400));
        let subject = CaSubject::default();
        let der = self_signed_authority(&domain(), &key, serial, validity, &subject).unwrap();
        let jwt = SigningKey::generate(KeyAlgorithm::EcP256).unwrap();
        let kid = hex::encode(draw_bytes::<8>(&SystemEntropy));
        Self {
            key,
            x509: CaCertificate::parse(&der).unwrap(),
            jwt,
            kid,
        }
    }

    pub fn bundle(&self, sequence: u64) -> Bundle {
        let mut bundle = Bundle::empty(domain());
        bundle.x509 = vec![BundleCertificate::parse(self.x509.certificate_der()).unwrap()];
        bundle.jwt = vec![JwtAuthority::parse(&self.kid, self.jwt.spki_der()).unwrap()];
        bundle.sequence = Some(sequence);
        bundle
    }

    pub fn leaf(&self, id: &SpiffeId, spki: &[u8], ttl: Duration, now: Timestamp) -> Vec<u8> {
        self.leaf_with_dns(id, spki, ttl, now, &[])
    }

    pub fn leaf_with_dns(
        &self,
        id: &SpiffeId,
        spki: &[u8],
        ttl: Duration,
        now: Timestamp,
        dns: &[String],
    ) -> Vec<u8> {
        let request = LeafRequest {
            spiffe_id: id.clone(),
            public_key_spki: spki.to_vec(),
            serial: Serial::draw(&SystemEntropy),
            validity: Validity::issued_at(now, ttl),
            dns_names: dns.to_vec(),
            subject: LeafSubject::for_dns_names(dns),
        };
        prepare_leaf(&request, &self.x509)
            .unwrap()
            .sign(&self.key)
            .unwrap()
    }

    pub fn token(&self, claims: &JwtClaims) -> String {
        let input = jwt_signing_input(claims, &self.kid, JwsAlgorithm::Es256).unwrap();
        let signature = self.jwt.sign_jws(input.bytes()).unwrap();
        input.into_signed_token(&signature)
    }
}

/// A key and its certificate.
type Certified = (AuthorityKey, Vec<u8>);

/// A handle of the trust domain that one or more servers share.
#[derive(Clone)]
pub struct World {
    pub inner: Arc<Mutex<Inner>>,
    pub changed: Arc<watch::Sender<u64>>,
    pub clock: Arc<dyn Clock>,
    trust_domain_key: Arc<Mutex<Arc<Certified>>>,
    pub issue_calls: Arc<AtomicUsize>,
    pub jwt_calls: Arc<AtomicUsize>,
    pub gate: Arc<watch::Sender<bool>>,
    /// Makes this server, and no other, report that it has no leader.
    pub stale: Arc<AtomicBool>,
    /// Whether this server's streams send nothing, not even heartbeats.
    silent: Arc<AtomicBool>,
    /// Streams that this server alone was asked for.
    pub streams: Arc<AtomicUsize>,
    /// Of this server alone: it refuses every agent with this code.
    pub denies: Arc<Mutex<Option<&'static str>>>,
    /// How often any server did so.
    pub denials: Arc<AtomicUsize>,
    /// Secrets of workloads.
    pub secrets: FakeSecrets,
}

impl std::fmt::Debug for World {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("World")
    }
}

impl BundleSource for World {
    fn bundles(&self) -> Arc<BundleSet> {
        Arc::new([self.bundle()].into_iter().collect())
    }
}

impl World {
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        Self::with_authority(clock, false)
    }

    pub fn with_authority(clock: Arc<dyn Clock>, hybrid: bool) -> Self {
        let now = clock.now();
        let inner = Inner {
            entries: BTreeMap::new(),
            shared_entries: None,
            stream_refusals: Vec::new(),
            stream_error: None,
            federated: BTreeMap::new(),
            tainted: BTreeSet::new(),
            epoch: 1,
            history: Vec::new(),
            forgotten: 0,
            tokens: [(TOKEN.to_owned(), None)].into(),
            agents: BTreeMap::new(),
            nonces: BTreeMap::new(),
            acknowledged: Vec::new(),
            resumed_from: Vec::new(),
            is_silent_to_renewals: false,
            x509_requests: Vec::new(),
            outdated: None,
            outdated_statements: 0,
            authority: Arc::new(Authority::new(now, hybrid)),
            post_quantum_roots: Vec::new(),
            old_anchors: Vec::new(),
            lost_anchor: None,
            bundle_sequence: 1,
            x509_ttl: Duration::from_secs(3_600),
            agent_ttl: Duration::from_secs(3_600),
            jwt_ttl: Duration::from_secs(300),
            refuse: BTreeMap::new(),
            banned: false,
            evicted: false,
            lose_replies: 0,
            attestation_error_code: None,
            delegating: BTreeSet::new(),
            attested: 0,
            issued: Vec::new(),
            servers: Vec::new(),
            log: FakeLog::default(),
            server_id: SpiffeId::server_id(&domain()),
            handshakes: 0,
        };
        Self {
            inner: Arc::new(Mutex::new(inner)),
            changed: Arc::new(watch::Sender::new(0)),
            clock,
            trust_domain_key: Arc::new(Mutex::new(trust_domain_key(now))),
            issue_calls: Arc::default(),
            jwt_calls: Arc::default(),
            gate: Arc::new(watch::Sender::new(true)),
            stale: Arc::default(),
            silent: Arc::default(),
            streams: Arc::default(),
            denies: Arc::default(),
            denials: Arc::default(),
            secrets: FakeSecrets::default(),
        }
    }

    /// The trust-domain key and its certificate.
    pub fn trust_domain_key(&self) -> Arc<Certified> {
        Arc::clone(&self.trust_domain_key.lock().unwrap())
    }

    pub fn pin(&self) -> TrustDomainKeyPin {
        let certificate = CaCertificate::parse(&self.trust_domain_key().1).unwrap();
        trust_domain_key_pin(&certificate).unwrap()
    }

    /// Another one takes its place, and agents hear of it.
    pub fn replace_trust_domain_key(&self) {
        *self.trust_domain_key.lock().unwrap() = trust_domain_key(self.clock.now());
        let defaults = pb::Defaults {
            trust_domain_key_pin: self.pin().to_vec(),
            ..pb::Defaults::default()
        };
        self.push(pb::Update {
            defaults: Some(defaults),
            ..pb::Update::default()
        });
    }

    /// The same trust domain as another server knows it.
    pub fn by_another_server(&self) -> Self {
        Self {
            stale: Arc::default(),
            silent: Arc::default(),
            streams: Arc::default(),
            denies: Arc::default(),
            ..self.clone()
        }
    }

    pub fn set_stale(&self, stale: bool) {
        self.stale.store(stale, Ordering::SeqCst);
        self.wake();
    }

    pub fn set_silent(&self, silent: bool) {
        self.silent.store(silent, Ordering::SeqCst);
        self.wake();
    }

    pub fn set_denies(&self, code: Option<&'static str>) {
        *self.denies.lock().unwrap() = code;
    }

    /// Fails instead of responding, [`Inner::lose_replies`] times.
    pub fn reply_unless_lost(&self) -> Result<(), Status> {
        let lost = self.with(|inner| {
            let lost = inner.lose_replies > 0;
            inner.lose_replies = inner.lose_replies.saturating_sub(1);
            lost
        });
        if lost {
            return Err(Status::unavailable("the reply was lost"));
        }
        Ok(())
    }

    pub fn with<R>(&self, look: impl FnOnce(&mut Inner) -> R) -> R {
        look(&mut self.inner.lock().unwrap())
    }

    pub fn authority(&self) -> Arc<Authority> {
        self.with(|inner| Arc::clone(&inner.authority))
    }

    pub fn bundle(&self) -> Bundle {
        self.with(|inner| {
            let mut bundle = inner.authority.bundle(inner.bundle_sequence);
            let old = inner
                .old_anchors
                .iter()
                .map(|der| BundleCertificate::parse(der).unwrap());
            bundle.x509.extend(old);
            for root in &inner.post_quantum_roots {
                bundle.add_x509_authority(
                    BundleCertificate::parse(root.x509.certificate_der()).unwrap(),
                );
            }
            bundle
        })
    }

    /// Appends an update to the history and wakes every stream. Returns its index.
    pub fn push(&self, update: pb::Update) -> u64 {
        let index = self.with(|inner| {
            let index = u64::try_from(inner.history.len()).unwrap() + 1;
            let position = Some(pb::Position {
                epoch: inner.epoch,
                index,
            });
            let tainted_authorities = inner.tainted.iter().cloned().collect();
            inner.history.push(pb::Update {
                position,
                tainted_authorities,
                ..update
            });
            index
        });
        self.changed.send_modify(|version| *version += 1);
        index
    }

    pub fn put_entry(&self, entry: RegistrationEntry) -> u64 {
        let wire = (&entry).into();
        self.with(|inner| inner.entries.insert(entry.id.to_string(), entry));
        self.push(pb::Update {
            entries: vec![wire],
            ..pb::Update::default()
        })
    }

    pub fn remove_entry(&self, id: &str) -> u64 {
        self.with(|inner| inner.entries.remove(id));
        self.push(pb::Update {
            removed_entry_ids: vec![id.to_owned()],
            ..pb::Update::default()
        })
    }

    pub fn put_federated(&self, bundle: Bundle) -> u64 {
        let wire = wire_bundle(&bundle);
        self.with(|inner| inner.federated.insert(bundle.trust_domain.clone(), bundle));
        self.push(pb::Update {
            bundles: vec![wire],
            ..pb::Update::default()
        })
    }

    pub fn remove_federated(&self, domain: &TrustDomain) -> u64 {
        self.with(|inner| inner.federated.remove(domain));
        let removed_bundles = vec![domain.to_string()];
        self.push(pb::Update {
            removed_bundles,
            ..pb::Update::default()
        })
    }

    /// A new authority; the old one stays in the bundle when `keep_old`.
    pub fn rotate_authority(&self, keep_old: bool) -> u64 {
        let fresh = Arc::new(Authority::new(self.clock.now(), false));
        let outdated = self.bundle();
        self.with(|inner| {
            inner.outdated = Some(outdated);
            let old = std::mem::replace(&mut inner.authority, fresh);
            inner.old_anchors.clear();
            if keep_old {
                inner.old_anchors.push(old.x509.certificate_der().to_vec());
            }
            inner.bundle_sequence += 1;
        });
        self.push(pb::Update {
            bundles: vec![wire_bundle(&self.bundle())],
            ..pb::Update::default()
        })
    }

    /// A new authority, of which agents hear with the next bundle.
    pub fn replace_authority_silently(&self) {
        let fresh = Arc::new(Authority::new(self.clock.now(), false));
        self.with(|inner| {
            let old = std::mem::replace(&mut inner.authority, fresh);
            inner.old_anchors.push(old.x509.certificate_der().to_vec());
        });
    }

    /// Publishes and activates an ML-DSA root, and returns its ID.
    pub fn add_post_quantum_root(&self) -> String {
        let mut root = Authority::new(self.clock.now(), true);
        root.key = root.key.with_post_quantum_key().unwrap();
        let validity = Validity::issued_at(self.clock.now(), Duration::from_secs(86_400));
        let (serial, subject) = (Serial::draw(&SystemEntropy), CaSubject::default());
        let der = post_quantum_authority(&domain(), &root.key, serial, validity, &subject);
        root.x509 = CaCertificate::parse(&der.unwrap()).unwrap();
        let id = root.x509.id().to_owned();
        self.with(|inner| inner.post_quantum_roots.push(Arc::new(root)));
        self.republish_bundle();
        id
    }

    /// The same authorities in a bundle of a higher sequence.
    pub fn republish_bundle(&self) -> u64 {
        self.with(|inner| inner.bundle_sequence += 1);
        self.push(pb::Update {
            bundles: vec![wire_bundle(&self.bundle())],
            ..pb::Update::default()
        })
    }

    pub fn taint(&self, authority_id: &str) -> u64 {
        self.with(|inner| inner.tainted.insert(authority_id.to_owned()));
        self.push(pb::Update::default())
    }

    /// Records an agent's acknowledgement.
    fn handle_agent_message(&self, said: pb::AgentMessage) {
        if let Some(agent_message::Body::Acknowledge(ack)) = said.body {
            let index = ack.position.map_or(0, |at| at.index);
            self.with(|inner| inner.acknowledged.push((index, ack.bundle_sequence)));
            self.wake();
        }
    }

    pub fn wake(&self) {
        self.changed.send_modify(|version| *version += 1);
    }

    fn mark_shared(&self, mut update: pb::Update) -> pb::Update {
        if let Some(shared) = self.with(|inner| inner.shared_entries.clone()) {
            let ids = update.entries.iter().map(|entry| entry.id.clone());
            update.shared_entry_ids = ids.filter(|id| shared.contains(id)).collect();
            update.marks_shared_entries = true;
        }
        update
    }

    fn complete(&self) -> pb::Update {
        let own = wire_bundle(&self.bundle());
        self.with(|inner| pb::Update {
            position: Some(pb::Position {
                epoch: inner.epoch,
                index: u64::try_from(inner.history.len()).unwrap(),
            }),
            complete: true,
            entries: inner.entries.values().map(Into::into).collect(),
            bundles: std::iter::once(own)
                .chain(inner.federated.values().map(wire_bundle))
                .collect(),
            tainted_authorities: inner.tainted.iter().cloned().collect(),
            defaults: Some(pb::Defaults {
                servers: inner.servers.clone(),
                trust_domain_key_pin: self.pin().to_vec(),
                ..pb::Defaults::default()
            }),
            ..pb::Update::default()
        })
    }
}

fn trust_domain_key(now: Timestamp) -> Arc<Certified> {
    let key = AuthorityKey::generate(true).unwrap();
    let serial = Serial::draw(&SystemEntropy);
    let validity = Validity::issued_at(now, Duration::from_secs(30 * 365 * 86_400));
    let certificate =
        self_signed_authority(&domain(), &key, serial, validity, &CaSubject::default());
    Arc::new((key, certificate.unwrap()))
}

pub fn wire_bundle(bundle: &Bundle) -> pb::Bundle {
    pb::Bundle {
        trust_domain: bundle.trust_domain.to_string(),
        document: bundle.to_document(),
        sequence: bundle.sequence.unwrap_or(0),
    }
}

/// One server of a world.
pub struct FakeServer {
    pub address: Address,
    tasks: Tasks,
    drain: DrainTrigger,
}

impl FakeServer {
    pub async fn start(world: &World) -> Self {
        Self::start_at(world, &"127.0.0.1:0".parse().unwrap()).await
    }

    pub async fn start_at(world: &World, address: &Address) -> Self {
        let host = test_host();
        let identity = server_svid(world);
        let trust = BundleTrustPolicy {
            bundles: Arc::new(world.clone()),
            policy: VerificationPolicy::default(),
            authorizer: Authorizer::any(),
        };
        let clock = Arc::clone(&world.clock);
        let make = move || {
            let identity = Arc::new(identity());
            Arc::new(
                server_config(
                    Arc::clone(&clock),
                    identity,
                    trust.clone(),
                    ClientAuth::Optional,
                )
                .unwrap(),
            )
        };
        let listener = host.network.listen(address).await.unwrap();
        let address = listener.local_address().parse().unwrap();
        let service = Service {
            world: world.clone(),
        };
        let routes = Routes::new(
            agent_server::AgentServer::new(service.clone()).max_decoding_message_size(64 << 20),
        )
        .add_service(spire::AgentServer::new(service))
        .add_service(SecretsServer::new(world.secrets.clone()));
        let (drain, watch) = drain();
        let tasks = Tasks::new();
        // This server sends each update as one frame, however large it is.
        let mut limits = GrpcLimits::default();
        limits.connections.max_request_bytes = 1 << 30;
        limits.connections.max_request_bytes_per_client = 1 << 29;
        limits.connections.max_request_bytes_per_connection = 1 << 29;
        let server = GrpcServer::new(routes, Arc::clone(&host.entropy))
            .with_limits(limits)
            .with_tls(Arc::new(make));
        let owner = tasks.clone();
        tasks.spawn("fake server", async move {
            server.serve(listener, &owner, watch).await
        });
        Self {
            address,
            tasks,
            drain,
        }
    }

    /// Ends at once, as a killed server does.
    pub async fn stop(self) {
        self.drain.start(Duration::ZERO);
        self.tasks.shutdown(Duration::ZERO).await;
        self.tasks.wait_until_all_ended().await;
    }
}

/// Makes the server's SVID by the authority of the moment.
fn server_svid(world: &World) -> impl Fn() -> Arc<X509Svid> + Send + Sync + 'static {
    let world = world.clone();
    move || {
        let key = SigningKey::generate(KeyAlgorithm::EcP256).unwrap();
        let id = world.with(|inner| {
            inner.handshakes += 1;
            inner.server_id.clone()
        });
        let now = world.clock.now();
        let leaf = world
            .authority()
            .leaf(&id, key.spki_der(), Duration::from_secs(3_600), now);
        let pkcs8 = SecretBytes::from(key.to_pkcs8().unwrap());
        Arc::new(X509Svid::new(vec![CertificateDer::from(leaf)], pkcs8).unwrap())
    }
}

#[derive(Clone)]
struct Service {
    world: World,
}

impl Service {
    /// The agent that calls, by its SVID.
    fn caller(&self, extensions: &tonic::Extensions) -> Result<SpiffeId, Status> {
        let info = extensions.get::<ConnectionInfo>().unwrap();
        if let Some(code) = *self.world.denies.lock().unwrap() {
            self.world.denials.fetch_add(1, Ordering::SeqCst);
            return Err(denied(code));
        }
        if info.peer_certificates.is_empty() {
            return Err(status_with_code(
                Code::Unauthenticated,
                node_agent::code::SERVER_MISBEHAVED,
                "no SVID",
            ));
        }
        let bundles = self.world.bundles();
        let now = self.world.clock.now();
        let verified = verify_x509_svid(&info.peer_certificates, &bundles, now, Usage::Client)
            .map_err(|_| denied("MM-1104"))?;
        Ok(verified.spiffe_id)
    }

    fn agent_svid(&self, id: &SpiffeId, csr: &[u8]) -> Result<pb::IssuedX509, Status> {
        let csr = VerifiedCsr::verify(csr).map_err(|e| Status::invalid_argument(e.to_string()))?;
        let authority = self.world.authority();
        let (ttl, now) = (
            self.world.with(|inner| inner.agent_ttl),
            self.world.clock.now(),
        );
        let leaf = authority.leaf(id, csr.public_key_spki(), ttl, now);
        let hash = svid_hash_of_certificate(&leaf).unwrap();
        let position = self.world.with(|inner| {
            inner
                .agents
                .entry(id.to_string())
                .or_default()
                .push(csr.spki_sha256());
            inner.log.append(inner.epoch, "agent", hash)
        });
        self.world.wake();
        Ok(pb::IssuedX509 {
            chain: vec![leaf],
            leaf: position,
            ..pb::IssuedX509::default()
        })
    }

    fn issue(&self, item: &pb::issue_x509_request::Item) -> Result<pb::IssuedX509, Status> {
        let (entry, refuse, ttl) = self.world.with(|inner| {
            let refuse = inner
                .refuse
                .get(&item.entry_id)
                .or_else(|| inner.refuse.get("*"));
            (
                inner.entries.get(&item.entry_id).cloned(),
                refuse.cloned(),
                inner.x509_ttl,
            )
        });
        if let Some(refuse) = refuse {
            return Err(refuse);
        }
        let entry = entry.ok_or_else(|| Status::not_found("no such entry"))?;
        if entry.revision != item.entry_revision {
            return Err(Status::aborted("the entry has another revision"));
        }
        let csr = VerifiedCsr::verify(&item.csr)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let (ttl, now) = (entry.x509_svid_ttl.unwrap_or(ttl), self.world.clock.now());
        let authority = if entry.key_type.is_post_quantum() {
            self.world
                .with(|inner| inner.post_quantum_roots.last().cloned().unwrap())
        } else {
            self.world.authority()
        };
        let leaf = authority.leaf_with_dns(
            &entry.spiffe_id,
            csr.public_key_spki(),
            ttl,
            now,
            &entry.dns_names,
        );
        let hash = svid_hash_of_certificate(&leaf).unwrap();
        let position = self.world.with(|inner| {
            inner
                .issued
                .push((item.entry_id.clone(), item.entry_revision));
            inner.log.append(inner.epoch, "x509", hash)
        });
        Ok(pb::IssuedX509 {
            chain: vec![leaf],
            leaf: position,
            ..pb::IssuedX509::default()
        })
    }
}

/// Builds the status with which a server rejects an agent.
pub fn denied(code: &str) -> Status {
    let info = ErrorInfo {
        reason: code.to_owned(),
        domain: "mintmark".to_owned(),
        ..ErrorInfo::default()
    };
    let details = RpcStatus {
        details: vec![prost_types::Any {
            type_url: ErrorInfo::type_url(),
            value: info.encode_to_vec(),
        }],
        ..RpcStatus::default()
    };
    let details = details.encode_to_vec().into();
    // Another server may be able to confirm the evidence.
    let grpc_code = match code {
        "MM-1327" => Code::Unavailable,
        _ => Code::PermissionDenied,
    };
    Status::with_details(grpc_code, "not accepted", details)
}

fn item(result: Result<pb::IssuedX509, Status>) -> issue_x509_response::Item {
    match result {
        Ok(svid) => issue_x509_response::Item {
            svid: Some(svid),
            ..Default::default()
        },
        Err(status) => issue_x509_response::Item {
            code: status.code().into(),
            message: status.message().to_owned(),
            ..Default::default()
        },
    }
}

type Messages<M> = tokio_stream::wrappers::ReceiverStream<Result<M, Status>>;

impl agent_server::Agent for Service {
    type SyncStream = Messages<pb::ServerMessage>;

    async fn get_statement(
        &self,
        request: Request<pb::GetStatementRequest>,
    ) -> Result<Response<pb::GetStatementResponse>, Status> {
        let known = self.world.trust_domain_key();
        let (key, certificate) = &*known;
        let request = request.into_inner();
        if request.known.is_some() {
            self.world.with(|inner| {
                let back = inner.lost_anchor.take();
                inner.bundle_sequence += u64::from(back.is_some());
                inner.old_anchors.extend(back);
            });
        }
        let bundle = self.world.with(|inner| {
            let left = inner.outdated_statements.checked_sub(1)?;
            inner.outdated_statements = left;
            inner.outdated.clone()
        });
        let bundle = bundle.unwrap_or_else(|| self.world.bundle());
        let statement = pb::Statement {
            trust_domain: DOMAIN.to_owned(),
            epoch: self.world.with(|inner| inner.epoch),
            bundle_document: bundle.to_document(),
            sequence: bundle.sequence.unwrap(),
            time_ms: self.world.clock.now().unix_millis(),
            nonce: request.nonce,
            authorities: vec![Default::default()],
            log_vkey: self.world.with(|inner| inner.log.vkey()),
            ..pb::Statement::default()
        };
        self.world.wake();
        let statement = statement.encode_to_vec();
        let signatures = sign_trust_statement(key, &statement).unwrap();
        Ok(Response::new(pb::GetStatementResponse {
            native_signature: signatures.native,
            alternative_signature: signatures.alternative,
            trust_domain_key_certificate: certificate.clone(),
            statement,
        }))
    }

    async fn get_resume_nonce(
        &self,
        request: Request<pb::GetResumeNonceRequest>,
    ) -> Result<Response<pb::GetResumeNonceResponse>, Status> {
        let info = request.extensions().get::<ConnectionInfo>().unwrap();
        let exporter = info.tls_exporter.unwrap();
        let nonce = draw_bytes::<32>(&SystemEntropy).to_vec();
        self.world
            .with(|inner| inner.nonces.insert(nonce.clone(), exporter));
        Ok(Response::new(pb::GetResumeNonceResponse { nonce }))
    }

    async fn resume(
        &self,
        request: Request<pb::ResumeRequest>,
    ) -> Result<Response<pb::ResumeResponse>, Status> {
        let exporter = request
            .extensions()
            .get::<ConnectionInfo>()
            .unwrap()
            .tls_exporter
            .unwrap();
        let request = request.into_inner();
        let known = self.world.with(|inner| {
            let bound = inner.nonces.remove(&request.nonce);
            let keys = inner
                .agents
                .get(&request.agent_id)
                .cloned()
                .unwrap_or_default();
            bound == Some(exporter) && keys.contains(&spki_sha256(&request.public_key_spki))
        });
        let csr_hash = {
            use sha2::Digest;
            sha2::Sha256::digest(&request.csr)
        };
        let signed = [
            b"mintmark-resume-v1\0".as_slice(),
            &exporter,
            &request.nonce,
            &csr_hash,
        ]
        .concat();
        let proven =
            verify_signature(&request.public_key_spki, &signed, &request.signature).is_ok();
        if !known || !proven {
            return Err(Status::permission_denied("not the agent's last key"));
        }
        let id = SpiffeId::parse(&request.agent_id).unwrap();
        let svid = self.agent_svid(&id, &request.csr)?;
        Ok(Response::new(pb::ResumeResponse { svid: Some(svid) }))
    }

    async fn sync(
        &self,
        request: Request<Streaming<pb::AgentMessage>>,
    ) -> Result<Response<Self::SyncStream>, Status> {
        self.caller(request.extensions())?;
        if let Some(refusal) = self.world.with(|inner| inner.stream_refusals.pop()) {
            return Err(refusal);
        }
        let mut incoming = request.into_inner();
        let begin = incoming.message().await?.and_then(|message| message.body);
        let Some(agent_message::Body::Begin(begin)) = begin else {
            return Err(Status::invalid_argument("begin comes first"));
        };
        let from = begin.resume_from.map(|at| (at.epoch, at.index));
        self.world.with(|inner| inner.resumed_from.push(from));
        self.world.streams.fetch_add(1, Ordering::SeqCst);
        self.world.wake();
        let (outgoing, messages) = mpsc::channel(16);
        let world = self.world.clone();
        tokio::spawn(async move {
            let _ = serve_stream(world, from, outgoing, incoming).await;
        });
        Ok(Response::new(messages.into()))
    }

    async fn issue_x509(
        &self,
        request: Request<pb::IssueX509Request>,
    ) -> Result<Response<pb::IssueX509Response>, Status> {
        let caller = self.caller(request.extensions())?;
        self.world.issue_calls.fetch_add(1, Ordering::SeqCst);
        let header = request.metadata().get(URGENCY_HEADER);
        let urgency = Urgency::from_header(header.map(|value| value.as_bytes()));
        self.world.with(|inner| {
            inner
                .x509_requests
                .push((urgency, request.get_ref().items.len()))
        });
        let request = request.into_inner();
        if !request.agent_csr.is_empty() {
            if self.world.with(|inner| inner.is_silent_to_renewals) {
                return std::future::pending().await;
            }
            let agent = Some(item(self.agent_svid(&caller, &request.agent_csr)));
            self.world.reply_unless_lost()?;
            return Ok(Response::new(pb::IssueX509Response {
                items: Vec::new(),
                agent,
            }));
        }
        // A test may hold answers back.
        let mut gate = self.world.gate.subscribe();
        gate.wait_for(|open| *open)
            .await
            .map_err(|_| Status::aborted("gone"))?;
        assert!(request.items.len() <= 500, "a batch has at most 500 items");
        let items = request
            .items
            .iter()
            .map(|one| item(self.issue(one)))
            .collect();
        Ok(Response::new(pb::IssueX509Response { items, agent: None }))
    }

    async fn prove_issuance(
        &self,
        request: Request<pb::ProveIssuanceRequest>,
    ) -> Result<Response<pb::ProveIssuanceResponse>, Status> {
        self.caller(request.extensions())?;
        let leaf = request.into_inner().leaf.unwrap();
        let proof = self.world.with(|inner| inner.log.prove(inner.epoch, leaf));
        self.world.wake();
        Ok(Response::new(pb::ProveIssuanceResponse { proof: proof? }))
    }

    async fn issue_jwt(
        &self,
        request: Request<pb::IssueJwtRequest>,
    ) -> Result<Response<pb::IssueJwtResponse>, Status> {
        self.caller(request.extensions())?;
        self.world.jwt_calls.fetch_add(1, Ordering::SeqCst);
        let request = request.into_inner();
        let (entry, refuse, ttl) = self.world.with(|inner| {
            let refuse = inner.refuse.get("*").cloned();
            (
                inner.entries.get(&request.entry_id).cloned(),
                refuse,
                inner.jwt_ttl,
            )
        });
        if let Some(refuse) = refuse {
            return Err(refuse);
        }
        let entry = entry.ok_or_else(|| Status::not_found("no such entry"))?;
        let now = self.world.clock.now();
        let person = Some(request.on_behalf_of).filter(|person| !person.is_empty());
        if let Some(person) = &person
            && !self.world.with(|inner| inner.delegating.contains(person))
        {
            return Err(Status::permission_denied("not delegated"));
        }
        let (subject, actor) = match person {
            Some(person) => (person.parse().unwrap(), Some(entry.spiffe_id)),
            None => (entry.spiffe_id, None),
        };
        let claims = JwtClaims {
            spiffe_id: subject,
            actor,
            audience: Audience::new(request.audience).unwrap(),
            issued_at: now,
            expires_at: now.saturating_add(entry.jwt_svid_ttl.unwrap_or(ttl)),
            jti: entry
                .jwt_svid_include_jti
                .then(|| hex::encode(draw_bytes::<8>(&SystemEntropy))),
            issuer: None,
        };
        let token = self.world.authority().token(&claims);
        let hash = svid_hash_of_token(&token);
        let leaf = self
            .world
            .with(|inner| inner.log.append(inner.epoch, "jwt", hash));
        // The response is ready, and stays in flight until the test opens the gate.
        self.world.wake();
        let mut gate = self.world.gate.subscribe();
        gate.wait_for(|open| *open)
            .await
            .map_err(|_| Status::aborted("gone"))?;
        Ok(Response::new(pb::IssueJwtResponse {
            token,
            issued_at_ms: now.unix_millis(),
            expires_at_ms: claims.expires_at.unix_millis(),
            leaf,
        }))
    }
}

fn message(body: server_message::Body) -> Result<pb::ServerMessage, Status> {
    Ok(pb::ServerMessage { body: Some(body) })
}

fn heartbeat() -> Result<pb::ServerMessage, Status> {
    let heartbeat = pb::Heartbeat {
        interval_ms: 3_000,
        ..Default::default()
    };
    message(server_message::Body::Heartbeat(heartbeat))
}

fn update(update: pb::Update) -> Result<pb::ServerMessage, Status> {
    message(server_message::Body::Update(update))
}

/// Sends the full state or a delta, then each update as it is pushed.
async fn serve_stream(
    world: World,
    from: Option<(u64, u64)>,
    outgoing: mpsc::Sender<Result<pb::ServerMessage, Status>>,
    mut incoming: Streaming<pb::AgentMessage>,
) -> Result<(), ()> {
    let mut changed = world.changed.subscribe();
    let (epoch, end) =
        world.with(|inner| (inner.epoch, u64::try_from(inner.history.len()).unwrap()));
    if from.is_some_and(|from| from > (epoch, end)) {
        let behind = Err(Status::failed_precondition(
            "this server is behind the agent",
        ));
        return outgoing.send(behind).await.map_err(|_| ());
    }
    let mut cursor = match from {
        Some((at, index)) if at == epoch && index >= world.with(|inner| inner.forgotten) => index,
        _ => {
            if !world.stale.load(Ordering::SeqCst) {
                let complete = world.complete();
                outgoing
                    .send(update(world.mark_shared(complete)))
                    .await
                    .map_err(|_| ())?;
            }
            end
        }
    };
    let mut told_stale = false;
    let mut heartbeats = tokio::time::interval(Duration::from_secs(3));
    loop {
        while world.silent.load(Ordering::SeqCst) {
            changed.changed().await.map_err(|_| ())?;
        }
        if let Some(error) = world.with(|inner| inner.stream_error.take()) {
            return outgoing.send(Err(error)).await.map_err(|_| ());
        }
        let stale = world.stale.load(Ordering::SeqCst);
        let (banned, evicted, next) = world.with(|inner| {
            let next = inner.history.get(usize::try_from(cursor).unwrap()).cloned();
            (inner.banned, inner.evicted, next)
        });
        if banned || evicted {
            let denied = pb::Update {
                position: Some(pb::Position {
                    epoch,
                    index: cursor + 1,
                }),
                banned,
                evicted,
                ..pb::Update::default()
            };
            return outgoing.send(update(denied)).await.map_err(|_| ());
        }
        if stale != told_stale {
            told_stale = stale;
            let body = if stale {
                server_message::Body::Stale(pb::Stale { seconds: 2 })
            } else {
                server_message::Body::Fresh(pb::Fresh {})
            };
            outgoing.send(message(body)).await.map_err(|_| ())?;
        }
        if let Some(next) = next.filter(|_| !stale) {
            outgoing
                .send(update(world.mark_shared(next)))
                .await
                .map_err(|_| ())?;
            cursor += 1;
            continue;
        }
        tokio::select! {
            changed = changed.changed() => changed.map_err(|_| ())?,
            said = incoming.message() => match said {
                Ok(Some(said)) => world.handle_agent_message(said),
                _ => return Ok(()),
            },
            _ = heartbeats.tick() => outgoing.send(heartbeat()).await.map_err(|_| ())?,
            () = outgoing.closed() => return Ok(()),
        }
    }
}

impl spire::Agent for Service {
    async fn attest_agent(
        &self,
        request: Request<Streaming<AttestAgentRequest>>,
    ) -> Result<Response<tonic::codegen::BoxStream<AttestAgentResponse>>, Status> {
        let mut requests = request.into_inner();
        let step = requests.message().await?.and_then(|request| request.step);
        let Some(attest_agent_request::Step::Params(params)) = step else {
            return Err(Status::invalid_argument("params come first"));
        };
        let data = params.data.unwrap();
        let csr = params.params.unwrap().csr;
        if data.r#type == "k8s_psat" {
            return self.attest_pod(&data.payload, &csr);
        }
        assert_eq!(data.r#type, "join_token");
        let token = String::from_utf8(data.payload).unwrap();
        let key = VerifiedCsr::verify(&csr).unwrap().spki_sha256();
        let allowed = self.world.with(|inner| match inner.tokens.get_mut(&token) {
            None => false,
            Some(bound) => *bound.get_or_insert(key) == key,
        });
        if !allowed {
            return Err(Status::invalid_argument(
                "failed to attest: join token does not exist or has already been used",
            ));
        }
        let id = SpiffeId::agent_id(&domain(), "join_token", &token).unwrap();
        self.attested(&id, &csr, false)
    }
}

impl Service {
    fn attested(
        &self,
        id: &SpiffeId,
        csr: &[u8],
        reattestable: bool,
    ) -> Result<Response<tonic::codegen::BoxStream<AttestAgentResponse>>, Status> {
        let svid = self.agent_svid(id, csr)?;
        self.world.reply_unless_lost()?;
        let (outgoing, messages) = mpsc::channel(1);
        let result = attest_agent_response::Result {
            svid: Some(types::X509svid {
                cert_chain: svid.chain,
                id: Some(id.into()),
                ..types::X509svid::default()
            }),
            reattestable,
        };
        let step = Some(attest_agent_response::Step::Result(result));
        outgoing.try_send(Ok(AttestAgentResponse { step })).unwrap();
        let messages: Messages<AttestAgentResponse> = messages.into();
        Ok(Response::new(Box::pin(messages)))
    }

    /// Attests any caller with a token from the cluster `prod` as the agent of its only node.
    fn attest_pod(
        &self,
        payload: &[u8],
        csr: &[u8],
    ) -> Result<Response<tonic::codegen::BoxStream<AttestAgentResponse>>, Status> {
        assert_eq!(payload, br#"{"cluster":"prod","token":"pod-token"}"#);
        let attestation_error_code = self.world.with(|inner| {
            if inner.banned {
                Some("MM-1103")
            } else {
                inner.attestation_error_code
            }
        });
        if let Some(code) = attestation_error_code {
            return Err(denied(code));
        }
        self.world.with(|inner| {
            inner.evicted = false;
            inner.attested += 1;
        });
        let id = SpiffeId::agent_id(&domain(), "k8s_psat", "prod/node-1").unwrap();
        self.attested(&id, csr, true)
    }
}
