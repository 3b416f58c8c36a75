//! Distinguishes HTTP/2 from HTTP/1.1 by the first bytes of a connection.
//!
//! Unlike hyper, this applies a timeout, so that a peer that sends nothing cannot hold a connection slot forever. The
//! returned stream replays the bytes that were read.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncRead as _, AsyncReadExt as _, ReadBuf};

use super::filtered_stream::{FilteredStream, ReadFilter};
use crate::network::BoxStream;

/// RFC 9113 section 3.4.
pub(super) const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The protocol that a client uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HttpVersion {
    /// The client sent the HTTP/2 connection preface.
    Http2,
    /// The client sent something else, possibly an HTTP/1.1 request.
    Http1,
}

/// Reads the client's first bytes to determine its protocol.
///
/// # Errors
/// `TimedOut` or `UnexpectedEof`.
pub(super) async fn detect_http_version(
    mut stream: BoxStream,
    timeout: Duration,
) -> io::Result<(HttpVersion, BoxStream)> {
    let mut bytes = [0; PREFACE.len()];
    let Ok(read) = tokio::time::timeout(timeout, read_preface(&mut stream, &mut bytes)).await
    else {
        let message = "timed out waiting for the peer's first request";
        return Err(io::Error::new(io::ErrorKind::TimedOut, message));
    };
    let begun = read?;
    let version = if begun == PREFACE {
        HttpVersion::Http2
    } else {
        HttpVersion::Http1
    };
    let read_filter = ReplayedBytes(Bytes::copy_from_slice(begun));
    Ok((
        version,
        Box::new(FilteredStream {
            stream,
            read_filter,
        }),
    ))
}

/// Reads the whole preface, stopping at the first mismatch, since an HTTP/1.1 request may be shorter.
async fn read_preface<'a>(
    stream: &mut BoxStream,
    bytes: &'a mut [u8; PREFACE.len()],
) -> io::Result<&'a [u8]> {
    let mut length = 0;
    loop {
        let (begun, rest) = bytes.split_at_mut(length);
        if rest.is_empty() || !PREFACE.starts_with(begun) {
            break;
        }
        match stream.read(rest).await? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            count => length = length.saturating_add(count),
        }
    }
    Ok(bytes.split_at(length).0)
}

/// Replays bytes that were already read from the stream.
struct ReplayedBytes(Bytes);

impl ReadFilter for ReplayedBytes {
    fn poll_read(
        &mut self,
        stream: &mut BoxStream,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.0.is_empty() {
            return Pin::new(stream).poll_read(cx, buffer);
        }
        let count = self.0.len().min(buffer.remaining());
        buffer.put_slice(&self.0.split_to(count));
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]
    use super::*;
    use tokio::io::AsyncWriteExt as _;

    const LIMIT: Duration = Duration::from_secs(10);

    /// Returns the detected version and the replayed bytes for this client input.
    async fn receive(sent: &[u8]) -> io::Result<(HttpVersion, Vec<u8>)> {
        let (mut client, server) = tokio::io::duplex(256);
        client.write_all(sent).await.unwrap();
        drop(client);
        let (version, mut stream) = detect_http_version(Box::new(server), LIMIT).await?;
        let mut all = Vec::new();
        stream.read_to_end(&mut all).await?;
        Ok((version, all))
    }

    #[tokio::test(start_paused = true)]
    async fn every_byte_is_read_again() {
        let http2 = [PREFACE.as_slice(), b"settings"].concat();
        let http1 = b"GET / HTTP/1.1\r\nHost: example.org\r\n\r\n".to_vec();
        let short = b"P".repeat(2);
        for (version, sent) in [
            (HttpVersion::Http2, http2),
            (HttpVersion::Http1, http1),
            (HttpVersion::Http1, short),
        ] {
            assert_eq!(receive(&sent).await.unwrap(), (version, sent));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_early_end_is_refused() {
        let error = receive(b"PRI * HTTP").await;
        assert_eq!(error.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_peer_is_given_up() {
        let (_client, server) = tokio::io::duplex(256);
        let began = tokio::time::Instant::now();
        let error = detect_http_version(Box::new(server), LIMIT)
            .await
            .err()
            .unwrap();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert_eq!(began.elapsed(), LIMIT);
    }
}
