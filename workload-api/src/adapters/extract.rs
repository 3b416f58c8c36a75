//! The caller's identity, for handlers. It is read from request extensions, which a caller cannot set.

use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::svid::jwt::VerifiedJwtSvid;

/// The SPIFFE ID that the caller authenticated with in the TLS handshake. It is an axum extractor.
#[derive(Debug, Clone)]
pub struct PeerId(pub SpiffeId);

/// The caller's token with all its claims, as verified by [`RequireJwtLayer`](crate::RequireJwtLayer). It is an axum
/// extractor.
#[derive(Debug, Clone)]
pub struct PeerJwt(pub VerifiedJwtSvid);

macro_rules! extractor {
    ($name:ident, $value:ty, $missing:literal) => {
        #[cfg(feature = "tonic")]
        impl $name {
            /// Returns the value for a gRPC request.
            ///
            /// # Errors
            /// `Internal` if the server does not authenticate callers in this way.
            pub fn of<T>(request: &tonic::Request<T>) -> Result<&$value, tonic::Status> {
                let value = request.extensions().get();
                value.ok_or_else(|| tonic::Status::internal($missing))
            }
        }

        #[cfg(feature = "axum")]
        impl<S: Sync> axum::extract::FromRequestParts<S> for $name {
            type Rejection = (http::StatusCode, &'static str);

            async fn from_request_parts(
                parts: &mut http::request::Parts,
                _: &S,
            ) -> Result<Self, Self::Rejection> {
                let value = parts.extensions.get().cloned().map(Self);
                value.ok_or((http::StatusCode::INTERNAL_SERVER_ERROR, $missing))
            }
        }
    };
}

extractor!(
    PeerId,
    SpiffeId,
    "the request has no peer ID: serve this route with MutualTls::bind"
);
extractor!(
    PeerJwt,
    VerifiedJwtSvid,
    "the request has no verified token: add RequireJwtLayer to this route"
);
