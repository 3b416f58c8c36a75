//! Spot-checks that this agent's SVIDs are in the audit log.
//!
//! Responsible for: noticing a server that signs outside the log. Always holds: whether an SVID is in the log is said by
//! a checkpoint that the log's key signed, and which key that is by the trust-domain key; an SVID counts as missing only
//! if its server names no place in the present log, or if no server proves it and at least one says that it is not there;
//! nobody waits for this, and no SVID is withheld.
//! Not here: the proof itself (`mintmark_tlog::offline`), and SVIDs that the agent attested for. SPIRE's answer to that has
//! no room for a place in the log, and other servers accept an agent only with an SVID that the log has.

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
use mintmark_runtime::{error_text::describe_with_causes, network::Address};
use mintmark_tlog::{leaf_hash, note::NoteVerifier, offline::OfflineProof};
use prost::Message as _;
use tokio::sync::{Mutex, mpsc};
use tokio_util::sync::CancellationToken;
use tonic::Code;

use crate::{
    cache::AgentCache, code, issuer::IssuedChain, metrics::Metrics, pinning::PinnedTrustDomainKey,
    server_client::ServerClient,
};

/// One SVID in this many is looked up, and the first of each kind.
const SAMPLE_ONE_IN: u64 = 16;
/// The epoch of a cluster that was never restored.
const FIRST_EPOCH: u64 = 1;
/// The log signs a checkpoint each second.
const CHECKPOINT_WAIT: Duration = Duration::from_secs(5);
/// How often an SVID is asked for that no server could say anything of, and the pause in between.
const ATTEMPTS_MAX: u32 = 5;
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// Why nobody can say whether the log of an earlier epoch had an SVID.
const LOG_RESTORED_REASON: &str = "the log is another one since a restore";

/// An SVID that is to be looked up.
#[derive(Clone, Debug)]
struct ExpectedLeaf {
    hash: [u8; 32],
    leaf: LeafPosition,
}

/// The kinds of which one was looked up already.
#[derive(Debug, Default)]
struct SampledKinds {
    own: AtomicBool,
    x509: AtomicBool,
    jwt: AtomicBool,
}

/// Where issued SVIDs are noted. A clone notes for the same.
#[derive(Clone, Debug)]
pub struct AuditLogCheckQueue {
    entropy: Arc<dyn Entropy>,
    cache: AgentCache,
    metrics: Arc<Metrics>,
    wanted: mpsc::Sender<ExpectedLeaf>,
    begun: Arc<SampledKinds>,
    /// The latest epoch that any server was in when an SVID was looked up.
    epoch: Arc<AtomicU64>,
}

/// SVIDs that are not checked yet.
#[derive(Debug)]
pub struct PendingAuditLogChecks(mpsc::Receiver<ExpectedLeaf>);

impl AuditLogCheckQueue {
    /// Nothing is noted yet.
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

    /// Notes what was issued for workloads.
    pub fn add_chains<'i>(&self, issued: impl Iterator<Item = &'i IssuedChain>) {
        for one in issued {
            self.note_chain(&self.begun.x509, &one.chain, one.leaf);
        }
    }

    pub fn add_token(&self, token: &str, leaf: Option<LeafPosition>) {
        self.note_svid(&self.begun.jwt, svid_hash_of_token(token), leaf);
    }

    /// Notes an SVID of the agent's own.
    pub fn add_own_svid(&self, chain: &[Vec<u8>], leaf: Option<LeafPosition>) {
        self.note_chain(&self.begun.own, chain, leaf);
    }

    fn note_chain(&self, begun: &AtomicBool, chain: &[Vec<u8>], leaf: Option<LeafPosition>) {
        let certificate = chain.first().map(Vec::as_slice).unwrap_or_default();
        // What is not a certificate is refused elsewhere.
        if let Ok(hash) = svid_hash_of_certificate(certificate) {
            self.note_svid(begun, hash, leaf);
        }
    }

    /// Checks where the SVID is said to be, which costs nothing, and has some looked up, if nothing else is waiting.
    ///
    /// Servers of every release name the place. Nothing is issued while an epoch begins, so no honest server names an
    /// earlier one than the agent has heard of.
    fn note_svid(&self, begun: &AtomicBool, hash: [u8; 32], leaf: Option<LeafPosition>) {
        let Some(leaf) = leaf.filter(|leaf| leaf.epoch >= FIRST_EPOCH) else {
            return self.report(None, "the server did not say where it is");
        };
        if leaf.epoch < self.epoch() {
            let problem = "the server says that it is in the log from before a restore";
            return self.report(Some(leaf), problem);
        }
        let is_due = !begun.load(Relaxed) || draw_u64(&*self.entropy).is_multiple_of(SAMPLE_ONE_IN);
        if is_due && self.wanted.try_send(ExpectedLeaf { hash, leaf }).is_ok() {
            begun.store(true, Relaxed);
        }
    }

    /// The latest epoch that the agent has heard of.
    fn epoch(&self) -> u64 {
        let (pushed, _) = self.cache.current().bundle_epoch_and_sequence();
        pushed.max(self.epoch.load(Relaxed))
    }

    /// Says that an SVID is not in the log.
    fn report(&self, leaf: Option<LeafPosition>, problem: &str) {
        self.metrics.svids_missing_from_audit_log.inc();
        tracing::error!(
            leaf = leaf.map(|leaf| leaf.leaf_index),
            problem,
            "{}: a server issued an SVID to this agent that is not in the audit log; see `mintmark help MM-2031`",
            code::SVID_NOT_LOGGED
        );
    }
}

/// What a server says of an SVID.
#[derive(Debug)]
enum CheckResult {
    /// It proved that the log has it.
    Proved,
    /// The log has something else there, or nothing.
    Missing(String),
    /// Its log does not go so far, or its epoch is an earlier one. It may be behind.
    Beyond(String),
    /// It cannot say.
    Unknown(String),
}

impl CheckResult {
    /// What counts more, of the answers of two servers.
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

/// Looks SVIDs up.
#[derive(Debug)]
pub struct AuditLogChecker {
    pub servers: ServerClient,
    /// What says which key the log has.
    pub pinned_trust_domain_key: PinnedTrustDomainKey,
    /// Where SVIDs are noted, and reported.
    pub audit_log_checks: AuditLogCheckQueue,
    /// The last epoch that was asked for, and the key of its log.
    pub log_key: Mutex<Option<(u64, String)>>,
}

impl AuditLogChecker {
    /// Runs until `stop`.
    pub async fn run(self, mut pending_log_checks: PendingAuditLogChecks, stop: CancellationToken) {
        let looking = async {
            while let Some(wanted) = pending_log_checks.0.recv().await {
                tokio::time::sleep(CHECKPOINT_WAIT).await;
                self.look_up(&wanted).await;
            }
        };
        let _ = stop.run_until_cancelled(looking).await;
    }

    async fn look_up(&self, expected: &ExpectedLeaf) {
        let mut answer = self.ask_all(expected).await;
        for _ in 1..ATTEMPTS_MAX {
            if matches!(answer, CheckResult::Proved | CheckResult::Missing(_)) {
                break;
            }
            tokio::time::sleep(RETRY_DELAY).await;
            answer = self.ask_all(expected).await;
        }
        if matches!(answer, CheckResult::Missing(_) | CheckResult::Beyond(_)) {
            answer = self.ask_anew(expected).await;
        }
        match answer {
            CheckResult::Proved => {
                self.audit_log_checks.metrics.svids_found_in_audit_log.inc();
            }
            // A log that is still too short after minutes never had it.
            CheckResult::Missing(problem) | CheckResult::Beyond(problem) => {
                self.audit_log_checks.report(Some(expected.leaf), &problem);
            }
            CheckResult::Unknown(problem) => {
                tracing::debug!(
                    problem,
                    "no server can say whether an SVID is in the audit log"
                );
            }
        }
    }

    /// Asks one server after the other until one proves it, those first that are not likely to have issued it.
    async fn ask_all(&self, expected: &ExpectedLeaf) -> CheckResult {
        let mut said = CheckResult::Unknown("there is no server".to_owned());
        for server in self.servers.addresses_in_order().iter().rev() {
            said = said.or(self.ask(server, expected).await);
            if matches!(said, CheckResult::Proved) {
                break;
            }
        }
        said
    }

    /// Asks once more, and first for the key of the log: if the cluster was restored twice from the same backup, the same
    /// epoch has another log.
    async fn ask_anew(&self, expected: &ExpectedLeaf) -> CheckResult {
        let before = self.log_key.lock().await.take();
        for server in self.servers.addresses_in_order().iter().rev() {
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

    async fn ask(&self, server: &Address, expected: &ExpectedLeaf) -> CheckResult {
        let request = ProveIssuanceRequest {
            leaf: Some(expected.leaf),
        };
        let answer = self
            .servers
            .agent_client(server)
            .prove_issuance(request)
            .await;
        let proof = match answer {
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

    /// A server has no such leaf. It is asked for its epoch again: the cluster may have been restored in the meantime.
    async fn missing(
        &self,
        server: &Address,
        expected: &ExpectedLeaf,
        problem: String,
    ) -> CheckResult {
        match self.ask_log_key(server).await {
            Ok((epoch, _)) => absent(epoch, expected, problem),
            Err(problem) => CheckResult::Unknown(problem),
        }
    }

    /// The public key of the log of this epoch.
    async fn log_key(&self, server: &Address, epoch: u64) -> Result<String, String> {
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
    async fn ask_log_key(&self, server: &Address) -> Result<(u64, String), String> {
        let told = self
            .pinned_trust_domain_key
            .fetch_log_key(self.servers.channel(server))
            .await;
        let (epoch, key) = told.map_err(|error| describe_with_causes(&error).to_string())?;
        self.audit_log_checks.epoch.fetch_max(epoch, Relaxed);
        Ok((epoch, key))
    }
}

/// What it means that a server in this epoch does not have an SVID.
fn absent(epoch: u64, expected: &ExpectedLeaf, problem: String) -> CheckResult {
    match epoch.cmp(&expected.leaf.epoch) {
        Ordering::Less => CheckResult::Beyond(problem),
        Ordering::Equal => CheckResult::Missing(problem),
        // Whatever is issued from now on has to be in the new log.
        Ordering::Greater => CheckResult::Unknown(LOG_RESTORED_REASON.to_owned()),
    }
}

/// Whether this proves that the log has the SVID.
fn check(proof: &str, key: &str, expected: &ExpectedLeaf) -> Result<(), String> {
    let key = NoteVerifier::parse(key).map_err(|error| error.to_string())?;
    let proof: OfflineProof = proof.parse().map_err(|error| format!("{error}"))?;
    if proof.index != expected.leaf.leaf_index {
        return Err(format!("the proof is about leaf {}", proof.index));
    }
    let verified = proof.verify(&leaf_hash(&proof.extra), &key);
    verified.map_err(|error| describe_with_causes(&error).to_string())?;
    let leaf = Leaf::decode(proof.extra.as_slice()).unwrap_or_default();
    let issued = leaf.issuance.filter(|_| leaf.decision == "accepted");
    if issued.is_some_and(|issued| issued.svid_hash == expected.hash) {
        return Ok(());
    }
    Err(format!("leaf {} is about something else", proof.index))
}

#[cfg(test)]
mod tests;
