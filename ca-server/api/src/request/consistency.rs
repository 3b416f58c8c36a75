//! Read consistency levels.
//!
//! A linearizable read either reflects every write acknowledged before it began, including changes to the caller's own
//! roles, or fails. By default, reads are served from this server's applied state, as SPIRE clients expect. Decisions
//! that grant access go through the log instead.

use mintmark_access::{Action, Caller, Permit};
use mintmark_proto::header::CONSISTENCY_HEADER;
use tonic::metadata::MetadataMap;

use super::RequestGuard;
use super::error::ApiError;

/// The consistency level that a request asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Consistency {
    Local,
    Linearizable,
    /// Reported only to callers that are authorized.
    Unknown,
}

impl Consistency {
    pub(super) fn requested_by(metadata: &MetadataMap) -> Self {
        match metadata.get(CONSISTENCY_HEADER) {
            None => Self::Local,
            Some(value) if value == "local" => Self::Local,
            Some(value) if value == "linearizable" => Self::Linearizable,
            Some(_) => Self::Unknown,
        }
    }
}

impl RequestGuard {
    /// Waits until this server's state meets the requested consistency level. Returns true if the state may have
    /// changed, in which case the caller must be reauthorized.
    ///
    /// A linearizable read costs a quorum round trip, so it is rate-limited for callers that are not operators.
    pub(super) async fn catch_up(
        &self,
        consistency: Consistency,
        caller: &Caller,
        permit: &Permit,
    ) -> Result<bool, ApiError> {
        match consistency {
            Consistency::Local => Ok(false),
            Consistency::Linearizable => {
                if !permit.is_granted_by_role()
                    && mintmark_access::decide(caller, Action::GetLogInfo).is_err()
                {
                    self.rate_limit_report(caller)?;
                }
                let read = self.consensus.read_index().await;
                read.map(|()| true).map_err(|_| ApiError::StaleState)
            }
            Consistency::Unknown => Err(ApiError::invalid(
                CONSISTENCY_HEADER,
                "must be local or linearizable",
            )),
        }
    }
}
