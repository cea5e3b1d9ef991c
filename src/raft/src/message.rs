//! Peer messages and their wire encoding.
//!
//! A message is the payload of one frame, identified by the frame's `kind`. Fields are encoded in a
//! fixed order, integers little-endian. An optional field is preceded by a presence byte, and a
//! variable-length last field extends to the end of the payload. The encoding is canonical.
//! Decoding slices payloads from the received frame without copying.

mod fields;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use fields::Reader;

use orrery_raft_log::Entry;
use orrery_types::{LogId, MemberId, TraceContext, Vote};

/// Any message that can be sent after the handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    Request(Request),
    Reply(Reply),
    Snapshot(SnapshotPart),
    /// A liveness probe, answered immediately with `Pong`.
    Ping,
    Pong,
}

/// A peer request. Each gets one reply, or a [`RemoteError`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    Append(AppendRequest),
    Vote(VoteRequest),
    Transfer(TransferRequest),
    LeaderLost(LeaderLostRequest),
    Confirm(ConfirmRequest),
    /// Opaque payload for the layer above.
    Call(Bytes),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    Append(AppendReply),
    Vote(VoteReply),
    Transfer(TransferReply),
    LeaderLost(LeaderLostReply),
    Confirm(ConfirmReply),
    Call(Bytes),
    Snapshot(SnapshotReply),
    Failed(RemoteError),
}

/// A snapshot transfer: `Start`, any number of chunks, then `End`. The frame id of `Start` is the
/// sender's snapshot id; if it is set, the receiver first reports its `Progress`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotPart {
    Start(SnapshotStart),
    Progress(SnapshotProgress),
    Chunk(Bytes),
    End(SnapshotEnd),
}

/// The peer received the request but failed to handle it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct RemoteError(pub String);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppendRequest {
    pub vote: Vote,
    /// The entry before the first of `entries`; `None` at the beginning of the log.
    pub prev: Option<LogId>,
    pub entries: Vec<Entry>,
    pub commit: Option<LogId>,
    /// The position in `entries` and the parent span of each traced entry. Sent only to members
    /// that support it.
    pub traces: Vec<(u32, TraceContext)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AppendReply {
    /// The follower's log matches the leader's up to this entry.
    Accepted(Option<LogId>),
    /// The follower does not have this entry (the request's `prev`).
    Conflict(LogId),
    /// The follower has seen a higher vote than the leader's.
    HigherVote(Vote),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VoteRequest {
    pub vote: Vote,
    /// The candidate's last log id.
    pub last: Option<LogId>,
    /// Only checks whether the vote would be granted.
    pub pre_vote: bool,
    /// The election is part of a leadership transfer, so the leader lease is ignored.
    pub leadership_transfer: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VoteReply {
    pub vote: Vote,
    pub granted: bool,
    pub last: Option<LogId>,
}

/// A leadership transfer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransferRequest {
    pub from: Vote,
    pub to: MemberId,
    /// The entry that `to` must have before it campaigns.
    pub last: Option<LogId>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TransferReply {
    Accepted,
    Rejected(String),
}

/// Queries whether the peer also considers the leader with this vote to be lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderLostRequest {
    pub vote: Vote,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderLostReply {
    pub lost: bool,
    /// The responder's last log id.
    pub last: Option<LogId>,
}

/// Queries whether the peer still holds this vote for the sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConfirmRequest {
    pub vote: Vote,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConfirmReply {
    pub confirmed: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotStart {
    pub vote: Vote,
    /// The last entry included in the snapshot.
    pub last: Option<LogId>,
    /// Opaque metadata for the layer above.
    pub meta: Bytes,
}

/// The receiver's progress from an earlier transfer attempt; empty if there is none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotProgress {
    /// CRC32C of the rows received.
    pub checksum: u32,
    /// Key of the last row received.
    pub last_key: Bytes,
}

/// Total size and checksum of the chunks, to detect a missing chunk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SnapshotEnd {
    pub bytes: u64,
    /// CRC32C of the concatenated chunks.
    pub crc: u32,
}

impl SnapshotEnd {
    /// Adds a chunk to the totals.
    pub fn add(&mut self, chunk: &[u8]) {
        self.bytes += chunk.len() as u64;
        self.crc = crc32c::crc32c_append(self.crc, chunk);
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotReply {
    pub vote: Vote,
}

/// The payload is not a valid message of the frame's kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("unknown message kind {0}")]
    UnknownKind(u8),
    #[error("truncated message")]
    Truncated,
    #[error("trailing bytes after message")]
    TrailingBytes,
    #[error("invalid field value")]
    InvalidValue,
}

/// Wire values: never change or reuse them.
mod kind {
    pub(super) const PING: u8 = 1;
    pub(super) const PONG: u8 = 2;
    pub(super) const APPEND: u8 = 3;
    pub(super) const APPEND_REPLY: u8 = 4;
    pub(super) const VOTE: u8 = 5;
    pub(super) const VOTE_REPLY: u8 = 6;
    pub(super) const TRANSFER: u8 = 7;
    pub(super) const TRANSFER_REPLY: u8 = 8;
    pub(super) const CALL: u8 = 9;
    pub(super) const CALL_REPLY: u8 = 10;
    pub(super) const SNAPSHOT_START: u8 = 11;
    pub(super) const SNAPSHOT_CHUNK: u8 = 12;
    pub(super) const SNAPSHOT_END: u8 = 13;
    pub(super) const SNAPSHOT_REPLY: u8 = 14;
    pub(super) const FAILED: u8 = 15;
    pub(super) const LEADER_LOST: u8 = 16;
    pub(super) const LEADER_LOST_REPLY: u8 = 17;
    pub(super) const CONFIRM: u8 = 18;
    pub(super) const CONFIRM_REPLY: u8 = 19;
    /// Since format 2.
    pub(super) const APPEND_TRACED: u8 = 20;
    /// Sent only if the snapshot's sender requests it.
    pub(super) const SNAPSHOT_PROGRESS: u8 = 21;
}

/// Encoded size of an entry with an empty payload: log id, kind, length.
const ENTRY_BYTES: usize = 24 + 1 + 4;
/// Encoded size of a trace with its position.
const TRACE_BYTES: usize = 4 + TraceContext::BYTES;
/// Upper bound on the size of a message's fixed fields, excluding an append's entries.
const FIXED_BYTES_MAX: usize = 128;

impl AppendRequest {
    /// Returns the approximate size in memory and on the wire.
    pub fn bytes(&self) -> usize {
        let entry = |entry: &Entry| ENTRY_BYTES + entry.payload.len();
        let traces = self.traces.len() * TRACE_BYTES;
        FIXED_BYTES_MAX + traces + self.entries.iter().map(entry).sum::<usize>()
    }
}

impl Request {
    /// Returns an upper bound on the encoded size.
    pub fn bytes(&self) -> usize {
        match self {
            Request::Append(request) => request.bytes(),
            Request::Vote(_)
            | Request::Transfer(_)
            | Request::LeaderLost(_)
            | Request::Confirm(_) => FIXED_BYTES_MAX,
            Request::Call(call) => call.len(),
        }
    }
}

impl Reply {
    /// Returns an upper bound on the encoded size.
    pub fn bytes(&self) -> usize {
        match self {
            Reply::Append(_)
            | Reply::Vote(_)
            | Reply::LeaderLost(_)
            | Reply::Confirm(_)
            | Reply::Snapshot(_) => FIXED_BYTES_MAX,
            Reply::Transfer(TransferReply::Accepted) => FIXED_BYTES_MAX,
            Reply::Transfer(TransferReply::Rejected(reason)) => FIXED_BYTES_MAX + reason.len(),
            Reply::Call(body) => body.len(),
            Reply::Failed(RemoteError(reason)) => reason.len(),
        }
    }
}

impl Message {
    /// Returns the frame's `kind` for this message.
    pub fn kind(&self) -> u8 {
        match self {
            Message::Ping => kind::PING,
            Message::Pong => kind::PONG,
            Message::Request(Request::Append(append)) if append.traces.is_empty() => kind::APPEND,
            Message::Request(Request::Append(_)) => kind::APPEND_TRACED,
            Message::Request(Request::Vote(_)) => kind::VOTE,
            Message::Request(Request::Transfer(_)) => kind::TRANSFER,
            Message::Request(Request::LeaderLost(_)) => kind::LEADER_LOST,
            Message::Request(Request::Confirm(_)) => kind::CONFIRM,
            Message::Request(Request::Call(_)) => kind::CALL,
            Message::Reply(Reply::Append(_)) => kind::APPEND_REPLY,
            Message::Reply(Reply::Vote(_)) => kind::VOTE_REPLY,
            Message::Reply(Reply::Transfer(_)) => kind::TRANSFER_REPLY,
            Message::Reply(Reply::LeaderLost(_)) => kind::LEADER_LOST_REPLY,
            Message::Reply(Reply::Confirm(_)) => kind::CONFIRM_REPLY,
            Message::Reply(Reply::Call(_)) => kind::CALL_REPLY,
            Message::Reply(Reply::Snapshot(_)) => kind::SNAPSHOT_REPLY,
            Message::Reply(Reply::Failed(_)) => kind::FAILED,
            Message::Snapshot(SnapshotPart::Start(_)) => kind::SNAPSHOT_START,
            Message::Snapshot(SnapshotPart::Progress(_)) => kind::SNAPSHOT_PROGRESS,
            Message::Snapshot(SnapshotPart::Chunk(_)) => kind::SNAPSHOT_CHUNK,
            Message::Snapshot(SnapshotPart::End(_)) => kind::SNAPSHOT_END,
        }
    }

    /// Returns an upper bound on the encoded size.
    pub fn bytes(&self) -> usize {
        match self {
            Message::Ping | Message::Pong => 0,
            Message::Request(request) => request.bytes(),
            Message::Reply(reply) => reply.bytes(),
            Message::Snapshot(SnapshotPart::Start(start)) => FIXED_BYTES_MAX + start.meta.len(),
            Message::Snapshot(SnapshotPart::Progress(p)) => FIXED_BYTES_MAX + p.last_key.len(),
            Message::Snapshot(SnapshotPart::Chunk(chunk)) => chunk.len(),
            Message::Snapshot(SnapshotPart::End(_)) => FIXED_BYTES_MAX,
        }
    }

    /// Appends the message to `out`.
    pub fn encode(&self, out: &mut BytesMut) {
        match self {
            Message::Ping | Message::Pong => (),
            Message::Request(request) => encode_request(request, out),
            Message::Reply(reply) => encode_reply(reply, out),
            Message::Snapshot(SnapshotPart::Start(start)) => {
                put_vote(out, start.vote);
                put_optional_log_id(out, start.last);
                out.put_slice(&start.meta);
            }
            Message::Snapshot(SnapshotPart::Progress(progress)) => {
                out.put_u32_le(progress.checksum);
                out.put_slice(&progress.last_key);
            }
            Message::Snapshot(SnapshotPart::Chunk(chunk)) => out.put_slice(chunk),
            Message::Snapshot(SnapshotPart::End(end)) => {
                out.put_u64_le(end.bytes);
                out.put_u32_le(end.crc);
            }
        }
    }

    /// Decodes a message of `kind`, which must consume the whole payload.
    pub fn decode(kind: u8, payload: Bytes) -> Result<Message, Error> {
        let mut fields = Reader(payload);
        let message = fields.message(kind)?;
        if fields.0.has_remaining() { Err(Error::TrailingBytes) } else { Ok(message) }
    }
}

fn encode_request(request: &Request, out: &mut BytesMut) {
    match request {
        Request::Append(append) => {
            put_traces(out, &append.traces);
            put_vote(out, append.vote);
            put_optional_log_id(out, append.prev);
            put_optional_log_id(out, append.commit);
            for entry in &append.entries {
                put_log_id(out, entry.id);
                out.put_u8(entry.kind as u8);
                let length = u32::try_from(entry.payload.len());
                out.put_u32_le(length.expect("sender checked the message size"));
                out.put_slice(&entry.payload);
            }
        }
        Request::Vote(vote) => {
            put_vote(out, vote.vote);
            put_optional_log_id(out, vote.last);
            put_bool(out, vote.pre_vote);
            put_bool(out, vote.leadership_transfer);
        }
        Request::Transfer(transfer) => {
            put_vote(out, transfer.from);
            out.put_u64_le(transfer.to.0);
            put_optional_log_id(out, transfer.last);
        }
        Request::LeaderLost(LeaderLostRequest { vote })
        | Request::Confirm(ConfirmRequest { vote }) => {
            put_vote(out, *vote);
        }
        Request::Call(call) => out.put_slice(call),
    }
}

fn encode_reply(reply: &Reply, out: &mut BytesMut) {
    match reply {
        Reply::Append(AppendReply::Accepted(matching)) => {
            out.put_u8(0);
            put_optional_log_id(out, *matching);
        }
        Reply::Append(AppendReply::Conflict(id)) => {
            out.put_u8(1);
            put_log_id(out, *id);
        }
        Reply::Append(AppendReply::HigherVote(vote)) => {
            out.put_u8(2);
            put_vote(out, *vote);
        }
        Reply::Vote(reply) => {
            put_vote(out, reply.vote);
            put_bool(out, reply.granted);
            put_optional_log_id(out, reply.last);
        }
        Reply::Transfer(TransferReply::Accepted) => out.put_u8(0),
        Reply::Transfer(TransferReply::Rejected(reason)) => {
            out.put_u8(1);
            out.put_slice(reason.as_bytes());
        }
        Reply::LeaderLost(reply) => {
            put_bool(out, reply.lost);
            put_optional_log_id(out, reply.last);
        }
        Reply::Confirm(reply) => put_bool(out, reply.confirmed),
        Reply::Call(body) => out.put_slice(body),
        Reply::Snapshot(reply) => put_vote(out, reply.vote),
        Reply::Failed(RemoteError(reason)) => out.put_slice(reason.as_bytes()),
    }
}

/// Traces are encoded first in an append, because the entries extend to the end of the payload.
fn put_traces(out: &mut BytesMut, traces: &[(u32, TraceContext)]) {
    if traces.is_empty() {
        return;
    }
    let count = u32::try_from(traces.len()).expect("at most one trace per entry");
    out.put_u32_le(count);
    for (position, trace) in traces {
        out.put_u32_le(*position);
        out.put_slice(&trace.encode());
    }
}

fn put_vote(out: &mut BytesMut, vote: Vote) {
    out.put_u64_le(vote.term);
    out.put_u64_le(vote.node);
    put_bool(out, vote.committed);
}

fn put_log_id(out: &mut BytesMut, id: LogId) {
    out.put_u64_le(id.term);
    out.put_u64_le(id.node);
    out.put_u64_le(id.index);
}

fn put_optional_log_id(out: &mut BytesMut, id: Option<LogId>) {
    put_bool(out, id.is_some());
    if let Some(id) = id {
        put_log_id(out, id);
    }
}

fn put_bool(out: &mut BytesMut, value: bool) {
    out.put_u8(value.into());
}

#[cfg(test)]
mod tests;
