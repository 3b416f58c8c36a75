//! The parts of tonic's server that `Routes` lacks: the caller's deadline, and statuses for the errors of layers.

use std::time::Duration;

use http::{HeaderMap, Request, Response};
use hyper::body::Incoming;
use tonic::TimeoutExpired;
use tonic::codegen::BoxFuture;
use tonic::service::recover_error::{RecoverError, ResponseBody};
use tower::timeout::error::Elapsed;
use tower::{BoxError, Service, ServiceExt as _};

use crate::jwt_layers::is_grpc;

/// Calls the service, and applies gRPC's conventions if the request is a gRPC call.
pub(super) fn call<S, B>(
    service: S,
    request: Request<Incoming>,
) -> BoxFuture<Response<ResponseBody<B>>, BoxError>
where
    S: Service<Request<Incoming>, Response = Response<B>> + Send + 'static,
    S::Future: Send,
    S::Error: Into<BoxError>,
    B: 'static,
{
    let is_grpc = is_grpc(request.headers());
    let timeout = requested_timeout(request.headers()).filter(|_| is_grpc);
    let response = service.oneshot(request);
    let outcome: BoxFuture<Response<B>, BoxError> = Box::pin(async move {
        let result = match timeout {
            Some(limit) => tokio::time::timeout(limit, response)
                .await
                .map_err(|_| TimeoutExpired(()))?,
            None => response.await,
        };
        result.map_err(|error| classify(error.into(), is_grpc))
    });
    Box::pin(RecoverError::new(tower::service_fn(std::convert::identity)).call(outcome))
}

fn classify(error: BoxError, is_grpc: bool) -> BoxError {
    if !is_grpc {
        // Hide the type: a gRPC status is sent with 200 OK, which an HTTP client would take for success.
        error.to_string().into()
    } else if error.is::<Elapsed>() {
        // Tower's timeout layer takes the place of tonic's `Server::timeout`.
        TimeoutExpired(()).into()
    } else {
        error
    }
}

/// A malformed header is ignored, as in tonic.
fn requested_timeout(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get("grpc-timeout")?.to_str().ok()?;
    let (count, suffix) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let unit = match suffix {
        "H" => Duration::from_hours(1),
        "M" => Duration::from_mins(1),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    unit.checked_mul(count.parse().ok()?)
}
