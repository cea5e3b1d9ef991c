//! The replication lane to one peer: pipelined append requests with in-order replies.
//!
//! The connection is opened before any stream, so that a new leader can send its first entries
//! immediately, and it outlives streams. A frame id consists of the stream id and the request's
//! sequence number, 32 bits each. The first request with a new stream id ends the previous stream
//! on both sides.

use std::{
    collections::VecDeque,
    pin::Pin,
    task::{Context, Poll},
};

use futures::Stream;
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};
use tracing::debug;

use super::{
    Link, PeerError,
    control::PING_AFTER,
    dial::{Backoff, Dialer},
    rtt::Patience,
    wire::{self, Wire, Writer, quarter, quarters},
};
use crate::raft::message::{AppendReply, AppendRequest, Message, Reply, Request};
use base::sync::watch;

/// Maximum requests per stream whose replies have not been consumed. The receiver buffers this many
/// and closes a connection that exceeds it, so both sides must use the same value.
pub(super) const WINDOW_MESSAGES: usize = 64;

/// Sending pauses at this many bytes in flight. Enough for 100 MB/s at a round-trip time of 80 ms.
pub(super) const WINDOW_BYTES: usize = 8 << 20;

/// Ticks (quarters of the idle timeout) after which a connection without activity, or a stream with
/// pending requests and no progress, is dead. See urgent.rs for why ticks are counted instead of
/// elapsed time.
const DEAD_AFTER: u32 = 5;

/// Capacity of the queue of stream open requests. Each supersedes the previous, so few are needed.
pub(super) const QUEUED_STREAMS: usize = 4;

/// Requests queued behind the window. More than one, so that writes can be batched.
const QUEUED_REQUESTS: usize = 4;

/// The sending half of a stream. Dropping it ends the stream after the outstanding replies.
#[derive(Debug)]
pub struct AppendSender(mpsc::Sender<AppendRequest>);

impl AppendSender {
    /// Sends a request, waiting while the window is full.
    ///
    /// # Errors
    /// Fails if the stream has ended. The receiving half yields the reason.
    pub async fn send(&self, request: AppendRequest) -> Result<(), PeerError> {
        self.0.send(request).await.map_err(|_| PeerError::Disconnected)
    }
}

/// The receiving half of a stream: yields one reply per request, in order. The stream ends normally
/// when the sender is dropped, or after a conflict or a higher vote; otherwise the last item is an
/// error. Dropping the receiver ends the stream.
#[derive(Debug)]
pub struct AppendReceiver(mpsc::Receiver<Result<AppendReply, PeerError>>);

impl Stream for AppendReceiver {
    type Item = Result<AppendReply, PeerError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_recv(cx)
    }
}

/// A request to open a stream.
pub(super) type Opening = oneshot::Sender<Result<(AppendSender, AppendReceiver), PeerError>>;

/// Returns the frame id of a request and its reply.
pub(super) fn frame_id(stream: u32, request: u32) -> u64 {
    u64::from(stream) << 32 | u64::from(request)
}

/// Splits a frame id into stream id and sequence number.
pub(super) fn split_id(id: u64) -> (u32, u32) {
    ((id >> 32) as u32, id as u32)
}

pub(super) struct Lane {
    pub(super) dialer: Dialer,
    pub(super) queue: mpsc::Receiver<Opening>,
    /// State of the control lane, which indicates whether the peer is reachable.
    pub(super) link: watch::Receiver<Link>,
    pub(super) backoff: Backoff,
    pub(super) patience: Patience,
}

impl Lane {
    /// Runs until all handles are dropped. An open request waits for a dial in progress, and fails
    /// immediately while the peer is known to be down.
    pub(super) async fn run(mut self) {
        while !self.queue.is_closed() {
            let down = match self.dialer.dial().await {
                Ok(wire) => {
                    let since = Instant::now();
                    let end = self.converse(wire).await;
                    debug!(member = %self.dialer.target, "replication disconnected: {end}");
                    self.backoff.ended(since);
                    None
                }
                Err(error) => Some(error),
            };
            let end = self.backoff.next();
            let Lane { queue, link, backoff, .. } = &mut self;
            // While the peer is down, leave redialling to the control lane. An inbound connection
            // from the peer also ends the wait, since that lane may be stuck in an earlier attempt.
            let is_up = async {
                let _ = link.wait_for(|link| !matches!(link, Link::Down { .. })).await;
            };
            let pause = backoff.wait_and(end, is_up);
            tokio::select! {
                biased;
                () = refuse_all(queue, down) => (),
                () = pause => (),
            }
        }
    }

    /// Drives one connection until it closes, and returns the reason.
    async fn converse(&mut self, wire: Wire) -> wire::Error {
        let Wire { mut reader, mut writer } = wire;
        let mut current = Current { number: 0, active: None };
        let mut silent_ticks = 0;
        let mut ticks = quarters(self.patience.get());
        let end = loop {
            tokio::select! {
                received = reader.next() => match received {
                    Ok((_, Message::Pong)) => silent_ticks = 0,
                    Ok((id, Message::Reply(reply))) => {
                        silent_ticks = 0;
                        if let Err(error) = current.take_reply(id, reply) {
                            break error;
                        }
                    }
                    Ok((_, message)) => break wire::Error::Misplaced(message.kind()),
                    Err(error) => break error,
                },
                drained = writer.drain(), if writer.has_output() => {
                    if let Err(error) = drained {
                        break error.into();
                    }
                }
                event = current.next(), if writer.has_room() => {
                    current.handle(event, &mut writer);
                    while writer.has_room() && current.send_queued(&mut writer) {}
                }
                opening = self.queue.recv() => {
                    let Some(opening) = opening else { break wire::Error::Closed };
                    current.fail(PeerError::Superseded);
                    current = Current::open(current.number.wrapping_add(1), opening);
                }
                _ = ticks.tick() => {
                    ticks.reset_after(quarter(self.patience.get()));
                    let has_advanced = writer.take_advanced();
                    silent_ticks = if has_advanced { 0 } else { silent_ticks + 1 };
                    if silent_ticks >= DEAD_AFTER || current.is_dead(has_advanced) {
                        break wire::Error::Silent;
                    }
                    if silent_ticks == PING_AFTER {
                        writer.put(0, &Message::Ping);
                    }
                }
            }
        };
        let is_silent = matches!(end, wire::Error::Silent);
        current.fail(if is_silent { PeerError::TimedOut } else { PeerError::Disconnected });
        end
    }
}

/// Fails open requests with `down` until the queue closes. If the peer is not known to be down,
/// leaves them queued.
async fn refuse_all(queue: &mut mpsc::Receiver<Opening>, down: Option<PeerError>) {
    let Some(error) = down else { return std::future::pending().await };
    while let Some(opening) = queue.recv().await {
        let _ = opening.send(Err(error.clone())); // the caller may be gone
    }
}

/// The latest stream on a connection. `active` is `None` once it has ended.
struct Current {
    number: u32,
    active: Option<Active>,
}

struct Active {
    requests: mpsc::Receiver<AppendRequest>,
    /// The sender has been dropped and `requests` is drained.
    complete: bool,
    replies: Replies,
    /// Channel capacity for the next reply. Reserved before a request is dequeued, so that a slow
    /// receiver blocks new requests rather than the connection.
    slot: Option<Slot>,
    /// Channel capacity reserved for a final error.
    last: Slot,
    in_flight: VecDeque<InFlight>,
    in_flight_bytes: usize,
    /// Sequence number of the next request.
    next: u32,
    /// Sequence number of the next reply.
    answered: u32,
    quiet_ticks: u32,
}

type Replies = mpsc::Sender<Result<AppendReply, PeerError>>;
type Slot = mpsc::OwnedPermit<Result<AppendReply, PeerError>>;

struct InFlight {
    bytes: usize,
    slot: Slot,
}

/// An action by the owner of the stream.
enum Event {
    Request(AppendRequest),
    /// The sender was dropped.
    Complete,
    /// The receiver was dropped.
    Abandoned,
}

impl Current {
    fn open(number: u32, opening: Opening) -> Current {
        let (request_sender, requests) = mpsc::channel(QUEUED_REQUESTS);
        let (replies, reply_receiver) = mpsc::channel(WINDOW_MESSAGES + 1); // one for `last`
        let last = replies.clone().try_reserve_owned().expect("new channel has capacity");
        let halves = (AppendSender(request_sender), AppendReceiver(reply_receiver));
        let is_wanted = opening.send(Ok(halves)).is_ok();
        let active = is_wanted.then_some(Active {
            requests,
            complete: false,
            replies,
            slot: None,
            last,
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            next: 0,
            answered: 0,
            quiet_ticks: 0,
        });
        Current { number, active }
    }

    /// Waits for the next event. Cancel-safe.
    async fn next(&mut self) -> Event {
        let Some(active) = &mut self.active else { return std::future::pending().await };
        let has_room = active.has_room();
        let Active { requests, replies, slot, .. } = active;
        let request = async {
            if slot.is_none() {
                let Ok(reserved) = replies.clone().reserve_owned().await else {
                    return Event::Abandoned;
                };
                *slot = Some(reserved);
            }
            requests.recv().await.map_or(Event::Complete, Event::Request)
        };
        tokio::select! {
            event = request, if has_room => event,
            () = replies.closed() => Event::Abandoned,
        }
    }

    fn handle(&mut self, event: Event, writer: &mut Writer) {
        let Some(active) = &mut self.active else { return };
        match event {
            Event::Request(request) => active.send(self.number, request, writer),
            Event::Complete => active.complete = true,
            Event::Abandoned => self.active = None,
        }
        self.end_if_done();
    }

    /// Sends a queued request if possible without waiting. Returns whether it did.
    fn send_queued(&mut self, writer: &mut Writer) -> bool {
        let Some(active) = self.active.as_mut().filter(|active| active.has_room()) else {
            return false;
        };
        if active.slot.is_none() {
            active.slot = active.replies.clone().try_reserve_owned().ok();
        }
        if active.slot.is_none() {
            return false;
        }
        let Ok(request) = active.requests.try_recv() else { return false };
        active.send(self.number, request, writer);
        true
    }

    fn take_reply(&mut self, id: u64, reply: Reply) -> Result<(), wire::Error> {
        let (number, request) = split_id(id);
        let Some(active) = self.active.as_mut().filter(|_| number == self.number) else {
            return Ok(()); // late reply to an ended stream
        };
        let reply = match reply {
            Reply::Append(reply) => reply,
            Reply::Failed(failed) => {
                self.fail(PeerError::Failed(failed));
                return Ok(());
            }
            Reply::Vote(_)
            | Reply::Transfer(_)
            | Reply::Vacancy(_)
            | Reply::Confirm(_)
            | Reply::Call(_)
            | Reply::Snapshot(_) => {
                return Err(wire::Error::Misplaced(Message::Reply(reply).kind()));
            }
        };
        let is_next = request == active.answered;
        let Some(first) = active.in_flight.pop_front().filter(|_| is_next) else {
            return Err(wire::Error::Misplaced(Message::Reply(Reply::Append(reply)).kind()));
        };
        active.answered = active.answered.wrapping_add(1);
        active.in_flight_bytes -= first.bytes;
        active.quiet_ticks = 0;
        let is_last = ends_stream(&reply);
        first.slot.send(Ok(reply));
        if is_last {
            self.active = None;
        }
        self.end_if_done();
        Ok(())
    }

    fn end_if_done(&mut self) {
        self.active.take_if(|active| active.complete && active.in_flight.is_empty());
    }

    fn fail(&mut self, error: PeerError) {
        if let Some(active) = self.active.take() {
            active.last.send(Err(error));
        }
    }

    /// Counts a tick and returns whether the stream has timed out.
    fn is_dead(&mut self, has_advanced: bool) -> bool {
        let Some(active) = &mut self.active else { return false };
        let is_quiet = !active.in_flight.is_empty() && !has_advanced;
        active.quiet_ticks = if is_quiet { active.quiet_ticks + 1 } else { 0 };
        active.quiet_ticks >= DEAD_AFTER
    }
}

impl Active {
    fn has_room(&self) -> bool {
        !self.complete && self.in_flight_bytes < WINDOW_BYTES
    }

    fn send(&mut self, number: u32, mut request: AppendRequest, writer: &mut Writer) {
        if !writer.takes_traces() {
            request.traces = Vec::new();
        }
        let slot = self.slot.take().expect("slot is reserved before dequeuing");
        let bytes = request.bytes();
        writer.put(frame_id(number, self.next), &Message::Request(Request::Append(request)));
        self.next = self.next.wrapping_add(1);
        self.in_flight.push_back(InFlight { bytes, slot });
        self.in_flight_bytes += bytes;
    }
}

/// Returns whether `reply` ends the stream, because the leader must probe the follower's log again.
pub(super) fn ends_stream(reply: &AppendReply) -> bool {
    match reply {
        AppendReply::Accepted(_) => false,
        AppendReply::Conflict(_) | AppendReply::HigherVote(_) => true,
    }
}
