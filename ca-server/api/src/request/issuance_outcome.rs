//! Records the outcome of SVID requests (`issuance`) in the metrics (`mintmark_runtime::metrics::svids`).
//!
//! Each requested SVID is counted once, with the error code if it was not issued. Malformed requests are not counted,
//! and failed node attestations have their own counter.

use mintmark_runtime::metrics::svids::SvidKind;
use tokio::time::Instant;

use super::RequestGuard;
use super::error::ApiError;

impl RequestGuard {
    /// Awaits one issuance and records its outcome.
    ///
    /// # Errors
    /// The issuance's error.
    pub async fn record_issuance<T, E: Into<ApiError>>(
        &self,
        kind: SvidKind,
        issuance: impl Future<Output = Result<T, E>>,
    ) -> Result<T, ApiError> {
        let since = Instant::now();
        let outcome = issuance.await.map_err(Into::into);
        let refused = outcome.as_ref().err().map(reason);
        self.metrics
            .svids
            .record_request(kind, since.elapsed(), [refused]);
        outcome
    }

    /// Awaits a batch of X.509-SVIDs and records each outcome.
    ///
    /// # Errors
    /// If the batch failed as a whole.
    pub async fn record_batch_issuance<T, E: Into<ApiError>>(
        &self,
        issuance: impl Future<Output = Result<Vec<Result<T, E>>, E>>,
    ) -> Result<Vec<Result<T, ApiError>>, ApiError> {
        let since = Instant::now();
        let outcomes = issuance.await.map_err(Into::into);
        let outcomes = outcomes.map(|outcomes| -> Vec<Result<T, ApiError>> {
            let outcomes = outcomes.into_iter();
            outcomes.map(|one| one.map_err(Into::into)).collect()
        });
        let refused: Vec<Option<String>> = match &outcomes {
            Ok(outcomes) => {
                let outcomes = outcomes.iter();
                outcomes.map(|one| one.as_ref().err().map(reason)).collect()
            }
            Err(error) => vec![Some(reason(error))],
        };
        let took = since.elapsed();
        self.metrics
            .svids
            .record_request(SvidKind::X509, took, refused);
        outcomes
    }
}

fn reason(error: &ApiError) -> String {
    error.error_and_grpc_codes().0.to_string()
}
