//! Limits the memory of incoming requests to [`crate::serve::ConnectionLimits`]. Individual services may have lower
//! limits.
//!
//! hyper forwards every byte and reopens the flow-control window, but a service buffers each message in full and
//! allocates memory for it as soon as it reads the length prefix. This layer sits between them and charges each message
//! to its connection and client before the service reads the length.
//!
//! A message that exceeds the limit is rejected rather than delayed, because its pending bytes would fill the
//! flow-control window that all calls on the connection share. The first message of a call, and any partially received
//! message, must arrive within a deadline. A call may be idle between messages indefinitely.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use http::HeaderMap;
use http_body::{Frame, SizeHint};
use parking_lot::Mutex;
use tokio::time::{Instant, Sleep};
use tonic::Status;

use super::open_calls::OpenCall;
use crate::serve::{ConnectionSlot, ListenerMetrics, ReservedBytes};

/// Fixed memory cost of a call, mostly tonic's receive buffer.
const CALL_OVERHEAD_BYTES: usize = 8 * 1024;
/// Memory cost of a header in addition to its text.
const HEADER_OVERHEAD_BYTES: usize = 128;

/// Length of a gRPC message prefix: a flag and the message length.
const PREFIX_LEN: usize = 5;

/// Limits on each message of a call.
#[derive(Clone, Copy, Debug)]
pub(super) struct MessageLimits {
    pub(super) max_size: usize,
    pub(super) timeout: Duration,
}

/// The memory charged to one call, from its headers until the end of its response.
pub(super) struct CallMemoryReservation {
    /// The fixed cost of the call and its headers.
    own: usize,
    /// The fixed cost plus the size of the largest message, because the message buffer is not released until the call
    /// ends.
    reserved_bytes: Mutex<ReservedBytes>,
    slot: Arc<ConnectionSlot>,
    limits: MessageLimits,
    metrics: ListenerMetrics,
    _open: Option<OpenCall>,
}

impl CallMemoryReservation {
    /// Starts a call on the connection that holds `slot`.
    ///
    /// # Errors
    /// `RESOURCE_EXHAUSTED` if the client already has too much in flight.
    pub(super) fn begin(
        slot: &Arc<ConnectionSlot>,
        headers: &HeaderMap,
        limits: MessageLimits,
        open_call: Option<OpenCall>,
    ) -> Result<Arc<Self>, Status> {
        let text = |(name, value): (&http::HeaderName, &http::HeaderValue)| {
            name.as_str().len() + value.len() + HEADER_OVERHEAD_BYTES
        };
        let own = CALL_OVERHEAD_BYTES + headers.iter().map(text).sum::<usize>();
        let metrics = slot.metrics().clone();
        let held = slot
            .reserve_bytes(own)
            .map_err(|whose| exhausted(&metrics, whose))?;
        Ok(Arc::new(Self {
            own,
            reserved_bytes: Mutex::new(held),
            slot: Arc::clone(slot),
            limits,
            metrics,
            _open: open_call,
        }))
    }

    /// Charges a message of this length.
    fn charge(&self, length: usize) -> Result<(), Status> {
        let limit = self.limits.max_size;
        if length > limit {
            self.metrics.count_refused_request("too_large");
            // The same status that tonic returns for a message over a service's limit.
            let text =
                format!("a message of {length} bytes is too large: the limit is {limit} bytes");
            return Err(Status::out_of_range(text));
        }
        let mut held = self.reserved_bytes.lock();
        held.grow_to(self.own.saturating_add(length))
            .map_err(|whose| exhausted(&self.metrics, whose))
    }

    /// Charges a part of the response until the returned reservation is dropped.
    ///
    /// # Errors
    /// `RESOURCE_EXHAUSTED` if the client already has too much unread response data.
    pub(super) fn reserve_response_memory(&self, length: usize) -> Result<ReservedBytes, Status> {
        self.slot.reserve_bytes(length).map_err(|whose| {
            self.metrics.count_refused_request(whose);
            Status::resource_exhausted(
                "too many unread responses: read them before sending more requests",
            )
        })
    }
}

fn exhausted(metrics: &ListenerMetrics, whose: &'static str) -> Status {
    metrics.count_refused_request(whose);
    Status::resource_exhausted("too many requests in progress: retry when some have completed")
}

/// A request body that enforces the limits between HTTP/2 and a service.
pub(super) struct RequestBody<B> {
    /// Dropped at the end of the stream or on an error, so that HTTP/2 releases its buffered data.
    body: Option<B>,
    call: Arc<CallMemoryReservation>,
    place: MessagePosition,
    timer: MessageTimer,
}

/// The parser's position in the message stream.
#[derive(Clone, Copy, Debug)]
enum MessagePosition {
    /// In a message prefix, with the number of bytes seen.
    Prefix([u8; PREFIX_LEN], usize),
    /// In a message, with the number of bytes remaining.
    Message(usize),
}

const BETWEEN_MESSAGES: MessagePosition = MessagePosition::Prefix([0; PREFIX_LEN], 0);

impl<B> RequestBody<B> {
    pub(super) fn new(body: B, call: Arc<CallMemoryReservation>) -> Self {
        let timer = MessageTimer::started(call.limits.timeout);
        Self {
            body: Some(body),
            call,
            place: BETWEEN_MESSAGES,
            timer,
        }
    }

    /// Tracks message boundaries in the bytes that are about to be forwarded.
    fn follow(&mut self, mut data: &[u8]) -> Result<(), Status> {
        while data.has_remaining() {
            match &mut self.place {
                MessagePosition::Prefix(prefix, seen) => {
                    if *seen == 0 {
                        self.timer.start(self.call.limits.timeout);
                    }
                    if let Some(next) = prefix.get_mut(*seen) {
                        *next = data.get_u8();
                    }
                    *seen += 1;
                    if *seen == PREFIX_LEN {
                        let [_, length @ ..] = *prefix;
                        let length = usize::try_from(u32::from_be_bytes(length));
                        let length = length.unwrap_or(usize::MAX);
                        self.call.charge(length)?;
                        self.place = MessagePosition::Message(length);
                    }
                }
                MessagePosition::Message(rest) => {
                    let now = data.len().min(*rest);
                    data.advance(now);
                    *rest -= now;
                }
            }
            if let MessagePosition::Message(0) = self.place {
                self.place = BETWEEN_MESSAGES;
                self.timer.stop();
            }
        }
        Ok(())
    }

    fn refuse<T>(&mut self, status: Status) -> Poll<Option<Result<T, Status>>> {
        self.body = None;
        Poll::Ready(Some(Err(status)))
    }
}

impl<B> http_body::Body for RequestBody<B>
where
    B: http_body::Body<Data = Bytes> + Unpin,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        let Some(body) = &mut this.body else {
            return Poll::Ready(None);
        };
        match Pin::new(body).poll_frame(cx) {
            Poll::Ready(Some(Ok(frame))) => {
                let followed = frame.data_ref().map_or(Ok(()), |data| this.follow(data));
                match followed {
                    Ok(()) => Poll::Ready(Some(Ok(frame))),
                    Err(status) => this.refuse(status),
                }
            }
            Poll::Ready(Some(Err(error))) => this.refuse(Status::from_error(error.into())),
            Poll::Ready(None) => {
                this.body = None;
                Poll::Ready(None)
            }
            Poll::Pending => {
                if this.timer.poll(cx).is_pending() {
                    return Poll::Pending;
                }
                this.call.metrics.count_refused_request("too_slow");
                this.refuse(Status::deadline_exceeded("timed out reading the request"))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body
            .as_ref()
            .is_none_or(http_body::Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        let hint = self.body.as_ref().map(http_body::Body::size_hint);
        hint.unwrap_or_else(|| SizeHint::with_exact(0))
    }
}

/// The deadline of the current message. A runtime timer is created only if the message has to be waited for, which is
/// rare.
#[derive(Debug)]
struct MessageTimer {
    due: Option<Instant>,
    sleep: Option<Pin<Box<Sleep>>>,
}

impl MessageTimer {
    fn started(timeout: Duration) -> Self {
        Self {
            due: Instant::now().checked_add(timeout),
            sleep: None,
        }
    }

    /// Starts the timer unless it is already running.
    fn start(&mut self, timeout: Duration) {
        if self.due.is_none() {
            *self = Self::started(timeout);
        }
    }

    fn stop(&mut self) {
        (self.due, self.sleep) = (None, None);
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some(due) = self.due else {
            return Poll::Pending;
        };
        let sleep = self
            .sleep
            .get_or_insert_with(|| Box::pin(tokio::time::sleep_until(due)));
        sleep.as_mut().poll(cx)
    }
}

#[cfg(test)]
mod tests;
