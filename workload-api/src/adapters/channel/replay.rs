//! A request body that can be sent again. Only the latest attempt can read it.

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};

use http_body::Frame;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Bytes;

/// gRPC's default limit for one message, and its header.
const RECORDED_BYTES_MAX: usize = mintmark_proto::size_limits::GRPC_DEFAULT_BYTES_MAX + 5;

struct Shared {
    source: Body,
    /// `None` once the body cannot be replayed.
    recorded: Option<Vec<Bytes>>,
    bytes_read: usize,
    attempt: u32,
}

fn lock(shared: &Mutex<Shared>) -> MutexGuard<'_, Shared> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Keeps the data that has been sent, until it is dropped.
pub(super) struct Recording(Arc<Mutex<Shared>>);

/// Starts recording, and returns the body for the first attempt.
pub(super) fn record(source: Body) -> (Recording, Body) {
    let shared = Shared {
        source,
        recorded: Some(Vec::new()),
        bytes_read: 0,
        attempt: 0,
    };
    let recording = Recording(Arc::new(Mutex::new(shared)));
    let body = recording.body(0, Vec::new());
    (recording, body)
}

impl Recording {
    /// Returns the whole body for another attempt, unless too much of it has been sent.
    pub(super) fn replay(&self) -> Option<Body> {
        let mut shared = lock(&self.0);
        shared.attempt += 1;
        Some(self.body(shared.attempt, shared.recorded.clone()?))
    }

    fn body(&self, number: u32, recorded: Vec<Bytes>) -> Body {
        Body::new(Attempt {
            shared: Arc::clone(&self.0),
            number,
            recorded: recorded.into_iter(),
        })
    }
}

impl Drop for Recording {
    fn drop(&mut self) {
        lock(&self.0).recorded = None;
    }
}

struct Attempt {
    shared: Arc<Mutex<Shared>>,
    number: u32,
    recorded: std::vec::IntoIter<Bytes>,
}

impl http_body::Body for Attempt {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Some(data) = self.recorded.next() {
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }
        let shared = &mut *lock(&self.shared);
        if shared.attempt != self.number {
            return Poll::Ready(Some(Err(Status::cancelled("the request was resent"))));
        }
        let Some(frame) = ready!(Pin::new(&mut shared.source).poll_frame(context)) else {
            // A finished body must not be polled again.
            shared.source = Body::empty();
            return Poll::Ready(None);
        };
        let data = frame.as_ref().ok().and_then(Frame::data_ref);
        shared.bytes_read = shared.bytes_read.saturating_add(data.map_or(0, Bytes::len));
        match (data, &mut shared.recorded) {
            (Some(data), Some(recorded)) if shared.bytes_read <= RECORDED_BYTES_MAX => {
                recorded.push(data.clone())
            }
            _ => shared.recorded = None,
        }
        Poll::Ready(Some(frame))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn read(body: Body) -> Option<Bytes> {
        axum::body::to_bytes(axum::body::Body::new(body), usize::MAX)
            .await
            .ok()
    }

    #[tokio::test]
    async fn only_the_latest_attempt_reads_the_body() {
        let (recording, first) = record(Body::new("message".to_owned()));
        let second = recording.replay().unwrap();
        assert_eq!(read(first).await, None);
        assert_eq!(read(second).await.unwrap(), "message");
        assert_eq!(read(recording.replay().unwrap()).await.unwrap(), "message");
    }

    #[tokio::test]
    async fn a_large_body_is_sent_once() {
        let (recording, first) = record(Body::new("x".repeat(RECORDED_BYTES_MAX + 1)));
        assert_eq!(read(first).await.unwrap().len(), RECORDED_BYTES_MAX + 1);
        assert!(recording.replay().is_none());
    }
}
