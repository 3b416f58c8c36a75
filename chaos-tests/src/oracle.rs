//! Records the external observations of workloads and operators.
//!
//! The oracle stores only the responses that clients received, and when they received them.
//!
//! It makes no judgements: those are in `crate::invariant`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mintmark_events::document::LeafDocument;
use mintmark_identity::bundle::{Bundle, BundleCertificate, BundleSet};
use mintmark_identity::clock::{Clock as _, Timestamp};
use mintmark_identity::statement::TrustDomainKeyPin;
use mintmark_identity::svid::x509::svid_hash_of_certificate;
use mintmark_identity::svid::x509::{Usage, VerifiedX509Svid, X509Svid, verify_x509_svid};
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::state::v1::Authority;
use mintmark_workload_api::client::jwt::JwtToken;
use mintmark_workload_api::client::x509::{X509Identity, X509Update};
use prost::Message as _;
use rustls_pki_types::CertificateDer;
use sha2::{Digest as _, Sha256};

use crate::sim::agent::UID_BASE;
use crate::sim::archive::BUNDLE_WIDTH;
use crate::sim::clock::SimClock;
use crate::sim::consumers::{ConsumerId, Credential, Delivery};
use crate::sim::operator::OperatorOrder;
use crate::sim::probes::DoctorReport;
use crate::sim::server::TRUST_DOMAIN;

/// An SVID as a workload was given it.
#[derive(Debug, Clone)]
pub struct ReceivedSvid {
    pub at: Duration,
    /// The machine's own date then.
    pub now: Timestamp,
    pub machine: String,
    /// To which user's process.
    pub uid: u32,
    /// The result of verifying it as a relying party, with the accompanying bundle.
    pub verified: Result<VerifiedX509Svid, String>,
    /// Whether the private key that came along is the certificate's.
    pub key_matches: Result<(), String>,
    /// Hash that the log has of it.
    pub svid_hash: [u8; 32],
    /// Ids of the X.509 authorities that came along.
    pub bundle: Vec<String>,
    pub has_classical_root: bool,
    /// The private key, to look for it where it must not be.
    pub private_key: Vec<u8>,
}

/// A token as a workload was given it.
#[derive(Debug, Clone)]
pub struct ReceivedToken {
    pub at: Duration,
    pub machine: String,
    /// To which user's process.
    pub uid: u32,
    /// The SPIFFE ID that it claims.
    pub spiffe_id: String,
    /// Hash that the log has of it: of the JWS signing input.
    pub svid_hash: [u8; 32],
    /// Whether the agent that gave it finds it valid; `None` when it could not be asked.
    pub valid: Option<Result<(), String>>,
}

/// A secret as a workload was given it.
#[derive(Debug, Clone)]
pub struct ReceivedSecret {
    pub at: Duration,
    pub name: String,
    pub value: Vec<u8>,
}

/// The response that an operator received.
#[derive(Debug, Clone, PartialEq)]
pub enum OperatorAnswer {
    /// It is done.
    Done,
    /// It is done, and this is the entry now.
    Entry(EntrySeen),
    /// The agent is there.
    Agent {
        /// Whether it is banned.
        banned: bool,
    },
    /// The X.509 authorities are these.
    Authorities(Vec<Authority>),
    /// This authority was prepared.
    Prepared(String),
    /// Entries with these paths are there.
    Listed(Vec<String>),
    /// There is no such thing.
    NotFound,
    /// There is such a thing already.
    Exists,
    /// No, and it changed nothing.
    Refused(String),
    /// The outcome is unknown.
    Unknown,
}

impl OperatorAnswer {
    /// A description for the trace, without random values.
    pub fn trace_text(&self) -> &'static str {
        match self {
            Self::Done
            | Self::Entry(_)
            | Self::Authorities(_)
            | Self::Prepared(_)
            | Self::Listed(_) => "done",
            Self::Agent { banned: true } => "banned",
            Self::Agent { banned: false } => "attested",
            Self::NotFound => "not found",
            Self::Exists => "exists",
            Self::Refused(_) => "refused",
            Self::Unknown => "unknown",
        }
    }
}

/// An entry as an operator was shown it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EntrySeen {
    pub id: String,
    pub revision: i64,
    /// Lifetime of its SVIDs.
    pub ttl_seconds: i64,
}

/// An order and its outcome.
#[derive(Debug, Clone)]
pub struct OrderRecord {
    pub machine: String,
    pub order: OperatorOrder,
    /// From when.
    pub invoked: Duration,
    /// The completion time and response, or `None` if the machine crashed first.
    pub answered: Option<(Duration, OperatorAnswer)>,
}

/// An agent's process that attests its node with a join token.
#[derive(Debug, Clone)]
pub struct AttestationAttempt {
    pub machine: String,
    /// From when.
    pub invoked: Duration,
    /// Until when, and whether it was let in; `None` when the process died meanwhile.
    pub answered: Option<(Duration, AttestationOutcome)>,
}

/// The outcome of an attestation attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AttestationOutcome {
    /// It serves.
    Admitted,
    /// Another key was there first.
    TokenUsed,
    /// There is no such token, or it is over.
    TokenUnknown,
}

/// Everything that was seen.
#[derive(Debug, Default)]
pub struct Oracle {
    /// Hash of the trust-domain key.
    pub pin: Option<TrustDomainKeyPin>,
    /// The IDs of authorities, by the key ID of their ML-DSA root.
    pub post_quantum_roots: BTreeMap<String, String>,
    /// All SVIDs, in the order in which they were given.
    pub record_svid: Vec<ReceivedSvid>,
    pub tokens: Vec<ReceivedToken>,
    pub secrets: Vec<ReceivedSecret>,
    /// The SVIDs that each user's process currently holds, by machine and user.
    pub held: BTreeMap<(String, u32), Vec<ReceivedSvid>>,
    /// The audit log as each server gave it at the end, by machine.
    pub leaves: BTreeMap<String, Vec<Vec<u8>>>,
    /// The indexes of those that each server had in its own store, in runs with an archive.
    pub local_events: BTreeMap<String, BTreeSet<u64>>,
    /// When the auditor started reading the log. SVIDs issued later may be missing from it.
    pub audited_at: Duration,
    pub record_order: Vec<OrderRecord>,
    /// Numbers of the leaves that people read as they were written, by the machine that they sit at.
    pub heard_leaves: BTreeMap<String, Vec<u64>>,
    /// Attestations with a join token, of each machine until the first that succeeded.
    pub attempts: Vec<AttestationAttempt>,
    /// When processes of workloads ended.
    pub processes_ended: Vec<Duration>,
    /// The credentials that each running consumer would use now.
    pub consumers: BTreeMap<ConsumerId, Vec<Credential>>,
    pub deliveries: Vec<Delivery>,
    /// The latest report of each server, by machine.
    pub doctor_reports: BTreeMap<String, DoctorReport>,
    /// The SPIFFE ID path of each entry that was ordered, by key.
    pub entry_paths: BTreeMap<String, String>,
    /// The hashes of the SVIDs in the logs of earlier epochs.
    pub earlier_svids: BTreeSet<Vec<u8>>,
    /// The entry bundles that the archive has lost for good.
    pub lost_bundles: BTreeSet<u64>,
    /// The authorities that existed while all servers had a clock that was ahead, which makes their SVIDs appear expired.
    pub expired_early: BTreeSet<String>,
    pub reverted_disks: usize,
    /// The log at the previous audit.
    previous_log: Vec<Vec<u8>>,
    /// The number of calls that were checked and forgotten.
    forgotten_calls: usize,
    entry_ids: BTreeMap<String, String>,
}

impl Oracle {
    /// Records a Workload API update, and returns its description for the trace.
    pub fn received(
        &mut self,
        at: Duration,
        clock: &SimClock,
        machine: &str,
        uid: u32,
        update: X509Update,
    ) -> String {
        let now = clock.now();
        let mut all: Vec<ReceivedSvid> = update
            .identities
            .into_iter()
            .map(|identity| received(at, now, machine, uid, identity))
            .collect();
        for one in &mut all {
            let issuer = one.verified.iter_mut().map(|svid| &mut svid.authority_id);
            issuer
                .chain(&mut one.bundle)
                .for_each(|id| self.resolve_authority(id));
        }
        let mut names: Vec<String> = all
            .iter()
            .map(|one| match &one.verified {
                Ok(svid) => format!("{}#{}", svid.spiffe_id, svid.validity.not_after),
                Err(error) => format!("a bad SVID ({error})"),
            })
            .collect();
        names.sort();
        self.record_svid.extend(all.iter().cloned());
        self.held.insert((machine.to_owned(), uid), all);
        names.join(", ")
    }

    /// Replaces the key ID of an ML-DSA root with the ID of its authority.
    pub fn resolve_authority(&self, id: &mut String) {
        if let Some(authority) = self.post_quantum_roots.get(id) {
            id.clone_from(authority);
        }
    }

    /// Takes note of a token.
    pub fn record_token(
        &mut self,
        at: Duration,
        machine: &str,
        uid: u32,
        token: &JwtToken,
        valid: Option<Result<(), String>>,
    ) {
        let signed = token.token.rsplit_once('.').map_or("", |(input, _)| input);
        self.tokens.push(ReceivedToken {
            at,
            machine: machine.to_owned(),
            uid,
            spiffe_id: token.spiffe_id.to_string(),
            svid_hash: Sha256::digest(signed.as_bytes()).into(),
            valid,
        });
    }

    /// Takes note of a secret.
    pub fn record_secret(&mut self, at: Duration, name: &str, value: Vec<u8>) {
        let name = name.to_owned();
        self.secrets.push(ReceivedSecret { at, name, value });
    }

    /// Records that a process exited, and drops its SVIDs.
    pub fn record_process_end(&mut self, at: Duration, machine: &str, uid: u32) {
        self.processes_ended.push(at);
        self.consumers
            .retain(|id, _| id.machine != machine || UID_BASE + id.user != uid);
        self.held.remove(&(machine.to_owned(), uid));
    }

    /// Records that a machine lost power, and drops the SVIDs of its processes.
    pub fn record_machine_end(&mut self, machine: &str) {
        self.held.retain(|(on, _), _| on != machine);
        self.consumers.retain(|id, _| id.machine != machine);
    }

    /// The longest log that a server gave, decoded.
    pub fn longest_log(&self) -> impl Iterator<Item = Leaf> {
        let longest = self.leaves.values().max_by_key(|leaves| leaves.len());
        let leaves = longest.into_iter().flatten().map(|leaf| decode_leaf(leaf));
        // These are the rest of the previous event, not events of their own.
        leaves.filter(|leaf| !leaf.action.ends_with(".continued"))
    }

    /// Returns the log as `mintmark audit tail --from 0 -o json` would have printed it.
    pub fn audit_copy(&self) -> String {
        let longest = self.leaves.values().max_by_key(|leaves| leaves.len());
        let documents = (0..)
            .zip(longest.unwrap())
            .map(|(index, leaf)| LeafDocument::decode(index, leaf).unwrap());
        documents
            .map(|one| serde_json::to_string(&one).unwrap() + "\n")
            .collect()
    }

    pub fn start_audit(&mut self) {
        self.previous_log = std::mem::take(&mut self.leaves)
            .into_values()
            .max_by_key(Vec::len)
            .unwrap_or_default();
        self.local_events.clear();
    }

    /// Returns the auditor's own copy of the log, up to the last event that has expired or is lost.
    pub fn unavailable_events(&self, dropped: u64, released: u64) -> Vec<Vec<u8>> {
        let lost = self
            .lost_bundles
            .range(..released / BUNDLE_WIDTH as u64)
            .next_back()
            .map_or(0, |index| (*index as usize + 1) * BUNDLE_WIDTH);
        self.previous_log
            .iter()
            .take(lost.max(dropped as usize))
            .cloned()
            .collect()
    }

    /// The next audit may no longer find the end of this log.
    pub fn record_loss_of_events(&mut self) {
        let accepted = self
            .longest_log()
            .filter(|leaf| leaf.decision == "accepted");
        let hashes: Vec<_> = accepted
            .filter_map(|leaf| Some(leaf.issuance?.svid_hash))
            .collect();
        self.earlier_svids.extend(hashes);
    }

    /// Starts new call histories. A restore may undo calls, and the checker can handle only a few for each key.
    pub fn forget_calls(&mut self) {
        self.forgotten_calls += std::mem::take(&mut self.record_order).len();
        self.attempts.clear();
        self.heard_leaves.clear();
        self.entry_ids.retain(|key, _| key.starts_with("agent-"));
    }

    /// Records the start of an operator's call.
    pub fn asked(&mut self, at: Duration, machine: &str, order: &OperatorOrder) -> usize {
        if let OperatorOrder::CreateEntry { key, path, .. } = order {
            self.entry_paths.insert(key.clone(), path.clone());
        }
        self.record_order.push(OrderRecord {
            machine: machine.to_owned(),
            order: order.clone(),
            invoked: at,
            answered: None,
        });
        self.forgotten_calls + self.record_order.len() - 1
    }

    /// An operator was told.
    pub fn record_answer(&mut self, at: Duration, ticket: usize, answer: OperatorAnswer) {
        if let Some(index) = ticket.checked_sub(self.forgotten_calls) {
            self.record_order[index].answered = Some((at, answer));
        }
    }

    /// Records the leaves that a follower of the log received.
    pub fn record_heard_leaves(&mut self, machine: &str, leaves: &[Vec<u8>]) {
        let heard = self.heard_leaves.entry(machine.to_owned()).or_default();
        heard.extend(leaves.iter().map(|leaf| decode_leaf(leaf).index));
    }

    /// Records the start of an agent process. Once its node is attested, it no longer needs a
    /// token.
    pub fn record_attestation_start(&mut self, at: Duration, machine: &str) {
        let last = self.last_attempt(machine);
        let is_in = |last: &mut AttestationAttempt| {
            matches!(last.answered, Some((_, AttestationOutcome::Admitted)))
        };
        if !last.is_some_and(is_in) {
            self.attempts.push(AttestationAttempt {
                machine: machine.to_owned(),
                invoked: at,
                answered: None,
            });
        }
    }

    /// An agent was let in, or not. Only the first news of it counts.
    pub fn record_attestation_end(
        &mut self,
        at: Duration,
        machine: &str,
        outcome: AttestationOutcome,
    ) {
        if let Some(last) = self.last_attempt(machine) {
            last.answered.get_or_insert((at, outcome));
        }
    }

    fn last_attempt(&mut self, machine: &str) -> Option<&mut AttestationAttempt> {
        let mut attempts = self.attempts.iter_mut().rev();
        attempts.find(|attempt| attempt.machine == machine)
    }

    /// An entry has an id now.
    pub fn record_entry_id(&mut self, key: &str, id: &str) {
        self.entry_ids.insert(key.to_owned(), id.to_owned());
    }

    /// The id of an entry of this run.
    pub fn entry_id(&self, key: &str) -> Option<String> {
        self.entry_ids.get(key).cloned()
    }

    /// Entries that have an id, oldest first.
    pub fn entries(&self) -> impl DoubleEndedIterator<Item = &String> {
        self.entry_ids.keys()
    }
}

/// Decodes a leaf. Panics if a server returned an invalid one.
pub fn decode_leaf(leaf: &[u8]) -> Leaf {
    Leaf::decode(leaf).expect("a leaf")
}

fn received(
    at: Duration,
    now: Timestamp,
    machine: &str,
    uid: u32,
    identity: X509Identity,
) -> ReceivedSvid {
    let chain: Vec<CertificateDer<'static>> = identity
        .chain
        .iter()
        .map(|der| CertificateDer::from(der.clone()))
        .collect();
    let mut bundle = Bundle::empty(TrustDomain::parse(TRUST_DOMAIN).expect("a good name"));
    identity
        .bundle
        .iter()
        .filter_map(|der| BundleCertificate::parse(der).ok())
        .for_each(|anchor| bundle.add_x509_authority(anchor));
    let ids = identity
        .bundle
        .iter()
        .filter_map(|der| mintmark_identity::svid::x509::CaCertificate::parse(der).ok())
        .map(|authority| authority.id().to_owned())
        .collect();
    let has_classical_root = !bundle.x509.is_empty();
    let mut bundles = BundleSet::new();
    bundles.insert(bundle);
    let verified = verify_x509_svid(&chain, &bundles, now, Usage::Either)
        .map_err(|error| error.to_string())
        .and_then(|svid| {
            if svid.spiffe_id == identity.spiffe_id {
                Ok(svid)
            } else {
                Err(format!(
                    "is {}, was called {}",
                    svid.spiffe_id, identity.spiffe_id
                ))
            }
        });
    let svid_hash = identity
        .chain
        .first()
        .and_then(|leaf| svid_hash_of_certificate(leaf).ok())
        .unwrap_or_default();
    let private_key = identity.private_key.expose().to_vec();
    let key_matches = X509Svid::new(chain, identity.private_key)
        .map(drop)
        .map_err(|error| error.to_string());
    ReceivedSvid {
        at,
        has_classical_root,
        now,
        machine: machine.to_owned(),
        uid,
        verified,
        key_matches,
        svid_hash,
        bundle: ids,
        private_key,
    }
}
