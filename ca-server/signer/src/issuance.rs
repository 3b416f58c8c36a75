//! Issues SVIDs in three steps: prepare, commit, sign.
//!
//! Each step consumes a type that only the previous step can produce. A [`Permit`] and a `VerifiedCsr` yield a prepared
//! SVID, and committing it to the log yields a `Committed`, which is the only type that can be signed. Other crates can
//! only run the whole sequence, through a method of [`SvidIssuer`].

pub mod batch;
mod blockers;
mod prepared;
pub mod release;
pub mod subject;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::vault::keyring::{Keyring, KeyringError, SealedRecord, authority_record_name};
use futures_util::future::BoxFuture;
use mintmark_consensus::{ClockOffset, Consensus};
use mintmark_identity::bundle::BundleSet;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entropy::draw_uuid;
use mintmark_identity::entry::{EntryId, KeyType};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::svid::jwt::{Audience, JwtClaims, JwtIssueError};
use mintmark_identity::svid::x509::authority::CaCertificateError;
use mintmark_identity::svid::x509::csr::AllowedKeyType;
use mintmark_identity::svid::x509::prepare::ProfileError;
use mintmark_identity::svid::x509::verify::X509SvidVerifier;
use mintmark_identity::svid::x509::{CaCertificate, Serial, VerifiedCsr};
use mintmark_identity::validity::{DurationText, Validity};
use mintmark_proto::mintmark::raft::v1::{Actor, Refusal, actor};
use mintmark_proto::mintmark::state::v1::{Authority, AuthorityKind};
use mintmark_queries::certificate_names::active_name_rules;
use mintmark_queries::entry_delta::entry_count_of_agent;
use mintmark_runtime::host::Host;
use mintmark_runtime::work_queue::WorkSlot;
use thiserror::Error;

use self::batch::{CommitError, Committed, IntentBatcher};
use self::prepared::{IssuingAuthority, PreparedJwt, PreparedSvid, PreparedX509};
use self::release::{
    QUORUM_CONTACT_AGE_MAX, QuorumStatus, ReleaseError, SignedJwt, SignedX509, check_still_allowed,
    sign_jwt, sign_x509,
};
use self::subject::{POD_SVID_TTL_MIN, ProxiedPod, ResolvedSubject, SvidForm, SvidSubject};
use mintmark_access::Permit;
use mintmark_state::{
    ISSUANCE_CLOCK_SKEW_MAX, ScheduledPod, State, authority_kind_name, authority_validity,
};

/// A failure to issue an SVID.
#[derive(Debug, Error)]
pub enum IssueError {
    #[error("entry {0} does not exist")]
    NoEntry(EntryId),
    /// No entry matches the pod.
    #[error("no entry matches this pod")]
    NoPodEntry,
    /// The entry's TTL is below the minimum that Kubernetes accepts.
    #[error(
        "the certificates of entry {id} have a TTL of {}, but Kubernetes requires at least {}; increase the \
         entry's `x509_svid_ttl`, or use the Workload API in the pod", DurationText(*.ttl), DurationText(POD_SVID_TTL_MIN)
    )]
    PodTtlTooShort {
        id: EntryId,
        /// The entry's TTL.
        ttl: Duration,
    },
    /// The entry's TTL is long enough for Kubernetes, but the authority's validity is not.
    #[error(
        "the active authority is valid from {not_before} until {not_after}, which leaves too little time: \
         Kubernetes requires a certificate lifetime of at least {}. The pod must wait for the next authority",
        DurationText(POD_SVID_TTL_MIN)
    )]
    PodAuthorityEndsSoon {
        /// Start of the authority's validity.
        not_before: Timestamp,
        /// Expiry of the authority.
        not_after: Timestamp,
    },
    /// The CSR's key is not of the entry's type.
    #[error(
        "the entry has key type {0}, but the CSR has a key of another type; upgrade or configure the requester to \
         generate {0} keys, or change the entry's `key_type`"
    )]
    WrongKeyType(KeyType),
    /// Kubelets and mesh proxies receive the classical roots, whatever the entry specifies.
    #[error(
        "the entry has `require_post_quantum`, which Pod Certificates and Istio cannot enforce; use the Workload API \
         in the pod"
    )]
    RequirementNotEnforceable,
    /// The agent would replace its accepted key with one that servers refuse.
    #[error(
        "the cluster requires post-quantum callers, so an agent cannot switch to a classical key; remove the agent's \
         `broker` section, or upgrade it"
    )]
    ClassicalAgentKey,
    /// The entry for an exchanged token was deleted or changed.
    #[error("the entry for this token was just deleted or changed: get a new token")]
    TokenExchangeEntryGone,
    /// The caller has seen a newer revision than this server.
    #[error("this server is behind the caller")]
    ServerBehindCaller,
    /// The cluster does not exist yet.
    #[error("the cluster is not initialized")]
    NotReady,
    /// The last command's time is ahead of this server's clock, so `apply()` would reject the intent.
    #[error(
        "the cluster's time is {:.3} s ahead of this server's clock; issuance is paused until the clock catches \
         up or the cluster's time is reset", .0.as_secs_f64()
    )]
    ClusterTimeAhead(Duration),
    /// This server's clock is skewed, regardless of the cluster's time.
    #[error("this server's clock is {0}, so it cannot issue SVIDs")]
    ClockSkew(ClockOffset),
    /// The active authority of this kind is tainted or expired, and the next authority is not active yet.
    #[error("no authority of kind {0} is available for signing")]
    NoAuthority(&'static str),
    /// The CSR has an ML-DSA key, which only an ML-DSA root certifies.
    #[error(
        "the CSR has an ML-DSA-65 key, but the active authority has no ML-DSA root; use another key type, or run \
         `mintmark cluster settings --pq full` and wait for the next authority to become active"
    )]
    NoPostQuantumAuthority,
    #[error("cannot use the authority's key")]
    Keyring(#[from] KeyringError),
    /// The active authority's certificate does not parse.
    #[error("cannot use the active authority's certificate")]
    Authority(#[source] CaCertificateError),
    #[error("the request violates the certificate profile")]
    Profile(#[source] ProfileError),
    /// The JWT claims are invalid.
    #[error("invalid JWT claims")]
    Claims(#[source] JwtIssueError),
    #[error("the intent was not committed")]
    Commit(#[from] CommitError),
    /// The intent was committed, but the SVID was not signed.
    #[error("the SVID was not signed")]
    Release(#[from] ReleaseError),
}

/// A request for one X.509-SVID.
#[derive(Debug)]
pub struct X509Request {
    pub subject: SvidSubject,
    /// The key, with its proof of possession.
    pub csr: VerifiedCsr,
}

/// A request for one JWT-SVID.
#[derive(Debug)]
pub struct JwtRequest {
    pub subject: SvidSubject,
    pub audience: Audience,
}

/// Issues SVIDs on this server.
#[derive(Debug)]
pub struct SvidIssuer {
    host: Host,
    consensus: Consensus,
    keyring: Arc<Keyring>,
    batcher: IntentBatcher,
    /// Certificates of X.509 authorities, parsed.
    authorities: Mutex<Vec<Arc<CaCertificate>>>,
}

/// Size of the cache of parsed certificates, enough for the active and previous authorities.
const AUTHORITIES_MAX: usize = 4;

impl SvidIssuer {
    #[must_use]
    pub(crate) fn new(keyring: Arc<Keyring>, batcher: IntentBatcher) -> Self {
        Self {
            host: keyring.host.clone(),
            consensus: keyring.consensus.clone(),
            keyring,
            batcher,
            authorities: Mutex::default(),
        }
    }

    /// Returns the number of entries that an agent is currently authorized to serve.
    #[must_use]
    pub fn count_entries(&self, agent: &SpiffeId) -> usize {
        let now = self.host.clock.now();
        let consensus = &self.consensus;
        consensus.read(|state| entry_count_of_agent(state, agent, now))
    }

    /// Issues X.509-SVIDs, returning one result per request, in order. `slot` is released once they are signed.
    pub fn issue_x509<'a>(
        &'a self,
        permit: Permit,
        requests: &'a [X509Request],
        slot: Option<WorkSlot>,
    ) -> BoxFuture<'a, Vec<Result<SignedX509, IssueError>>> {
        Box::pin(async move {
            let actor = command_actor(&permit);
            let prepare = |index: usize| {
                let request = requests.get(index).ok_or(IssueError::NotReady)?;
                self.prepare_x509(request)
            };
            self.issue(requests.len(), actor, slot, prepare, sign_x509)
                .await
        })
    }

    /// Issues JWT-SVIDs, returning one result per request, in order.
    pub fn issue_jwt<'a>(
        &'a self,
        permit: Permit,
        requests: &'a [JwtRequest],
        slot: Option<WorkSlot>,
    ) -> BoxFuture<'a, Vec<Result<SignedJwt, IssueError>>> {
        Box::pin(async move {
            let actor = command_actor(&permit);
            let prepare = |index: usize| {
                let request = requests.get(index).ok_or(IssueError::NotReady)?;
                self.prepare_jwt(request)
            };
            self.issue(requests.len(), actor, slot, prepare, sign_jwt)
                .await
        })
    }

    /// Issues one X.509-SVID.
    ///
    /// # Errors
    /// See [`IssueError`].
    pub async fn issue_one_x509(
        &self,
        permit: Permit,
        request: X509Request,
        slot: Option<WorkSlot>,
    ) -> Result<SignedX509, IssueError> {
        let mut outcomes = self.issue_x509(permit, &[request], slot).await;
        outcomes.pop().unwrap_or(Err(IssueError::NotReady))
    }

    /// Issues all SVIDs of one token exchange.
    ///
    /// # Errors
    /// The whole exchange fails if any SVID is rejected.
    pub fn issue_for_token_exchange<'a>(
        &'a self,
        permit: Permit,
        certificate: &'a X509Request,
        tokens: &'a [JwtRequest],
    ) -> BoxFuture<'a, Result<(SignedX509, Vec<SignedJwt>), IssueError>> {
        Box::pin(async move {
            let actor = command_actor(&permit);
            let mut signed = Vec::new();
            if !tokens.is_empty() {
                let prepare = |index: usize| {
                    let request = tokens.get(index).ok_or(IssueError::NotReady)?;
                    self.prepare_jwt(request)
                };
                let issued = self.issue(tokens.len(), actor.clone(), None, prepare, sign_jwt);
                signed = issued.await.into_iter().collect::<Result<_, _>>()?;
            }
            let prepare = |_| self.prepare_x509(certificate);
            let mut outcomes = self.issue(1, actor, None, prepare, sign_x509).await;
            let certificate = outcomes.pop().unwrap_or(Err(IssueError::NotReady))?;
            Ok((certificate, signed))
        })
    }

    /// Issues this server's own API identity.
    ///
    /// # Errors
    /// See [`IssueError`].
    pub fn issue_server_svid<'a>(
        &'a self,
        csr: VerifiedCsr,
        dns_names: &'a [String],
    ) -> BoxFuture<'a, Result<SignedX509, IssueError>> {
        Box::pin(async move {
            // Only Istio's proxies need these names, but no agent can connect to a server without an SVID.
            let rules = self.consensus.read(active_name_rules);
            let mut dns_names = dns_names.to_vec();
            dns_names.retain(|name| {
                let checked = rules.check_constraints(name);
                if let Err(problem) = &checked {
                    tracing::warn!(problem, "the server's SVID omits a name in istio.dns_names");
                }
                checked.is_ok()
            });
            let subject = SvidSubject::Server {
                node_id: self.keyring.node_id(),
                dns_names,
            };
            self.issue_as_server(subject, csr, None).await
        })
    }

    /// Issues an SVID to a pod that this server has looked up in Kubernetes.
    ///
    /// # Errors
    /// Fails if no entry matches the pod, or for any other [`IssueError`].
    pub fn issue_pod_svid(
        &self,
        pod: ScheduledPod,
        ttl_max: Duration,
        csr: VerifiedCsr,
    ) -> BoxFuture<'_, Result<SignedX509, IssueError>> {
        Box::pin(async move {
            let subject = SvidSubject::Pod { pod, ttl_max };
            self.issue_as_server(subject, csr, None).await
        })
    }

    /// Issues a pod's SVID to its mesh proxy. This server must have looked up the pod in Kubernetes.
    ///
    /// # Errors
    /// Fails if no entry assigns this identity to the pod, or with any other [`IssueError`].
    pub fn issue_proxied_svid(
        &self,
        pod: ProxiedPod,
        csr: VerifiedCsr,
        slot: Option<WorkSlot>,
    ) -> BoxFuture<'_, Result<SignedX509, IssueError>> {
        Box::pin(async move {
            let subject = SvidSubject::ProxiedPod(Box::new(pod));
            self.issue_as_server(subject, csr, slot).await
        })
    }

    async fn issue_as_server(
        &self,
        subject: SvidSubject,
        csr: VerifiedCsr,
        slot: Option<WorkSlot>,
    ) -> Result<SignedX509, IssueError> {
        let request = X509Request { subject, csr };
        let prepare = |_| self.prepare_x509(&request);
        let mut outcomes = self.issue(1, None, slot, prepare, sign_x509).await;
        outcomes.pop().unwrap_or(Err(IssueError::NotReady))
    }

    /// Prepares, commits and signs `count` SVIDs. SVIDs that become stale during the process are retried once.
    async fn issue<P: PreparedSvid, S>(
        &self,
        count: usize,
        actor: Option<Actor>,
        mut slot: Option<WorkSlot>,
        prepare: impl Fn(usize) -> Result<P, IssueError>,
        sign: impl Fn(Committed<P>, &mut X509SvidVerifier<'_>, Timestamp) -> Result<S, ReleaseError>,
    ) -> Vec<Result<S, IssueError>> {
        let mut outcomes: BTreeMap<usize, Result<Committed<P>, IssueError>> = BTreeMap::new();
        let mut open: Vec<usize> = (0..count).collect();
        for last in [false, true] {
            let mut ready = Vec::new();
            for index in std::mem::take(&mut open) {
                match prepare(index) {
                    Ok(prepared) => ready.push((index, prepared)),
                    Err(error) => {
                        outcomes.insert(index, Err(error));
                    }
                }
                yield_between_svids(index).await;
            }
            let (indices, prepared): (Vec<usize>, Vec<P>) = ready.into_iter().unzip();
            let committed = self
                .batcher
                .commit(actor.clone(), prepared, slot.as_mut())
                .await;
            for (index, outcome) in indices.into_iter().zip(committed) {
                match outcome {
                    Err(error) if !last && is_stale(&error) => open.push(index),
                    outcome => {
                        outcomes.insert(index, outcome.map_err(IssueError::Commit));
                    }
                }
            }
            if open.is_empty() {
                break;
            }
        }
        self.release(outcomes, sign).await
    }

    async fn release<P: PreparedSvid, S>(
        &self,
        outcomes: BTreeMap<usize, Result<Committed<P>, IssueError>>,
        sign: impl Fn(Committed<P>, &mut X509SvidVerifier<'_>, Timestamp) -> Result<S, ReleaseError>,
    ) -> Vec<Result<S, IssueError>> {
        // An election or retransmissions can make a server stale for a moment, even just after it applied the intents.
        if outcomes.values().any(Result::is_ok) {
            self.consensus
                .wait_for_quorum_within(QUORUM_CONTACT_AGE_MAX)
                .await;
        }
        let contact = QuorumStatus {
            time_since_quorum: self.consensus.time_since_quorum(),
            clock: self.consensus.check_clock(),
            monotonic_now: self.consensus.now(),
            wall_clock_now: self.host.clock.now(),
        };
        // Check again after the commit, so that nothing is signed for a subject that was denied in the meantime.
        let (bundles, checked) = self.consensus.read(|state| {
            let checked: Vec<_> = outcomes
                .into_values()
                .map(|outcome| {
                    let committed = outcome?;
                    check_still_allowed(&committed, state, contact)?;
                    Ok(committed)
                })
                .collect();
            (own_bundles(state), checked)
        });
        let mut verifier = X509SvidVerifier::new(&bundles);
        let mut signed = Vec::with_capacity(checked.len());
        for (index, outcome) in checked.into_iter().enumerate() {
            let now = self.host.clock.now();
            signed.push(outcome.and_then(|committed| {
                sign(committed, &mut verifier, now).map_err(IssueError::Release)
            }));
            yield_between_svids(index).await;
        }
        signed
    }

    fn prepare_x509(&self, request: &X509Request) -> Result<PreparedX509, IssueError> {
        let is_ml_dsa = request.csr.key_type() == AllowedKeyType::MlDsa65;
        let (mut resolved, active) = self.resolve(
            &request.subject,
            SvidForm::X509,
            AuthorityKind::X509,
            is_ml_dsa,
        )?;
        if active.certificate.is_empty() {
            // A mismatch with the entry is the more useful error.
            resolved.check_key(&request.csr)?;
            return Err(IssueError::NoPostQuantumAuthority);
        }
        // Otherwise, every retry would log and sign a certificate that then fails verification.
        if !resolved.dns_names.is_empty() && !active.issuing_authority.intermediates.is_empty() {
            let rules = self.consensus.read(active_name_rules);
            let checked = resolved
                .dns_names
                .iter()
                .try_for_each(|name| rules.check_constraints(name));
            checked
                .map_err(|problem| IssueError::Profile(ProfileError::ForbiddenDnsName(problem)))?;
        }
        // An upstream CA may have issued a certificate that outlives the authority.
        resolved.validity = resolved.validity.intersection(active.validity);
        let authority = self.parsed(&active)?;
        let serial = Serial::draw(self.host.entropy.as_ref());
        PreparedX509::build(
            &resolved,
            &request.csr,
            active.issuing_authority,
            &authority,
            serial,
        )
    }

    fn prepare_jwt(&self, request: &JwtRequest) -> Result<PreparedJwt, IssueError> {
        let (resolved, active) =
            self.resolve(&request.subject, SvidForm::Jwt, AuthorityKind::Jwt, false)?;
        let jti = resolved
            .include_jti
            .then(|| draw_uuid(self.host.entropy.as_ref()));
        let validity = resolved.validity.capped_at(active.validity.not_after);
        let (subject, actor) = resolved.token_subject_and_actor();
        let claims = JwtClaims {
            spiffe_id: subject,
            actor,
            audience: request.audience.clone(),
            issued_at: validity.issue_time().floor_to_second(),
            expires_at: validity.not_after.floor_to_second(),
            jti,
            issuer: active.jwt_issuer.clone(),
        };
        PreparedJwt::build(&resolved, claims, active.issuing_authority)
    }

    /// Reads the subject and the active authority from the same state.
    fn resolve(
        &self,
        subject: &SvidSubject,
        form: SvidForm,
        kind: AuthorityKind,
        is_ml_dsa: bool,
    ) -> Result<(ResolvedSubject, ActiveAuthority), IssueError> {
        let now = self.host.clock.now();
        let node_id = self.keyring.node_id();
        // Check for clock skew first. If the local clock is behind, the cluster's time would wrongly appear to be
        // ahead.
        if let Some(skew) = self.consensus.check_clock().skew() {
            return Err(IssueError::ClockSkew(skew));
        }
        let (resolved, found) = self.consensus.read(|state| {
            check_cluster_time(state.last_command_time(), now)?;
            let resolved = subject.resolve(state, form, now)?;
            Ok::<_, IssueError>((
                resolved,
                StoredAuthority::in_state(state, kind, is_ml_dsa, node_id, now)?,
            ))
        })?;
        Ok((resolved, found.open(&self.keyring)?))
    }

    fn parsed(&self, active: &ActiveAuthority) -> Result<Arc<CaCertificate>, IssueError> {
        let mut cache = self.authorities.lock();
        if let Some(authority) = cache
            .iter()
            .find(|one| one.certificate_der() == active.certificate)
        {
            return Ok(Arc::clone(authority));
        }
        let parsed = CaCertificate::parse(&active.certificate).map_err(IssueError::Authority)?;
        let parsed = Arc::new(parsed);
        if cache.len() >= AUTHORITIES_MAX {
            cache.clear();
        }
        cache.push(Arc::clone(&parsed));
        Ok(parsed)
    }
}

/// The active authority as stored in the state.
struct StoredAuthority {
    id: String,
    certificate: Vec<u8>,
    intermediates: Vec<Vec<u8>>,
    validity: Validity,
    jwt_issuer: Option<String>,
    record: SealedRecord,
}

/// The active authority with its unsealed key.
struct ActiveAuthority {
    issuing_authority: IssuingAuthority,
    certificate: Vec<u8>,
    validity: Validity,
    jwt_issuer: Option<String>,
}

impl StoredAuthority {
    fn in_state(
        state: &State,
        kind: AuthorityKind,
        is_ml_dsa: bool,
        node_id: u64,
        now: Timestamp,
    ) -> Result<Self, IssueError> {
        let authority = state
            .active_authority(kind)
            // Skip tainted authorities, because every intent for them would be rejected and would add an audit event.
            .filter(|authority| state.is_signing_authority(&authority.id, now))
            .ok_or(IssueError::NoAuthority(authority_kind_name(kind)))?;
        let issuer = &state.settings().ok_or(IssueError::NotReady)?.jwt_issuer;
        let (certificate, intermediates) = if is_ml_dsa {
            (&authority.post_quantum_certificate, Vec::new())
        } else {
            (&authority.certificate, intermediates(authority))
        };
        Ok(Self {
            id: authority.id.clone(),
            certificate: certificate.clone(),
            intermediates,
            validity: authority_validity(authority),
            jwt_issuer: (!issuer.is_empty()).then(|| issuer.clone()),
            record: SealedRecord::find(state, node_id, &authority_record_name(authority))?,
        })
    }

    fn open(self, keyring: &Keyring) -> Result<ActiveAuthority, IssueError> {
        let key = keyring.authority_key(&self.id, &self.record)?;
        Ok(ActiveAuthority {
            issuing_authority: IssuingAuthority {
                authority_id: self.id,
                key,
                intermediates: self.intermediates,
            },
            certificate: self.certificate,
            validity: self.validity,
            jwt_issuer: self.jwt_issuer,
        })
    }
}

/// Returns the intermediates to send with an SVID. Empty if the authority is itself in the bundle.
fn intermediates(authority: &Authority) -> Vec<Vec<u8>> {
    let Some((_root, issuers)) = authority.upstream_chain.split_last() else {
        return Vec::new();
    };
    let own = std::iter::once(&authority.certificate);
    own.chain(issuers).cloned().collect()
}

/// Fails early if the cluster's time is ahead. Command time never decreases, so a single fast clock can push it ahead
/// of correct clocks. Every intent would then be rejected and add an audit event.
fn check_cluster_time(time: Timestamp, now: Timestamp) -> Result<(), IssueError> {
    let ahead = time.since(now);
    if ahead > ISSUANCE_CLOCK_SKEW_MAX {
        return Err(IssueError::ClusterTimeAhead(ahead));
    }
    Ok(())
}

/// The trust bundle as seen by a relying party in this trust domain.
fn own_bundles(state: &State) -> BundleSet {
    let mut bundles = BundleSet::new();
    if let Some(bundle) = state.trust_bundle() {
        bundles.insert(bundle);
    }
    bundles
}

/// Returns the actor to record in the command. Agents are omitted because the intent already identifies them.
fn command_actor(permit: &Permit) -> Option<Actor> {
    let actor = permit.actor();
    (actor.kind() != actor::Kind::Agent).then(|| actor.clone())
}

/// Returns true if a retry may succeed, because the entry or the active authority changed.
fn is_stale(error: &CommitError) -> bool {
    let CommitError::Refused { kind: refusal, .. } = error else {
        return false;
    };
    matches!(
        refusal,
        Refusal::Stale | Refusal::Authority | Refusal::SerialReused
    )
}

/// Yields periodically, so that a large batch does not block other tasks.
pub async fn yield_between_svids(index: usize) {
    /// Number of SVIDs between yields, about a millisecond of cryptographic work.
    const PIECE: usize = 16;
    if index % PIECE == PIECE.saturating_sub(1) {
        tokio::task::yield_now().await;
    }
}
