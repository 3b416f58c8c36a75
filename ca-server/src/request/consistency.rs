//! How fresh an answer has to be.
//!
//! Always: a reader that asks for a linearizable answer gets one that has everything which was
//! acknowledged to anybody before the question, or an error; everybody else is answered from what this
//! server has applied, as SPIRE's clients expect.
//!
//! Not here: answers that authorise, which are decided in the log.

use tonic::Request;

use super::RequestGuard;
use super::error::ApiError;
use crate::policy::{self, Action, Caller};

/// Metadata that says how fresh an answer has to be: `local`, which is the default, or `linearizable`.
pub const CONSISTENCY_HEADER: &str = "mintmark-consistency";

impl RequestGuard {
    /// The same for what anybody may ask for. A linearizable answer costs a round among the servers, so those who
    /// are nobody in particular get few.
    ///
    /// # Errors
    /// As [`Self::wait_until_fresh`], or when there were too many.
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

    /// Waits until this server may answer this request.
    ///
    /// # Errors
    /// When the answer has to be fresh and no quorum confirms that it is, or the metadata says neither.
    pub async fn wait_until_fresh<T: Sync>(&self, request: &Request<T>) -> Result<(), ApiError> {
        match request.metadata().get(CONSISTENCY_HEADER) {
            None => Ok(()),
            Some(value) if value == "local" => Ok(()),
            Some(value) if value == "linearizable" => {
                let read = self.consensus.read_index().await;
                read.map_err(|_| ApiError::StaleState)
            }
            Some(_) => Err(ApiError::invalid(
                CONSISTENCY_HEADER,
                "is neither local nor linearizable",
            )),
        }
    }
}
