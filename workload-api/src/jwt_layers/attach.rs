//! Attaches a JWT-SVID to outgoing requests, under the rules of [`authorization`](crate::authorization).

use std::sync::Arc;
use std::task::{Context, Poll};

use http::header::AUTHORIZATION;
use http::{HeaderValue, Request};
use mintmark_identity::svid::jwt::Audience;
use tonic::codegen::BoxFuture;
use tower::{BoxError, Layer, Service};

use super::cache::TokenCache;
use crate::authorization::{Bearer, confidential};
use crate::{Error, JwtSource};

/// A layer that sets `authorization: Bearer …` to a current JWT-SVID. Clones share the token.
///
/// It refuses a request unless its URI is `https` or a loopback address. It does not check the host, so put it outside any
/// layer that follows redirects, or their targets get the token too.
#[derive(Debug, Clone)]
pub struct AttachJwtLayer {
    tokens: Arc<TokenCache>,
    checks_uri: bool,
}

impl AttachJwtLayer {
    /// Attaches tokens of the default identity for `audience`.
    #[must_use]
    pub fn new(source: JwtSource, audience: Audience) -> Self {
        Self {
            tokens: Arc::new(TokenCache::new(source, audience, None)),
            checks_uri: true,
        }
    }

    /// Uses the identity with this hint, and never falls back to the default one.
    #[must_use]
    pub fn with_hint(mut self, hint: &str) -> Self {
        let (source, audience) = (self.tokens.source.clone(), self.tokens.audience.clone());
        self.tokens = Arc::new(TokenCache::new(source, audience, Some(hint.to_owned())));
        self
    }

    /// Skips the check of the URI. Use this if a service mesh encrypts the hop, or around one of tonic's own TLS
    /// channels, whose requests do not have their address yet.
    #[must_use]
    pub const fn assume_encrypted(mut self) -> Self {
        self.checks_uri = false;
        self
    }

    /// Returns the current value of the `authorization` header, for clients that do not use Tower. Call it for each
    /// request.
    ///
    /// # Errors
    /// [`Error::Identity`] if the agent provides no token and the cached one is no longer valid.
    pub async fn header_value(&self) -> Result<HeaderValue, Error> {
        let token = Box::pin(self.tokens.token()).await?;
        let bearer = Bearer::new(&token).map_err(|error| Error::Request(error.into()))?;
        Ok(bearer.0)
    }
}

impl<S> Layer<S> for AttachJwtLayer {
    type Service = AttachJwt<S>;

    fn layer(&self, inner: S) -> AttachJwt<S> {
        AttachJwt {
            inner,
            layer: self.clone(),
        }
    }
}

/// The service of [`AttachJwtLayer`].
#[derive(Debug, Clone)]
pub struct AttachJwt<S> {
    inner: S,
    layer: AttachJwtLayer,
}

impl<S, B> Service<Request<B>> for AttachJwt<S>
where
    S: Service<Request<B>, Future: Send, Error: Into<BoxError>> + Clone + Send + 'static,
    B: Send + 'static,
{
    type Response = S::Response;
    type Error = BoxError;
    type Future = BoxFuture<S::Response, BoxError>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.inner.poll_ready(context).map_err(Into::into)
    }

    fn call(&mut self, mut request: Request<B>) -> Self::Future {
        // Only the original is known to be ready.
        let Self { mut inner, layer } = std::mem::replace(self, self.clone());
        Box::pin(async move {
            if layer.checks_uri {
                confidential(request.uri())?;
            }
            let value = layer.header_value().await?;
            request.headers_mut().insert(AUTHORIZATION, value);
            inner.call(request).await.map_err(Into::into)
        })
    }
}
