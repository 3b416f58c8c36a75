//! Attestation: how a node without an identity shows which node it is, and an [`operator`] who they are.
//!
//! Always: what an attestor concludes comes from bytes it verified, as [`Verified`], which nothing else can make;
//! nothing that a node only says of itself decides who it is. Evidence that may be used once is consumed by `apply()`.
//!
//! Not here: which attestors there are (`registry`), the wire (`ca_server::api`), the record of an attested node
//! (`mintmark_state::agents`).

#![allow(
    missing_docs,
    reason = "only this repository uses the crate: comments say what a name cannot"
)]

mod agent_path;
#[cfg(any(test, feature = "testing"))]
pub mod conformance;
#[cfg(any(test, feature = "testing"))]
mod example;
pub mod join_token;
pub mod k8s_psat;
pub mod operator;
pub mod program_token;
pub mod registry;
pub mod server_pod;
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

/// How long an agent that can attest again gets SVIDs by its key while nobody can confirm its evidence. An API that
/// does not answer then costs no identity, and who stole the key does not keep it for long.
pub const DEFAULT_MAX_TIME_WITHOUT_REATTESTATION: Duration = Duration::from_secs(6 * 3600);

/// Notes that the value of a key in the configuration is wrong, and what would be right.
pub type ConfigFaultReporter<'a> = dyn FnMut(&'static str, String) + 'a;

/// One way for a node to show which node it is. `docs/extending.md` explains how to write another.
#[async_trait]
pub trait NodeAttestor: Send + Sync + Debug {
    /// Its name: the `type` on the wire, the kind of its selectors, and the first part of its agents' paths.
    fn method(&self) -> &'static str;

    /// How long after an attestation an agent may get SVIDs by its key alone, because nobody can confirm its evidence.
    fn max_time_without_reattestation(&self) -> Duration {
        DEFAULT_MAX_TIME_WITHOUT_REATTESTATION
    }

    /// Verifies what a node sent, and challenges it as often as needed.
    ///
    /// # Errors
    /// Why the node has not shown which it is.
    async fn attest(
        &self,
        trust_domain: &TrustDomain,
        payload: &[u8],
        node: &mut dyn AttestingNode,
    ) -> Result<Verified<NodeEvidence>, AttestationError>;
}

/// The node at the other end of an attestation.
#[async_trait]
pub trait AttestingNode: Send {
    /// Where it is, as limits count those who show nothing: who keeps others busy there does not keep out those elsewhere.
    fn rate_limit_address(&self) -> &str;

    /// Sends a challenge, and waits for what the node answers.
    ///
    /// # Errors
    /// When it answers nothing, something else or too much, or was asked too often.
    async fn challenge(&mut self, challenge: Vec<u8>) -> Result<Vec<u8>, AttestationError>;
}

/// What evidence shows, made only by the attestor that verified it.
#[derive(Debug)]
pub struct Verified<E>(E);

impl<E> Deref for Verified<E> {
    type Target = E;

    fn deref(&self) -> &E {
        &self.0
    }
}

/// What an attestor found out about a node.
#[derive(Debug)]
pub struct NodeEvidence {
    /// The agent's SPIFFE ID.
    pub agent_id: SpiffeId,
    /// What the node is, for node aliases.
    pub selectors: Selectors,
    /// The kind of attestation.
    pub method: &'static str,
    /// Whether the node can attest again with evidence of the same kind.
    pub can_reattest: bool,
    /// Hash of a join token to consume; `None` for other kinds.
    pub join_token_sha256: Option<[u8; 32]>,
    /// Hash of the evidence, for the audit log.
    pub evidence_sha256: [u8; 32],
}

impl Verified<NodeEvidence> {
    /// A node that can show the same evidence again. `secret` is the part of it that nobody can guess. The audit
    /// log gets its hash, so whoever has the evidence can find out where it was used.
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
            evidence_sha256: hash.finalize().into(),
        })
    }
}

/// Why evidence shows nothing.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum AttestationError {
    /// No attestor of this kind.
    #[error(
        "attestation type {method:?} is not set up on this server, which accepts {accepted_methods}"
    )]
    UnknownMethod {
        /// What the node named.
        method: String,
        /// Attestation methods that this server accepts.
        accepted_methods: String,
    },
    /// The evidence is malformed.
    #[error("the evidence is malformed: {0}")]
    Malformed(&'static str),
    /// The evidence is not accepted, in words that say what to do.
    #[error("{0}")]
    Refused(String),
    /// Whoever has to confirm the evidence cannot be asked now, in words that say what to do.
    #[error("{0}")]
    VerifierUnavailable(String),
}

/// A selector of a node: its parts are joined by colons.
fn selector(method: &str, parts: &[&str]) -> Result<Selector, AttestationError> {
    Selector::new(method, parts.join(":")).map_err(|error| {
        let name = parts.first().unwrap_or(&"");
        AttestationError::Refused(format!("{name} cannot be a selector: {error}"))
    })
}
