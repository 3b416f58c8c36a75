//! Node attestation, and the authentication of an [`operator`].
//!
//! An attestor returns its findings as [`Verified`], which only this crate can construct. A node's identity is derived
//! from verified evidence, never from its own claims. Single-use evidence is consumed by `apply()`.
//!
//! The attestors are created in `registry`. The RPCs are in `ca_server_api::services`, and the records of attested nodes are in
//! `mintmark_state::agents`.

#![allow(
    missing_docs,
    reason = "only this repository uses the crate: comments say what a name cannot"
)]

mod agent_path;
pub mod aws_iam;
pub mod aws_iid;
pub mod azure_imds;
mod cloud_calls;
#[cfg(any(test, feature = "testing"))]
pub mod conformance;
#[cfg(any(test, feature = "testing"))]
mod example;
pub mod gcp_iit;
pub mod join_token;
pub mod k8s_psat;
pub mod operator;
pub mod program_token;
pub mod registry;
pub mod server_pod;
mod shared_read;
pub mod tpm;
pub mod x509pop;

use std::fmt::Debug;
use std::ops::Deref;
use std::time::Duration;

use async_trait::async_trait;
use mintmark_identity::selector::{Selector, Selectors};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::trust_domain::TrustDomain;
use sha2::{Digest, Sha256};
use thiserror::Error;

/// Grace period during which a re-attestable agent can obtain SVIDs using only its key if its evidence cannot be
/// verified. This tolerates API outages while limiting how long a stolen key is useful.
pub const DEFAULT_MAX_TIME_WITHOUT_REATTESTATION: Duration = Duration::from_secs(6 * 3600);

/// How often the leader polls the cloud provider for terminated instances, if pruning is configured.
pub const PRUNE_INTERVAL: Duration = Duration::from_secs(600);

/// Maximum number of instances in one call of [`NodeAttestor::terminated`].
pub const PRUNE_BATCH_MAX: usize = 100;

/// Reports an invalid configuration key, with a message that explains how to fix it.
pub type ConfigFaultReporter<'a> = dyn FnMut(&'static str, String) + 'a;

/// A node attestation method. `docs/extending.md` explains how to add one.
#[async_trait]
pub trait NodeAttestor: Send + Sync + Debug {
    /// The method's name. It is used as the `type` on the wire, as the selector kind, and as the first part of agent ID
    /// paths.
    fn method(&self) -> &'static str;

    /// Grace period after an attestation during which an agent can obtain SVIDs using only its key if its evidence
    /// cannot be verified.
    fn max_time_without_reattestation(&self) -> Duration {
        DEFAULT_MAX_TIME_WITHOUT_REATTESTATION
    }

    /// Verifies a node's payload, sending the node as many challenges as needed.
    ///
    /// # Errors
    /// If the node fails to prove its identity.
    async fn attest(
        &self,
        trust_domain: &TrustDomain,
        payload: &[u8],
        node: &mut dyn AttestingNode,
    ) -> Result<Verified<NodeEvidence>, AttestationError>;

    /// How often to check for terminated instances and evict their agents, or `None` if pruning is not configured.
    fn prune_interval(&self) -> Option<Duration> {
        None
    }

    /// Returns the subset of the given [instances](NodeEvidence::instance) that the cloud reports as terminated. An
    /// instance that is merely absent from the response does not count, because the response may be partial.
    ///
    /// # Errors
    /// Fails if the cloud provider does not respond.
    async fn terminated(&self, _instances: &[String]) -> Result<Vec<String>, AttestationError> {
        Ok(Vec::new())
    }
}

/// The node that is being attested.
#[async_trait]
pub trait AttestingNode: Send {
    /// The address used as the rate-limiting key for unauthenticated callers, so that load from one address does not
    /// lock out other addresses.
    fn rate_limit_address(&self) -> &str;

    /// The SHA-256 of the public key that the agent requests an SVID for. Bind evidence to it with
    /// [`mintmark_proto::key_binding::bind`].
    fn key_sha256(&self) -> [u8; 32];

    /// Marks the start or end of a wait for this server. A node that leaves meanwhile has not failed its attempt.
    fn set_queued(&mut self, _is_queued: bool) {}

    /// Sends a challenge and waits for the response.
    ///
    /// # Errors
    /// Fails if the response is missing, unexpected or too large, or if the challenge limit is exceeded.
    async fn challenge(&mut self, challenge: Vec<u8>) -> Result<Vec<u8>, AttestationError>;
}

/// Verified evidence. Only the attestor that performed the verification can construct this type.
#[derive(Debug)]
pub struct Verified<E>(E);

impl<E> Deref for Verified<E> {
    type Target = E;

    fn deref(&self) -> &E {
        &self.0
    }
}

/// The result of attesting a node.
#[derive(Debug)]
pub struct NodeEvidence {
    /// The agent's SPIFFE ID.
    pub agent_id: SpiffeId,
    /// The node's selectors, which node aliases match on.
    pub selectors: Selectors,
    /// The attestation method.
    pub method: &'static str,
    /// Whether the node can attest again with evidence of the same kind.
    pub can_reattest: bool,
    /// Hash of the join token to consume, or `None` for other kinds of evidence.
    pub join_token_sha256: Option<[u8; 32]>,
    /// The name of the cloud VM, derived only from signed data and independent of any path template. Text after a `#`
    /// is not part of the name, but is passed to [`NodeAttestor::terminated`].
    pub instance: Option<String>,
    /// Hash of a TPM's endorsement key, which must be enrolled.
    pub ek_sha256: Option<[u8; 32]>,
    /// Hash of the evidence, for the audit log.
    pub evidence_sha256: [u8; 32],
}

impl Verified<NodeEvidence> {
    /// Creates the result for a node that can re-attest with the same evidence.
    ///
    /// `secret` is the unguessable part of the evidence. Its hash is recorded in the audit log, so that anyone who has
    /// the evidence can trace where it was used.
    fn repeatable(
        method: &'static str,
        agent_id: SpiffeId,
        selectors: Selectors,
        secret: &[u8],
    ) -> Self {
        let hash = Sha256::new()
            .chain_update(b"mintmark-evidence-v1\0")
            .chain_update(method)
            .chain_update(b"\0")
            .chain_update(secret);
        Self(NodeEvidence {
            agent_id,
            selectors,
            method,
            can_reattest: true,
            join_token_sha256: None,
            instance: None,
            ek_sha256: None,
            evidence_sha256: hash.finalize().into(),
        })
    }

    /// Creates the result for a VM whose evidence is bound to a challenge and to the agent's key. The VM can re-attest
    /// at any time.
    fn fresh(
        method: &'static str,
        agent_id: SpiffeId,
        selectors: Selectors,
        instance: String,
        secret: &[u8],
    ) -> Self {
        let mut evidence = Self::repeatable(method, agent_id, selectors, secret);
        evidence.0.instance = Some(instance);
        evidence
    }

    /// Creates the result for a VM whose evidence can be replayed or relayed. `apply()` accepts it only if the instance
    /// has never attested.
    fn first_use(
        method: &'static str,
        agent_id: SpiffeId,
        selectors: Selectors,
        instance: String,
        secret: &[u8],
    ) -> Self {
        let mut evidence = Self::fresh(method, agent_id, selectors, instance, secret);
        evidence.0.can_reattest = false;
        evidence
    }

    /// Creates the result for a machine that holds this endorsement key. `apply()` accepts it only if the key is
    /// enrolled.
    fn enrolled(
        method: &'static str,
        agent_id: SpiffeId,
        selectors: Selectors,
        ek_sha256: [u8; 32],
        secret: &[u8],
    ) -> Self {
        let mut evidence = Self::repeatable(method, agent_id, selectors, secret);
        evidence.0.ek_sha256 = Some(ek_sha256);
        evidence
    }
}

/// An attestation failure.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum AttestationError {
    /// No attestor is configured for this method.
    #[error(
        "attestation type {method:?} is not configured on this server, which accepts {accepted_methods}"
    )]
    UnknownMethod {
        /// The method that the node requested.
        method: String,
        /// Attestation methods that this server accepts.
        accepted_methods: String,
    },
    #[error("the evidence is malformed: {0}")]
    Malformed(&'static str),
    /// The evidence was rejected. The message suggests how to resolve the problem.
    #[error("{0}")]
    Refused(String),
    /// The service that verifies the evidence is unavailable. The message suggests how to resolve the problem.
    #[error("{0}")]
    VerifierUnavailable(String),
}

/// Combines the terminated instances of several accounts, projects or subscriptions. A failure in one must not block
/// pruning in the others, so it is reported only in a round that finds nothing.
fn terminated_or_failure(
    terminated: Vec<String>,
    failure: Option<AttestationError>,
) -> Result<Vec<String>, AttestationError> {
    match failure {
        Some(failure) if terminated.is_empty() => Err(failure),
        _ => Ok(terminated),
    }
}

/// Builds a node selector by joining `parts` with colons.
fn selector(method: &str, parts: &[&str]) -> Result<Selector, AttestationError> {
    Selector::new(method, parts.join(":")).map_err(|error| {
        let name = parts.first().unwrap_or(&"");
        AttestationError::Refused(format!("{name} is not a valid selector: {error}"))
    })
}
