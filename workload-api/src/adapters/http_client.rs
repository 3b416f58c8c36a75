//! An HTTP client for reqwest's requests and responses.
//!
//! A `reqwest::Client` cannot use or close a connection on behalf of other code, so requests are sent through hyper.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderValue, Method, Uri};
use http_body::{Frame, SizeHint};
use hyper::body::{Bytes, Incoming};
use hyper_util::client::legacy::{self, connect};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use reqwest::{Body, IntoUrl, Request, Response, ResponseBuilderExt as _};
use rustls::ClientConfig;
use tokio::time::Sleep;
use tonic::codegen::BoxFuture;
use tower::util::BoxCloneSyncService;
use tower::{BoxError, Service, ServiceExt as _};

use super::pool::Pool;
use crate::{AttachJwtLayer, Connection, Error, MutualTls};

const KEEP_ALIVE: Duration = Duration::from_secs(15);

type Connector = BoxCloneSyncService<Uri, TokioIo<Connection>, Error>;

impl connect::Connection for Connection {
    fn connected(&self) -> connect::Connected {
        connect::Connected::new().extra(self.peer().clone())
    }
}

/// An HTTP/1.1 client over mutual TLS. Clones share their connections.
///
/// Each response has the server's [`SpiffeId`](crate::SpiffeId) in its extensions. The client does not follow
/// redirects, use proxies, store cookies or decompress responses.
#[derive(Debug, Clone)]
pub struct HttpClient {
    pool: Arc<Pool<legacy::Client<Connector, Body>>>,
    /// Only builds requests.
    builder: reqwest::Client,
    jwt: Option<AttachJwtLayer>,
}

impl MutualTls {
    /// Returns an HTTP client for the allowed peers.
    ///
    /// # Errors
    /// [`Error::Tls`] or [`Error::Request`], which do not happen in practice.
    pub fn http_client(&self) -> Result<HttpClient, Error> {
        self.http_client_with(|_| {})
    }

    /// Like [`Self::http_client`], with hyper's TCP options, such as keep-alive. The defaults are those of reqwest, which
    /// notice a vanished host within a minute. The connect timeout is always ten seconds.
    ///
    /// # Errors
    /// See [`Self::http_client`].
    pub fn http_client_with(
        &self,
        configure: impl FnOnce(&mut connect::HttpConnector),
    ) -> Result<HttpClient, Error> {
        let mut tcp = connect::HttpConnector::new();
        tcp.set_keepalive(Some(KEEP_ALIVE));
        tcp.set_keepalive_interval(Some(KEEP_ALIVE));
        tcp.set_keepalive_retries(Some(3));
        #[cfg(target_os = "linux")]
        tcp.set_tcp_user_timeout(Some(KEEP_ALIVE * 2));
        configure(&mut tcp);
        let pool = Pool::new(self, tcp, "http/1.1", |dialer| {
            let connector = tower::service_fn(move |uri| dialer.clone().dial(uri));
            legacy::Client::builder(TokioExecutor::new())
                .pool_timer(TokioTimer::new())
                .build(Connector::new(connector.map_response(TokioIo::new)))
        });
        Ok(HttpClient {
            pool: Arc::new(pool),
            builder: request_factory(self.client_config()?).map_err(failed)?,
            jwt: None,
        })
    }
}

/// Builds a client with whichever TLS features the application has enabled in reqwest. Its default configuration could
/// panic for lack of a rustls provider, or fail for lack of system roots.
fn request_factory(config: ClientConfig) -> reqwest::Result<reqwest::Client> {
    #[allow(
        dead_code,
        reason = "reqwest's own method takes precedence if it has TLS"
    )]
    trait WithoutTls: Sized {
        fn tls_backend_preconfigured(self, _: ClientConfig) -> Self {
            self
        }
    }
    impl WithoutTls for reqwest::ClientBuilder {}

    reqwest::Client::builder()
        .tls_backend_preconfigured(config)
        .build()
        // With only native-tls, reqwest rejects a rustls configuration.
        .or_else(|_| reqwest::Client::builder().build())
}

fn failed(cause: impl Into<BoxError>) -> Error {
    Error::Request(cause.into())
}

impl HttpClient {
    /// Attaches a JWT-SVID to every request.
    #[must_use]
    pub fn with_jwt(mut self, jwt: AttachJwtLayer) -> Self {
        self.jwt = Some(jwt);
        self
    }

    /// Starts a `GET` request.
    pub fn get(&self, url: impl IntoUrl) -> RequestBuilder {
        self.request(Method::GET, url)
    }

    /// Starts a `POST` request.
    pub fn post(&self, url: impl IntoUrl) -> RequestBuilder {
        self.request(Method::POST, url)
    }

    /// Starts a request with any method.
    pub fn request(&self, method: Method, url: impl IntoUrl) -> RequestBuilder {
        RequestBuilder {
            client: self.clone(),
            request: Ok(self.builder.request(method, url)),
        }
    }

    /// Sends a request.
    ///
    /// # Errors
    /// [`Error::Url`] unless the URL's scheme is `https`, [`Error::Identity`] if there is no token to attach,
    /// [`Error::Timeout`], or [`Error::Request`] with the cause of any other failure.
    pub async fn execute(&self, request: Request) -> Result<Response, Error> {
        let url = request.url().clone();
        if url.scheme() != "https" {
            return Err(Error::Url(url.into()));
        }
        let timeout = request.timeout().copied().unwrap_or(Duration::MAX);
        let mut deadline = Box::pin(tokio::time::sleep(timeout));
        let (mut head, body) = tokio::select! {
            response = self.send(request) => response?.into_parts(),
            () = &mut deadline => return Err(Error::Timeout(timeout)),
        };
        // reqwest keeps the URL in an extension that only a builder can set.
        let with_url = http::Response::builder()
            .url(url)
            .body(())
            .map_err(failed)?;
        head.extensions.extend(with_url.into_parts().0.extensions);
        let body = Body::wrap(DeadlineBody { body, deadline });
        Ok(http::Response::from_parts(head, body).into())
    }

    async fn send(&self, mut request: Request) -> Result<http::Response<Incoming>, Error> {
        request
            .headers_mut()
            .entry(ACCEPT)
            .or_insert(HeaderValue::from_static("*/*"));
        if let Some(jwt) = &self.jwt {
            request
                .headers_mut()
                .insert(AUTHORIZATION, jwt.header_value().await?);
        }
        let response = self
            .pool
            .client()
            .request(request.try_into().map_err(failed)?);
        response.await.map_err(failed)
    }
}

impl Service<Request> for HttpClient {
    type Response = Response;
    type Error = Error;
    type Future = BoxFuture<Response, Error>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request) -> Self::Future {
        let client = self.clone();
        Box::pin(async move { client.execute(request).await })
    }
}

/// Builds a request for an [`HttpClient`].
#[derive(Debug)]
#[must_use = "a request does nothing until it is sent"]
pub struct RequestBuilder {
    client: HttpClient,
    request: Result<reqwest::RequestBuilder, Error>,
}

impl RequestBuilder {
    /// Applies any method of reqwest's builder, as in `.with(|request| request.headers(headers))`.
    pub fn with(
        mut self,
        change: impl FnOnce(reqwest::RequestBuilder) -> reqwest::RequestBuilder,
    ) -> Self {
        self.request = self.request.map(change);
        self
    }

    /// Adds a header.
    pub fn header(self, name: impl AsRef<str>, value: impl AsRef<[u8]>) -> Self {
        self.with(|request| request.header(name.as_ref(), value.as_ref()))
    }

    /// Sets the body.
    pub fn body(self, body: impl Into<Body>) -> Self {
        self.with(|request| request.body(body))
    }

    /// Sets a JSON body, and the content type unless the request already has one.
    pub fn json(mut self, value: &(impl serde::Serialize + ?Sized)) -> Self {
        self.request = self.request.and_then(|builder| {
            let json = serde_json::to_vec(value).map_err(failed)?;
            let (client, request) = builder.body(json).build_split();
            let mut request = request.map_err(failed)?;
            let content_type = HeaderValue::from_static("application/json");
            request
                .headers_mut()
                .entry(CONTENT_TYPE)
                .or_insert(content_type);
            Ok(reqwest::RequestBuilder::from_parts(client, request))
        });
        self
    }

    /// Limits the time until the end of the response body. By default there is no limit.
    pub fn timeout(self, timeout: Duration) -> Self {
        self.with(|request| request.timeout(timeout))
    }

    /// Sends the request.
    ///
    /// # Errors
    /// See [`HttpClient::execute`].
    pub async fn send(self) -> Result<Response, Error> {
        self.client
            .execute(self.request?.build().map_err(failed)?)
            .await
    }
}

struct DeadlineBody {
    body: Incoming,
    deadline: Pin<Box<Sleep>>,
}

impl http_body::Body for DeadlineBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if self.deadline.as_mut().poll(context).is_ready() {
            return Poll::Ready(Some(Err(io::Error::from(io::ErrorKind::TimedOut).into())));
        }
        Pin::new(&mut self.body)
            .poll_frame(context)
            .map_err(Into::into)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
