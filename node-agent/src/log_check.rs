//! Spot-checks that this agent's SVIDs are in the audit log, to detect a server that signs without logging.
//!
//! - Inclusion is proven against a checkpoint signed by the log's key, which the trust-domain key authenticates.
//! - An SVID is considered missing only if the issuing server reports no position in the current log, or if no server
//!   provides an inclusion proof and at least one reports the SVID as absent.
//! - Checks run in the background and never delay or withhold an SVID.
//!
//! SVIDs obtained by attestation are not checked. SPIRE's response has no field for a log position, and other servers
//! accept an agent only if its SVID is in the log.

use std::{
    cmp::Ordering,
    sync::Arc,
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use mintmark_identity::{
    entropy::{Entropy, draw_u64},
    svid::{jwt::svid_hash_of_token, x509::svid_hash_of_certificate},
};
use mintmark_proto::mintmark::{
    agent::v1::{LeafPosition, ProveIssuanceRequest},
    audit::v1::Leaf,
};
use mintmark_proto::urgency::Urgency;
use mintmark_runtime::{backoff::random_fraction, error_text::describe_with_causes};
use mintmark_tlog::{leaf_hash, note::NoteVerifier, offline::OfflineProof};
use prost::Message as _;
use tokio::sync::{Mutex, mpsc};
use tokio_util::sync::CancellationToken;
use tonic::Code;

use crate::{
    cache::AgentCache,
    code,
    connection::{ServerClient, address_book::Endpoint, agent_client, machine::CallKind},
    issuer::IssuedChain,
    metrics::Metrics,
    pinning::{PinnedTrustDomainKey, statement_status},
};

/// Sampling rate: one in this many SVIDs is checked, as well as the first SVID of each kind.
const SAMPLE_ONE_IN: u64 = 16;
/// The epoch of a cluster that was never restored.
const FIRST_EPOCH: u64 = 1;
/// The log signs a checkpoint each second.
const CHECKPOINT_WAIT: Duration = Duration::from_secs(5);
/// A lookup costs another server a handshake, which is about this many times the cost of a saved statement.
const LOOKUP_COST: u32 = 6;
/// Limits the delay that a server can cause by overstating the size of its fleet.
const LOOKUP_SPREAD_MAX: Duration = Duration::from_secs(180);
/// Number of attempts, and the delay between them, when no server gives a conclusive result.
const ATTEMPTS_MAX: u32 = 5;
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// The reason that SVIDs from an earlier epoch cannot be checked.
const LOG_RESTORED_REASON: &str = "the audit log was replaced by a restore";

/// An SVID to check.
#[derive(Clone, Debug)]
struct ExpectedLeaf {
    hash: [u8; 32],
    leaf: LeafPosition,
}

/// Whether the first SVID of each kind has been sampled.
#[derive(Debug, Default)]
struct SampledKinds {
    own: AtomicBool,
    x509: AtomicBool,
    jwt: AtomicBool,
}

/// Samples issued SVIDs for checking. Clones share the queue.
#[derive(Clone, Debug)]
pub struct AuditLogCheckQueue {
    entropy: Arc<dyn Entropy>,
    cache: AgentCache,
    metrics: Arc<Metrics>,
    wanted: mpsc::Sender<ExpectedLeaf>,
    begun: Arc<SampledKinds>,
    /// The latest epoch reported by any server during a check.
    epoch: Arc<AtomicU64>,
}

/// SVIDs that are not checked yet.
#[derive(Debug)]
pub struct PendingAuditLogChecks(mpsc::Receiver<ExpectedLeaf>);

impl AuditLogCheckQueue {
    #[must_use]
    pub fn new(
        entropy: Arc<dyn Entropy>,
        cache: AgentCache,
        metrics: Arc<Metrics>,
    ) -> (Self, PendingAuditLogChecks) {
        let (wanted, due) = mpsc::channel(1);
        let receipts = Self {
            entropy,
            cache,
            metrics,
            wanted,
            begun: Arc::default(),
            epoch: Arc::default(),
        };
        (receipts, PendingAuditLogChecks(due))
    }

    /// Submits workload X.509-SVIDs for sampling.
    pub fn add_chains<'i>(&self, issued: impl Iterator<Item = &'i IssuedChain>) {
        for one in issued {
            self.note_chain(&self.begun.x509, &one.chain, one.leaf);
        }
    }

    pub fn add_token(&self, token: &str, leaf: Option<LeafPosition>) {
        self.note_svid(&self.begun.jwt, svid_hash_of_token(token), leaf);
    }

    /// Submits the agent's own SVID for sampling.
    pub fn add_own_svid(&self, chain: &[Vec<u8>], leaf: Option<LeafPosition>) {
        self.note_chain(&self.begun.own, chain, leaf);
    }

    fn note_chain(&self, begun: &AtomicBool, chain: &[Vec<u8>], leaf: Option<LeafPosition>) {
        let certificate = chain.first().map(Vec::as_slice).unwrap_or_default();
        // A malformed certificate is rejected elsewhere.
        if let Ok(hash) = svid_hash_of_certificate(certificate) {
            self.note_svid(begun, hash, leaf);
        }
    }

    /// Validates the reported log position of every SVID, and queues a sample for a full check if the queue is empty.
    ///
    /// All server releases report the position. No SVIDs are issued during an epoch change, so an honest server never
    /// reports an epoch older than the latest one the agent has seen.
    fn note_svid(&self, begun: &AtomicBool, hash: [u8; 32], leaf: Option<LeafPosition>) {
        let Some(leaf) = leaf.filter(|leaf| leaf.epoch >= FIRST_EPOCH) else {
            return self.report(None, "the server did not report its position in the log");
        };
        if leaf.epoch < self.epoch() {
            let problem = "the server reported a position in the log from before a restore";
            return self.report(Some(leaf), problem);
        }
        let is_due = !begun.load(Relaxed) || draw_u64(&*self.entropy).is_multiple_of(SAMPLE_ONE_IN);
        if is_due && self.wanted.try_send(ExpectedLeaf { hash, leaf }).is_ok() {
            begun.store(true, Relaxed);
        }
    }

    /// Returns the latest epoch known to the agent.
    fn epoch(&self) -> u64 {
        let (pushed, _) = self.cache.current().bundle_epoch_and_sequence();
        pushed.max(self.epoch.load(Relaxed))
    }

    /// Reports an SVID that is missing from the log.
    fn report(&self, leaf: Option<LeafPosition>, problem: &str) {
        self.metrics.svids_missing_from_audit_log.inc();
        tracing::error!(
            leaf = leaf.map(|leaf| leaf.leaf_index),
            problem,
            "{code}: a server issued an SVID to this agent that is not in the audit log; see `mintmark help {code}`",
            code = code::SVID_NOT_LOGGED
        );
    }
}

/// The result of checking an SVID with one server.
#[derive(Debug)]
enum CheckResult {
    /// Inclusion was proven.
    Proved,
    /// The log has no leaf at that position, or has a different leaf.
    Missing(String),
    /// The server's log is too short or from an earlier epoch. It may be lagging.
    Beyond(String),
    /// Inconclusive.
    Unknown(String),
}

impl CheckResult {
    /// Returns the more conclusive of two results.
    fn or(self, other: Self) -> Self {
        let weight = |answer: &Self| match answer {
            Self::Proved => 3,
            Self::Missing(_) => 2,
            Self::Beyond(_) => 1,
            Self::Unknown(_) => 0,
        };
        if weight(&other) > weight(&self) {
            other
        } else {
            self
        }
    }
}

/// Checks sampled SVIDs against the audit log.
#[derive(Debug)]
pub struct AuditLogChecker {
    pub servers: ServerClient,
    /// Authenticates the log's key.
    pub pinned_trust_domain_key: PinnedTrustDomainKey,
    pub audit_log_checks: AuditLogCheckQueue,
    /// The last epoch queried, and its log's key.
    pub log_key: Mutex<Option<(u64, String)>>,
}

impl AuditLogChecker {
    pub async fn run(
        &self,
        pending_log_checks: &mut PendingAuditLogChecks,
        stop: CancellationToken,
    ) {
        let looking = async {
            while let Some(wanted) = pending_log_checks.0.recv().await {
                tokio::time::sleep(CHECKPOINT_WAIT).await;
                let checks = &self.audit_log_checks;
                let spread = lookup_spread(checks.cache.current().statement_spread);
                tokio::time::sleep(random_fraction(spread, draw_u64(&*checks.entropy))).await;
                self.look_up(&wanted).await;
            }
        };
        let _ = stop.run_until_cancelled(looking).await;
    }

    async fn look_up(&self, expected: &ExpectedLeaf) {
        {
            // If this key is outdated, `ask_with_fresh_key` replaces it before anything is reported.
            let mut known = self.log_key.lock().await;
            if known.is_none() {
                *known = self.pinned_trust_domain_key.enrolment_log_key();
            }
        }
        let mut answer = self.ask_all(expected).await;
        for _ in 1..ATTEMPTS_MAX {
            if matches!(answer, CheckResult::Proved | CheckResult::Missing(_)) {
                break;
            }
            tokio::time::sleep(RETRY_DELAY).await;
            answer = self.ask_all(expected).await;
        }
        if matches!(answer, CheckResult::Missing(_) | CheckResult::Beyond(_)) {
            answer = self.ask_with_fresh_key(expected).await;
        }
        match answer {
            CheckResult::Proved => {
                self.audit_log_checks.metrics.svids_found_in_audit_log.inc();
            }
            // If the log is still too short after several minutes, the SVID was never logged.
            CheckResult::Missing(problem) | CheckResult::Beyond(problem) => {
                self.audit_log_checks.report(Some(expected.leaf), &problem);
            }
            CheckResult::Unknown(problem) => {
                tracing::debug!(
                    problem,
                    "no server can confirm that an SVID is in the audit log"
                );
            }
        }
    }

    /// Returns all servers. The one that probably issued the SVID comes last.
    fn servers_to_query(&self) -> Vec<Endpoint> {
        let (all, current) = (self.servers.addresses.by_affinity(), self.servers.current());
        let mut all: Vec<_> = all.into_iter().map(|server| server.address).collect();
        all.sort_by_key(|server| Some(server) == current.as_ref());
        all
    }

    /// Queries servers until one proves inclusion.
    async fn ask_all(&self, expected: &ExpectedLeaf) -> CheckResult {
        let mut said = CheckResult::Unknown("no server is available".to_owned());
        for server in &self.servers_to_query() {
            said = said.or(self.ask(server, expected).await);
            if matches!(said, CheckResult::Proved) {
                break;
            }
        }
        said
    }

    /// Refetches the log's key and repeats the query. If the cluster was restored twice from the same backup, the epoch
    /// is the same but the log differs.
    async fn ask_with_fresh_key(&self, expected: &ExpectedLeaf) -> CheckResult {
        let before = self.log_key.lock().await.take();
        for server in &self.servers_to_query() {
            if self.log_key(server, expected.leaf.epoch).await.is_ok() {
                break;
            }
        }
        let answer = self.ask_all(expected).await;
        let now = self.log_key.lock().await.clone();
        match (answer, before, now) {
            (CheckResult::Proved, ..) => CheckResult::Proved,
            (_, Some((epoch, before)), Some((same, now))) if epoch == same && before != now => {
                CheckResult::Unknown(LOG_RESTORED_REASON.to_owned())
            }
            (answer, ..) => answer,
        }
    }

    async fn ask(&self, server: &Endpoint, expected: &ExpectedLeaf) -> CheckResult {
        let request = ProveIssuanceRequest {
            leaf: Some(expected.leaf),
        };
        let answer = self.servers.call_as(
            CallKind::To(server.clone()),
            Urgency::Deferrable,
            |connection| async move {
                agent_client(connection.channel)
                    .prove_issuance(request)
                    .await
            },
        );
        let proof = match answer.await {
            Ok(answer) => answer.into_inner().proof,
            Err(status) => {
                let problem = format!("{server}: {}", status.message());
                return match status.code() {
                    Code::NotFound => self.missing(server, expected, problem).await,
                    Code::OutOfRange => CheckResult::Beyond(problem),
                    _ => CheckResult::Unknown(problem),
                };
            }
        };
        let key = match self.log_key(server, expected.leaf.epoch).await {
            Ok(key) => key,
            Err(problem) => return CheckResult::Unknown(problem),
        };
        match check(&proof, &key, expected) {
            Ok(()) => CheckResult::Proved,
            Err(problem) => CheckResult::Missing(format!("{server}: {problem}")),
        }
    }

    /// Classifies a missing leaf, after refetching the server's epoch in case the cluster was just restored.
    async fn missing(
        &self,
        server: &Endpoint,
        expected: &ExpectedLeaf,
        problem: String,
    ) -> CheckResult {
        match self.ask_log_key(server).await {
            Ok((epoch, _)) => absent(epoch, expected, problem),
            Err(problem) => CheckResult::Unknown(problem),
        }
    }

    /// Returns the audit log's public key for this epoch.
    async fn log_key(&self, server: &Endpoint, epoch: u64) -> Result<String, String> {
        let mut known = self.log_key.lock().await;
        if let Some((of, key)) = &*known
            && *of == epoch
        {
            return Ok(key.clone());
        }
        let (now, key) = self.ask_log_key(server).await?;
        *known = Some((now, key.clone()));
        if now == epoch {
            return Ok(key);
        }
        Err(LOG_RESTORED_REASON.to_owned())
    }

    /// A server's epoch, and the public key of its log.
    async fn ask_log_key(&self, server: &Endpoint) -> Result<(u64, String), String> {
        let fetching = self.servers.call_as(
            CallKind::To(server.clone()),
            Urgency::Deferrable,
            |connection| async move {
                let fetching = self
                    .pinned_trust_domain_key
                    .fetch_log_key(connection.channel);
                fetching.await.map_err(statement_status)
            },
        );
        let (epoch, key) = fetching
            .await
            .map_err(|status| status.message().to_owned())?;
        self.audit_log_checks.epoch.fetch_max(epoch, Relaxed);
        Ok((epoch, key))
    }
}

/// Returns the period over which a fleet spreads its lookups, so that they do not slow down a mass enrolment.
fn lookup_spread(statement_spread: Duration) -> Duration {
    statement_spread
        .saturating_mul(LOOKUP_COST)
        .min(LOOKUP_SPREAD_MAX)
}

/// Classifies the absence of an SVID on a server in `epoch`.
fn absent(epoch: u64, expected: &ExpectedLeaf, problem: String) -> CheckResult {
    match epoch.cmp(&expected.leaf.epoch) {
        Ordering::Less => CheckResult::Beyond(problem),
        Ordering::Equal => CheckResult::Missing(problem),
        // SVIDs issued from now on must be in the new log.
        Ordering::Greater => CheckResult::Unknown(LOG_RESTORED_REASON.to_owned()),
    }
}

/// Verifies an inclusion proof for the SVID.
fn check(proof: &str, key: &str, expected: &ExpectedLeaf) -> Result<(), String> {
    let key = NoteVerifier::parse(key).map_err(|error| error.to_string())?;
    let proof: OfflineProof = proof.parse().map_err(|error| format!("{error}"))?;
    if proof.index != expected.leaf.leaf_index {
        return Err(format!("the proof is for leaf {}", proof.index));
    }
    let verified = proof.verify(&leaf_hash(&proof.extra), &key);
    verified.map_err(|error| describe_with_causes(&error).to_string())?;
    let leaf = Leaf::decode(proof.extra.as_slice()).unwrap_or_default();
    let issued = leaf.issuance.filter(|_| leaf.decision == "accepted");
    if issued.is_some_and(|issued| issued.svid_hash == expected.hash) {
        return Ok(());
    }
    Err(format!("leaf {} does not record this SVID", proof.index))
}

#[cfg(test)]
mod tests;
