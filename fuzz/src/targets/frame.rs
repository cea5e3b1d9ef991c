//! Fuzzes the peer protocol decoders: handshake, frames and messages.
//!
//! The input is the connection side, a limit selector and a chunk size, followed by the bytes.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::{Bytes, BytesMut};
use futures::executor::block_on;
use tokio::io::{AsyncRead, AsyncReadExt, ReadBuf};

use super::{Script, request::assert_round_trip};
use crate::memory;
use orrery_net::Stream;
use orrery_proto::peer;
use orrery_raft::{
    frame::{self, Decoder, Frame, HEADER_BYTES},
    message::{Message, Reply, Request},
    transport::handshake::{self, Hello, HelloReply, Lane, MAGIC, Preface, Refusal},
};
use orrery_types::{ClusterId, MemberId};

/// Values of the first byte of an input.
pub(crate) mod side {
    /// Frames only.
    pub(crate) const ESTABLISHED: u8 = 0;
    /// Starts with a hello, as received by the accepting member.
    pub(crate) const INBOUND: u8 = 1;
    /// Starts with a hello response.
    pub(crate) const OUTBOUND: u8 = 2;
}

/// Alternative to the real payload limit, small enough for inputs to exceed.
const PAYLOAD_BYTES_MAX: usize = 1024;

/// Fixed allowance for read buffers and decoded data, plus slack.
const MEMORY_BYTES: usize = 512 << 10;
/// An empty entry is 29 bytes encoded and 64 in memory, doubled while its `Vec` grows.
const MEMORY_PER_BYTE: usize = 16;

/// Sizes of the fixed headers of a hello and its response. Each ends with the body length.
const HELLO_PREFIX_BYTES: usize = 12;
const RESPONSE_BYTES: usize = 21;

const HELLO: Hello = Hello {
    format: 1,
    cluster: ClusterId(1),
    member: MemberId(2),
    incarnation: 3,
    target: MemberId(4),
    lane: Lane::Replication,
    group: 0,
};

pub fn run(input: &[u8]) {
    let mut script = Script(input);
    let (side, flags) = (script.byte(), script.byte());
    let chunk_size = usize::from(script.byte()).max(1);
    let bytes = script.0;
    let payload_bytes_max =
        if flags & 1 == 0 { frame::PAYLOAD_BYTES_MAX } else { PAYLOAD_BYTES_MAX };
    memory::bounded(MEMORY_BYTES + MEMORY_PER_BYTE * input.len(), || match side % 3 {
        side::INBOUND => {
            let whole = accept(bytes, usize::MAX, payload_bytes_max);
            let chunks = accept(bytes, chunk_size, payload_bytes_max);
            assert_eq!(chunks, whole, "result depends on chunking");
        }
        side::OUTBOUND => dial(bytes, chunk_size, payload_bytes_max),
        _ => {
            let whole = receive(BytesMut::new(), bytes, usize::MAX, payload_bytes_max);
            let chunks = receive(BytesMut::new(), bytes, chunk_size, payload_bytes_max);
            assert_eq!(chunks, whole, "result depends on chunking");
            let (frames, _) = whole;
            let mut encoded = BytesMut::new();
            for Frame { group, kind, id, payload } in &frames {
                frame::encode(&mut encoded, *group, *kind, *id, |out| out.extend(payload));
            }
            assert!(bytes.starts_with(&encoded), "decoded frames are not in the input");
        }
    });
}

type DecodeResult = (Vec<Frame>, Option<frame::Error>);

/// Accepting side: reads the hello, then frames.
fn accept(bytes: &[u8], chunk_size: usize, payload_bytes_max: usize) -> (Preface, DecodeResult) {
    let mut received = BytesMut::new();
    let mut read = 0;
    loop {
        let preface = handshake::sniff(&mut received);
        match &preface {
            Preface::Incomplete if read < bytes.len() => {
                let chunk = &bytes[read..bytes.len().min(read.saturating_add(chunk_size))];
                received.extend_from_slice(chunk);
                read += chunk.len();
            }
            Preface::Hello(hello) => {
                let decoded = handshake::sniff(&mut hello.encode());
                assert_eq!(decoded, preface);
                let rest = receive(received, &bytes[read..], chunk_size, payload_bytes_max);
                return (preface, rest);
            }
            Preface::Incomplete | Preface::NewerHello | Preface::Text | Preface::Invalid => {
                return (preface, DecodeResult::default());
            }
        }
    }
}

/// Dialling side: sends the hello, reads the response, then frames.
fn dial(bytes: &[u8], chunk_size: usize, payload_bytes_max: usize) {
    let (resp, rest) = read_response(bytes, chunk_size);
    let (whole, _) = self::read_response(bytes, usize::MAX);
    assert_eq!(resp.as_ref().ok(), whole.as_ref().ok(), "result depends on chunking");
    let Ok(resp) = resp else { return };
    let (decoded, _) = self::read_response(&resp.encode(), usize::MAX);
    let decoded = decoded.expect("re-encoded response must decode");
    // Lossy UTF-8 decoding can lengthen the message, which is then truncated.
    match (&resp.result, &decoded.result) {
        (Err(Refusal::Other(long)), Err(Refusal::Other(cut))) => assert!(long.starts_with(cut)),
        (result, decoded) => assert_eq!(decoded, result),
    }
    receive(BytesMut::new(), &rest, chunk_size, payload_bytes_max);
}

fn read_response(bytes: &[u8], chunk_size: usize) -> (io::Result<HelloReply>, Vec<u8>) {
    let chunks = ChunkedReader { bytes: bytes.to_vec(), read: 0, chunk_size };
    let mut stream: Stream = Box::new(tokio::io::join(chunks, tokio::io::sink()));
    let mut rest = Vec::new();
    let resp = block_on(async {
        let resp = handshake::send_hello(&mut stream, &HELLO).await;
        stream.read_to_end(&mut rest).await.expect("in-memory read");
        resp
    });
    (resp, rest)
}

/// Decodes frames until the end of input or the first error.
fn receive(
    received: BytesMut,
    bytes: &[u8],
    chunk_size: usize,
    payload_bytes_max: usize,
) -> DecodeResult {
    let mut decoder = Decoder::new(received, payload_bytes_max);
    let mut frames = Vec::new();
    let mut chunks = bytes.chunks(chunk_size);
    loop {
        match decoder.decode() {
            Ok(Some(frame)) => {
                assert!(frame.payload.len() <= payload_bytes_max);
                check_message(&frame);
                frames.push(frame);
            }
            Ok(None) => match chunks.next() {
                Some(chunk) => decoder.space().extend_from_slice(chunk),
                None => return (frames, None),
            },
            Err(error) => {
                assert_eq!(decoder.decode(), Err(error.clone()), "errors must be sticky");
                return (frames, Some(error));
            }
        }
    }
}

/// Checks that the frame's message has a canonical encoding.
fn check_message(frame: &Frame) {
    let Ok(message) = Message::decode(frame.kind, frame.payload.clone()) else { return };
    assert_eq!(message.kind(), frame.kind);
    assert!(message.bytes() >= frame.payload.len());
    let mut encoded = BytesMut::new();
    frame::encode(&mut encoded, frame.group, frame.kind, frame.id, |out| message.encode(out));
    assert_eq!(encoded[HEADER_BYTES..], frame.payload);
    assert_eq!(Decoder::new(encoded, usize::MAX).decode(), Ok(Some(frame.clone())));
    match message {
        Message::Request(Request::Call(call)) => decode::<peer::Request>(call),
        Message::Reply(Reply::Call(resp)) => decode::<peer::Reply>(resp),
        Message::Request(_)
        | Message::Reply(_)
        | Message::Snapshot(_)
        | Message::Ping
        | Message::Pong => (),
    }
}

fn decode<M: prost::Message + Default + PartialEq>(bytes: Bytes) {
    if let Ok(message) = M::decode(bytes) {
        assert_round_trip(&message);
    }
}

/// Reader that yields at most `chunk_size` bytes per read.
struct ChunkedReader {
    bytes: Vec<u8>,
    read: usize,
    chunk_size: usize,
}

impl AsyncRead for ChunkedReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let count = self.chunk_size.min(buffer.remaining()).min(self.bytes.len() - self.read);
        let end = self.read + count;
        buffer.put_slice(&self.bytes[self.read..end]);
        self.read = end;
        Poll::Ready(Ok(()))
    }
}

/// Repairs the lengths and checksums of most mutated inputs. Otherwise the code behind a checksum
/// would almost never be reached.
pub fn fix_up(input: &mut [u8], seed: u32) {
    let Some((settings, mut bytes)) = input.split_at_mut_checked(3) else { return };
    if seed.is_multiple_of(4) {
        return;
    }
    let offset = match settings[0] % 3 {
        side::INBOUND => fix_hello(bytes),
        side::OUTBOUND => fix_response(bytes),
        _ => Some(0),
    };
    let Some(offset) = offset else { return };
    bytes = &mut bytes[offset..];
    while let Some(length) = fix_frame(bytes, seed) {
        bytes = &mut bytes[length..];
    }
}

fn fix_hello(bytes: &mut [u8]) -> Option<usize> {
    let length: [u8; 2] = bytes.get(10..HELLO_PREFIX_BYTES)?.try_into().ok()?;
    let end = HELLO_PREFIX_BYTES + usize::from(u16::from_le_bytes(length));
    put_magic_and_crc(bytes, end)
}

fn fix_response(bytes: &mut [u8]) -> Option<usize> {
    let length: [u8; 2] = bytes.get(19..RESPONSE_BYTES)?.try_into().ok()?;
    let end = RESPONSE_BYTES + usize::from(u16::from_le_bytes(length));
    put_magic_and_crc(bytes, end)
}

fn put_magic_and_crc(bytes: &mut [u8], end: usize) -> Option<usize> {
    let (covered, crc) = bytes.get_mut(..end + 4)?.split_at_mut(end);
    covered[..MAGIC.len()].copy_from_slice(MAGIC);
    crc.copy_from_slice(&crc32c::crc32c(covered).to_le_bytes());
    Some(end + 4)
}

/// Repairs one frame, clamping it to the input, and returns its length.
fn fix_frame(bytes: &mut [u8], seed: u32) -> Option<usize> {
    let (header, rest) = bytes.split_first_chunk_mut::<HEADER_BYTES>()?;
    let mut length = u32::from_le_bytes(header[..4].try_into().ok()?) as usize;
    if length > rest.len() {
        if seed.is_multiple_of(3) {
            return None;
        }
        length = rest.len();
        header[..4].copy_from_slice(&u32::try_from(length).ok()?.to_le_bytes());
    }
    let crc = crc32c::crc32c(&header[..4]);
    let crc = crc32c::crc32c_append(crc, &header[8..]);
    let crc = crc32c::crc32c_append(crc, &rest[..length]);
    header[4..8].copy_from_slice(&crc.to_le_bytes());
    Some(HEADER_BYTES + length)
}
