//! Errors from the agent, from sources and from peer connections, with guidance on handling each.

use std::error::Error as _;
use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::{SpiffeId, SpiffeIdError};
use mintmark_identity::svid::jwt::JwtSvidError;
use mintmark_identity::svid::x509::verify::X509SvidError;
use mintmark_identity::tls::TlsConfigError;

use crate::endpoint::EndpointError;
use crate::peers::AllowedPeers;

/// A failed call to the Workload API.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// Nothing is listening at the address, or this user may not connect. Retry with backoff: the agent may be starting
    /// or restarting.
    #[error("cannot reach the agent at {endpoint}")]
    NoAgent {
        /// The address that was tried.
        endpoint: String,
        /// The underlying transport error.
        #[source]
        cause: tonic::transport::Error,
    },
    /// The address is remote, so private keys would cross the network in plaintext. Do not retry: use the local agent
    /// or a local tunnel. If the network encrypts its traffic, connect with
    /// [`UnencryptedConnector`](crate::connector::UnencryptedConnector).
    #[error("{endpoint} is a remote address, so private keys would be sent unencrypted")]
    NotLocal {
        /// The rejected address.
        endpoint: String,
    },
    /// The agent currently has no identity for this process, but this may change. Discard cached SVIDs and retry with
    /// backoff.
    #[error("the agent has no identity for this process: {0}")]
    NoIdentity(String),
    /// The workload that a [broker](crate::broker) acts for has exited or never existed. Discard its SVIDs and do not
    /// retry, because its process ID may have been reused.
    #[error("the workload no longer exists: {0}")]
    NoWorkload(String),
    /// The agent is starting, overloaded or disconnected. Keep cached SVIDs and retry with backoff.
    #[error("the agent is unavailable: {0}")]
    Unavailable(String),
    /// The request is invalid, or a token was rejected. Do not retry.
    #[error("the agent refused the request: {0}")]
    Invalid(String),
    /// The agent does not support the call. Do not retry.
    #[error("the agent does not support this operation: {0}")]
    Unsupported(String),
    /// The call timed out on the client.
    #[error("no response within {0:?}")]
    Timeout(Duration),
    /// The call's deadline expired on the agent. Retry.
    #[error("the agent timed out: {0}")]
    Late(String),
    /// The response has a missing or invalid field. Discard it and keep cached SVIDs.
    #[error("malformed response from the agent: {field}: {reason}")]
    Malformed {
        /// The offending field.
        field: &'static str,
        /// Why the field is invalid.
        reason: String,
    },
    /// The stream ended without an error. Reopen it.
    #[error("the agent closed the stream")]
    Closed,
    /// Any other status returned by the agent.
    #[error("the agent failed: {0}")]
    Other(Box<tonic::Status>),
}

impl ClientError {
    /// Returns true if the same call may succeed later.
    #[must_use]
    pub const fn is_retryable(&self) -> bool {
        !matches!(
            self,
            Self::Invalid(_) | Self::Unsupported(_) | Self::NotLocal { .. } | Self::NoWorkload(_)
        )
    }

    /// Returns true if the agent reports that the workload has no identity. Any SVIDs that it sent earlier are
    /// withdrawn.
    #[must_use]
    pub const fn is_no_identity(&self) -> bool {
        matches!(self, Self::NoIdentity(_) | Self::NoWorkload(_))
    }

    /// Returns true if only this response must be discarded and the stream stays open.
    #[must_use]
    pub const fn is_malformed(&self) -> bool {
        matches!(self, Self::Malformed { .. })
    }

    pub(crate) fn malformed(field: &'static str, reason: impl Into<String>) -> Self {
        Self::Malformed {
            field,
            reason: reason.into(),
        }
    }

    pub(crate) fn malformed_spiffe_id(field: &'static str, error: &SpiffeIdError) -> Self {
        Self::malformed(field, error.to_string())
    }
}

impl From<tonic::Status> for ClientError {
    fn from(status: tonic::Status) -> Self {
        let message = status.message().to_owned();
        match status.code() {
            tonic::Code::PermissionDenied => Self::NoIdentity(message),
            tonic::Code::NotFound => Self::NoWorkload(message),
            tonic::Code::Unavailable => Self::Unavailable(message),
            tonic::Code::InvalidArgument => Self::Invalid(message),
            tonic::Code::DeadlineExceeded => Self::Late(message),
            tonic::Code::Unimplemented if message.is_empty() => {
                Self::Unsupported("unknown method".to_owned())
            }
            tonic::Code::Unimplemented => Self::Unsupported(message),
            _ => Self::Other(Box::new(status)),
        }
    }
}

/// An error returned by a source.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SourceError {
    /// The agent rejected the request or does not support it. The source has stopped, because retrying would not help.
    #[error("the agent rejected the request")]
    Refused(#[source] Arc<ClientError>),
    /// The agent did not send a usable initial response before the timeout.
    #[error("no usable response from the agent within {waited:?}")]
    NotReady {
        /// How long the source waited.
        waited: Duration,
        /// The most recent error, if any.
        #[source]
        last: Option<Arc<ClientError>>,
    },
    /// The agent reports that this process no longer has an identity. The source keeps retrying in case the identity is
    /// restored.
    #[error("the agent withdrew the identity of this process")]
    Withdrawn(#[source] Arc<ClientError>),
    /// The cached SVID has expired without a replacement, because the agent is unavailable or cannot renew it.
    #[error("the SVID expired at {not_after}, and the agent has sent no newer one")]
    Expired {
        /// When the last SVID expired.
        not_after: Timestamp,
    },
    /// No identity has this hint.
    #[error("no identity has the hint {0:?}")]
    NoSuchHint(String),
    /// A peer's certificate chain is not a valid X.509-SVID.
    #[error("the chain is not a valid X.509-SVID")]
    NotAnSvid(#[from] X509SvidError),
    /// A peer's token is not a valid JWT-SVID.
    #[error("the token is not a valid JWT-SVID")]
    NotAToken(#[from] JwtSvidError),
    /// A unary call failed.
    #[error("the call to the agent failed")]
    Call(#[from] ClientError),
    /// The source's task stopped because its runtime shut down.
    #[error("the source has stopped")]
    Stopped,
}

impl SourceError {
    /// Returns true if the same operation may succeed later without any change to the application.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::NotReady { .. } | Self::Withdrawn(_) | Self::Expired { .. } => true,
            Self::Call(error) => error.is_retryable(),
            _ => false,
        }
    }

    /// Returns true if the agent reports that this process has no identity.
    #[must_use]
    pub fn is_no_identity(&self) -> bool {
        match self {
            Self::Withdrawn(error) => error.is_no_identity(),
            Self::NotReady { last, .. } => last.as_ref().is_some_and(|last| last.is_no_identity()),
            Self::Call(error) => error.is_no_identity(),
            _ => false,
        }
    }

    /// Returns true if the agent rejected the request permanently.
    #[must_use]
    pub const fn is_refused(&self) -> bool {
        matches!(self, Self::Refused(_))
    }
}

/// An error obtaining an identity or connecting to a peer.
///
/// `{:?}` prints the whole chain of causes, one per line, so returning this error from `main` gives a complete message.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The agent's address is missing or invalid.
    #[error("cannot locate the agent")]
    Endpoint(#[from] EndpointError),
    /// There is no SVID to present to a peer, and no bundle to verify it with.
    #[error("this process (PID {}) has no usable identity", std::process::id())]
    Identity(#[from] SourceError),
    /// Binding the listener failed.
    #[error("cannot listen on {address}")]
    Listen {
        /// The address, as given by the caller.
        address: String,
        /// The underlying I/O or TLS error.
        #[source]
        cause: io::Error,
    },
    /// The peer is unreachable, does not speak TLS or has no valid SVID.
    #[error("cannot connect to {address}")]
    Connect {
        /// The address, as given by the caller.
        address: String,
        /// The underlying I/O or TLS error.
        #[source]
        cause: io::Error,
    },
    /// The server has a valid SVID, but is not one of the allowed peers.
    #[error("{address} authenticated as {found}, but must be {expected}")]
    WrongPeer {
        /// The address, as given by the caller.
        address: String,
        /// The identity that the server presented.
        found: SpiffeId,
        /// Identities that were allowed.
        expected: AllowedPeers,
    },
    /// The TLS library rejected the configuration. This does not happen in practice.
    #[error("cannot set up TLS")]
    Tls(#[from] TlsConfigError),
    /// A server's URL is malformed, or its scheme is not `https`.
    #[error("invalid URL {0:?}: use the form https://HOST:PORT")]
    Url(String),
    /// An HTTP request could not be built or sent.
    #[error("the request failed")]
    Request(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// An HTTP request exceeded its timeout.
    #[error("no response within {0:?}")]
    Timeout(Duration),
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")?;
        let mut cause = self.source();
        while let Some(error) = cause {
            write!(f, "\n  because: {error}")?;
            cause = error.source();
        }
        Ok(())
    }
}
