//! Verifies the JWT-SVID of incoming requests against the cached bundles, without calling the agent.

use std::future::{Ready, ready};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use http::header::{AUTHORIZATION, CONTENT_TYPE, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode};
use mintmark_identity::svid::jwt::{Audience, VerifiedJwtSvid};
use tokio_util::either::Either;
use tonic::server::NamedService;
use tonic::{Code, Status};
use tower::{Layer, Service};

use crate::{AllowedPeers, JwtSource};

/// A layer that accepts only requests with a valid JWT-SVID of an allowed peer, and adds the [`VerifiedJwtSvid`] to
/// their extensions.
///
/// | Problem | HTTP | gRPC |
/// |--|--|--|
/// | The token is missing or invalid | 401 | `Unauthenticated` |
/// | Its subject is not allowed | 403 | `PermissionDenied` |
/// | The agent has denied this process for five seconds | 503 | `Unavailable` |
#[derive(Debug, Clone)]
pub struct RequireJwtLayer(Arc<Verifier>);

impl RequireJwtLayer {
    /// Accepts tokens of `peers` that were issued for one of the values in `audience`.
    #[must_use]
    pub fn new(source: JwtSource, audience: Audience, peers: AllowedPeers) -> Self {
        Self(Arc::new(Verifier {
            source,
            audience,
            peers,
        }))
    }
}

impl<S> Layer<S> for RequireJwtLayer {
    type Service = RequireJwt<S>;

    fn layer(&self, inner: S) -> RequireJwt<S> {
        RequireJwt {
            inner,
            verifier: Arc::clone(&self.0),
        }
    }
}

/// The service of [`RequireJwtLayer`].
#[derive(Debug, Clone)]
pub struct RequireJwt<S> {
    inner: S,
    verifier: Arc<Verifier>,
}

impl<S: NamedService> NamedService for RequireJwt<S> {
    const NAME: &'static str = S::NAME;
}

impl<S, In, Out> Service<Request<In>> for RequireJwt<S>
where
    S: Service<Request<In>, Response = Response<Out>>,
    Out: Default,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Either<S::Future, Ready<Result<S::Response, S::Error>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<In>) -> Self::Future {
        match self.verifier.verify(request.headers()) {
            Ok(token) => {
                request.extensions_mut().insert(token);
                Either::Left(self.inner.call(request))
            }
            Err(status) => Either::Right(ready(Ok(rejection(status, request.headers())))),
        }
    }
}

#[derive(Debug)]
struct Verifier {
    source: JwtSource,
    audience: Audience,
    peers: AllowedPeers,
}

impl Verifier {
    fn verify(&self, headers: &HeaderMap) -> Result<VerifiedJwtSvid, Status> {
        let token = bearer_token(headers)
            .ok_or_else(|| Status::unauthenticated("the request needs one bearer token"))?;
        let bundles = self
            .source
            .bundles_with_grace()
            .map_err(|_| Status::unavailable("the service has no JWT bundles"))?;
        match bundles.verify(token, &self.audience, self.source.now(), Duration::ZERO) {
            Ok(token) if self.peers.admits(&token.spiffe_id) => Ok(token),
            Ok(VerifiedJwtSvid { spiffe_id, .. }) => {
                self.peers.log_refusal(&spiffe_id);
                Err(Status::permission_denied(format!(
                    "{spiffe_id} is not authorized here"
                )))
            }
            // The reason would reveal the trusted domains to an unauthenticated caller.
            Err(error) => {
                tracing::debug!(%error, "rejected a JWT-SVID");
                Err(Status::unauthenticated(
                    "the token is not a valid JWT-SVID for this service",
                ))
            }
        }
    }
}

/// Refuses repeated headers, because a proxy might have checked a different one.
fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    let mut values = headers.get_all(AUTHORIZATION).iter();
    let (scheme, token) = values.next()?.to_str().ok()?.split_once(' ')?;
    (scheme.eq_ignore_ascii_case("bearer") && values.next().is_none()).then(|| token.trim_start())
}

pub(crate) fn is_grpc(request: &HeaderMap) -> bool {
    let content_type = request.get(CONTENT_TYPE);
    content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}

fn rejection<B: Default>(status: Status, request: &HeaderMap) -> Response<B> {
    if is_grpc(request) {
        return status.into_http();
    }
    let mut response = Response::default();
    *response.status_mut() = match status.code() {
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        _ => {
            response
                .headers_mut()
                .insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
            StatusCode::UNAUTHORIZED
        }
    };
    response
}
