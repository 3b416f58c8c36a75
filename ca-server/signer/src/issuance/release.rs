//! Signs committed SVIDs. Only a `Committed` can be signed, and only once.
//!
//! Before signing, the server checks that:
//!
//! - the subject has not been denied and the authority has not been tainted since the commit;
//! - it had contact with a quorum within `QUORUM_CONTACT_AGE_MAX`;
//! - the intent was accepted within `ACCEPTED_INTENT_AGE_MAX`;
//! - its clock is close to the voters'.
//!
//! After signing, it verifies the SVID in the same way as a relying party and compares it with the intent. An SVID that
//! fails this check is not released.

use std::time::Duration;

use mintmark_consensus::{ClockOffset, ClockState};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::EntryId;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::svid::jwt::verify_jwt_svid;
use mintmark_identity::svid::x509::verify::X509SvidVerifier;
use mintmark_identity::svid::x509::{Serial, Usage};
use mintmark_identity::validity::Validity;
use mintmark_proto::mintmark::raft::v1::{Intent, intent};
use mintmark_proto::mintmark::state::v1::AuthorityState;
use mintmark_runtime::boot_instant::BootInstant;
use rustls_pki_types::CertificateDer;
use thiserror::Error;

use super::batch::{Committed, LeafPosition};
use super::prepared::{PreparedJwt, PreparedSvid, PreparedX509};
use mintmark_state::State;

/// Maximum time since the last contact with a quorum.
pub(super) const QUORUM_CONTACT_AGE_MAX: Duration = Duration::from_secs(1);
/// Maximum time between accepting an intent and signing it.
const ACCEPTED_INTENT_AGE_MAX: Duration = Duration::from_secs(5);

/// The reason why a committed SVID was not released. The SVID's audit event remains in the log.
#[derive(Debug, Clone, Error)]
pub enum ReleaseError {
    #[error("no response from a quorum for {}", .0.map_or_else(|| "long".to_owned(), |age| format!("{} ms", age.as_millis())))]
    NoRecentQuorumContact(Option<Duration>),
    #[error("{} ms have passed since the intent was accepted", .0.as_millis())]
    AcceptedIntentTooOld(Duration),
    #[error("this server's clock is {0}, so it does not sign")]
    ClockSkew(ClockOffset),
    #[error(
        "this server's clock has not been checked against the voters' clocks yet, so it does not sign"
    )]
    ClockUnknown,
    /// The subject was denied, or the authority can no longer sign.
    #[error("{0}")]
    DeniedAfterCommit(&'static str),
    #[error("signing with the authority's key failed: {0}")]
    Sign(String),
    /// The signed SVID differs from the intent or does not verify.
    #[error("the signed SVID failed verification: {0}")]
    SelfCheck(String),
}

/// A signed and verified X.509-SVID.
#[derive(Debug, Clone)]
pub struct SignedX509 {
    /// DER, leaf first.
    pub chain: Vec<Vec<u8>>,
    pub spiffe_id: SpiffeId,
    pub serial: Serial,
    pub validity: Validity,
    pub authority_id: String,
    /// `hint` of its entry.
    pub hint: String,
    /// Its position in the audit log.
    pub leaf: LeafPosition,
}

/// A signed and verified JWT-SVID.
#[derive(Clone)]
pub struct SignedJwt {
    /// Compact JWS.
    pub token: String,
    pub spiffe_id: SpiffeId,
    pub issued_at: Timestamp,
    pub expires_at: Timestamp,
    /// `hint` of its entry.
    pub hint: String,
    /// Its position in the audit log.
    pub leaf: LeafPosition,
}

impl std::fmt::Debug for SignedJwt {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SignedJwt")
            .field("spiffe_id", &self.spiffe_id)
            .field("leaf", &self.leaf)
            .finish_non_exhaustive()
    }
}

/// The quorum age and clock state, checked before signing.
#[derive(Debug, Clone, Copy)]
pub(super) struct QuorumStatus {
    /// `None` if there has been no contact with a quorum.
    pub time_since_quorum: Option<Duration>,
    pub clock: ClockState,
    /// Monotonic time of this check.
    pub monotonic_now: BootInstant,
    pub wall_clock_now: Timestamp,
}

pub(super) fn is_quorum_contact_recent(time_since_quorum: Option<Duration>) -> bool {
    time_since_quorum.is_some_and(|age| age <= QUORUM_CONTACT_AGE_MAX)
}

/// Checks that a committed SVID may still be signed.
///
/// # Errors
/// Returns the first check that fails.
pub(super) fn check_still_allowed<P: PreparedSvid>(
    committed: &Committed<P>,
    state: &State,
    quorum_status: QuorumStatus,
) -> Result<(), ReleaseError> {
    if !is_quorum_contact_recent(quorum_status.time_since_quorum) {
        return Err(ReleaseError::NoRecentQuorumContact(
            quorum_status.time_since_quorum,
        ));
    }
    match quorum_status.clock {
        ClockState::Good(_) => {}
        ClockState::Skewed(offset) => return Err(ReleaseError::ClockSkew(offset)),
        ClockState::Unknown => return Err(ReleaseError::ClockUnknown),
    }
    let age = quorum_status.monotonic_now.since(committed.accepted_at());
    if age > ACCEPTED_INTENT_AGE_MAX {
        return Err(ReleaseError::AcceptedIntentTooOld(age));
    }
    check_subject(
        committed.prepared().intent(),
        state,
        quorum_status.wall_clock_now,
    )
}

fn check_subject(intent: &Intent, state: &State, now: Timestamp) -> Result<(), ReleaseError> {
    let denied = |why| Err(ReleaseError::DeniedAfterCommit(why));
    let Some(authority) = state.authority(&intent.authority_id) else {
        return denied("the authority no longer exists");
    };
    // An authority that was just replaced may still sign intents accepted earlier.
    let signs = matches!(
        authority.state(),
        AuthorityState::Active | AuthorityState::Old
    );
    if authority.tainted || !signs {
        return denied("the authority is no longer active");
    }
    let in_good_standing = |agent: &str| {
        let id = SpiffeId::parse(agent).ok()?;
        state.is_active_agent(&id).then_some(id)
    };
    match &intent.subject {
        Some(intent::Subject::Entry(subject)) => {
            let id = EntryId::parse(&subject.id).ok();
            let Some(entry) = id.and_then(|id| state.entry(&id)) else {
                return denied("the entry was deleted");
            };
            let Some(agent) = in_good_standing(&intent.requesting_agent) else {
                return denied("the agent was banned or evicted");
            };
            if entry.spiffe_id.as_str() != intent.spiffe_id {
                return denied("the entry has a different SPIFFE ID");
            }
            if !state.is_authorized(&agent, entry, now) {
                return denied("the agent is no longer authorized for the entry");
            }
            if !state.is_still_delegated(intent, now) {
                return denied("the user's delegation to the workload has ended");
            }
        }
        Some(intent::Subject::Agent(agent)) => {
            if in_good_standing(&agent.agent_id).is_none() {
                return denied("the agent was banned or evicted");
            }
        }
        Some(intent::Subject::Operator(subject)) => {
            let id = subject.id.parse().ok();
            let operator = id.and_then(|id| state.operator(&id));
            if !operator.is_some_and(|operator| operator.is_active(now)) {
                return denied("the operator was suspended or signed out");
            }
        }
        Some(intent::Subject::Token(subject)) => {
            let sha256 = <[u8; 32]>::try_from(&*subject.token_sha256).ok();
            let entry = sha256.and_then(|sha256| state.entry_of_spent_token(&sha256));
            if entry.is_none_or(|entry| entry.spiffe_id.as_str() != intent.spiffe_id) {
                return denied("the entry for the token was deleted or changed");
            }
        }
        Some(intent::Subject::Pod(subject)) => {
            if !state.is_pod_intent_current(intent, subject, now) {
                return denied(
                    "the entry for the pod was deleted or changed, or its node's agent was banned",
                );
            }
        }
        Some(intent::Subject::Server(_) | intent::Subject::AdminMint(_)) => {}
        None => return denied("the intent has no subject"),
    }
    Ok(())
}

/// Signs a certificate and verifies it as a relying party would.
///
/// # Errors
/// Fails if signing fails or the result differs from the intent.
pub(super) fn sign_x509(
    committed: Committed<PreparedX509>,
    verifier: &mut X509SvidVerifier<'_>,
    now: Timestamp,
) -> Result<SignedX509, ReleaseError> {
    let leaf = committed.leaf();
    let prepared = committed.into_prepared();
    let wrong = |what: &str| ReleaseError::SelfCheck(what.to_owned());
    // The signing step parses the resulting certificate and compares it with this hash.
    if prepared.tbs.svid_hash().as_slice() != prepared.intent.svid_hash {
        return Err(wrong("its hash does not match the committed hash"));
    }
    let der = prepared
        .tbs
        .sign_without_native_check(&prepared.issuing_authority.key)
        .map_err(|error| ReleaseError::Sign(error.to_string()))?;
    let mut chain = vec![der];
    chain.extend(prepared.issuing_authority.intermediates);
    let all: Vec<_> = chain
        .iter()
        .map(|der| CertificateDer::from(der.as_slice()))
        .collect();
    let verified = verifier
        .verify(&all, now, Usage::Either)
        .map_err(|error| ReleaseError::SelfCheck(error.to_string()))?;
    if verified.spiffe_id != prepared.spiffe_id || verified.serial != prepared.serial.to_string() {
        return Err(wrong("it has a different SPIFFE ID or serial number"));
    }
    if verified.public_key_spki != prepared.public_key_spki {
        return Err(wrong("it has a different public key"));
    }
    Ok(SignedX509 {
        chain,
        spiffe_id: prepared.spiffe_id,
        serial: prepared.serial,
        validity: prepared.validity,
        authority_id: prepared.issuing_authority.authority_id,
        hint: prepared.hint,
        leaf,
    })
}

/// Signs a token and verifies it as a relying party would.
///
/// # Errors
/// Fails if signing fails or the result differs from the intent.
pub(super) fn sign_jwt(
    committed: Committed<PreparedJwt>,
    verifier: &mut X509SvidVerifier<'_>,
    now: Timestamp,
) -> Result<SignedJwt, ReleaseError> {
    let leaf = committed.leaf();
    let prepared = committed.into_prepared();
    let signature = prepared
        .issuing_authority
        .key
        .native()
        .sign_jws(prepared.signing_input.bytes())
        .map_err(|error| ReleaseError::Sign(error.to_string()))?;
    if prepared.signing_input.svid_hash().as_slice() != prepared.intent.svid_hash {
        return Err(ReleaseError::SelfCheck(
            "its hash does not match the committed hash".to_owned(),
        ));
    }
    let claims = prepared.claims;
    let token = prepared.signing_input.into_signed_token(&signature);
    let verified = verify_jwt_svid(
        &token,
        &claims.audience,
        verifier.bundles(),
        now,
        Duration::ZERO,
    )
    .map_err(|error| ReleaseError::SelfCheck(error.to_string()))?;
    if verified.spiffe_id != claims.spiffe_id {
        return Err(ReleaseError::SelfCheck(
            "it has a different SPIFFE ID".to_owned(),
        ));
    }
    Ok(SignedJwt {
        token,
        spiffe_id: claims.spiffe_id,
        issued_at: claims.issued_at,
        expires_at: claims.expires_at,
        hint: prepared.hint,
        leaf,
    })
}

#[cfg(test)]
mod tests;
