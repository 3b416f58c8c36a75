//! A single, type-erased implementation of all unary gRPC methods.
//!
//! tonic's handler is generic over the request and response types, so it would otherwise be compiled 150 times for a
//! server with 150 methods. Responses are identical to those of tonic's own codec, including for undecodable messages.
//! The few streaming methods use tonic's codec, in `server.rs`.

use std::sync::Arc;

use prost::Message;
use prost::bytes::{Buf as _, Bytes};
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::server::{Grpc, UnaryService};
use tonic::{Request, Status};

use crate::server::{HttpRequest, Method, MethodFuture, ResponseFuture, Server};

/// Decodes a request and calls its method.
type Handler = Box<dyn Fn(Request<Bytes>) -> MethodFuture<'static, BoxedMessage> + Send>;

/// A message of any type.
pub(crate) struct BoxedMessage(Box<dyn EncodableMessage>);

pub(crate) fn boxed_message(message: impl Message + 'static) -> BoxedMessage {
    BoxedMessage(Box::new(message))
}

/// Serves a unary method. This is the only part that is compiled once per method.
pub(crate) fn serve<S, In, Out>(
    server: &Server<S>,
    request: HttpRequest,
    method: Method<S, In, Out>,
) -> ResponseFuture
where
    S: Send + Sync + 'static,
    In: Message + Default + 'static,
    Out: Message + 'static,
{
    let service = Arc::clone(&server.service);
    let handler: Handler = Box::new(move |request| {
        let service = Arc::clone(&service);
        Box::pin(async move {
            let (metadata, extensions, bytes) = request.into_parts();
            let message = In::decode(bytes).map_err(undecodable)?;
            let request = Request::from_parts(metadata, extensions, message);
            let response = method(&service, request).await?;
            Ok(response.map(boxed_message))
        })
    });
    respond(server.grpc(UntypedCodec), handler, request)
}

fn respond(mut grpc: Grpc<UntypedCodec>, handler: Handler, request: HttpRequest) -> ResponseFuture {
    Box::pin(async move { Ok(grpc.unary(HandlerService(handler), request).await) })
}

/// The gRPC specification assigns `INTERNAL` to a message that cannot be parsed.
pub(crate) fn undecodable(error: prost::DecodeError) -> Status {
    Status::internal(error.to_string())
}

struct HandlerService(Handler);

impl UnaryService<Bytes> for HandlerService {
    type Response = BoxedMessage;
    type Future = MethodFuture<'static, BoxedMessage>;

    fn call(&mut self, request: Request<Bytes>) -> Self::Future {
        (self.0)(request)
    }
}

/// An object-safe subset of [`Message`], for encoding.
trait EncodableMessage: Send + Sync {
    fn encode_into(&self, buffer: &mut EncodeBuf<'_>) -> Result<(), prost::EncodeError>;
}

impl<T: Message> EncodableMessage for T {
    fn encode_into(&self, buffer: &mut EncodeBuf<'_>) -> Result<(), prost::EncodeError> {
        self.encode(buffer)
    }
}

/// A codec that passes incoming messages through as bytes, and lets outgoing messages encode themselves.
#[derive(Debug, Clone, Copy)]
pub(crate) struct UntypedCodec;

impl Codec for UntypedCodec {
    type Encode = BoxedMessage;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for UntypedCodec {
    type Item = BoxedMessage;
    type Error = Status;

    fn encode(&mut self, message: BoxedMessage, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        let encoded = message.0.encode_into(buffer);
        encoded.map_err(|error| Status::internal(error.to_string()))
    }
}

impl Decoder for UntypedCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Poll, Waker};

    use tonic::Code;
    use tonic::codegen::{Service as _, http};

    use super::*;
    use crate::spire::logger::logger_client::LoggerClient;
    use crate::spire::logger::logger_server::{Logger, LoggerServer};
    use crate::spire::logger::{GetLoggerRequest, ResetLogLevelRequest};
    use crate::spire::types;

    const LEVELS: types::Logger = types::Logger {
        current_level: 1,
        launch_level: 2,
    };

    /// Implements only `ResetLogLevel`.
    struct Stub;

    impl Logger for Stub {
        async fn reset_log_level(
            &self,
            _: Request<ResetLogLevelRequest>,
        ) -> Result<tonic::Response<types::Logger>, Status> {
            Ok(tonic::Response::new(LEVELS))
        }
    }

    fn code_for(body: &str) -> Option<Code> {
        let mut server = LoggerServer::new(Stub).max_decoding_message_size(4);
        let request = http::Request::post("/spire.api.server.logger.v1.Logger/GetLogger");
        let mut call = server.call(request.body(body.to_owned()).ok()?);
        match call.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(Ok(response)) => Some(Status::from_header_map(response.headers())?.code()),
            Poll::Pending => None,
        }
    }

    #[test]
    fn a_client_receives_the_response_or_the_status_of_a_method() {
        let mut client = LoggerClient::new(LoggerServer::new(Stub));
        let mut context = Context::from_waker(Waker::noop());
        let reset = client
            .reset_log_level(ResetLogLevelRequest {})
            .as_mut()
            .poll(&mut context);
        assert!(matches!(reset, Poll::Ready(Ok(response)) if *response.get_ref() == LEVELS));
        let get = client
            .get_logger(GetLoggerRequest {})
            .as_mut()
            .poll(&mut context);
        assert!(matches!(get, Poll::Ready(Err(status)) if status.code() == Code::Unimplemented));
    }

    #[test]
    fn only_a_valid_message_within_the_limit_reaches_its_method() {
        // A compression flag, a four-byte length, and the message.
        let (empty, undecodable, too_long) =
            ("\0\0\0\0\0", "\0\0\0\0\x01\x0f", "\0\0\0\0\x05aaaaa");
        assert_eq!(code_for(empty), Some(Code::Unimplemented));
        assert_eq!(code_for(undecodable), Some(Code::Internal));
        assert_eq!(code_for(too_long), Some(Code::OutOfRange));
    }
}
