//! Rewrites the invalid `:authority` headers that gRPC clients send on Unix sockets.
//!
//! gRPC's C core sends the percent-encoded socket path, and grpc-java the bare path. The HTTP/2 library resets any
//! stream whose authority [`http::uri::Authority`] rejects, so those clients would not work
//! (`docs/design/agent.md`). This filter replaces such an authority with
//! [`PLACEHOLDER_AUTHORITY`] before the library reads it.
//!
//! A connection with only valid authorities passes through unchanged, and the output does not depend on how the input
//! is chunked. Buffering of an incomplete header block is bounded, and a malformed block closes the connection. The
//! library enforces all other HTTP/2 rules on the output.

mod stream;

use http::uri::Authority;

pub(super) use self::stream::filter_authority;
use super::hpack::{DEFAULT_TABLE_SIZE, Decoder, HeaderField, HpackError};
use super::preface::PREFACE;

/// The replacement for an invalid authority. The value is never used on Unix sockets.
pub const PLACEHOLDER_AUTHORITY: &str = "localhost";

/// Maximum payload of a frame, both read and written. This is the default of RFC 9113 section 6.5.2, which the server
/// does not raise.
pub(super) const FRAME_SIZE_MAX: u32 = 16_384;
const PAYLOAD_MAX: usize = FRAME_SIZE_MAX as usize;

/// Header lists of up to this multiple of the limit are still decoded, so that the library can reject them with a
/// status. Larger lists cause the connection to be closed. The library uses the same factor.
const LIST_ABUSE_FACTOR: usize = 4;

/// Maximum number of CONTINUATION frames per block. Any header list within the limit needs at most one, and the library
/// accepts six.
const CONTINUATIONS_MAX: usize = 8;

/// Buffer capacity retained between header blocks. Most blocks fit within this size.
const RETAINED_BUFFER_MAX: usize = 4096;

const HEAD_LEN: usize = 9;
const PRIORITY_LEN: usize = 5;

/// Frame types, RFC 9113 section 6.
mod kind {
    pub(super) const HEADERS: u8 = 1;
    pub(super) const PUSH_PROMISE: u8 = 5;
    pub(super) const CONTINUATION: u8 = 9;
}

/// Flags of HEADERS and CONTINUATION.
mod flag {
    pub(super) const END_HEADERS: u8 = 0x4;
    pub(super) const PADDED: u8 = 0x8;
    pub(super) const PRIORITY: u8 = 0x20;
}

/// An error that closes the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AuthorityFilterError {
    /// A HEADERS or CONTINUATION frame larger than the server allows.
    #[error("header frame is larger than {FRAME_SIZE_MAX} bytes")]
    FrameTooLarge,
    /// A header block is interrupted by a frame of another type or stream.
    #[error("header block is interrupted by another frame")]
    HeaderBlockInterrupted,
    /// A CONTINUATION frame without a preceding HEADERS frame.
    #[error("unexpected CONTINUATION frame")]
    UnexpectedContinuation,
    /// A header block has too many frames.
    #[error("header block has more than {CONTINUATIONS_MAX} CONTINUATION frames")]
    TooManyContinuations,
    /// The encoded header block is too large.
    #[error("header block is too large")]
    BlockTooLarge,
    /// The decoded header list is far beyond the limit.
    #[error("header list far exceeds the size limit")]
    ListTooLarge,
    /// A PUSH_PROMISE frame, which only servers may send.
    #[error("client sent a PUSH_PROMISE frame")]
    PushPromise,
    /// A HEADERS frame too short for its padding or its priority.
    #[error("HEADERS frame is shorter than its padding and priority fields")]
    InvalidPadding,
    /// The header block cannot be decoded.
    #[error("cannot decode the header block")]
    Hpack(#[from] HpackError),
}

/// Filters the client-to-server bytes of one connection.
///
/// Every header block is decoded, because any block can change the HPACK state. Until an authority is replaced, blocks
/// are forwarded unchanged and the server's dynamic table stays in sync with the client's. After that, all blocks are
/// re-encoded without table references, so the server's stale table no longer matters.
#[derive(Debug)]
pub struct AuthorityFilter {
    frame_position: FramePosition,
    /// The header block being assembled.
    open: Option<HeaderBlock>,
    decoder: Decoder,
    list_max: usize,
    /// Whether any authority has been replaced.
    rewriting: bool,
    /// The last block re-encoded without a table; kept to reuse the allocation.
    rewritten: Vec<u8>,
    error: Option<AuthorityFilterError>,
}

/// The parser's position in the byte stream.
#[derive(Debug)]
enum FramePosition {
    /// In the connection preface, with the number of bytes seen.
    Preface(usize),
    /// In a frame header, with the number of bytes seen.
    Head([u8; HEAD_LEN], usize),
    /// In the payload of a non-header frame, with the number of bytes remaining.
    Through(usize),
    /// In the payload of a HEADERS or CONTINUATION frame, with the number of bytes remaining.
    Headers(FrameHead, usize),
    /// The connection does not use HTTP/2, and is passed through.
    Foreign,
}

impl FramePosition {
    const NEXT_FRAME: Self = Self::Head([0; HEAD_LEN], 0);
}

/// A frame header, RFC 9113 section 4.1.
#[derive(Clone, Copy, Debug)]
struct FrameHead {
    length: usize,
    kind: u8,
    flags: u8,
    stream: u32,
}

impl FrameHead {
    const fn parse(bytes: [u8; HEAD_LEN]) -> Self {
        let [l0, l1, l2, kind, flags, s0, s1, s2, s3] = bytes;
        Self {
            length: u32::from_be_bytes([0, l0, l1, l2]) as usize,
            kind,
            flags,
            // The most significant bit is reserved.
            stream: u32::from_be_bytes([s0, s1, s2, s3]) & 0x7fff_ffff,
        }
    }

    fn write(self, out: &mut Vec<u8>) {
        let [_, length @ ..] = u32::try_from(self.length).unwrap_or(u32::MAX).to_be_bytes();
        out.extend_from_slice(&length);
        out.extend_from_slice(&[self.kind, self.flags]);
        out.extend_from_slice(&self.stream.to_be_bytes());
    }
}

/// A header block being assembled.
#[derive(Debug)]
struct HeaderBlock {
    /// The stream, flags and priority come from the HEADERS frame.
    stream: u32,
    flags: u8,
    priority: Option<[u8; PRIORITY_LEN]>,
    continuations: usize,
    /// The original frames.
    frames: Vec<u8>,
    /// The offset of the last frame's payload.
    payload: usize,
    /// The concatenated header block fragments.
    fragments: Vec<u8>,
}

impl AuthorityFilter {
    /// Creates a filter for a new connection to a server with this header list limit.
    #[must_use]
    pub fn new(header_list_size_max: usize) -> Self {
        Self {
            frame_position: FramePosition::Preface(0),
            open: None,
            decoder: Decoder::new(DEFAULT_TABLE_SIZE),
            list_max: header_list_size_max.saturating_mul(LIST_ABUSE_FACTOR),
            rewriting: false,
            rewritten: Vec::new(),
            error: None,
        }
    }

    /// Consumes the next bytes from the client, and appends any output that is ready for the server to `out`.
    ///
    /// # Errors
    /// Fails if the connection must be closed. In that case, `out` contains everything before the offending frame, and
    /// all subsequent calls also fail.
    pub fn push(
        &mut self,
        mut bytes: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<(), AuthorityFilterError> {
        if let Some(error) = self.error {
            return Err(error);
        }
        while !bytes.is_empty() {
            bytes = self.step(bytes, out).inspect_err(|error| {
                self.error = Some(*error);
                self.open = None;
            })?;
        }
        Ok(())
    }

    /// Returns true if input is still buffered, in which case EOF would truncate a frame.
    #[must_use]
    pub const fn has_pending_bytes(&self) -> bool {
        let within_head = matches!(self.frame_position, FramePosition::Head(_, seen) if seen > 0);
        within_head || self.open.is_some()
    }

    /// Consumes at least one byte and returns the rest.
    fn step<'a>(
        &mut self,
        bytes: &'a [u8],
        out: &mut Vec<u8>,
    ) -> Result<&'a [u8], AuthorityFilterError> {
        match &mut self.frame_position {
            FramePosition::Foreign => {
                out.extend_from_slice(bytes);
                Ok(&[])
            }
            FramePosition::Preface(seen) => {
                let expected = PREFACE.get(*seen..).unwrap_or_default();
                let (now, rest) = bytes.split_at(expected.len().min(bytes.len()));
                out.extend_from_slice(now);
                *seen += now.len();
                if !expected.starts_with(now) {
                    self.frame_position = FramePosition::Foreign;
                } else if *seen == PREFACE.len() {
                    self.frame_position = FramePosition::NEXT_FRAME;
                }
                Ok(rest)
            }
            FramePosition::Head(head, seen) => {
                let (now, rest) = bytes.split_at((HEAD_LEN - *seen).min(bytes.len()));
                for (to, from) in head.iter_mut().skip(*seen).zip(now) {
                    *to = *from;
                }
                *seen += now.len();
                if *seen == HEAD_LEN {
                    let head = *head;
                    self.begin_frame(head, out)?;
                }
                Ok(rest)
            }
            FramePosition::Through(left) => {
                let (now, rest) = bytes.split_at((*left).min(bytes.len()));
                out.extend_from_slice(now);
                *left -= now.len();
                if *left == 0 {
                    self.frame_position = FramePosition::NEXT_FRAME;
                }
                Ok(rest)
            }
            FramePosition::Headers(head, left) => {
                let (now, rest) = bytes.split_at((*left).min(bytes.len()));
                if let Some(block) = &mut self.open {
                    block.frames.extend_from_slice(now);
                }
                *left -= now.len();
                if *left == 0 {
                    let head = *head;
                    self.end_frame(head, out)?;
                }
                Ok(rest)
            }
        }
    }

    fn begin_frame(
        &mut self,
        bytes: [u8; HEAD_LEN],
        out: &mut Vec<u8>,
    ) -> Result<(), AuthorityFilterError> {
        let head = FrameHead::parse(bytes);
        match (&mut self.open, head.kind) {
            (None, kind::HEADERS) => self.open = Some(HeaderBlock::new(head)),
            (None, kind::CONTINUATION) => return Err(AuthorityFilterError::UnexpectedContinuation),
            (None, kind::PUSH_PROMISE) => return Err(AuthorityFilterError::PushPromise),
            (None, _) => {
                out.extend_from_slice(&bytes);
                self.frame_position = match head.length {
                    0 => FramePosition::NEXT_FRAME,
                    length => FramePosition::Through(length),
                };
                return Ok(());
            }
            (Some(block), kind::CONTINUATION) if block.stream == head.stream => {
                block.continuations += 1;
            }
            (Some(_), _) => return Err(AuthorityFilterError::HeaderBlockInterrupted),
        }
        if head.length > PAYLOAD_MAX {
            return Err(AuthorityFilterError::FrameTooLarge);
        }
        // Allow for a list whose encoding is larger than its accounted size.
        let block_max = self.list_max.saturating_add(PAYLOAD_MAX);
        if let Some(block) = &mut self.open {
            block.begin_frame(bytes, head.length, block_max)?;
        }
        self.frame_position = FramePosition::Headers(head, head.length);
        if head.length == 0 {
            self.end_frame(head, out)?;
        }
        Ok(())
    }

    fn end_frame(
        &mut self,
        head: FrameHead,
        out: &mut Vec<u8>,
    ) -> Result<(), AuthorityFilterError> {
        self.frame_position = FramePosition::NEXT_FRAME;
        if let Some(block) = &mut self.open {
            block.end_frame(head)?;
        }
        if head.flags & flag::END_HEADERS == 0 {
            return Ok(());
        }
        match self.open.take() {
            Some(block) => self.end_block(&block, out),
            None => Ok(()),
        }
    }

    fn end_block(
        &mut self,
        block: &HeaderBlock,
        out: &mut Vec<u8>,
    ) -> Result<(), AuthorityFilterError> {
        let rewritten = &mut self.rewritten;
        rewritten.clear();
        rewritten.shrink_to(RETAINED_BUFFER_MAX);
        let (mut size, mut replaced) = (0_usize, false);
        self.decoder.decode(&block.fragments, |mut field| {
            if field.name == b":authority" && Authority::try_from(field.value).is_err() {
                field.value = PLACEHOLDER_AUTHORITY.as_bytes();
                replaced = true;
            }
            size = size.saturating_add(field.size());
            if size > self.list_max {
                return Err(AuthorityFilterError::ListTooLarge);
            }
            HeaderField::encode_literal(&field, rewritten);
            Ok(())
        })?;
        self.rewriting |= replaced;
        if self.rewriting {
            block.write(rewritten, out);
        } else {
            out.extend_from_slice(&block.frames);
        }
        Ok(())
    }
}

impl HeaderBlock {
    const fn new(head: FrameHead) -> Self {
        Self {
            stream: head.stream,
            flags: head.flags,
            priority: None,
            continuations: 0,
            frames: Vec::new(),
            payload: 0,
            fragments: Vec::new(),
        }
    }

    fn begin_frame(
        &mut self,
        head: [u8; HEAD_LEN],
        length: usize,
        block_max: usize,
    ) -> Result<(), AuthorityFilterError> {
        if self.continuations > CONTINUATIONS_MAX {
            return Err(AuthorityFilterError::TooManyContinuations);
        }
        if self.frames.len().saturating_add(length) > block_max {
            return Err(AuthorityFilterError::BlockTooLarge);
        }
        self.frames.extend_from_slice(&head);
        self.payload = self.frames.len();
        Ok(())
    }

    /// Extracts the fragment from a completed payload.
    fn end_frame(&mut self, head: FrameHead) -> Result<(), AuthorityFilterError> {
        let mut rest = self.frames.get(self.payload..).unwrap_or_default();
        if head.kind == kind::HEADERS {
            let mut padding = 0;
            if head.flags & flag::PADDED != 0 {
                let (length, after) = rest
                    .split_first()
                    .ok_or(AuthorityFilterError::InvalidPadding)?;
                (padding, rest) = (usize::from(*length), after);
            }
            if head.flags & flag::PRIORITY != 0 {
                let (priority, after) = rest
                    .split_first_chunk()
                    .ok_or(AuthorityFilterError::InvalidPadding)?;
                (self.priority, rest) = (Some(*priority), after);
            }
            let length = rest.len().checked_sub(padding);
            let length = length.ok_or(AuthorityFilterError::InvalidPadding)?;
            rest = rest.get(..length).unwrap_or_default();
        }
        self.fragments.extend_from_slice(rest);
        Ok(())
    }

    /// Writes `fields` as frames with the block's stream, priority and flags, but without padding.
    fn write(&self, mut fields: &[u8], out: &mut Vec<u8>) {
        let priority = self.priority.as_ref().map_or(&[][..], |bytes| &bytes[..]);
        let mut prefix = priority;
        let mut kind = kind::HEADERS;
        let mut flags = self.flags & !(flag::PADDED | flag::END_HEADERS);
        loop {
            let (now, later) = fields.split_at((PAYLOAD_MAX - prefix.len()).min(fields.len()));
            if later.is_empty() {
                flags |= flag::END_HEADERS;
            }
            let head = FrameHead {
                length: prefix.len() + now.len(),
                kind,
                flags,
                stream: self.stream,
            };
            head.write(out);
            out.extend_from_slice(prefix);
            out.extend_from_slice(now);
            if later.is_empty() {
                return;
            }
            (fields, prefix, kind, flags) = (later, &[], kind::CONTINUATION, 0);
        }
    }
}

#[cfg(test)]
mod tests;
