//! The connection handshake, which identifies the dialling member, its intended target and the
//! lane.
//!
//! ```text
//! hello   magic, format u16, body length u16 (excluding the checksum),
//!         cluster u64, member u64, incarnation u64, target u64, lane u8, group u32; crc32c u32
//! reply   magic, format u16, code u8 (0 = accepted), incarnation u64, reason length u16,
//!         reason; crc32c u32
//! ```
//! Integers are little-endian. The hello fields before `cluster` and the whole reply are fixed for
//! all future formats, so that members can always report a format mismatch.
//!
//! A hello carries the oldest format that can parse it, and a reply the newest format that its
//! sender supports. The dialler, which sends all requests, thus knows which ones it may use, so
//! different releases interoperate. Once the log may contain commands that older releases would
//! skip, the hello carries that format, and those releases reject the connection.
//!
//! A member refuses a peer that is older than the previous release. Only a reply tells that, so it
//! refuses such a peer's own connections once it has dialled it.

use std::io;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use orrery_net::Stream;
use orrery_proto::Format;
use orrery_types::{ClusterId, MemberId};

/// No text protocol begins with a zero byte.
pub const MAGIC: &[u8; 8] = b"\0orrery\n";
/// The newest wire format (frames and messages) that this release supports.
pub(super) const FORMAT: u16 = Format::NEWEST.0;
/// The oldest format with this hello layout. Every release supports it.
pub(super) const FORMAT_OLDEST: u16 = 1;

const PREFIX_BYTES: usize = 8 + 2 + 2;
const BODY_BYTES: usize = 4 * 8 + 1 + 4;
const CRC_BYTES: usize = 4;
/// Upper bound for the longer hellos of future formats.
const BODY_BYTES_MAX: usize = 1024;
const REPLY_BYTES: usize = 8 + 2 + 1 + 8 + 2;
/// Maximum length of a rejection reason, which is a single sentence.
const REASON_BYTES_MAX: usize = 1024;

/// The purpose of a connection. Separate connections avoid head-of-line blocking between lanes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Lane {
    /// Votes, heartbeats, and requests of the layer above.
    Control = 1,
    /// Log entries.
    Replication = 2,
    Snapshot = 3,
}

/// The dialler's handshake message to `target`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The minimum format that the receiver must support.
    pub format: u16,
    pub cluster: ClusterId,
    pub member: MemberId,
    /// Generated with the sender's data directory, so it changes if the data is lost.
    pub incarnation: u64,
    pub target: MemberId,
    pub lane: Lane,
    pub group: u32,
}

/// The reason a handshake was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("member belongs to another cluster")]
    WrongCluster,
    #[error("connection was meant for another member")]
    WrongTarget,
    #[error("unknown Raft group")]
    WrongGroup,
    #[error("not a member of the cluster")]
    UnknownMember,
    #[error("member has been removed from the cluster")]
    RemovedMember,
    #[error("member's data directory is not the one recorded for its id")]
    WrongIncarnation,
    #[error("its connections have a newer format")]
    NewerFormat,
    #[error("the cluster was recovered by force without this member and has a new id")]
    ClusterRecovered,
    #[error(
        "rolling upgrades work only from release 0.3.0; run 0.3.0 on all members first, starting \
         with those that have a newer release"
    )]
    OlderRelease,
    /// A reason defined only by a newer release.
    #[error("{0}")]
    Other(String),
}

impl Refusal {
    /// Returns the wire code. Codes never change.
    fn code(&self) -> u8 {
        match self {
            Refusal::WrongCluster => 1,
            Refusal::WrongTarget => 2,
            Refusal::WrongGroup => 3,
            Refusal::UnknownMember => 4,
            Refusal::RemovedMember => 5,
            Refusal::WrongIncarnation => 6,
            Refusal::NewerFormat => 7,
            Refusal::ClusterRecovered => 8,
            Refusal::OlderRelease => 9,
            Refusal::Other(_) => u8::MAX,
        }
    }

    fn from_wire(code: u8, reason: String) -> Refusal {
        match code {
            1 => Refusal::WrongCluster,
            2 => Refusal::WrongTarget,
            3 => Refusal::WrongGroup,
            4 => Refusal::UnknownMember,
            5 => Refusal::RemovedMember,
            6 => Refusal::WrongIncarnation,
            7 => Refusal::NewerFormat,
            8 => Refusal::ClusterRecovered,
            9 => Refusal::OlderRelease,
            _ => Refusal::Other(reason),
        }
    }
}

/// The classification of a connection's first bytes.
#[derive(Debug, PartialEq, Eq)]
pub enum Preface {
    /// More bytes are needed.
    Incomplete,
    Hello(Hello),
    /// A hello that only a newer release can parse.
    NewerHello,
    /// Text, possibly an HTTP request.
    Text,
    Invalid,
}

/// Classifies the bytes received so far. Consumes a complete hello from `received`.
pub fn sniff(received: &mut BytesMut) -> Preface {
    let len = received.len().min(MAGIC.len());
    if received[..len] != MAGIC[..len] {
        let is_text = received.first().is_some_and(u8::is_ascii_uppercase);
        return if is_text { Preface::Text } else { Preface::Invalid };
    }
    if received.len() < PREFIX_BYTES {
        return Preface::Incomplete;
    }
    let mut prefix = &received[MAGIC.len()..];
    let format = prefix.get_u16_le();
    let length = usize::from(prefix.get_u16_le());
    if length > BODY_BYTES_MAX {
        return Preface::Invalid;
    }
    if received.len() < PREFIX_BYTES + length + CRC_BYTES {
        return Preface::Incomplete;
    }
    let hello = received.split_to(PREFIX_BYTES + length).freeze();
    if received.get_u32_le() != crc32c::crc32c(&hello) {
        return Preface::Invalid;
    }
    match Hello::decode(format, hello.slice(PREFIX_BYTES..)) {
        Some(hello) => Preface::Hello(hello),
        None if format > FORMAT => Preface::NewerHello,
        None => Preface::Invalid,
    }
}

impl Hello {
    pub fn encode(&self) -> BytesMut {
        let mut out = BytesMut::with_capacity(PREFIX_BYTES + BODY_BYTES + CRC_BYTES);
        out.put_slice(MAGIC);
        out.put_u16_le(self.format);
        out.put_u16_le(BODY_BYTES as u16);
        out.put_u64_le(self.cluster.0);
        out.put_u64_le(self.member.0);
        out.put_u64_le(self.incarnation);
        out.put_u64_le(self.target.0);
        out.put_u8(self.lane as u8);
        out.put_u32_le(self.group);
        put_crc(&mut out);
        out
    }

    fn decode(format: u16, mut body: Bytes) -> Option<Hello> {
        if body.len() != BODY_BYTES {
            return None;
        }
        Some(Hello {
            format,
            cluster: ClusterId(body.get_u64_le()),
            member: MemberId(body.get_u64_le()),
            incarnation: body.get_u64_le(),
            target: MemberId(body.get_u64_le()),
            lane: match body.get_u8() {
                1 => Lane::Control,
                2 => Lane::Replication,
                3 => Lane::Snapshot,
                _ => return None,
            },
            group: body.get_u32_le(),
        })
    }
}

/// The reply to a hello: the responder's newest format, its incarnation, and whether it accepts the
/// connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HelloReply {
    pub format: u16,
    pub incarnation: u64,
    pub result: Result<(), Refusal>,
}

impl HelloReply {
    pub fn encode(&self) -> BytesMut {
        let (code, mut reason) = match &self.result {
            Ok(()) => (0, String::new()),
            Err(refusal) => (refusal.code(), refusal.to_string()),
        };
        reason.truncate(reason.floor_char_boundary(REASON_BYTES_MAX));
        let mut out = BytesMut::with_capacity(REPLY_BYTES + reason.len() + CRC_BYTES);
        out.put_slice(MAGIC);
        out.put_u16_le(self.format);
        out.put_u8(code);
        out.put_u64_le(self.incarnation);
        out.put_u16_le(reason.len() as u16);
        out.put_slice(reason.as_bytes());
        put_crc(&mut out);
        out
    }

    async fn read(stream: &mut Stream) -> io::Result<HelloReply> {
        let bad = |message| io::Error::new(io::ErrorKind::InvalidData, message);
        let mut buf = vec![0; REPLY_BYTES];
        stream.read_exact(&mut buf).await?;
        let mut fields = buf.strip_prefix(MAGIC).ok_or_else(|| bad("not a peer port"))?;
        let format = fields.get_u16_le();
        let code = fields.get_u8();
        let incarnation = fields.get_u64_le();
        let length = usize::from(fields.get_u16_le());
        if length > REASON_BYTES_MAX {
            return Err(bad("handshake reply is too long"));
        }
        buf.resize(REPLY_BYTES + length, 0);
        stream.read_exact(&mut buf[REPLY_BYTES..]).await?;
        if stream.read_u32_le().await? != crc32c::crc32c(&buf) {
            return Err(bad("handshake checksum mismatch"));
        }
        let result = match code {
            0 => Ok(()),
            code => {
                let reason = String::from_utf8_lossy(&buf[REPLY_BYTES..]).into_owned();
                Err(Refusal::from_wire(code, reason))
            }
        };
        Ok(HelloReply { format, incarnation, result })
    }
}

fn put_crc(out: &mut BytesMut) {
    let crc = crc32c::crc32c(out);
    out.put_u32_le(crc);
}

/// Runs the client side of the handshake. The peer sends nothing after the reply until it gets a
/// request, so no bytes are lost.
pub async fn send_hello(stream: &mut Stream, hello: &Hello) -> io::Result<HelloReply> {
    stream.write_all(&hello.encode()).await?;
    stream.flush().await?;
    HelloReply::read(stream).await
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    const HELLO: Hello = Hello {
        format: FORMAT_OLDEST,
        cluster: ClusterId(1),
        member: MemberId(2),
        incarnation: 3,
        target: MemberId(4),
        lane: Lane::Replication,
        group: 5,
    };

    #[track_caller]
    fn check(mut bytes: BytesMut, expected: Preface) {
        assert_eq!(sniff(&mut bytes), expected);
    }

    #[test]
    fn classifies_connection_preface() {
        check(HELLO.encode(), Preface::Hello(HELLO));
        check(BytesMut::new(), Preface::Incomplete);
        check(b"GET".as_slice().into(), Preface::Text);
        check(b"\x16\x03\x01".as_slice().into(), Preface::Invalid);
        check(b"\0orrerx".as_slice().into(), Preface::Invalid);
        for cut in 0..HELLO.encode().len() {
            check(HELLO.encode()[..cut].into(), Preface::Incomplete);
        }
    }

    #[test]
    fn recognizes_newer_hello_of_different_length() {
        let mut newer = BytesMut::new();
        newer.put_slice(MAGIC);
        newer.put_u16_le(FORMAT + 1);
        newer.put_u16_le(60);
        newer.put_bytes(9, 60);
        put_crc(&mut newer);
        check(newer, Preface::NewerHello);
    }

    #[test]
    fn preserves_bytes_after_hello() {
        let mut bytes = HELLO.encode();
        bytes.put_slice(b"frames");
        assert_eq!(sniff(&mut bytes), Preface::Hello(HELLO));
        assert_eq!(bytes, b"frames".as_slice());
    }

    #[tokio::test]
    async fn replies_round_trip() {
        let refusals = [
            Refusal::WrongCluster,
            Refusal::WrongTarget,
            Refusal::WrongGroup,
            Refusal::UnknownMember,
            Refusal::RemovedMember,
            Refusal::WrongIncarnation,
            Refusal::NewerFormat,
            Refusal::ClusterRecovered,
            Refusal::OlderRelease,
            Refusal::Other("because".into()),
        ];
        for result in refusals.into_iter().map(Err).chain([Ok(())]) {
            let reply = HelloReply { format: 3, incarnation: 7, result };
            assert_eq!(HelloReply::read(&mut stream_of(&reply.encode())).await.unwrap(), reply);
        }
    }

    #[tokio::test]
    async fn rejects_invalid_reply() {
        let refusal = Err(Refusal::WrongTarget);
        let valid = HelloReply { format: FORMAT, incarnation: 7, result: refusal }.encode();
        let mut corrupt = valid.clone();
        corrupt[10] ^= 1;
        for bytes in [&corrupt[..], &valid[..valid.len() - 1], b"HTTP/1.1 400 Bad Request\r\n\r\n"]
        {
            HelloReply::read(&mut stream_of(bytes)).await.unwrap_err();
        }
    }

    /// Returns a stream that yields `bytes` and then EOF.
    fn stream_of(bytes: &[u8]) -> Stream {
        Box::new(tokio::io::join(io::Cursor::new(bytes.to_vec()), tokio::io::sink()))
    }

    proptest! {
        #[test]
        fn rejects_random_bytes(bytes in vec(any::<u8>(), 1..200)) {
            let mut buf = BytesMut::from(MAGIC.as_slice());
            buf.put_slice(&bytes);
            prop_assert!(!matches!(sniff(&mut buf), Preface::Hello(_)));
            prop_assert!(!matches!(sniff(&mut bytes.as_slice().into()), Preface::Hello(_)));
        }

        #[test]
        fn rejects_corrupt_hello(bit in 0..(HELLO.encode().len() * 8)) {
            let mut bytes = HELLO.encode();
            bytes[bit / 8] ^= 1 << (bit % 8);
            prop_assert!(!matches!(sniff(&mut bytes), Preface::Hello(_)));
        }
    }
}
