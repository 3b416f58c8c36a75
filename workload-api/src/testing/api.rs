//! A scriptable Workload API that records its requests.
//!
//! It speaks real gRPC. Each stream starts with its method's current response and follows every change. Every request,
//! even to an unknown path, is recorded with its path, security header and arrival time.

use std::collections::BTreeMap;
use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, Mutex};

use hyper_util::rt::TokioIo;
use mintmark_proto::spiffe::workload::spiffe_workload_api_server::{
    SpiffeWorkloadApi, SpiffeWorkloadApiServer,
};
use mintmark_proto::spiffe::workload::{
    JwtBundlesRequest, JwtBundlesResponse, JwtsvidRequest, JwtsvidResponse, ValidateJwtsvidRequest,
    ValidateJwtsvidResponse, WitBundlesRequest, WitBundlesResponse, WitsvidRequest,
    WitsvidResponse, X509BundlesRequest, X509BundlesResponse, X509svid, X509svidRequest,
    X509svidResponse,
};
use tokio::io::DuplexStream;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_stream::Stream;
use tonic::{Request, Response, Status};

use super::FakeTrustDomain;
use crate::client::Client;
use crate::connector::{Connecting, Connector};
use crate::error::ClientError;

/// Computes a response from a request.
type Answering<M, Q> = dyn Fn(&Q) -> Result<M, Status> + Send + Sync;

/// The scripted response of a method to a request `Q`.
#[derive(Clone)]
pub enum Answer<M, Q = ()> {
    /// No response yet; the call stays open.
    Silence,
    /// Responds with this message.
    Message(M),
    /// Fails with this status.
    Failure(Status),
    /// Computes the response from the request.
    Made(Arc<Answering<M, Q>>),
}

impl<M: Clone, Q> Answer<M, Q> {
    fn to(&self, question: &Q) -> Option<Result<M, Status>> {
        match self {
            Self::Silence => None,
            Self::Message(message) => Some(Ok(message.clone())),
            Self::Failure(status) => Some(Err(status.clone())),
            Self::Made(answer) => Some(answer(question)),
        }
    }
}

/// A shared response. Open streams are notified when it changes.
type Said<M, Q = ()> = Arc<watch::Sender<Answer<M, Q>>>;

/// A recorded request.
#[derive(Clone, Debug)]
pub struct Call {
    /// The method, such as `/SpiffeWorkloadAPI/FetchX509SVID`.
    pub path: String,
    /// All values of `workload.spiffe.io`.
    pub header: Vec<String>,
    /// When the request arrived.
    pub at: Instant,
}

/// A scriptable Workload API. Clones share their state.
///
/// It is a [`Connector`] for in-process clients, over an in-memory pipe, and can also [serve](Self::serve) other
/// connections.
#[derive(Clone)]
pub struct FakeApi {
    /// The response to `FetchX509SVID`.
    pub x509: Said<X509svidResponse>,
    /// The response to `FetchX509Bundles`.
    pub x509_bundles: Said<X509BundlesResponse>,
    /// The response to `FetchJWTSVID`.
    pub jwt: Said<JwtsvidResponse, JwtsvidRequest>,
    /// The response to `FetchJWTBundles`.
    pub jwt_bundles: Said<JwtBundlesResponse>,
    /// The response to `ValidateJWTSVID`.
    pub validate: Said<ValidateJwtsvidResponse, ValidateJwtsvidRequest>,
    /// Incrementing this closes all open streams without an error.
    ends: Arc<watch::Sender<u64>>,
    /// If true, connections over the in-memory pipe fail.
    pub away: Arc<Mutex<bool>>,
    calls: Arc<Mutex<Vec<Call>>>,
    /// The time of each connection attempt over the in-memory pipe.
    pub connections: Arc<Mutex<Vec<Instant>>>,
    changed: Arc<watch::Sender<u64>>,
}

impl fmt::Debug for FakeApi {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FakeApi").finish_non_exhaustive()
    }
}

impl Default for FakeApi {
    fn default() -> Self {
        Self::new()
    }
}

impl FakeApi {
    /// Creates an API with no responses scripted.
    #[must_use]
    pub fn new() -> Self {
        fn silence<M, Q>() -> Said<M, Q> {
            Arc::new(watch::Sender::new(Answer::Silence))
        }
        Self {
            x509: silence(),
            x509_bundles: silence(),
            jwt: silence(),
            jwt_bundles: silence(),
            validate: silence(),
            ends: Arc::new(watch::Sender::new(0)),
            away: Arc::default(),
            calls: Arc::default(),
            connections: Arc::default(),
            changed: Arc::new(watch::Sender::new(0)),
        }
    }

    /// Sends these identities, with the bundles of these federated trust domains.
    pub fn say_x509(&self, svids: Vec<X509svid>, federated: &[&FakeTrustDomain]) {
        let federated_bundles = federated.iter().map(|d| (d.id(), d.anchor())).collect();
        self.x509.send_replace(Answer::Message(X509svidResponse {
            svids,
            federated_bundles,
            ..X509svidResponse::default()
        }));
    }

    /// Sends the X.509 bundles of these trust domains.
    pub fn say_x509_bundles(&self, domains: &[&FakeTrustDomain]) {
        let bundles = domains.iter().map(|d| (d.id(), d.anchor())).collect();
        let message = X509BundlesResponse {
            bundles,
            ..X509BundlesResponse::default()
        };
        self.x509_bundles.send_replace(Answer::Message(message));
    }

    /// Sends these JWK Sets, each keyed by the SPIFFE ID of its trust domain.
    pub fn say_jwt_bundles(&self, bundles: impl IntoIterator<Item = (String, Vec<u8>)>) {
        let bundles: BTreeMap<String, Vec<u8>> = bundles.into_iter().collect();
        let message = JwtBundlesResponse { bundles };
        self.jwt_bundles.send_replace(Answer::Message(message));
    }

    /// Closes all open streams without an error.
    pub fn end_streams(&self) {
        self.ends.send_modify(|count| *count += 1);
    }

    /// Returns all requests so far.
    ///
    /// # Panics
    /// If the lock is poisoned, which does not happen in practice.
    #[must_use]
    pub fn calls(&self) -> Vec<Call> {
        self.calls.lock().unwrap().clone()
    }

    /// Returns all requests to one method, such as `FetchX509SVID`.
    #[must_use]
    pub fn calls_of(&self, method: &str) -> Vec<Call> {
        let path = format!("/SpiffeWorkloadAPI/{method}");
        let mut calls = self.calls();
        calls.retain(|call| call.path == path);
        calls
    }

    /// Waits until a method has been called at least `times` times.
    ///
    /// # Panics
    /// Never, because `self` keeps the notification channel open.
    pub async fn called(&self, method: &str, times: usize) -> Vec<Call> {
        let mut changes = self.changed.subscribe();
        loop {
            let calls = self.calls_of(method);
            if calls.len() >= times {
                return calls;
            }
            changes.changed().await.unwrap();
        }
    }

    fn record(&self, path: &str, headers: &http::HeaderMap) {
        let header = headers.get_all("workload.spiffe.io").iter();
        let call = Call {
            path: path.to_owned(),
            header: header.map(|v| v.to_str().unwrap().to_owned()).collect(),
            at: Instant::now(),
        };
        self.calls.lock().unwrap().push(call);
        self.changed.send_modify(|count| *count += 1);
    }

    /// Serves connections until `incoming` ends.
    ///
    /// # Panics
    /// If a connection cannot be accepted.
    pub async fn serve<I, IO>(&self, incoming: I)
    where
        I: Stream<Item = std::io::Result<IO>>,
        IO: tokio::io::AsyncRead
            + tokio::io::AsyncWrite
            + tonic::transport::server::Connected
            + Unpin
            + Send
            + 'static,
    {
        let recorder = self.clone();
        let layer = tower::layer::layer_fn(move |service| {
            let recorder = recorder.clone();
            tower::util::MapRequest::new(
                service,
                move |request: http::Request<tonic::body::Body>| {
                    recorder.record(request.uri().path(), request.headers());
                    request
                },
            )
        });
        tonic::transport::Server::builder()
            .layer(layer)
            .add_service(SpiffeWorkloadApiServer::new(Service(self.clone())))
            .serve_with_incoming(incoming)
            .await
            .unwrap();
    }
}

impl Connector for FakeApi {
    fn connect(&self) -> Connecting<'_> {
        Box::pin(async move {
            self.connections.lock().unwrap().push(Instant::now());
            let near = if *self.away.lock().unwrap() {
                None
            } else {
                let (near, far) = tokio::io::duplex(1 << 16);
                let (sender, receiver) = mpsc::channel::<std::io::Result<DuplexStream>>(1);
                sender.try_send(Ok(far)).unwrap();
                let agent = self.clone();
                Handle::current().spawn(async move {
                    agent
                        .serve(tokio_stream::wrappers::ReceiverStream::new(receiver))
                        .await;
                    drop(sender);
                });
                Some(near)
            };
            let near = Mutex::new(near);
            let connector = tower::service_fn(move |_: http::Uri| {
                let near = near.lock().unwrap().take();
                async move {
                    near.map(TokioIo::new)
                        .ok_or_else(|| std::io::Error::other("nobody listens"))
                }
            });
            tonic::transport::Endpoint::from_static("http://localhost")
                .connect_with_connector(connector)
                .await
                .map(Client::over)
                .map_err(|cause| ClientError::NoAgent {
                    endpoint: "memory".to_owned(),
                    cause,
                })
        })
    }
}

struct Service(FakeApi);

type Messages<M> = Pin<Box<dyn Stream<Item = Result<M, Status>> + Send>>;

impl Service {
    fn stream<M: Clone + Send + Sync + 'static>(
        &self,
        answers: &Said<M>,
    ) -> Result<Response<Messages<M>>, Status> {
        let mut answers = answers.subscribe();
        let mut ends = self.0.ends.subscribe();
        Ok(Response::new(Box::pin(async_stream::stream! {
            loop {
                let answer = answers.borrow_and_update().to(&());
                let over = matches!(answer, Some(Err(_)));
                if let Some(answer) = answer {
                    yield answer;
                }
                if over {
                    return;
                }
                tokio::select! {
                    _ = ends.changed() => return,
                    changed = answers.changed() => changed.unwrap(),
                }
            }
        })))
    }
}

async fn single<M: Clone, Q>(
    answers: &Said<M, Q>,
    question: Request<Q>,
) -> Result<Response<M>, Status> {
    let answer = answers.borrow().to(question.get_ref());
    match answer {
        Some(answer) => answer.map(Response::new),
        None => std::future::pending().await,
    }
}

impl SpiffeWorkloadApi for Service {
    type FetchX509SVIDStream = Messages<X509svidResponse>;
    type FetchX509BundlesStream = Messages<X509BundlesResponse>;
    type FetchJWTBundlesStream = Messages<JwtBundlesResponse>;
    type FetchWITSVIDStream = Messages<WitsvidResponse>;
    type FetchWITBundlesStream = Messages<WitBundlesResponse>;

    async fn fetch_x509svid(
        &self,
        _: Request<X509svidRequest>,
    ) -> Result<Response<Messages<X509svidResponse>>, Status> {
        self.stream(&self.0.x509)
    }

    async fn fetch_x509_bundles(
        &self,
        _: Request<X509BundlesRequest>,
    ) -> Result<Response<Messages<X509BundlesResponse>>, Status> {
        self.stream(&self.0.x509_bundles)
    }

    async fn fetch_jwtsvid(
        &self,
        request: Request<JwtsvidRequest>,
    ) -> Result<Response<JwtsvidResponse>, Status> {
        single(&self.0.jwt, request).await
    }

    async fn fetch_jwt_bundles(
        &self,
        _: Request<JwtBundlesRequest>,
    ) -> Result<Response<Messages<JwtBundlesResponse>>, Status> {
        self.stream(&self.0.jwt_bundles)
    }

    async fn validate_jwtsvid(
        &self,
        request: Request<ValidateJwtsvidRequest>,
    ) -> Result<Response<ValidateJwtsvidResponse>, Status> {
        single(&self.0.validate, request).await
    }

    async fn fetch_witsvid(
        &self,
        _: Request<WitsvidRequest>,
    ) -> Result<Response<Messages<WitsvidResponse>>, Status> {
        Err(Status::unimplemented("no WIT-SVIDs"))
    }

    async fn fetch_wit_bundles(
        &self,
        _: Request<WitBundlesRequest>,
    ) -> Result<Response<Messages<WitBundlesResponse>>, Status> {
        Err(Status::unimplemented("no WIT-SVIDs"))
    }
}
