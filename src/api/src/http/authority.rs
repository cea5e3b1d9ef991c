//! Removes an `:authority` that is not a valid `host:port` from HTTP/2 requests. Hand-written so
//! that the server accepts the same requests as Go's does; no library does this.
//!
//! gRPC libraries send their dial target in any form: `http://host:2379` (etcd's Go client 3.4),
//! `#initially=[…]` (3.5.0), `a:1,b:2` or `run%2Fetcd.sock` (gRPC's C core). Go accepts all of
//! these, while the `h2` crate always resets the stream. It does accept a request without an
//! authority, and gRPC needs none, so an invalid one is removed before `h2` reads it. A valid one
//! is kept for `--host-whitelist`, which rejects HTTP requests without a host.
//!
//! Every request is inspected, because a proxy may multiplex many clients on one connection. Bytes
//! are inspected in the reader's own buffer, and copied only if a header block is incomplete or
//! must be rewritten.

mod hpack;
mod huffman;

use bytes::{Buf, BufMut, BytesMut};
use tokio::io::ReadBuf;

use self::hpack::Table;

/// The HTTP/2 client connection preface.
pub(super) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

pub(super) const FRAME_HEADER_BYTES: usize = 9;
/// The largest payload that every HTTP/2 endpoint accepts.
pub(super) const FRAME_BYTES_MAX: usize = 16 << 10;

/// Maximum frame bytes buffered for one header block. Higher than the server's header size limit,
/// so that real requests hit that limit first.
const BLOCK_BYTES_MAX: usize = 2 << 20;

/// Frame types.
const DATA: u8 = 0;
pub(super) const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;

/// Frame flags.
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;

/// Bytes that [`PRIORITY`] puts before the header block.
const PRIORITY_BYTES: usize = 5;

/// Filters the bytes that a client sends. The output does not depend on how the input is split.
#[derive(Default)]
pub struct AuthorityFilter {
    scanner: Scanner,
    /// Input that begins with an incomplete frame.
    input: BytesMut,
    /// A header block whose last frame has not arrived.
    block: Option<Block>,
    /// Output that has not been read.
    output: BytesMut,
}

impl AuthorityFilter {
    /// Filters the next bytes of the connection. Returns the length of the prefix that the caller
    /// can pass on unchanged; the output for the rest comes from [`AuthorityFilter::read`].
    pub fn filter(&mut self, bytes: &[u8]) -> usize {
        let is_idle = self.input.is_empty() && self.block.is_none() && self.output.is_empty();
        let unchanged = if is_idle { self.scanner.skip_unchanged(bytes) } else { 0 };
        if unchanged < bytes.len() {
            self.push(&bytes[unchanged..]);
        }
        unchanged
    }

    /// Like [`AuthorityFilter::filter`], but all output comes from [`AuthorityFilter::read`].
    pub(super) fn push(&mut self, bytes: &[u8]) {
        self.input.extend_from_slice(bytes);
        loop {
            if self.block.is_none() {
                let unchanged = self.scanner.skip_unchanged(&self.input);
                self.output.extend_from_slice(&self.input[..unchanged]);
                self.input.advance(unchanged);
            }
            if !self.take_frame() {
                break;
            }
        }
        release_if_empty(&mut self.input);
    }

    /// Moves as much output into `buffer` as fits.
    pub fn read(&mut self, buffer: &mut ReadBuf<'_>) {
        if self.output.is_empty() {
            return;
        }
        let bytes = self.output.len().min(buffer.remaining());
        buffer.put_slice(&self.output[..bytes]);
        self.output.advance(bytes);
        release_if_empty(&mut self.output);
    }

    /// Returns the bytes that the filter holds.
    pub(super) fn held_bytes(&self) -> usize {
        let block = self.block.as_ref().map_or(0, |block| block.fields.len());
        self.input.len() + block + self.output.len()
    }

    /// Returns the number of DATA frames that have passed since the last call.
    pub(super) fn take_data_frames(&mut self) -> usize {
        std::mem::take(&mut self.scanner.data_frames)
    }

    /// Returns whether all further bytes can bypass the filter, as on an HTTP/1.1 connection.
    pub(super) fn is_finished(&self) -> bool {
        self.scanner.position == Position::Unfiltered && self.output.is_empty()
    }

    /// Consumes the next frame of a header block. Returns `false` if more input is needed.
    fn take_frame(&mut self) -> bool {
        let Some(head) = Head::parse(&self.input) else { return false };
        let (expected, buffered) = match &self.block {
            Some(block) => ((CONTINUATION, block.head.stream), block.frame_bytes),
            None => ((HEADERS, head.stream), 0),
        };
        if (head.kind, head.stream) != expected {
            return self.fail("a header block is interrupted by another frame");
        }
        if buffered + head.frame_bytes() > BLOCK_BYTES_MAX {
            return self.fail("a header block is larger than 2 MiB");
        }
        let Some(payload) = self.input.get(FRAME_HEADER_BYTES..head.frame_bytes()) else {
            return false;
        };
        let block = match self.block.take() {
            Some(block) => Some(block.append(head, payload)),
            None => Block::begin(head, payload),
        };
        let Some(block) = block else { return self.fail("a HEADERS frame is too short") };
        self.input.advance(head.frame_bytes());
        if head.flags & END_HEADERS == 0 {
            self.block = Some(block);
            return true;
        }
        let Some(fields) = self.scanner.table.rewrite(&block.fields) else {
            return self.fail("a header block is not valid HPACK");
        };
        block.write(&fields, &mut self.output);
        true
    }

    /// Makes `h2` close the connection with PROTOCOL_ERROR, as it would for the original bytes. A
    /// stray CONTINUATION frame is a connection error (RFC 9113, 6.10).
    fn fail(&mut self, error: &str) -> bool {
        tracing::warn!(error, "closing an HTTP/2 client connection");
        Head { length: 0, kind: CONTINUATION, flags: END_HEADERS, stream: 0 }
            .write(&mut self.output);
        self.block = None;
        self.scanner.position = Position::Unfiltered;
        true
    }
}

/// Frees an empty buffer, so that an idle connection holds no memory.
fn release_if_empty(buffer: &mut BytesMut) {
    if buffer.is_empty() {
        *buffer = BytesMut::new();
    }
}

/// Tracks the frame boundaries and HPACK state of a connection.
#[derive(Default)]
struct Scanner {
    position: Position,
    table: Table,
    /// See [`AuthorityFilter::take_data_frames`].
    data_frames: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Position {
    /// In the preface, of which this many bytes have been seen.
    Preface(usize),
    /// This many bytes before the next frame.
    BeforeFrame(usize),
    /// The connection is not HTTP/2, or is being closed.
    Unfiltered,
}

impl Default for Position {
    fn default() -> Position {
        Position::Preface(0)
    }
}

impl Scanner {
    /// Advances over the bytes that need no change, and returns their number. It stops at an
    /// incomplete frame header, and at a header block that is incomplete or must be rewritten.
    fn skip_unchanged(&mut self, bytes: &[u8]) -> usize {
        let mut rest = bytes;
        while !rest.is_empty() {
            match self.position {
                Position::Preface(seen) => {
                    let count = rest.len().min(PREFACE.len() - seen);
                    self.position = if rest[..count] != PREFACE[seen..seen + count] {
                        Position::Unfiltered
                    } else if seen + count == PREFACE.len() {
                        Position::BeforeFrame(0)
                    } else {
                        Position::Preface(seen + count)
                    };
                    rest = &rest[count..];
                }
                Position::BeforeFrame(0) => match self.accept_frame(rest) {
                    Some(head) => self.position = Position::BeforeFrame(head.frame_bytes()),
                    None => break,
                },
                Position::BeforeFrame(left) => {
                    let count = rest.len().min(left);
                    self.position = Position::BeforeFrame(left - count);
                    rest = &rest[count..];
                }
                Position::Unfiltered => return bytes.len(),
            }
        }
        bytes.len() - rest.len()
    }

    /// Returns the header of the first frame in `bytes`, if that frame needs no change.
    fn accept_frame(&mut self, bytes: &[u8]) -> Option<Head> {
        let head = Head::parse(bytes)?;
        if head.kind != HEADERS {
            self.data_frames += usize::from(head.kind == DATA);
            return Some(head);
        }
        if head.flags & END_HEADERS == 0 || head.frame_bytes() > BLOCK_BYTES_MAX {
            return None;
        }
        let (_, fields) = head.split(bytes.get(FRAME_HEADER_BYTES..head.frame_bytes())?)?;
        self.table.accept_unchanged(fields).then_some(head)
    }
}

/// A frame header.
#[derive(Clone, Copy)]
struct Head {
    /// Payload length in bytes.
    length: usize,
    kind: u8,
    flags: u8,
    stream: u32,
}

impl Head {
    fn parse(bytes: &[u8]) -> Option<Head> {
        let [a, b, c, kind, flags, stream @ ..] = *bytes.first_chunk::<FRAME_HEADER_BYTES>()?;
        let length = u32::from_be_bytes([0, a, b, c]) as usize;
        // The highest bit of a stream id is reserved, and ignored.
        Some(Head { length, kind, flags, stream: u32::from_be_bytes(stream) & (u32::MAX >> 1) })
    }

    fn write(self, output: &mut BytesMut) {
        output.put_uint(self.length as u64, 3);
        output.put_slice(&[self.kind, self.flags]);
        output.put_u32(self.stream);
    }

    fn frame_bytes(self) -> usize {
        FRAME_HEADER_BYTES + self.length
    }

    /// Splits a HEADERS payload into priority and header fields, dropping the padding. Returns
    /// `None` if the payload is too short for its flags.
    fn split(self, mut payload: &[u8]) -> Option<(&[u8], &[u8])> {
        if self.flags & PADDED != 0 {
            let (padding, rest) = payload.split_first()?;
            payload = &rest[..rest.len().checked_sub(usize::from(*padding))?];
        }
        payload.split_at_checked(if self.flags & PRIORITY != 0 { PRIORITY_BYTES } else { 0 })
    }
}

/// A header block: a HEADERS frame and the CONTINUATION frames that follow it.
struct Block {
    head: Head,
    priority: Vec<u8>,
    fields: Vec<u8>,
    /// Total size of the frames, including their headers, so that empty frames also hit the limit.
    frame_bytes: usize,
}

impl Block {
    fn begin(head: Head, payload: &[u8]) -> Option<Block> {
        let (priority, fields) = head.split(payload)?;
        let frame_bytes = head.frame_bytes();
        Some(Block { head, priority: priority.to_vec(), fields: fields.to_vec(), frame_bytes })
    }

    fn append(mut self, head: Head, payload: &[u8]) -> Block {
        self.fields.extend_from_slice(payload);
        self.frame_bytes += head.frame_bytes();
        self
    }

    /// Writes the block with these fields, in as few frames as possible and without padding.
    fn write(&self, mut fields: &[u8], output: &mut BytesMut) {
        let mut head = Head { flags: self.head.flags & !(PADDED | END_HEADERS), ..self.head };
        let mut priority = self.priority.as_slice();
        loop {
            let (fragment, rest) =
                fields.split_at(fields.len().min(FRAME_BYTES_MAX - priority.len()));
            head.length = priority.len() + fragment.len();
            if rest.is_empty() {
                head.flags |= END_HEADERS;
            }
            head.write(output);
            output.put_slice(priority);
            output.put_slice(fragment);
            if rest.is_empty() {
                return;
            }
            (head.kind, head.flags, priority, fields) = (CONTINUATION, 0, &[], rest);
        }
    }
}

#[cfg(test)]
mod tests;
