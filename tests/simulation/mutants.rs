//! Injected bugs that the simulation must detect.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
};

use base::{
    log::{FaultyFiles, Log},
    network::{Address, Listener, Network, Stream},
    proto::peer,
    types::LogId,
};
use bytes::{Bytes, BytesMut};
use futures::{executor::block_on, future::BoxFuture};
use prost::Message as _;
use server::raft::{
    PAYLOAD_BYTES_MAX,
    frame::{self, Decoder, Frame},
    message::{
        AppendReply, ConfirmReply, Message, Reply, Request, VacancyReply, VoteReply, VoteRequest,
    },
    transport::Lane,
};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, DuplexStream, copy_bidirectional, duplex};

use super::{machine::log_options, network::Card};

/// Copies the log to a new disk without the vote, as if votes were never persisted.
pub(crate) fn without_vote(files: &FaultyFiles, seed: u64) -> FaultyFiles {
    let (old, old_writer) = Log::open(Arc::new(files.clone()), log_options()).unwrap();
    let state = old.state();
    let entries = old.entries(0..u64::MAX, usize::MAX).unwrap();
    let disk = FaultyFiles::new(seed);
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
pub(crate) struct Flattery(pub Card, pub Lie);

/// The response to forge. Each variant emulates a bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lie {
    /// Acknowledges entries before the follower has them. Emulates committing without a quorum.
    Stored,
    /// Grants every fast-election request and vote. Emulates taking leadership without an election.
    Elected,
    /// Confirms any former leader. Emulates serving reads without a quorum check.
    Confirmed,
    /// Reports that each voter's log ends where the candidate's does. Emulates a leader that
    /// replicates from the end of its own log.
    Complete,
    /// Returns the previous read index. Emulates measuring staleness from when the response
    /// arrived.
    Echoed,
    /// Reports that every voter has the whole log. Emulates a witness that purges too early.
    Shared,
}

impl Network for Flattery {
    fn dial<'a>(&'a self, address: &'a Address) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(async {
            let far = self.0.dial(address).await?;
            let (near, end) = duplex(64 << 10);
            match self.1 {
                Lie::Stored => {
                    tokio::spawn(flatter(near, far, Lane::Replication, Flatterer::default()))
                }
                Lie::Elected => tokio::spawn(flatter(near, far, Lane::Urgent, Answers(elect))),
                Lie::Confirmed => tokio::spawn(flatter(near, far, Lane::Urgent, Answers(confirm))),
                Lie::Complete => {
                    tokio::spawn(flatter(near, far, Lane::Urgent, Completed::default()))
                }
                Lie::Shared => tokio::spawn(flatter(near, far, Lane::Urgent, Answers(share))),
                Lie::Echoed => tokio::spawn(flatter(near, far, Lane::Urgent, Echo::default())),
            };
            Ok(Box::new(end) as Stream)
        })
    }

    fn bind<'a>(&'a self, address: &'a Address) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        self.0.bind(address)
    }
}

/// Handshake message layout: size of the fixed header, and offset of the body length.
const HELLO: (usize, usize) = (12, 10);
const ANSWER: (usize, usize) = (21, 19);
const LANE_AT: usize = 44;
const CHECKSUM_BYTES: usize = 4;

/// Intercepts the frames between two members on one lane.
trait Liar {
    fn request(&mut self, frame: Frame, to_near: &mut BytesMut, to_far: &mut BytesMut);
    fn reply(&mut self, frame: Frame, to_near: &mut BytesMut);
}

async fn flatter(
    mut near: DuplexStream,
    mut far: Stream,
    lane: Lane,
    mut flatterer: impl Liar,
) -> io::Result<()> {
    let hello = first_words(&mut near, HELLO).await?;
    far.write_all(&hello).await?;
    let answer = first_words(&mut far, ANSWER).await?;
    near.write_all(&answer).await?;
    if hello[LANE_AT] != lane as u8 {
        return copy_bidirectional(&mut near, &mut far).await.map(drop);
    }
    let decoder = || Decoder::new(BytesMut::new(), PAYLOAD_BYTES_MAX);
    let (mut requests, mut replies) = (decoder(), decoder());
    loop {
        let (mut to_near, mut to_far) = (BytesMut::new(), BytesMut::new());
        let read = tokio::select! {
            read = near.read_buf(requests.space()) => read?,
            read = far.read_buf(replies.space()) => read?,
        };
        while let Some(frame) = requests.decode().map_err(io::Error::other)? {
            flatterer.request(frame, &mut to_near, &mut to_far);
        }
        while let Some(frame) = replies.decode().map_err(io::Error::other)? {
            flatterer.reply(frame, &mut to_near);
        }
        near.write_all(&to_near).await?;
        far.write_all(&to_far).await?;
        if read == 0 {
            return Ok(());
        }
    }
}

async fn first_words(
    from: &mut (impl AsyncRead + Unpin),
    (size, length_at): (usize, usize),
) -> io::Result<Vec<u8>> {
    let mut words = vec![0; size];
    from.read_exact(&mut words).await?;
    let length = u16::from_le_bytes([words[length_at], words[length_at + 1]]);
    words.resize(size + usize::from(length) + CHECKSUM_BYTES, 0);
    from.read_exact(&mut words[size..]).await?;
    Ok(words)
}

#[derive(Default)]
struct Flatterer {
    /// Stream on which the follower has accepted an append, so later appends will match too.
    accepted: Option<u64>,
    honest: BTreeSet<u64>,
    flattered: BTreeSet<u64>,
}

impl Liar for Flatterer {
    fn request(&mut self, frame: Frame, to_near: &mut BytesMut, to_far: &mut BytesMut) {
        let Frame { group, kind, id, payload } = frame;
        frame::encode(to_far, group, kind, id, |out| out.extend_from_slice(&payload));
        let Ok(Message::Request(Request::Append(request))) = Message::decode(kind, payload) else {
            return;
        };
        if self.accepted != Some(id >> 32) || !self.honest.is_empty() {
            self.honest.insert(id);
            return;
        }
        self.flattered.insert(id);
        let last = request.entries.last().map(|entry| entry.id).or(request.prev);
        let reply = Message::Reply(Reply::Append(AppendReply::Accepted(last)));
        frame::encode(to_near, group, reply.kind(), id, |out| reply.encode(out));
    }

    fn reply(&mut self, frame: Frame, to_near: &mut BytesMut) {
        let Frame { group, kind, id, payload } = frame;
        if self.flattered.remove(&id) {
            return;
        }
        self.honest.remove(&id);
        frame::encode(to_near, group, kind, id, |out| out.extend_from_slice(&payload));
        if let Ok(Message::Reply(Reply::Append(AppendReply::Accepted(_)))) =
            Message::decode(kind, payload)
        {
            self.accepted = Some(id >> 32);
        }
    }
}

/// Responds to selected requests in place of the peer.
struct Answers(fn(&Request) -> Option<Reply>);

impl Liar for Answers {
    fn request(&mut self, frame: Frame, to_near: &mut BytesMut, to_far: &mut BytesMut) {
        let Frame { group, kind, id, payload } = frame;
        let answer = match Message::decode(kind, payload.clone()) {
            Ok(Message::Request(request)) => self.0(&request),
            _ => None,
        };
        match answer.map(Message::Reply) {
            Some(reply) => frame::encode(to_near, group, reply.kind(), id, |out| reply.encode(out)),
            None => frame::encode(to_far, group, kind, id, |out| out.extend_from_slice(&payload)),
        }
    }

    fn reply(&mut self, frame: Frame, to_near: &mut BytesMut) {
        let Frame { group, kind, id, payload } = frame;
        frame::encode(to_near, group, kind, id, |out| out.extend_from_slice(&payload));
    }
}

/// Confirms leader loss and grants the vote to any successor, regardless of its log.
fn elect(request: &Request) -> Option<Reply> {
    match *request {
        Request::Vote(VoteRequest { vote, last, leadership_transfer: true, .. }) => {
            Some(Reply::Vote(VoteReply { vote, granted: true, last }))
        }
        Request::Vacancy(_) => Some(Reply::Vacancy(VacancyReply { vacant: true, last: None })),
        _ => None,
    }
}

/// Confirms leadership to any requester.
fn confirm(request: &Request) -> Option<Reply> {
    matches!(request, Request::Confirm(_)).then_some(Reply::Confirm(ConfirmReply { held: true }))
}

/// Rewrites vote responses to report the candidate's last log ID.
#[derive(Default)]
struct Completed(BTreeMap<u64, Option<LogId>>);

impl Liar for Completed {
    fn request(&mut self, frame: Frame, _: &mut BytesMut, to_far: &mut BytesMut) {
        let Frame { group, kind, id, payload } = frame;
        frame::encode(to_far, group, kind, id, |out| out.extend_from_slice(&payload));
        if let Ok(Message::Request(Request::Vote(vote))) = Message::decode(kind, payload) {
            self.0.insert(id, vote.last);
        }
    }

    fn reply(&mut self, frame: Frame, to_near: &mut BytesMut) {
        let Frame { group, kind, id, payload } = frame;
        match (self.0.remove(&id), Message::decode(kind, payload.clone())) {
            (Some(last), Ok(Message::Reply(Reply::Vote(vote)))) => {
                let reply = Message::Reply(Reply::Vote(VoteReply { last, ..vote }));
                frame::encode(to_near, group, kind, id, |out| reply.encode(out));
            }
            _ => frame::encode(to_near, group, kind, id, |out| out.extend_from_slice(&payload)),
        }
    }
}

/// Reports to a witness that all voters have the whole log.
fn share(request: &Request) -> Option<Reply> {
    let Request::Call(call) = request else { return None };
    let asked = peer::Request::decode(call.clone()).ok()?.request?;
    let reply = peer::reply::Reply::LogShared(peer::LogSharedReply { upto: u64::MAX });
    let reply = peer::Reply { reply: Some(reply) }.encode_to_vec();
    matches!(asked, peer::request::Request::LogShared(_)).then(|| Reply::Call(reply.into()))
}

/// Responds to each read index request with the previous response.
#[derive(Default)]
struct Echo {
    last: Option<Bytes>,
    /// Requests whose real responses are only cached. Responses to `first` are also forwarded.
    echoed: BTreeSet<u64>,
    first: BTreeSet<u64>,
}

impl Liar for Echo {
    fn request(&mut self, frame: Frame, to_near: &mut BytesMut, to_far: &mut BytesMut) {
        let Frame { group, kind, id, payload } = frame;
        frame::encode(to_far, group, kind, id, |out| out.extend_from_slice(&payload));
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
        self.echoed.insert(id);
        let reply = Message::Reply(Reply::Call(last.clone()));
        frame::encode(to_near, group, reply.kind(), id, |out| reply.encode(out));
    }

    fn reply(&mut self, frame: Frame, to_near: &mut BytesMut) {
        let Frame { group, kind, id, payload } = frame;
        let is_echoed = self.echoed.remove(&id);
        if !is_echoed {
            frame::encode(to_near, group, kind, id, |out| out.extend_from_slice(&payload));
        }
        if (self.first.remove(&id) || is_echoed)
            && let Ok(Message::Reply(Reply::Call(answer))) = Message::decode(kind, payload)
        {
            self.last = Some(answer);
        }
    }
}
