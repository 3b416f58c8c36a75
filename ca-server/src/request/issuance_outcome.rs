//! Taking note of what became of requests for SVIDs.
//!
//! Always: each SVID that could be asked for is counted once, with the code of the error if there is none.
//!
//! Not here: how SVIDs are made (`issuance`), the numbers themselves (`mintmark_runtime::metrics::svids`), requests that
//! are malformed, and nodes that fail to attest, which have a counter of their own.

use mintmark_runtime::metrics::svids::SvidKind;
use tokio::time::Instant;

use super::RequestGuard;
use super::error::ApiError;

impl RequestGuard {
    /// Waits for one SVID.
    ///
    /// # Errors
    /// Why it is not issued.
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

    /// Waits for a batch of X.509-SVIDs.
    ///
    /// # Errors
    /// Why none of them can even be asked for.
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
