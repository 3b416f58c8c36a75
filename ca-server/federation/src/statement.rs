//! Lets a Mintmark partner that has missed a rotation authenticate the bundle endpoint again.
//!
//! The endpoint announces the pin of its trust-domain key with each bundle. A partner that can no longer verify the
//! endpoint requests a statement of the current authorities, signed by that key. The statement only authenticates the
//! endpoint: the bundle still comes from an ordinary fetch. A key that may be compromised is not announced and signs
//! nothing here, and a replaced key is answered with its revocation.

use std::sync::Arc;

use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use hex::FromHex as _;
use http::{HeaderMap, StatusCode};
use mintmark_identity::bundle::Bundle;
use mintmark_identity::statement::TrustDomainKeyPin;
use mintmark_proto::mintmark::agent::v1::GetStatementResponse;
use mintmark_proto::mintmark::state::v1::KeyRevocation;
use mintmark_proto::statement::{verify_key_revocation, verify_statement_response};
use mintmark_state::{FORMAT_KEY_REVOCATIONS, State};
use prost::Message as _;

/// The response header that announces the pin.
pub(crate) const PIN_HEADER: &str = "mintmark-trust-domain-key";
/// Independent of the endpoint's URL, whose path must not be sent to an unauthenticated server.
const PATH_PREFIX: &str = "/mintmark/statement/";

/// Signs a statement for a nonce, or returns `None` if this server cannot sign.
pub type SignStatement =
    Arc<dyn Fn(Vec<u8>) -> BoxFuture<'static, Option<GetStatementResponse>> + Send + Sync>;

/// Returns the pin that partners may rely on.
pub(crate) fn pin_for_partners(state: &State) -> Option<TrustDomainKeyPin> {
    // Earlier formats replace a stolen key without a revocation, so partners would keep its pin.
    if state.format_version() < FORMAT_KEY_REVOCATIONS {
        return None;
    }
    let key = state.trust_domain_key();
    let key = key.filter(|_| !state.may_trust_domain_key_be_exposed())?;
    key.spki_sha256.as_slice().try_into().ok()
}

pub(crate) fn announced_pin(headers: &HeaderMap) -> Option<TrustDomainKeyPin> {
    TrustDomainKeyPin::from_hex(headers.get(PIN_HEADER)?.as_bytes()).ok()
}

/// A request for a statement from the pinned key.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StatementRequest {
    pub(crate) pin: TrustDomainKeyPin,
    pub(crate) nonce: [u8; 32],
}

/// A response that the pinned key has signed.
#[derive(Debug)]
pub(crate) enum VerifiedResponse {
    CurrentBundle(Arc<Bundle>),
    KeyRevoked,
}

impl StatementRequest {
    pub(crate) fn path(&self) -> String {
        format!(
            "{PATH_PREFIX}{}/{}",
            hex::encode(self.pin),
            hex::encode(self.nonce)
        )
    }

    pub(crate) fn from_path(path: &str) -> Option<Self> {
        let (pin, nonce) = path.strip_prefix(PATH_PREFIX)?.split_once('/')?;
        Some(Self {
            pin: TrustDomainKeyPin::from_hex(pin).ok()?,
            nonce: <[u8; 32]>::from_hex(nonce).ok()?,
        })
    }

    /// Returns the response to a request for a key that signs no statements.
    pub(crate) fn refusal(&self, state: &State) -> Option<Response> {
        if let Some(revocation) = state.key_revocations().find(|one| one.pin == self.pin) {
            return Some((StatusCode::GONE, revocation.encode_to_vec()).into_response());
        }
        (pin_for_partners(state) != Some(self.pin)).then(|| StatusCode::NOT_FOUND.into_response())
    }

    /// Verifies an unauthenticated server's response. A statement must be at least as new as the `stored` bundle.
    pub(crate) fn verify(
        &self,
        response: &http::Response<Bytes>,
        stored: &Bundle,
    ) -> Option<VerifiedResponse> {
        let body = response.body().as_ref();
        if response.status() == StatusCode::GONE {
            let revoked = verify_key_revocation(&KeyRevocation::decode(body).ok()?)?;
            return (revoked == self.pin).then_some(VerifiedResponse::KeyRevoked);
        }
        let (signed, domain) = (
            GetStatementResponse::decode(body).ok()?,
            &stored.trust_domain,
        );
        let statement =
            verify_statement_response(&signed, &self.nonce, domain, Some(self.pin), (0, 0));
        let bundle = Arc::clone(statement.ok()?.trust.bundle());
        (bundle.sequence >= stored.sequence).then_some(VerifiedResponse::CurrentBundle(bundle))
    }
}

#[cfg(test)]
mod tests;
