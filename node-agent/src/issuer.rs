//! The interface for requesting SVIDs. Its errors indicate whether a retry can succeed.

use std::time::Duration;

use async_trait::async_trait;
use mintmark_identity::{
    clock::Timestamp,
    entry::EntryId,
    spiffe_id::SpiffeId,
    svid::{
        jwt::{Audience, JwtSvidError},
        x509::X509SvidError,
    },
};
use mintmark_proto::mintmark::agent::v1::LeafPosition;
use mintmark_proto::urgency::Urgency;
use mintmark_runtime::{error_text::describe_with_causes, request_id::RequestId};
use tonic::Code;

use crate::cache::entries::CachedEntry;

pub mod counting_issuer;

/// A request for one workload's X.509-SVID.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct X509Request {
    pub entry_id: EntryId,
    /// The entry revision that this agent holds.
    pub entry_revision: u64,
    /// The certificate signing request, DER.
    pub csr: Vec<u8>,
}

/// An issued certificate chain in DER, leaf first.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct IssuedChain {
    pub chain: Vec<Vec<u8>>,
    /// The audit log position reported by the server.
    pub leaf: Option<LeafPosition>,
}

/// A JWT-SVID that was issued and verified.
#[derive(Clone, PartialEq, Eq)]
pub struct IssuedToken {
    /// The compact JWS.
    pub token: String,
    /// The key that signed the token.
    pub authority_id: String,
    /// The token's `iss` claim, or empty if absent.
    pub issuer: String,
    pub issued_at: Timestamp,
    pub expires_at: Timestamp,
}

impl std::fmt::Debug for IssuedToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("IssuedToken")
            .field("expires_at", &self.expires_at)
            .finish_non_exhaustive()
    }
}

/// A failure to issue an SVID.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{message}")]
pub struct IssueError {
    pub code: Code,
    pub message: String,
}

impl IssueError {
    /// The caller exceeded the agent's token rate limit. No server was contacted.
    #[must_use]
    pub fn rate_limited(caller: &str, wait: Duration) -> Self {
        let wait = wait.as_secs_f64();
        Self {
            code: Code::ResourceExhausted,
            message: format!("token rate limit exceeded for {caller}; wait {wait:.1} s"),
        }
    }

    #[must_use]
    pub fn from_server(code: Code, message: &str) -> Self {
        Self {
            code,
            message: format!("the server returned {code:?}: {message}"),
        }
    }

    /// Converts a server's status, adding the request ID that appears in the server's log.
    #[must_use]
    pub fn from_status(status: &tonic::Status, request: RequestId) -> Self {
        if mintmark_runtime::grpc::status::is_server_without_certificate(status) {
            let message = "no server is ready: the last one tried has no certificate yet, which happens after a \
                 restart without a quorum; run `mintmark doctor` on a server";
            return Self {
                code: Code::Unavailable,
                message: message.to_owned(),
            };
        }
        Self::from_server(status.code(), status.message()).with_request_id(request)
    }

    /// Appends the request ID to the message.
    #[must_use]
    pub fn with_request_id(mut self, request: RequestId) -> Self {
        self.message.push_str(&format!(" (request {request})"));
        self
    }

    /// No server responded in time.
    #[must_use]
    pub fn no_answer() -> Self {
        Self {
            code: Code::Unavailable,
            message: "no server responded in time".to_owned(),
        }
    }

    /// A server returned an invalid response.
    #[must_use]
    pub fn invalid_answer(problem: &str) -> Self {
        Self {
            code: Code::DataLoss,
            message: format!("{problem} ({})", crate::code::SERVER_MISBEHAVED),
        }
    }

    /// An X.509-SVID that was just issued failed verification.
    #[must_use]
    pub fn invalid_x509_svid(error: &X509SvidError) -> Self {
        let is_time = matches!(
            error,
            X509SvidError::Expired { .. } | X509SvidError::NotYetValid { .. }
        );
        Self::unverified("SVID", error, is_time)
    }

    /// A JWT-SVID that was just issued failed verification.
    #[must_use]
    pub fn invalid_jwt_svid(error: &JwtSvidError) -> Self {
        let is_time = matches!(
            error,
            JwtSvidError::Expired { .. } | JwtSvidError::NotYetValid { .. }
        );
        Self::unverified("token", error, is_time)
    }

    fn unverified(noun: &str, error: &dyn std::error::Error, is_outside_validity: bool) -> Self {
        let cause = describe_with_causes(error);
        if !is_outside_validity {
            return Self::invalid_answer(&format!(
                "the issued {noun} failed verification: {cause}"
            ));
        }
        Self {
            code: Code::DataLoss,
            message: format!(
                "the issued {noun} is not valid by this node's clock: {cause} ({})",
                crate::code::WRONG_CLOCK
            ),
        }
    }

    /// Returns the stable error code if there is one, otherwise the gRPC code.
    #[must_use]
    pub fn reason(&self) -> String {
        crate::code::Code::find(&self.message)
            .map_or_else(|| format!("{:?}", self.code), |code| code.to_string())
    }

    /// Returns true if an unchanged retry may succeed.
    #[must_use]
    pub const fn is_temporary(&self) -> bool {
        matches!(
            self.code,
            Code::Unavailable
                | Code::DeadlineExceeded
                | Code::ResourceExhausted
                | Code::Aborted
                | Code::Cancelled
                | Code::Internal
                | Code::Unknown
                // An SVID that fails verification may verify successfully after the next bundle update.
                | Code::DataLoss
        )
    }
}

/// Issues SVIDs for the registration entries of this agent.
#[async_trait]
pub trait SvidIssuer: Send + Sync + std::fmt::Debug {
    /// Requests X.509-SVIDs, and returns one result per item, in order. The outer error applies to the whole batch.
    async fn issue_x509(
        &self,
        items: Vec<X509Request>,
    ) -> Result<Vec<Result<IssuedChain, IssueError>>, IssueError>;

    /// Requests and verifies a JWT-SVID. With `person`, the token states that the workload acts on their behalf.
    async fn issue_jwt(
        &self,
        entry: &CachedEntry,
        audience: &Audience,
        person: Option<&SpiffeId>,
        urgency: Urgency,
    ) -> Result<IssuedToken, IssueError>;
}
