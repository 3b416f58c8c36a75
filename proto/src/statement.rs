//! Fetches and verifies statements signed by the trust-domain key. An agent or client uses them to obtain a bundle when
//! it cannot verify the servers.
//!
//! No content is used until both signatures, the nonce, the trust domain and the position are verified.

use std::sync::Arc;

use mintmark_identity::{
    clock::Timestamp,
    cluster_trust::ClusterAuthorities,
    entropy::{Entropy, draw_bytes},
    statement::{self as signed, StatementSignatures, TrustDomainKeyPin},
    svid::x509::CaCertificate,
    trust_domain::TrustDomain,
};
use prost::Message;
use tonic::{Status, transport::Channel};

use crate::code::{NO_TRUST_ANCHOR, STATEMENT_REFUSED};
use crate::mintmark::agent::v1::{
    GetStatementRequest, GetStatementResponse, Statement, agent_client::AgentClient,
};
use crate::mintmark::state::v1::KeyRevocation;
use crate::size_limits::STATEMENT_BYTES_MAX;

/// The reason for rejecting a statement.
#[derive(Debug, thiserror::Error)]
pub enum StatementError {
    /// The request failed.
    #[error("no server returned a statement")]
    NoAnswer(#[from] Status),
    /// The statement is not signed by the trust-domain key.
    #[error("{}: the statement is not trusted", STATEMENT_REFUSED)]
    InvalidSignature(#[source] signed::StatementError),
    /// The signature is valid, but the content is not.
    #[error("{}: the statement is not trusted: {reason}", STATEMENT_REFUSED)]
    Refused {
        /// The check that failed.
        reason: &'static str,
    },
    /// The statement is older than the agent's state.
    #[error(
        "{}: the statement is older than what this agent has seen",
        STATEMENT_REFUSED
    )]
    Outdated,
    /// The bundle has expired, and there is no pin to verify a statement against.
    #[error(
        "{}: every authority in the trust bundle has expired, the last one at {until}: write a new bundle \
         (`mintmark bundle show` on a server) to trust_bundle_path, and restart the agent. If that time has not \
         passed yet, correct this node's clock instead",
        NO_TRUST_ANCHOR
    )]
    TrustBundleExpired {
        /// Expiry of the last authority.
        until: Timestamp,
    },
}

impl StatementError {
    /// Returns the error for a correctly signed statement that fails a check.
    #[must_use]
    pub const fn refused(reason: &'static str) -> Self {
        Self::Refused { reason }
    }

    /// Returns true if the statement was signed by a key other than the pinned one.
    #[must_use]
    pub const fn is_signed_by_other_key(&self) -> bool {
        matches!(
            self,
            Self::InvalidSignature(signed::StatementError::KeyPinMismatch { .. })
        )
    }
}

/// The verified content of a statement.
#[derive(Clone, Debug)]
pub struct VerifiedStatement {
    /// The authorities that the cluster currently trusts, with its bundle.
    pub trust: Arc<ClusterAuthorities>,
    /// Epoch and sequence of the bundle.
    pub position: (u64, u64),
    /// The key that signed the statement.
    pub pin: TrustDomainKeyPin,
    /// The public key of the audit log. Empty if the server does not report it.
    pub log_vkey: String,
    /// Whether the statement lists the authorities that servers can recover after a restore. Older releases do not
    /// include this list.
    pub lists_authorities: bool,
    /// The server's time. `None` without a nonce, because such a statement may be old.
    pub server_time: Option<Timestamp>,
}

/// Fetches and verifies a statement. Without a `pin`, the presented key is trusted, so the server must already be
/// authenticated on this connection.
///
/// # Errors
/// Fails if no server responds, or the statement is invalid or older than `min_epoch_and_sequence`.
pub async fn fetch_statement(
    channel: Channel,
    entropy: &dyn Entropy,
    domain: &TrustDomain,
    pin: Option<TrustDomainKeyPin>,
    min_epoch_and_sequence: (u64, u64),
) -> Result<VerifiedStatement, StatementError> {
    let exchanged = fetch_signed_statement(
        channel,
        statement_request(entropy, None),
        domain,
        pin,
        min_epoch_and_sequence,
    )
    .await;
    exchanged.map(|(statement, _)| statement)
}

/// Builds a request with a fresh nonce. A restored server recovers lost authorities from `last_known_statement`.
#[must_use]
pub fn statement_request(
    entropy: &dyn Entropy,
    last_known_statement: Option<GetStatementResponse>,
) -> GetStatementRequest {
    let nonce = draw_bytes::<32>(entropy).to_vec();
    GetStatementRequest {
        nonce,
        known: last_known_statement,
        accepts_batch: false,
    }
}

/// Like [`fetch_statement`], but also returns the signed response.
///
/// # Errors
/// See [`fetch_statement`].
pub async fn fetch_signed_statement(
    channel: Channel,
    request: GetStatementRequest,
    domain: &TrustDomain,
    pin: Option<TrustDomainKeyPin>,
    min_epoch_and_sequence: (u64, u64),
) -> Result<(VerifiedStatement, GetStatementResponse), StatementError> {
    let mut client = AgentClient::new(channel).max_decoding_message_size(STATEMENT_BYTES_MAX);
    let nonce = request.nonce.clone();
    let response = client.get_statement(request).await?.into_inner();
    let verified =
        verify_statement_response(&response, &nonce, domain, pin, min_epoch_and_sequence)?;
    Ok((verified, response))
}

/// Verifies the response to a request with `nonce`. Without a `pin`, the presented key is trusted.
///
/// # Errors
/// Fails if the statement is invalid or older than `min_epoch_and_sequence`.
pub fn verify_statement_response(
    response: &GetStatementResponse,
    nonce: &[u8],
    domain: &TrustDomain,
    pin: Option<TrustDomainKeyPin>,
    min_epoch_and_sequence: (u64, u64),
) -> Result<VerifiedStatement, StatementError> {
    let certificate = &response.trust_domain_key_certificate;
    let pin = match pin {
        Some(pin) => pin,
        None => CaCertificate::parse(certificate)
            .map_err(signed::StatementError::from)
            .and_then(|certificate| signed::trust_domain_key_pin(&certificate))
            .map_err(StatementError::InvalidSignature)?,
    };
    let signatures = StatementSignatures {
        native: response.native_signature.clone(),
        alternative: response.alternative_signature.clone(),
    };
    signed::verify_trust_statement(&pin, certificate, &response.statement, &signatures)
        .map_err(StatementError::InvalidSignature)?;
    let statement = Statement::decode(response.statement.as_slice())
        .map_err(|_| StatementError::refused("it is malformed"))?;
    if statement.nonce != nonce && !statement.batch_nonces.iter().any(|one| one == nonce) {
        return Err(StatementError::refused("it does not match the request"));
    }
    if statement.trust_domain != domain.as_str() {
        return Err(StatementError::refused(
            "it is for a different trust domain",
        ));
    }
    let position = (statement.epoch, statement.sequence);
    if position < min_epoch_and_sequence {
        return Err(StatementError::Outdated);
    }
    let (trust, _skipped) = ClusterAuthorities::from_document(domain, &statement.bundle_document)
        .map_err(|_| StatementError::refused("its bundle is malformed"))?;
    if trust.bundle().x509.is_empty() {
        return Err(StatementError::refused("its bundle has no authorities"));
    }
    Ok(VerifiedStatement {
        trust: Arc::new(trust),
        position,
        pin,
        log_vkey: statement.log_vkey,
        lists_authorities: !statement.authorities.is_empty(),
        server_time: (!nonce.is_empty()).then(|| Timestamp::from_unix_millis(statement.time_ms)),
    })
}

/// How many revocations of trust-domain keys a cluster keeps, and so the most that one update carries.
pub const KEY_REVOCATIONS_MAX: usize = 8;
/// Maximum encoded size of a revocation. A real one has about 9 kB.
pub const KEY_REVOCATION_BYTES_MAX: usize = 16 * 1024;

/// Returns the pin of the revoked key, or `None` unless that key itself signed the revocation.
#[must_use]
pub fn verify_key_revocation(revocation: &KeyRevocation) -> Option<TrustDomainKeyPin> {
    if revocation.encoded_len() > KEY_REVOCATION_BYTES_MAX {
        return None;
    }
    let pin = TrustDomainKeyPin::try_from(revocation.pin.as_slice()).ok()?;
    let signatures = StatementSignatures {
        native: revocation.native_signature.clone(),
        alternative: revocation.alternative_signature.clone(),
    };
    signed::verify_revocation(&pin, &revocation.certificate, &signatures).ok()?;
    Some(pin)
}

#[cfg(test)]
mod tests;
