//! Applies the authority filter to the read side of a connection.
//!
//! Data that precedes an error is delivered before the error, and at most one chunk is read ahead.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead as _, ReadBuf};

use super::{AuthorityFilter, AuthorityFilterError};
use crate::grpc::filtered_stream::{FilteredStream, ReadFilter};
use crate::network::BoxStream;

/// Bytes per read. Most requests on Unix sockets fit in a single read.
const CHUNK: usize = 4096;

/// Wraps a connection for a server with this header list limit.
pub(in crate::grpc) fn filter_authority(stream: BoxStream, header_list_size_max: u32) -> BoxStream {
    let list_max = usize::try_from(header_list_size_max).unwrap_or(usize::MAX);
    filter_stream(stream, AuthorityFilter::new(list_max))
}

/// Wraps a stream so that its reads go through `filter`.
pub(super) fn filter_stream(stream: BoxStream, filter: AuthorityFilter) -> BoxStream {
    let read_filter = AuthorityReadFilter {
        filter,
        chunk: Box::new([0; CHUNK]),
        out: Vec::new(),
        taken: 0,
        error: None,
    };
    Box::new(FilteredStream {
        stream,
        read_filter,
    })
}

struct AuthorityReadFilter {
    filter: AuthorityFilter,
    chunk: Box<[u8; CHUNK]>,
    /// The filter's output, and how much of it has been read.
    out: Vec<u8>,
    taken: usize,
    error: Option<AuthorityFilterError>,
}

impl ReadFilter for AuthorityReadFilter {
    fn poll_read(
        &mut self,
        stream: &mut BoxStream,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // The loop terminates because each iteration feeds the filter, which only buffers a bounded amount of data.
        loop {
            let waiting = self.out.get(self.taken..).unwrap_or_default();
            if !waiting.is_empty() {
                let (now, _) = waiting.split_at(waiting.len().min(buffer.remaining()));
                buffer.put_slice(now);
                self.taken += now.len();
                return Poll::Ready(Ok(()));
            }
            self.taken = 0;
            self.out.clear();
            self.out.shrink_to(2 * CHUNK);
            if let Some(error) = self.error {
                return Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, error)));
            }
            let mut chunk = ReadBuf::new(&mut self.chunk[..]);
            ready!(Pin::new(&mut *stream).poll_read(cx, &mut chunk))?;
            if chunk.filled().is_empty() {
                return Poll::Ready(if self.filter.has_pending_bytes() {
                    Err(io::ErrorKind::UnexpectedEof.into())
                } else {
                    Ok(())
                });
            }
            self.error = self.filter.push(chunk.filled(), &mut self.out).err();
        }
    }
}
