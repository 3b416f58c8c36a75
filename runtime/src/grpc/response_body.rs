//! Limits the memory of responses that clients have not read yet.
//!
//! HTTP/2 takes an answer only as fast as the client reads it, and a client that never reads makes the server keep
//! what it asked for. So answers are followed here, between a service and HTTP/2. Always holds: each part of an
//! answer is charged to its connection and its client, under the same bounds as requests, until it was sent; the
//! first part is made at once, so that nothing waits here uncounted; beyond a bound the call ends. Not here:
//! requests, and what a call is charged from its beginning ([`super::request_body`]).

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::{HeaderMap, Response};
use http_body::{Body as _, Frame, SizeHint};
use tonic::Status;
use tonic::body::Body;

use super::request_body::CallMemoryReservation;
use crate::serve::ReservedBytes;

/// An answer whose parts are charged.
struct MemoryAccountedBody {
    /// Gone after a refusal, so that the handler's work is dropped.
    body: Option<Body>,
    /// Made before the client was ready for it.
    first: Option<Result<Frame<Bytes>, Status>>,
    /// Why it was broken off.
    refused: Option<Status>,
    call: Arc<CallMemoryReservation>,
}

/// Bytes that the client has not taken yet.
struct UnsentBytes {
    bytes: Bytes,
    _held: ReservedBytes,
}

impl AsRef<[u8]> for UnsentBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Charges an answer to its call, and keeps the call's own charges until the answer was handed on.
pub(super) async fn reserve_response_memory(
    response: Response<Body>,
    call: Arc<CallMemoryReservation>,
) -> Response<Body> {
    if response.body().is_end_stream() {
        return response;
    }
    let (parts, body) = response.into_parts();
    let mut answer = MemoryAccountedBody {
        body: Some(body),
        first: None,
        refused: None,
        call,
    };
    // One look and no more: a stream may have nothing to say for hours.
    let look = poll_fn(|cx| Poll::Ready(Pin::new(&mut answer).poll_frame(cx)));
    if let Poll::Ready(Some(first)) = look.await {
        answer.first = Some(first);
    }
    if let Some(refused) = answer.refused.take() {
        // Nothing was sent yet, so headers that speak of another answer need not be either.
        return refused.into_http();
    }
    Response::from_parts(parts, Body::new(answer))
}

impl MemoryAccountedBody {
    fn charge(&self, frame: Frame<Bytes>) -> Result<Frame<Bytes>, Status> {
        let bytes = match frame.into_data() {
            Ok(bytes) if !bytes.is_empty() => bytes,
            Ok(empty) => return Ok(Frame::data(empty)),
            Err(trailers) => return Ok(trailers),
        };
        let held = self.call.reserve_response_memory(bytes.len())?;
        let waiting = UnsentBytes { bytes, _held: held };
        Ok(Frame::data(Bytes::from_owner(waiting)))
    }
}

/// The end of an answer that is broken off.
pub(super) fn error_trailers(status: &Status) -> Result<Frame<Bytes>, Status> {
    let mut trailers = HeaderMap::new();
    status.add_header(&mut trailers)?;
    Ok(Frame::trailers(trailers))
}

impl http_body::Body for MemoryAccountedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        if let Some(first) = this.first.take() {
            return Poll::Ready(Some(first));
        }
        let Some(body) = &mut this.body else {
            return Poll::Ready(None);
        };
        let frame = match Pin::new(body).poll_frame(cx) {
            Poll::Ready(Some(Ok(frame))) => frame,
            other => return other,
        };
        let charged = this.charge(frame).or_else(|refused| {
            this.body = None;
            let last = error_trailers(&refused);
            this.refused = Some(refused);
            last
        });
        Poll::Ready(Some(charged))
    }

    fn is_end_stream(&self) -> bool {
        let is_over = |body: &Body| body.is_end_stream();
        self.first.is_none() && self.body.as_ref().is_none_or(is_over)
    }

    /// Nothing is promised, since the answer may be broken off.
    fn size_hint(&self) -> SizeHint {
        SizeHint::default()
    }
}
