//! The code that all generated gRPC clients share. `examples/regenerate/services.rs` generates their methods.
//!
//! Unary calls erase their message types, so tonic's call path is compiled once per transport instead of once per
//! method. All futures are boxed, which keeps that path out of the futures of their callers.

use prost::Message;
use prost::bytes::Bytes;
use tonic::client::{Grpc, GrpcService};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::codegen::tokio_stream::{self, Stream};
use tonic::codegen::{Body, StdError};
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;

pub(crate) use crate::server::MethodFuture as Call;
use crate::unary::{BoxedMessage, UntypedCodec, boxed_message, undecodable};

/// A channel, with or without interceptors.
pub trait Transport:
    GrpcService<
        tonic::body::Body,
        Future: Send,
        ResponseBody: Body<Error: Into<StdError>> + Send + 'static,
    > + Send
{
}

impl<T> Transport for T
where
    T: GrpcService<tonic::body::Body, Future: Send> + Send,
    T::ResponseBody: Body<Error: Into<StdError>> + Send + 'static,
{
}

/// Defines a client type, to which the caller adds the methods of its service.
macro_rules! define_client {
    ($client:ident) => {
        #[derive(Debug, Clone)]
        pub struct $client<T>(tonic::client::Grpc<T>);

        impl<T> $client<T> {
            pub fn new(transport: T) -> Self {
                Self(tonic::client::Grpc::new(transport))
                    .max_decoding_message_size(crate::size_limits::RESPONSE_BYTES_MAX)
            }

            pub fn with_origin(transport: T, origin: tonic::codegen::http::Uri) -> Self {
                Self(tonic::client::Grpc::with_origin(transport, origin))
                    .max_decoding_message_size(crate::size_limits::RESPONSE_BYTES_MAX)
            }

            pub fn with_interceptor<F: tonic::service::Interceptor>(
                transport: T,
                interceptor: F,
            ) -> $client<tonic::codegen::InterceptedService<T, F>> {
                let intercepted = tonic::codegen::InterceptedService::new(transport, interceptor);
                $client::new(intercepted)
            }

            /// Limits the size of a response message. The default fits every unary response of a server.
            #[must_use]
            pub fn max_decoding_message_size(self, limit: usize) -> Self {
                Self(self.0.max_decoding_message_size(limit))
            }

            /// Limits the size of a request message. The default is no limit.
            #[must_use]
            pub fn max_encoding_message_size(self, limit: usize) -> Self {
                Self(self.0.max_encoding_message_size(limit))
            }
        }
    };
}
pub(crate) use define_client;

/// Calls a unary method.
pub(crate) fn unary<'a, Out: Message + Default + 'static>(
    grpc: &'a mut Grpc<impl Transport>,
    path: &'static str,
    request: Request<impl Message + 'static>,
) -> Call<'a, Out> {
    decode_response(unary_untyped(grpc, path, request.map(boxed_message)))
}

fn unary_untyped<'a>(
    grpc: &'a mut Grpc<impl Transport>,
    path: &'static str,
    request: Request<BoxedMessage>,
) -> Call<'a, Bytes> {
    Box::pin(async move {
        grpc.ready().await.map_err(not_ready)?;
        let path = PathAndQuery::from_static(path);
        grpc.unary(request, path, UntypedCodec).await
    })
}

fn decode_response<Out: Message + Default + 'static>(call: Call<'_, Bytes>) -> Call<'_, Out> {
    Box::pin(async move {
        let (metadata, bytes, extensions) = call.await?.into_parts();
        let message = Out::decode(bytes).map_err(undecodable)?;
        Ok(Response::from_parts(metadata, message, extensions))
    })
}

/// Calls a method that returns a stream.
pub(crate) fn server_streaming<'a, Out: Message + Default + 'static>(
    grpc: &'a mut Grpc<impl Transport>,
    path: &'static str,
    request: Request<impl Message + 'static>,
) -> Call<'a, Streaming<Out>> {
    streaming(grpc, path, request.map(tokio_stream::once))
}

/// Calls a method that receives a stream.
pub(crate) fn client_streaming<'a, In: Message + 'static, Out: Message + Default + 'static>(
    grpc: &'a mut Grpc<impl Transport>,
    path: &'static str,
    request: Request<impl Stream<Item = In> + Send + 'static>,
) -> Call<'a, Out> {
    Box::pin(async move {
        grpc.ready().await.map_err(not_ready)?;
        let (path, codec) = (PathAndQuery::from_static(path), ProstCodec::default());
        grpc.client_streaming(request, path, codec).await
    })
}

/// Calls a method that receives and returns a stream.
pub(crate) fn streaming<'a, In: Message + 'static, Out: Message + Default + 'static>(
    grpc: &'a mut Grpc<impl Transport>,
    path: &'static str,
    request: Request<impl Stream<Item = In> + Send + 'static>,
) -> Call<'a, Streaming<Out>> {
    Box::pin(async move {
        grpc.ready().await.map_err(not_ready)?;
        let (path, codec) = (PathAndQuery::from_static(path), ProstCodec::default());
        grpc.streaming(request, path, codec).await
    })
}

fn not_ready(error: impl Into<StdError>) -> Status {
    Status::unknown(format!("Service was not ready: {}", error.into()))
}
