//! Interface for requesting SVIDs.
//!
//! Responsible for: the words of that exchange. Always holds: an error says whether trying
//! again can help. Not here: the RPC (`server_client`), when to ask (`rotation`, `jwt_svids`).

use std::time::Duration;

use async_trait::async_trait;
use mintmark_identity::{
    clock::Timestamp, entry::EntryId, spiffe_id::SpiffeId, svid::jwt::Audience,
};
use mintmark_proto::mintmark::agent::v1::LeafPosition;
use mintmark_runtime::{error_text::find_error_code, request_id::RequestId};
use tonic::Code;

use crate::cache::entries::CachedEntry;

pub mod counting_issuer;

/// A request for one workload's X.509-SVID.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct X509Request {
    pub entry_id: EntryId,
    /// The revision of it that this agent has.
    pub entry_revision: u64,
    /// The certificate signing request, DER.
    pub csr: Vec<u8>,
}

/// What a server issued: certificates in DER, leaf first.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct IssuedChain {
    pub chain: Vec<Vec<u8>>,
    /// Where the audit log has it, as the server says.
    pub leaf: Option<LeafPosition>,
}

/// A JWT-SVID that was issued and verified.
#[derive(Clone, PartialEq, Eq)]
pub struct IssuedToken {
    /// The compact JWS.
    pub token: String,
    /// The key that signed it.
    pub authority_id: String,
    /// Its `iss`; empty if it has none.
    pub issuer: String,
    /// When it was issued.
    pub issued_at: Timestamp,
    /// When it ends.
    pub expires_at: Timestamp,
}

impl std::fmt::Debug for IssuedToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("IssuedToken")
            .field("expires_at", &self.expires_at)
            .finish_non_exhaustive()
    }
}

/// Why nothing was issued.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{message}")]
pub struct IssueError {
    pub code: Code,
    /// What is the matter.
    pub message: String,
}

impl IssueError {
    /// A caller asks for new tokens too often; no server was asked.
    #[must_use]
    pub fn rate_limited(caller: &str, wait: Duration) -> Self {
        let wait = wait.as_secs_f64();
        Self {
            code: Code::ResourceExhausted,
            message: format!("{caller} asks for new tokens too often; wait {wait:.1} s"),
        }
    }

    /// What a server said.
    #[must_use]
    pub fn from_server(code: Code, message: &str) -> Self {
        Self {
            code,
            message: format!("the server answered {code:?}: {message}"),
        }
    }

    /// What a server said to a request, which its own log has by this name.
    #[must_use]
    pub fn from_status(status: &tonic::Status, request: RequestId) -> Self {
        Self::from_server(status.code(), status.message()).with_request_id(request)
    }

    /// The same with the name of the request.
    #[must_use]
    pub fn with_request_id(mut self, request: RequestId) -> Self {
        self.message.push_str(&format!(" (request {request})"));
        self
    }

    /// No server answered in time.
    #[must_use]
    pub fn no_answer() -> Self {
        Self {
            code: Code::Unavailable,
            message: "no server answered in time".to_owned(),
        }
    }

    /// A server answered what it may not.
    #[must_use]
    pub fn invalid_answer(problem: &str) -> Self {
        Self {
            code: Code::DataLoss,
            message: format!("{problem} ({})", crate::code::SERVER_MISBEHAVED),
        }
    }

    /// Why, in a word: the stable code if there is one, else the gRPC code.
    #[must_use]
    pub fn reason(&self) -> String {
        find_error_code(&self.message).map_or_else(|| format!("{:?}", self.code), str::to_owned)
    }

    /// Whether the server may answer otherwise soon, without anything being changed.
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
                // What does not verify may do so with the next bundle.
                | Code::DataLoss
        )
    }
}

/// Issues SVIDs for the registration entries of this agent.
#[async_trait]
pub trait SvidIssuer: Send + Sync + std::fmt::Debug {
    /// Asks for X.509-SVIDs. The outer error concerns all of them, an inner one its item; the
    /// answers are in the order of the items.
    async fn issue_x509(
        &self,
        items: Vec<X509Request>,
    ) -> Result<Vec<Result<IssuedChain, IssueError>>, IssueError>;

    /// Asks for a JWT-SVID; it is verified before it is returned. With a person, it says that the entry's workload acts for
    /// them.
    async fn issue_jwt(
        &self,
        entry: &CachedEntry,
        audience: &Audience,
        person: Option<&SpiffeId>,
    ) -> Result<IssuedToken, IssueError>;
}
