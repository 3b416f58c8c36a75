//! The classification of failed connections, streams and calls.

use std::{error::Error as _, time::Duration};

use mintmark_runtime::grpc::status::{
    is_certificate_rejected, is_server_unverified, is_server_without_certificate,
};
use tonic::{Code, Status};

use crate::{
    cache::state::AgentDenial,
    grpc_status::{agent_denial, is_svid_rejected, is_svid_unverifiable, overload_delay},
};

/// The kind of a failure, which determines how the agent retries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Failure {
    /// The server is not running, or not ready for handshakes. The attempt cost it almost nothing.
    Unreachable,
    /// The server is hung, or packets are being dropped.
    TimedOut,
    /// The server accepted the connection and closed it, as it does when it sheds handshakes.
    Dropped,
    /// One side cannot verify the other. A signed statement may resolve that.
    Untrusted,
    /// The server's statement did not resolve it.
    StillUntrusted,
    /// The server responded that it cannot serve now. Another one may.
    Unavailable,
    /// The server shed the request, and asked for this delay.
    Overloaded(Duration),
    /// The cluster has issued a newer SVID to this agent.
    Superseded,
    Denied(AgentDenial),
    /// Every server would reject the request.
    Rejected,
}

impl Failure {
    /// Classifies a failure that occurred after the server accepted the TCP connection.
    #[must_use]
    pub fn classify(status: &Status) -> Self {
        if let Some(denial) = agent_denial(status) {
            Self::Denied(denial)
        } else if let Some(delay) = overload_delay(status) {
            Self::Overloaded(delay)
        } else if is_server_without_certificate(status) {
            Self::Unreachable
        } else if is_server_unverified(status)
            || is_certificate_rejected(status)
            || is_svid_unverifiable(status)
        {
            Self::Untrusted
        } else if is_svid_rejected(status) {
            Self::Superseded
        } else if status.source().is_some() {
            // A status that a server sent has no source.
            Self::Dropped
        } else if matches!(
            status.code(),
            Code::Unavailable | Code::DeadlineExceeded | Code::Unknown | Code::Cancelled
        ) {
            Self::Unavailable
        } else {
            Self::Rejected
        }
    }

    /// Returns true if the connection is of no further use.
    #[must_use]
    pub const fn ends_link(self) -> bool {
        matches!(
            self,
            Self::Unreachable
                | Self::TimedOut
                | Self::Dropped
                | Self::Untrusted
                | Self::StillUntrusted
        )
    }

    /// Ranks the failures of several servers, so that one that is down does not hide what the others reported.
    #[must_use]
    pub const fn significance(self) -> u8 {
        match self {
            Self::Unreachable | Self::TimedOut | Self::Dropped => 0,
            Self::Untrusted | Self::StillUntrusted => 1,
            Self::Unavailable => 2,
            Self::Overloaded(_) => 3,
            Self::Superseded | Self::Denied(_) | Self::Rejected => 4,
        }
    }
}
