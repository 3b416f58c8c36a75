//! Limits the memory of responses that clients have not read yet.
//!
//! HTTP/2 sends a response only as fast as the client reads it, so a client that never reads could make the server
//! buffer the data indefinitely. This layer charges each part of a response to its connection and client until it is
//! sent, using the same limits as for requests ([`super::request_body`]). The first part is produced eagerly, so that
//! its memory is always accounted for. A call that exceeds a limit is aborted.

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

/// A stream keeps the reservation of a frame up to this size, so that its heartbeats bypass the listener's ledger.
const KEPT_BYTES_MAX: usize = 32;

/// A response body whose frames are charged to the call.
struct MemoryAccountedBody {
    /// Dropped after a rejection, which cancels the handler's work.
    body: Option<Body>,
    /// The first frame, produced before the client was ready for it.
    first: Option<Result<Frame<Bytes>, Status>>,
    /// The status with which the response was aborted.
    refused: Option<Status>,
    /// The size and reservation of the last small frame.
    kept: Option<(usize, Arc<ReservedBytes>)>,
    call: Arc<CallMemoryReservation>,
}

/// Bytes that have not been sent yet, with their reservation.
struct UnsentBytes {
    bytes: Bytes,
    _held: Arc<ReservedBytes>,
}

impl AsRef<[u8]> for UnsentBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Charges a response to its call, and holds the call's own reservation until the response is sent.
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
        kept: None,
        call,
    };
    // Poll only once: a stream may be idle for hours.
    let look = poll_fn(|cx| Poll::Ready(Pin::new(&mut answer).poll_frame(cx)));
    if let Poll::Ready(Some(first)) = look.await {
        answer.first = Some(first);
    }
    if let Some(refused) = answer.refused.take() {
        // Nothing has been sent yet, so replace the original response's headers too.
        return refused.into_http();
    }
    Response::from_parts(parts, Body::new(answer))
}

impl MemoryAccountedBody {
    fn reserve(&mut self, length: usize) -> Result<Arc<ReservedBytes>, Status> {
        let held = match self.kept.take() {
            // A second owner would be a frame that has not been sent yet.
            Some((size, held)) if size == length && Arc::strong_count(&held) == 1 => held,
            _ => Arc::new(self.call.reserve_response_memory(length)?),
        };
        self.kept = (length <= KEPT_BYTES_MAX).then(|| (length, Arc::clone(&held)));
        Ok(held)
    }

    fn charge(&mut self, frame: Frame<Bytes>) -> Result<Frame<Bytes>, Status> {
        let bytes = match frame.into_data() {
            Ok(bytes) if !bytes.is_empty() => bytes,
            Ok(empty) => return Ok(Frame::data(empty)),
            Err(trailers) => return Ok(trailers),
        };
        let held = self.reserve(bytes.len())?;
        let waiting = UnsentBytes { bytes, _held: held };
        Ok(Frame::data(Bytes::from_owner(waiting)))
    }
}

/// Builds the trailers that abort a response.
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

    /// Returns no size hint, because the response may be aborted.
    fn size_hint(&self) -> SizeHint {
        SizeHint::default()
    }
}
