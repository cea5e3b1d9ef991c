//! Injected bugs that the simulation must detect.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
};

use bytes::{Bytes, BytesMut};
use futures::{executor::block_on, future::BoxFuture};
use orrery_net::{Address, Listener, Network, Stream};
use orrery_proto::peer;
use orrery_raft::{
    PAYLOAD_BYTES_MAX,
    frame::{self, Decoder, Frame},
    message::{
        AppendReply, ConfirmReply, LeaderLostReply, Message, Reply, Request, VoteReply, VoteRequest,
    },
    transport::Lane,
};
use orrery_raft_log::{FaultyFs, Log};
use orrery_types::LogId;
use prost::Message as _;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, DuplexStream, copy_bidirectional, duplex};

use super::{machine::log_options, network::Nic};

/// Copies the log to a new disk without the vote, as if votes were never persisted.
pub(crate) fn without_vote(files: &FaultyFs, seed: u64) -> FaultyFs {
    let (old, old_writer) = Log::open(Arc::new(files.clone()), log_options()).unwrap();
    let state = old.state();
    let entries = old.entries(0..u64::MAX, usize::MAX).unwrap();
    let disk = FaultyFs::new(seed);
    let (new, writer) = Log::open(Arc::new(disk.clone()), log_options()).unwrap();
    if let Some(purged) = state.purged {
        new.purge(purged);
    }
    if !entries.is_empty() {
        new.append(entries, Box::new(|result| result.unwrap()));
    }
    new.save_committed(state.committed);
    drop((old, new));
    block_on(writer.run());
    block_on(old_writer.run());
    disk
}

/// A network that forges peer responses.
pub(crate) struct ForgingNetwork(pub Nic, pub Forgery);

/// The response to forge. Each variant emulates a bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Forgery {
    /// Acknowledges entries before the follower has them. Emulates committing without a quorum.
    AppendAck,
    /// Grants every fast-election request and vote. Emulates taking leadership without an election.
    Vote,
    /// Confirms any former leader. Emulates serving reads without a quorum check.
    Leadership,
    /// Reports that each voter's log ends where the candidate's does. Emulates a leader that
    /// replicates from the end of its own log.
    LastLogId,
    /// Returns the previous read index. Emulates measuring staleness from when the response
    /// arrived.
    ReadIndex,
    /// Reports that every voter has the whole log. Emulates a witness that purges too early.
    LogReplicated,
}

impl Network for ForgingNetwork {
    fn dial<'a>(&'a self, address: &'a Address) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(async {
            let peer = self.0.dial(address).await?;
            let (local, stream) = duplex(64 << 10);
            match self.1 {
                Forgery::AppendAck => {
                    tokio::spawn(proxy(local, peer, Lane::Replication, AckForger::default()))
                }
                Forgery::Vote => tokio::spawn(proxy(local, peer, Lane::Control, Responder(elect))),
                Forgery::Leadership => {
                    tokio::spawn(proxy(local, peer, Lane::Control, Responder(confirm)))
                }
                Forgery::LastLogId => {
                    tokio::spawn(proxy(local, peer, Lane::Control, LogIdForger::default()))
                }
                Forgery::LogReplicated => {
                    tokio::spawn(proxy(local, peer, Lane::Control, Responder(replicated)))
                }
                Forgery::ReadIndex => {
                    tokio::spawn(proxy(local, peer, Lane::Control, ReadIndexForger::default()))
                }
            };
            Ok(Box::new(stream) as Stream)
        })
    }

    fn bind<'a>(&'a self, address: &'a Address) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        self.0.bind(address)
    }
}

/// Handshake message layout: size of the fixed header, and offset of the body length.
const HELLO: (usize, usize) = (12, 10);
const HELLO_REPLY: (usize, usize) = (21, 19);
const LANE_OFFSET: usize = 44;
const CHECKSUM_BYTES: usize = 4;

/// Intercepts the frames between two members on one lane.
trait Interceptor {
    fn on_request(&mut self, frame: Frame, to_local: &mut BytesMut, to_peer: &mut BytesMut);
    fn on_reply(&mut self, frame: Frame, to_local: &mut BytesMut);
}

async fn proxy(
    mut local: DuplexStream,
    mut peer: Stream,
    lane: Lane,
    mut interceptor: impl Interceptor,
) -> io::Result<()> {
    let hello = read_handshake(&mut local, HELLO).await?;
    peer.write_all(&hello).await?;
    let resp = read_handshake(&mut peer, HELLO_REPLY).await?;
    local.write_all(&resp).await?;
    if hello[LANE_OFFSET] != lane as u8 {
        return copy_bidirectional(&mut local, &mut peer).await.map(drop);
    }
    let decoder = || Decoder::new(BytesMut::new(), PAYLOAD_BYTES_MAX);
    let (mut requests, mut replies) = (decoder(), decoder());
    loop {
        let (mut to_local, mut to_peer) = (BytesMut::new(), BytesMut::new());
        let read = tokio::select! {
            read = local.read_buf(requests.space()) => read?,
            read = peer.read_buf(replies.space()) => read?,
        };
        while let Some(frame) = requests.decode().map_err(io::Error::other)? {
            interceptor.on_request(frame, &mut to_local, &mut to_peer);
        }
        while let Some(frame) = replies.decode().map_err(io::Error::other)? {
            interceptor.on_reply(frame, &mut to_local);
        }
        local.write_all(&to_local).await?;
        peer.write_all(&to_peer).await?;
        if read == 0 {
            return Ok(());
        }
    }
}

async fn read_handshake(
    from: &mut (impl AsyncRead + Unpin),
    (size, len_offset): (usize, usize),
) -> io::Result<Vec<u8>> {
    let mut buf = vec![0; size];
    from.read_exact(&mut buf).await?;
    let length = u16::from_le_bytes([buf[len_offset], buf[len_offset + 1]]);
    buf.resize(size + usize::from(length) + CHECKSUM_BYTES, 0);
    from.read_exact(&mut buf[size..]).await?;
    Ok(buf)
}

#[derive(Default)]
struct AckForger {
    /// Stream on which the follower has accepted an append, so later appends will match too.
    accepted: Option<u64>,
    forwarded: BTreeSet<u64>,
    forged: BTreeSet<u64>,
}

impl Interceptor for AckForger {
    fn on_request(&mut self, frame: Frame, to_local: &mut BytesMut, to_peer: &mut BytesMut) {
        let Frame { group, kind, id, payload } = frame;
        frame::encode(to_peer, group, kind, id, |out| out.extend_from_slice(&payload));
        let Ok(Message::Request(Request::Append(request))) = Message::decode(kind, payload) else {
            return;
        };
        if self.accepted != Some(id >> 32) || !self.forwarded.is_empty() {
            self.forwarded.insert(id);
            return;
        }
        self.forged.insert(id);
        let last = request.entries.last().map(|entry| entry.id).or(request.prev);
        let reply = Message::Reply(Reply::Append(AppendReply::Accepted(last)));
        frame::encode(to_local, group, reply.kind(), id, |out| reply.encode(out));
    }

    fn on_reply(&mut self, frame: Frame, to_local: &mut BytesMut) {
        let Frame { group, kind, id, payload } = frame;
        if self.forged.remove(&id) {
            return;
        }
        self.forwarded.remove(&id);
        frame::encode(to_local, group, kind, id, |out| out.extend_from_slice(&payload));
        if let Ok(Message::Reply(Reply::Append(AppendReply::Accepted(_)))) =
            Message::decode(kind, payload)
        {
            self.accepted = Some(id >> 32);
        }
    }
}

/// Responds to selected requests in place of the peer.
struct Responder(fn(&Request) -> Option<Reply>);

impl Interceptor for Responder {
    fn on_request(&mut self, frame: Frame, to_local: &mut BytesMut, to_peer: &mut BytesMut) {
        let Frame { group, kind, id, payload } = frame;
        let resp = match Message::decode(kind, payload.clone()) {
            Ok(Message::Request(request)) => self.0(&request),
            _ => None,
        };
        match resp.map(Message::Reply) {
            Some(reply) => {
                frame::encode(to_local, group, reply.kind(), id, |out| reply.encode(out))
            }
            None => frame::encode(to_peer, group, kind, id, |out| out.extend_from_slice(&payload)),
        }
    }

    fn on_reply(&mut self, frame: Frame, to_local: &mut BytesMut) {
        let Frame { group, kind, id, payload } = frame;
        frame::encode(to_local, group, kind, id, |out| out.extend_from_slice(&payload));
    }
}

/// Confirms leader loss and grants the vote to any successor, regardless of its log.
fn elect(request: &Request) -> Option<Reply> {
    match *request {
        Request::Vote(VoteRequest { vote, last, leadership_transfer: true, .. }) => {
            Some(Reply::Vote(VoteReply { vote, granted: true, last }))
        }
        Request::LeaderLost(_) => {
            Some(Reply::LeaderLost(LeaderLostReply { lost: true, last: None }))
        }
        _ => None,
    }
}

/// Confirms leadership to any requester.
fn confirm(request: &Request) -> Option<Reply> {
    matches!(request, Request::Confirm(_))
        .then_some(Reply::Confirm(ConfirmReply { confirmed: true }))
}

/// Rewrites vote responses to report the candidate's last log ID.
#[derive(Default)]
struct LogIdForger(BTreeMap<u64, Option<LogId>>);

impl Interceptor for LogIdForger {
    fn on_request(&mut self, frame: Frame, _: &mut BytesMut, to_peer: &mut BytesMut) {
        let Frame { group, kind, id, payload } = frame;
        frame::encode(to_peer, group, kind, id, |out| out.extend_from_slice(&payload));
        if let Ok(Message::Request(Request::Vote(vote))) = Message::decode(kind, payload) {
            self.0.insert(id, vote.last);
        }
    }

    fn on_reply(&mut self, frame: Frame, to_local: &mut BytesMut) {
        let Frame { group, kind, id, payload } = frame;
        match (self.0.remove(&id), Message::decode(kind, payload.clone())) {
            (Some(last), Ok(Message::Reply(Reply::Vote(vote)))) => {
                let reply = Message::Reply(Reply::Vote(VoteReply { last, ..vote }));
                frame::encode(to_local, group, kind, id, |out| reply.encode(out));
            }
            _ => frame::encode(to_local, group, kind, id, |out| out.extend_from_slice(&payload)),
        }
    }
}

/// Reports to a witness that all voters have the whole log.
fn replicated(request: &Request) -> Option<Reply> {
    let Request::Call(call) = request else { return None };
    let req = peer::Request::decode(call.clone()).ok()?.request?;
    let reply = peer::reply::Reply::LogShared(peer::LogSharedReply { upto: u64::MAX });
    let reply = peer::Reply { reply: Some(reply) }.encode_to_vec();
    matches!(req, peer::request::Request::LogShared(_)).then(|| Reply::Call(reply.into()))
}

/// Responds to each read index request with the previous response.
#[derive(Default)]
struct ReadIndexForger {
    last: Option<Bytes>,
    /// Requests whose real responses are only cached. Responses to `first` are also forwarded.
    forged: BTreeSet<u64>,
    first: BTreeSet<u64>,
}

impl Interceptor for ReadIndexForger {
    fn on_request(&mut self, frame: Frame, to_local: &mut BytesMut, to_peer: &mut BytesMut) {
        let Frame { group, kind, id, payload } = frame;
        frame::encode(to_peer, group, kind, id, |out| out.extend_from_slice(&payload));
        let Ok(Message::Request(Request::Call(call))) = Message::decode(kind, payload) else {
            return;
        };
        let call = peer::Request::decode(call).ok().and_then(|call| call.request);
        if !matches!(call, Some(peer::request::Request::ReadIndex(_))) {
            return;
        }
        let Some(last) = &self.last else {
            self.first.insert(id);
            return;
        };
        self.forged.insert(id);
        let reply = Message::Reply(Reply::Call(last.clone()));
        frame::encode(to_local, group, reply.kind(), id, |out| reply.encode(out));
    }

    fn on_reply(&mut self, frame: Frame, to_local: &mut BytesMut) {
        let Frame { group, kind, id, payload } = frame;
        let is_forged = self.forged.remove(&id);
        if !is_forged {
            frame::encode(to_local, group, kind, id, |out| out.extend_from_slice(&payload));
        }
        if (self.first.remove(&id) || is_forged)
            && let Ok(Message::Reply(Reply::Call(resp))) = Message::decode(kind, payload)
        {
            self.last = Some(resp);
        }
    }
}
