//! Decoding of peer messages.

use bytes::{Buf, Bytes};

use super::{
    AppendReply, AppendRequest, ConfirmReply, ConfirmRequest, Error, LeaderLostReply,
    LeaderLostRequest, Message, RemoteError, Reply, Request, SnapshotEnd, SnapshotPart,
    SnapshotProgress, SnapshotReply, SnapshotStart, TransferReply, TransferRequest, VoteReply,
    VoteRequest, kind,
};
use orrery_raft_log::{Entry, EntryKind};
use orrery_types::{LogId, MemberId, TraceContext, Vote};

/// A reader over the remaining bytes of a payload.
pub(super) struct Reader(pub(super) Bytes);

impl Reader {
    pub(super) fn message(&mut self, kind: u8) -> Result<Message, Error> {
        Ok(match kind {
            kind::PING => Message::Ping,
            kind::PONG => Message::Pong,
            kind::APPEND => Message::Request(Request::Append(self.append(Vec::new())?)),
            kind::APPEND_TRACED => {
                let traces = self.traces()?;
                Message::Request(Request::Append(self.append(traces)?))
            }
            kind::VOTE => Message::Request(Request::Vote(VoteRequest {
                vote: self.vote()?,
                last: self.optional_log_id()?,
                pre_vote: self.bool()?,
                leadership_transfer: self.bool()?,
            })),
            kind::TRANSFER => Message::Request(Request::Transfer(TransferRequest {
                from: self.vote()?,
                to: MemberId(self.u64()?),
                last: self.optional_log_id()?,
            })),
            kind::LEADER_LOST => {
                Message::Request(Request::LeaderLost(LeaderLostRequest { vote: self.vote()? }))
            }
            kind::CONFIRM => {
                Message::Request(Request::Confirm(ConfirmRequest { vote: self.vote()? }))
            }
            kind::CALL => Message::Request(Request::Call(self.rest())),
            kind::APPEND_REPLY => Message::Reply(Reply::Append(match self.u8()? {
                0 => AppendReply::Accepted(self.optional_log_id()?),
                1 => AppendReply::Conflict(self.log_id()?),
                2 => AppendReply::HigherVote(self.vote()?),
                _ => return Err(Error::InvalidValue),
            })),
            kind::VOTE_REPLY => Message::Reply(Reply::Vote(VoteReply {
                vote: self.vote()?,
                granted: self.bool()?,
                last: self.optional_log_id()?,
            })),
            kind::TRANSFER_REPLY => Message::Reply(Reply::Transfer(match self.u8()? {
                0 => TransferReply::Accepted,
                1 => TransferReply::Rejected(self.string()?),
                _ => return Err(Error::InvalidValue),
            })),
            kind::CONFIRM_REPLY => {
                Message::Reply(Reply::Confirm(ConfirmReply { confirmed: self.bool()? }))
            }
            kind::LEADER_LOST_REPLY => Message::Reply(Reply::LeaderLost(LeaderLostReply {
                lost: self.bool()?,
                last: self.optional_log_id()?,
            })),
            kind::CALL_REPLY => Message::Reply(Reply::Call(self.rest())),
            kind::SNAPSHOT_REPLY => {
                Message::Reply(Reply::Snapshot(SnapshotReply { vote: self.vote()? }))
            }
            kind::FAILED => Message::Reply(Reply::Failed(RemoteError(self.string()?))),
            other => Message::Snapshot(self.snapshot_part(other)?),
        })
    }

    fn snapshot_part(&mut self, kind: u8) -> Result<SnapshotPart, Error> {
        Ok(match kind {
            kind::SNAPSHOT_START => SnapshotPart::Start(SnapshotStart {
                vote: self.vote()?,
                last: self.optional_log_id()?,
                meta: self.rest(),
            }),
            kind::SNAPSHOT_PROGRESS => SnapshotPart::Progress(SnapshotProgress {
                checksum: self.u32()?,
                last_key: self.rest(),
            }),
            kind::SNAPSHOT_CHUNK => SnapshotPart::Chunk(self.rest()),
            kind::SNAPSHOT_END => {
                SnapshotPart::End(SnapshotEnd { bytes: self.u64()?, crc: self.u32()? })
            }
            unknown => return Err(Error::UnknownKind(unknown)),
        })
    }

    /// Reads at least one trace; an append without traces has a different kind.
    fn traces(&mut self) -> Result<Vec<(u32, TraceContext)>, Error> {
        let count = self.u32()?;
        if count == 0 {
            return Err(Error::InvalidValue);
        }
        let mut traces = Vec::new();
        for _ in 0..count {
            let position = self.u32()?;
            if self.0.len() < TraceContext::BYTES {
                return Err(Error::Truncated);
            }
            let context = self.0.split_to(TraceContext::BYTES);
            traces.push((position, TraceContext::decode(&context).ok_or(Error::InvalidValue)?));
        }
        Ok(traces)
    }

    fn append(&mut self, traces: Vec<(u32, TraceContext)>) -> Result<AppendRequest, Error> {
        let vote = self.vote()?;
        let prev = self.optional_log_id()?;
        let commit = self.optional_log_id()?;
        let mut entries = Vec::new();
        while self.0.has_remaining() {
            entries.push(self.entry()?);
        }
        Ok(AppendRequest { vote, prev, entries, commit, traces })
    }

    fn entry(&mut self) -> Result<Entry, Error> {
        let id = self.log_id()?;
        let kind = match self.u8()? {
            0 => EntryKind::Blank,
            1 => EntryKind::Command,
            2 => EntryKind::Membership,
            _ => return Err(Error::InvalidValue),
        };
        let length = self.u32()? as usize;
        if length > self.0.len() {
            return Err(Error::Truncated);
        }
        Ok(Entry { id, kind, payload: self.0.split_to(length) })
    }

    fn vote(&mut self) -> Result<Vote, Error> {
        Ok(Vote { term: self.u64()?, node: self.u64()?, committed: self.bool()? })
    }

    fn log_id(&mut self) -> Result<LogId, Error> {
        Ok(LogId { term: self.u64()?, node: self.u64()?, index: self.u64()? })
    }

    fn optional_log_id(&mut self) -> Result<Option<LogId>, Error> {
        if self.bool()? { self.log_id().map(Some) } else { Ok(None) }
    }

    fn string(&mut self) -> Result<String, Error> {
        String::from_utf8(self.rest().to_vec()).map_err(|_| Error::InvalidValue)
    }

    fn rest(&mut self) -> Bytes {
        self.0.split_off(0)
    }

    fn bool(&mut self) -> Result<bool, Error> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(Error::InvalidValue),
        }
    }

    fn u8(&mut self) -> Result<u8, Error> {
        self.0.try_get_u8().map_err(|_| Error::Truncated)
    }

    fn u32(&mut self) -> Result<u32, Error> {
        self.0.try_get_u32_le().map_err(|_| Error::Truncated)
    }

    fn u64(&mut self) -> Result<u64, Error> {
        self.0.try_get_u64_le().map_err(|_| Error::Truncated)
    }
}
