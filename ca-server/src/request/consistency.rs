//! Read consistency levels.
//!
//! A linearizable read reflects every write that was acknowledged before it began, or fails. By default, reads are
//! served from this server's applied state, as SPIRE's clients expect. Decisions that grant access are made in the log
//! instead.

use mintmark_runtime::grpc::ConnectionInfo;
use tonic::Request;

use super::RequestGuard;
use super::error::ApiError;
use crate::policy::{self, Action, Caller, CallerIdentity};

/// Request metadata that selects the consistency level: `local` (the default) or `linearizable`.
pub const CONSISTENCY_HEADER: &str = "mintmark-consistency";

impl RequestGuard {
    /// Like `wait_until_fresh`, for public methods. A linearizable read costs a quorum round trip, so it is
    /// rate-limited for callers that are not operators.
    ///
    /// # Errors
    /// As for [`Self::wait_until_fresh`], or if the caller is rate-limited.
    pub async fn wait_until_fresh_for<T: Sync>(
        &self,
        caller: &Caller,
        request: &Request<T>,
    ) -> Result<(), ApiError> {
        let is_operator = policy::decide(caller, Action::GetLogInfo).is_ok();
        if !is_operator && request.metadata().contains_key(CONSISTENCY_HEADER) {
            self.rate_limit_report(caller)?;
        }
        self.wait_until_fresh(request).await
    }

    /// Waits until this server can serve the request at the requested consistency level.
    ///
    /// # Errors
    /// If no quorum confirms a linearizable read, the caller was suspended meanwhile, or the level is unknown.
    pub async fn wait_until_fresh<T: Sync>(&self, request: &Request<T>) -> Result<(), ApiError> {
        match request.metadata().get(CONSISTENCY_HEADER) {
            None => Ok(()),
            Some(value) if value == "local" => Ok(()),
            Some(value) if value == "linearizable" => {
                let connection = request.extensions().get::<ConnectionInfo>();
                let had_grants = has_grants(&self.peer(connection));
                let read = self.consensus.read_index().await;
                read.map_err(|_| ApiError::StaleState)?;
                // The caller was authorized against the older state, and may have been suspended in the part that it lacked.
                if had_grants && !has_grants(&self.peer(connection)) {
                    return Err(ApiError::StaleState);
                }
                Ok(())
            }
            Some(_) => Err(ApiError::invalid(
                CONSISTENCY_HEADER,
                "is neither local nor linearizable",
            )),
        }
    }
}

/// Whether the caller's granted roles apply. They do not for an operator who is suspended or signed out.
fn has_grants(caller: &Caller) -> bool {
    matches!(
        caller.identity(),
        CallerIdentity::Svid {
            scoped_roles: Some(Ok(_)),
            ..
        }
    )
}
