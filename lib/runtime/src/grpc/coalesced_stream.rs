//! Combines the writes that a connection makes while it is polled once.
//!
//! h2 flushes after every data frame of 256 bytes or more, so the trailers of a response would need their own TLS record,
//! system call and packet. No timer is involved: the bytes are sent before the connection's task goes to sleep.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::network::BoxStream;

/// The capacity of a TLS record. Larger writes bypass the buffer.
const BUFFERED_BYTES_MAX: usize = 16 * 1024;

/// A stream that ignores flushes, and must therefore be used inside [`Self::drive`].
#[derive(Clone)]
pub(super) struct CoalescedStream(Arc<Mutex<Shared>>);

struct Shared {
    stream: BoxStream,
    buffer: Vec<u8>,
    needs_flush: bool,
}

impl Shared {
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.buffer.is_empty() {
            let count = ready!(Pin::new(&mut self.stream).poll_write(cx, &self.buffer))?;
            if count == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            // This frees the allocation, which an idle connection should not keep.
            self.buffer = self.buffer.split_at(count).1.to_vec();
            self.needs_flush = true;
        }
        self.poll_flush_stream(cx)
    }

    fn poll_flush_stream(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.needs_flush {
            ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
            self.needs_flush = false;
        }
        Poll::Ready(Ok(()))
    }
}

impl CoalescedStream {
    pub(super) fn new(stream: BoxStream) -> Self {
        Self(Arc::new(Mutex::new(Shared {
            stream,
            buffer: Vec::new(),
            needs_flush: false,
        })))
    }

    /// Runs `connection`, and sends its writes after each poll. Unless it shuts the stream down, its last bytes are sent
    /// only if that does not block.
    pub(super) async fn drive<F: Future>(
        &self,
        mut connection: Pin<&mut F>,
    ) -> io::Result<F::Output> {
        poll_fn(|cx| {
            let output = connection.as_mut().poll(cx);
            let sent = self.0.lock().poll_send(cx);
            match (output, sent) {
                (Poll::Pending, Poll::Ready(Err(error))) => Poll::Ready(Err(error)),
                (output, _) => output.map(Ok),
            }
        })
        .await
    }
}

impl AsyncRead for CoalescedStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.lock().stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for CoalescedStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut shared = self.0.lock();
        // Otherwise a peer that does not read could fill the TLS buffer as well.
        ready!(shared.poll_flush_stream(cx))?;
        let length: usize = slices.iter().map(|slice| slice.len()).sum();
        if shared.buffer.len().saturating_add(length) > BUFFERED_BYTES_MAX {
            ready!(shared.poll_send(cx))?;
        }
        if length > BUFFERED_BYTES_MAX {
            shared.needs_flush = true;
            return Pin::new(&mut shared.stream).poll_write_vectored(cx, slices);
        }
        for slice in slices {
            shared.buffer.extend_from_slice(slice);
        }
        Poll::Ready(Ok(length))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut shared = self.0.lock();
        ready!(shared.poll_send(cx))?;
        Pin::new(&mut shared.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]
    use std::pin::pin;

    use futures_util::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    #[tokio::test]
    async fn writes_are_sent_together_and_a_failure_ends_the_connection() {
        let (mut client, server) = duplex(64);
        let stream = CoalescedStream::new(Box::new(server));
        let mut writer = stream.clone();
        let connection = pin!(async move {
            for byte in [1, 2] {
                writer.write_u8(byte).await.unwrap();
                writer.flush().await.unwrap();
            }
            assert!(client.read_u8().now_or_never().is_none());
            assert_eq!(client.read_u16().await.unwrap(), 0x0102);
            drop(client);
            writer.write_u8(3).await.unwrap();
            std::future::pending::<()>().await;
        });
        let error = stream.drive(connection).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::BrokenPipe);
    }

    #[tokio::test]
    async fn a_slow_reader_receives_everything_in_order_from_a_bounded_buffer() {
        let (mut client, server) = duplex(1000);
        let stream = CoalescedStream::new(Box::new(server));
        let mut writer = stream.clone();
        let parts = [vec![1_u8; 9000], vec![2; 9000], vec![3; 20_000], vec![4; 9]];
        let connection = pin!(async {
            for part in &parts {
                writer.write_all(part).await.unwrap();
                assert!(writer.0.lock().buffer.len() <= BUFFERED_BYTES_MAX);
            }
            writer.shutdown().await.unwrap();
        });
        let mut received = Vec::new();
        tokio::try_join!(stream.drive(connection), client.read_to_end(&mut received)).unwrap();
        assert_eq!(received, parts.concat());
    }
}
