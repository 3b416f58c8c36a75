//! Statements of the trust-domain key: how an agent without a bundle that verifies servers gets one.
//!
//! Responsible for: asking a server for a statement and verifying it against the pin. Always
//! holds: nothing in a statement is used before both signatures, the nonce, the trust domain and
//! the position verified. Not here: the signatures (`mintmark_identity::statement`), when a
//! statement is needed (`agent_svid`).

use std::sync::Arc;

use mintmark_identity::{
    clock::Timestamp,
    cluster_trust::ClusterAuthorities,
    entropy::{Entropy, draw_bytes},
    statement::{self as signed, StatementSignatures, TrustDomainKeyPin},
    svid::x509::CaCertificate,
    trust_domain::TrustDomain,
};
use mintmark_proto::mintmark::agent::v1::{
    GetStatementRequest, GetStatementResponse, Statement, agent_client::AgentClient,
};
use prost::Message;
use tonic::{Status, transport::Channel};

use crate::code;

/// The largest statement: a bundle with room to spare.
const RESPONSE_MAX: usize = 1 << 20;

/// Why a statement is not believed.
#[derive(Debug, thiserror::Error)]
pub enum StatementError {
    /// No server gave one.
    #[error("no server gave a statement")]
    NoAnswer(#[from] Status),
    /// It is not signed by the trust-domain key.
    #[error("{}: the statement is not trusted", code::STATEMENT_REFUSED)]
    InvalidSignature(#[source] signed::StatementError),
    /// It is signed and says what it must not.
    #[error("{}: the statement is not trusted: {reason}", code::STATEMENT_REFUSED)]
    Refused {
        /// What is wrong with it.
        reason: &'static str,
    },
    /// Whoever gave it knows less than this agent.
    #[error(
        "{}: the statement is older than what this agent has seen",
        code::STATEMENT_REFUSED
    )]
    Outdated,
    /// Nobody can be verified: the given bundle is too old, and there is no pin that a statement could be held against.
    #[error(
        "{}: every authority in the trust bundle has expired, the last one at {until}: put a new bundle \
         (`mintmark bundle show` on a server) where trust_bundle_path says, and restart the agent",
        code::NO_TRUST_ANCHOR
    )]
    TrustBundleExpired {
        /// When the last authority ended.
        until: Timestamp,
    },
    /// It tells of the bundle that the agent has.
    #[error("it says nothing new")]
    BundleUnchanged,
}

impl StatementError {
    /// It is not believed, for this reason.
    #[must_use]
    pub const fn refused(reason: &'static str) -> Self {
        Self::Refused { reason }
    }

    /// The same error again, if another key than the pinned one signed the statement.
    #[must_use]
    pub fn clone_if_signed_by_other_key(&self) -> Option<Self> {
        match self {
            Self::InvalidSignature(error) if self.is_signed_by_other_key() => {
                Some(Self::InvalidSignature(error.clone()))
            }
            _ => None,
        }
    }

    /// Whether another key than the pinned one signed it.
    #[must_use]
    pub const fn is_signed_by_other_key(&self) -> bool {
        matches!(
            self,
            Self::InvalidSignature(signed::StatementError::KeyPinMismatch { .. })
        )
    }
}

/// What a statement says, verified.
#[derive(Clone, Debug)]
pub struct VerifiedStatement {
    /// Whom the cluster obeys now, with its bundle.
    pub trust: Arc<ClusterAuthorities>,
    /// Epoch and sequence of it.
    pub position: (u64, u64),
    /// The key that signed it.
    pub pin: TrustDomainKeyPin,
    /// The public key of the audit log; empty from a server that does not say it.
    pub log_vkey: String,
    /// Whether it names the authorities that servers can take back after a restore. Earlier releases name none.
    pub lists_authorities: bool,
}

/// Asks for a statement and verifies it. Without a `pin`, the connection must have verified the
/// server, and the key that it shows is learned.
///
/// # Errors
/// When no server answers, or the statement does not verify or is older than `seen`.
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

/// A question that only a new statement answers. A server that was restored learns from `last_known_statement` what it has lost.
#[must_use]
pub fn statement_request(
    entropy: &dyn Entropy,
    last_known_statement: Option<GetStatementResponse>,
) -> GetStatementRequest {
    let nonce = draw_bytes::<32>(entropy).to_vec();
    GetStatementRequest {
        nonce,
        known: last_known_statement,
    }
}

/// As `ask`, with the signed answer.
///
/// # Errors
/// As for `ask`.
pub async fn fetch_signed_statement(
    channel: Channel,
    request: GetStatementRequest,
    domain: &TrustDomain,
    pin: Option<TrustDomainKeyPin>,
    min_epoch_and_sequence: (u64, u64),
) -> Result<(VerifiedStatement, GetStatementResponse), StatementError> {
    let mut client = AgentClient::new(channel).max_decoding_message_size(RESPONSE_MAX);
    let nonce = request.nonce.clone();
    let response = client.get_statement(request).await?.into_inner();
    let verified =
        verify_statement_response(&response, &nonce, domain, pin, min_epoch_and_sequence)?;
    Ok((verified, response))
}

/// Verifies the answer to a question that held `nonce`. Without a `pin`, the key that it shows is learned.
///
/// # Errors
/// When it does not verify, or is older than `seen`.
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
        .map_err(|_| StatementError::refused("it cannot be read"))?;
    if statement.nonce != nonce {
        return Err(StatementError::refused("it answers another question"));
    }
    if statement.trust_domain != domain.as_str() {
        return Err(StatementError::refused("it is about another trust domain"));
    }
    let position = (statement.epoch, statement.sequence);
    if position < min_epoch_and_sequence {
        return Err(StatementError::Outdated);
    }
    let (trust, _skipped) = ClusterAuthorities::from_document(domain, &statement.bundle_document)
        .map_err(|_| StatementError::refused("its bundle cannot be read"))?;
    if trust.bundle().x509.is_empty() {
        return Err(StatementError::refused("its bundle has no authority"));
    }
    Ok(VerifiedStatement {
        trust: Arc::new(trust),
        position,
        pin,
        log_vkey: statement.log_vkey,
        lists_authorities: !statement.authorities.is_empty(),
    })
}

#[cfg(test)]
mod tests;
