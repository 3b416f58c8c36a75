//! The code that all generated gRPC servers share. `examples/regenerate/services.rs` generates their routing tables.

use std::convert::Infallible;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use prost::Message;
use tonic::body::Body;
use tonic::codec::{BufferSettings, Codec};
use tonic::codegen::tokio_stream::Stream;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::server::Grpc;
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;

pub(crate) type HttpRequest = http::Request<Body>;
pub(crate) type ResponseFuture = BoxFuture<http::Response<Body>, Infallible>;
pub(crate) type MethodFuture<'a, Out> =
    Pin<Box<dyn Future<Output = Result<Response<Out>, Status>> + Send + 'a>>;
/// A method of the service `S`.
pub(crate) type Method<S, In, Out> = for<'a> fn(&'a S, Request<In>) -> MethodFuture<'a, Out>;

/// A service and its message size limits. `None` selects tonic's default.
#[derive(Debug)]
pub(crate) struct Server<S> {
    pub(crate) service: Arc<S>,
    pub(crate) request_bytes_max: Option<usize>,
    pub(crate) response_bytes_max: Option<usize>,
}

impl<S> Server<S> {
    pub(crate) fn grpc<C: Codec>(&self, codec: C) -> Grpc<C> {
        Grpc::new(codec)
            .apply_max_message_size_config(self.request_bytes_max, self.response_bytes_max)
    }
}

/// Defines the server type of a service trait. The caller defines `SERVICE_NAME` and the method `route`.
macro_rules! define_server {
    ($server:ident, $service:ident) => {
        #[derive(Debug)]
        pub struct $server<T>(crate::server::Server<T>);

        impl<T> $server<T> {
            pub fn new(service: T) -> Self {
                Self::from_arc(std::sync::Arc::new(service))
            }

            pub fn from_arc(service: std::sync::Arc<T>) -> Self {
                Self(crate::server::Server {
                    service,
                    request_bytes_max: None,
                    response_bytes_max: None,
                })
            }

            pub fn with_interceptor<F: tonic::service::Interceptor>(
                service: T,
                interceptor: F,
            ) -> tonic::codegen::InterceptedService<Self, F> {
                tonic::codegen::InterceptedService::new(Self::new(service), interceptor)
            }

            /// Limits the size of a request message. The default is 4 MiB.
            #[must_use]
            pub fn max_decoding_message_size(mut self, limit: usize) -> Self {
                self.0.request_bytes_max = Some(limit);
                self
            }

            /// Limits the size of a response message. The default is no limit.
            #[must_use]
            pub fn max_encoding_message_size(mut self, limit: usize) -> Self {
                self.0.response_bytes_max = Some(limit);
                self
            }
        }

        impl<T> Clone for $server<T> {
            fn clone(&self) -> Self {
                Self(crate::server::Server {
                    service: std::sync::Arc::clone(&self.0.service),
                    ..self.0
                })
            }
        }

        impl<T> tonic::server::NamedService for $server<T> {
            const NAME: &'static str = SERVICE_NAME;
        }

        impl<T: $service, B> tonic::codegen::Service<tonic::codegen::http::Request<B>>
            for $server<T>
        where
            B: tonic::codegen::Body<Data = tonic::codegen::Bytes> + Send + 'static,
            B::Error: Into<tonic::codegen::StdError>,
        {
            type Response = tonic::codegen::http::Response<tonic::body::Body>;
            type Error = std::convert::Infallible;
            type Future = tonic::codegen::BoxFuture<Self::Response, Self::Error>;

            fn poll_ready(
                &mut self,
                _: &mut std::task::Context<'_>,
            ) -> std::task::Poll<Result<(), Self::Error>> {
                std::task::Poll::Ready(Ok(()))
            }

            fn call(&mut self, request: tonic::codegen::http::Request<B>) -> Self::Future {
                self.route(request.map(tonic::body::Body::new))
            }
        }
    };
}
pub(crate) use define_server;

/// Responds to a request for an unknown method.
pub(crate) fn unimplemented() -> ResponseFuture {
    Box::pin(async { Ok(Status::unimplemented("").into_http()) })
}

/// Serves a method that returns a stream.
pub(crate) fn server_streaming<S, In, Out, Item>(
    server: &Server<S>,
    request: HttpRequest,
    method: Method<S, In, Out>,
) -> ResponseFuture
where
    S: Send + Sync + 'static,
    In: Message + Default + 'static,
    Out: Stream<Item = Result<Item, Status>> + Send + 'static,
    Item: Message + 'static,
{
    let mut grpc = server.grpc(ProstCodec::<Item, In>::default());
    let method = BoundMethod(Arc::clone(&server.service), method);
    Box::pin(async move { Ok(grpc.server_streaming(method, request).await) })
}

/// Serves a method that receives a stream.
pub(crate) fn client_streaming<S, In, Out>(
    server: &Server<S>,
    request: HttpRequest,
    method: Method<S, Streaming<In>, Out>,
) -> ResponseFuture
where
    S: Send + Sync + 'static,
    In: Message + Default + 'static,
    Out: Message + 'static,
{
    let mut grpc = server.grpc(ProstCodec::<Out, In>::default());
    let method = BoundMethod(Arc::clone(&server.service), method);
    Box::pin(async move { Ok(grpc.client_streaming(method, request).await) })
}

/// Serves a method that receives and returns a stream.
pub(crate) fn streaming<S, In, Out, Item>(
    server: &Server<S>,
    request: HttpRequest,
    method: Method<S, Streaming<In>, Out>,
) -> ResponseFuture
where
    S: Send + Sync + 'static,
    In: Message + Default + 'static,
    Out: Stream<Item = Result<Item, Status>> + Send + 'static,
    Item: Message + 'static,
{
    let mut grpc = server.grpc(GrowingCodec::<Item, In>(PhantomData));
    let method = BoundMethod(Arc::clone(&server.service), method);
    Box::pin(async move { Ok(grpc.streaming(method, request).await) })
}

/// Starts with small buffers. tonic's take 16 KiB for each open call, and a whole fleet may be waiting to attest.
struct GrowingCodec<Out, In>(PhantomData<(Out, In)>);

const INITIAL_BUFFER_BYTES: usize = 256;
/// Ready messages are sent together up to this size, which is tonic's default.
const BATCH_BYTES: usize = 32 * 1024;

impl<Out: Message + 'static, In: Message + Default + 'static> Codec for GrowingCodec<Out, In> {
    type Encode = Out;
    type Decode = In;
    type Encoder = <ProstCodec<Out, In> as Codec>::Encoder;
    type Decoder = <ProstCodec<Out, In> as Codec>::Decoder;

    fn encoder(&mut self) -> Self::Encoder {
        ProstCodec::<Out, In>::raw_encoder(BufferSettings::new(INITIAL_BUFFER_BYTES, BATCH_BYTES))
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstCodec::<Out, In>::raw_decoder(BufferSettings::new(INITIAL_BUFFER_BYTES, BATCH_BYTES))
    }
}

/// Wraps a method and its receiver as a [`Service`], which tonic accepts for all streaming modes.
struct BoundMethod<S, In, Out>(Arc<S>, Method<S, In, Out>);

impl<S, In, Out> Service<Request<In>> for BoundMethod<S, In, Out>
where
    S: Send + Sync + 'static,
    In: Send + 'static,
    Out: 'static,
{
    type Response = Response<Out>;
    type Error = Status;
    type Future = MethodFuture<'static, Out>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<In>) -> Self::Future {
        let (service, method) = (Arc::clone(&self.0), self.1);
        Box::pin(async move { method(&service, request).await })
    }
}
