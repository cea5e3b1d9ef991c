//! The replication lane to one peer: pipelined append requests with in-order replies.
//!
//! The connection is opened before any stream, so that a new leader can send its first entries
//! immediately, and it outlives streams. A frame id consists of the stream id and the request's
//! sequence number, 32 bits each. The first request with a new stream id ends the previous stream
//! on both sides.

use std::{
    collections::VecDeque,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
};

use futures::Stream;
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, sleep_until},
};
use tracing::debug;

use super::{
    LinkState, PeerError,
    control::PING_AFTER,
    dial::{Backoff, Dialer},
    rtt::IdleTimeout,
    wire::{self, Wire, Writer},
};
use crate::message::{AppendReply, AppendRequest, Message, Reply, Request};
use orrery_concurrency::watch;

/// Maximum requests per stream whose replies have not been consumed. The receiver buffers this many
/// and closes a connection that exceeds it, so both sides must use the same value.
pub(super) const WINDOW_MESSAGES: usize = 64;

/// Sending pauses at this many bytes in flight. Enough for 100 MB/s at a round-trip time of 80 ms.
pub(super) const WINDOW_BYTES: usize = 8 << 20;

/// Ticks (quarters of the idle timeout) after which a connection without activity, or a stream with
/// pending requests and no progress, is dead. See control.rs for why ticks are counted instead of
/// elapsed time.
const TIMEOUT_TICKS: u32 = 5;

/// Replaces [`TIMEOUT_TICKS`] for a stream while commits are blocked. A timeout discards the
/// pending acknowledgements, so a quorum with slower fsyncs would never commit. At other times it
/// reopens the window, which lets a follower with a stalled log receive and apply what the others
/// commit.
const BLOCKED_TIMEOUT_TICKS: u32 = 40;

/// Ticks for which a connection without pending requests is not probed after a pong. The control
/// lane monitors the peer meanwhile, and any change of its state ends the pause.
const QUIET_TICKS: u32 = 20;

/// Capacity of the queue of stream open requests. Each supersedes the previous, so few are needed.
pub(super) const QUEUED_STREAMS: usize = 4;

/// Requests queued behind the window. More than one, so that writes can be batched.
const QUEUED_REQUESTS: usize = 4;

/// The sending half of a stream. Dropping it ends the stream once its first request and all entries
/// are acknowledged.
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
pub(super) type OpenRequest = oneshot::Sender<Result<(AppendSender, AppendReceiver), PeerError>>;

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
    pub(super) queue: mpsc::Receiver<OpenRequest>,
    /// State of the control lane, which indicates whether the peer is reachable.
    pub(super) link: watch::Receiver<LinkState>,
    pub(super) backoff: Backoff,
    pub(super) idle_timeout: IdleTimeout,
    pub(super) is_commit_blocked: Arc<AtomicBool>,
}

impl Lane {
    /// Runs until all handles are dropped. An open request waits for a dial in progress, and fails
    /// immediately while the peer is known to be down.
    pub(super) async fn run(mut self) {
        while !self.queue.is_closed() {
            let down = match self.dialer.dial().await {
                Ok(wire) => {
                    let since = Instant::now();
                    let reason = self.drive(wire).await;
                    debug!(member = %self.dialer.target, "replication disconnected: {reason}");
                    self.backoff.on_disconnect(since);
                    None
                }
                Err(error) => Some(error),
            };
            let deadline = self.backoff.next();
            let Lane { queue, link, backoff, .. } = &mut self;
            let reject = reject_all(queue, down, link.clone());
            // While the peer is down, leave redialling to the control lane. An inbound connection
            // from the peer also ends the wait, since that lane may be stuck in an earlier attempt.
            let is_up = async {
                let _ = link.wait_for(|link| !matches!(link, LinkState::Down { .. })).await;
            };
            let delay = backoff.wait_and(deadline, is_up);
            tokio::select! {
                biased;
                () = reject => (),
                () = delay => (),
            }
        }
    }

    fn stream_timeout_ticks(&self) -> u32 {
        if self.is_commit_blocked.load(Ordering::Relaxed) {
            BLOCKED_TIMEOUT_TICKS
        } else {
            TIMEOUT_TICKS
        }
    }

    /// Drives one connection until it closes, and returns the reason.
    async fn drive(&mut self, wire: Wire) -> wire::Error {
        let Wire { mut reader, mut writer } = wire;
        let mut current = StreamState { stream_id: 0, active: None };
        let mut idle_ticks = 0;
        let mut quiet_ticks = 0;
        let mut tick = std::pin::pin!(sleep_until(Instant::now()));
        let reason = loop {
            tokio::select! {
                received = reader.next() => match received {
                    Ok((_, Message::Pong)) => (idle_ticks, quiet_ticks) = (0, QUIET_TICKS),
                    Ok((id, Message::Reply(reply))) => {
                        idle_ticks = 0;
                        if let Err(error) = current.on_reply(id, reply) {
                            break error;
                        }
                    }
                    Ok((_, message)) => break wire::Error::Unexpected(message.kind()),
                    Err(error) => break error,
                },
                drained = writer.drain(), if writer.has_output() => {
                    if let Err(error) = drained {
                        break error.into();
                    }
                }
                event = current.next(), if writer.has_capacity() => {
                    current.handle(event, &mut writer);
                    while writer.has_capacity() && current.send_queued(&mut writer) {}
                }
                open = self.queue.recv() => {
                    let Some(open) = open else { break wire::Error::Closed };
                    current.fail(PeerError::Superseded);
                    current = StreamState::open(current.stream_id.wrapping_add(1), open);
                }
                () = &mut tick => {
                    tick.as_mut().reset(self.idle_timeout.next_tick());
                    if self.link.has_changed().unwrap_or(true) || current.is_waiting() {
                        self.link.mark_unchanged();
                        quiet_ticks = 0;
                    }
                    if quiet_ticks > 0 {
                        quiet_ticks -= 1;
                        continue;
                    }
                    let has_advanced = writer.take_progress();
                    idle_ticks = if has_advanced { 0 } else { idle_ticks + 1 };
                    let limit = self.stream_timeout_ticks();
                    if idle_ticks >= TIMEOUT_TICKS || current.is_dead(has_advanced, limit) {
                        break wire::Error::IdleTimeout;
                    }
                    if idle_ticks == PING_AFTER {
                        writer.put(0, &Message::Ping);
                    }
                }
            }
        };
        let timed_out = matches!(reason, wire::Error::IdleTimeout);
        current.fail(if timed_out { PeerError::TimedOut } else { PeerError::Disconnected });
        reason
    }
}

/// Fails open requests until the queue closes, with this lane's dial error `down` or else that of
/// the control lane. Requests stay queued only while the peer is not known to be down, because
/// openraft waits for them when it stops.
async fn reject_all(
    queue: &mut mpsc::Receiver<OpenRequest>,
    mut down: Option<PeerError>,
    mut link: watch::Receiver<LinkState>,
) {
    if down.is_none() {
        let state = link.wait_for(|link| link.error().is_some()).await;
        down = state.ok().and_then(|link| link.error());
    }
    let error = down.unwrap_or(PeerError::Stopped);
    while let Some(open) = queue.recv().await {
        let _ = open.send(Err(error.clone())); // the caller may be gone
    }
}

/// The latest stream on a connection. `active` is `None` once it has ended.
struct StreamState {
    stream_id: u32,
    active: Option<ActiveStream>,
}

struct ActiveStream {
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
    next_request: u32,
    /// Sequence number of the next reply.
    next_reply: u32,
    stall_ticks: u32,
}

type Replies = mpsc::Sender<Result<AppendReply, PeerError>>;
type Slot = mpsc::OwnedPermit<Result<AppendReply, PeerError>>;

struct InFlight {
    bytes: usize,
    /// The request only carries the commit index, so the follower delays its reply.
    is_commit_only: bool,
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

impl StreamState {
    fn open(stream_id: u32, open: OpenRequest) -> StreamState {
        let (request_sender, requests) = mpsc::channel(QUEUED_REQUESTS);
        let (replies, reply_receiver) = mpsc::channel(WINDOW_MESSAGES + 1); // one for `last`
        let last = replies.clone().try_reserve_owned().expect("new channel has capacity");
        let halves = (AppendSender(request_sender), AppendReceiver(reply_receiver));
        let has_caller = open.send(Ok(halves)).is_ok();
        let active = has_caller.then_some(ActiveStream {
            requests,
            complete: false,
            replies,
            slot: None,
            last,
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            next_request: 0,
            next_reply: 0,
            stall_ticks: 0,
        });
        StreamState { stream_id, active }
    }

    /// Waits for the next event. Cancel-safe.
    async fn next(&mut self) -> Event {
        let Some(active) = &mut self.active else { return std::future::pending().await };
        let has_capacity = active.has_capacity();
        let ActiveStream { requests, replies, slot, .. } = active;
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
            event = request, if has_capacity => event,
            () = replies.closed() => Event::Abandoned,
        }
    }

    fn handle(&mut self, event: Event, writer: &mut Writer) {
        let Some(active) = &mut self.active else { return };
        match event {
            Event::Request(request) => active.send(self.stream_id, request, writer),
            Event::Complete => active.complete = true,
            Event::Abandoned => self.active = None,
        }
        self.end_if_done();
    }

    /// Sends a queued request if possible without waiting. Returns whether it did.
    fn send_queued(&mut self, writer: &mut Writer) -> bool {
        let Some(active) = self.active.as_mut().filter(|active| active.has_capacity()) else {
            return false;
        };
        if active.slot.is_none() {
            active.slot = active.replies.clone().try_reserve_owned().ok();
        }
        if active.slot.is_none() {
            return false;
        }
        let Ok(request) = active.requests.try_recv() else { return false };
        active.send(self.stream_id, request, writer);
        true
    }

    fn on_reply(&mut self, id: u64, reply: Reply) -> Result<(), wire::Error> {
        let (stream_id, request) = split_id(id);
        let Some(active) = self.active.as_mut().filter(|_| stream_id == self.stream_id) else {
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
            | Reply::LeaderLost(_)
            | Reply::Confirm(_)
            | Reply::Call(_)
            | Reply::Snapshot(_) => {
                return Err(wire::Error::Unexpected(Message::Reply(reply).kind()));
            }
        };
        let is_next = request == active.next_reply;
        let Some(first) = active.in_flight.pop_front().filter(|_| is_next) else {
            return Err(wire::Error::Unexpected(Message::Reply(Reply::Append(reply)).kind()));
        };
        active.next_reply = active.next_reply.wrapping_add(1);
        active.in_flight_bytes -= first.bytes;
        active.stall_ticks = 0;
        let is_last = ends_stream(&reply);
        first.slot.send(Ok(reply));
        if is_last {
            self.active = None;
        }
        self.end_if_done();
        Ok(())
    }

    fn is_waiting(&self) -> bool {
        self.active.as_ref().is_some_and(|active| !active.in_flight.is_empty())
    }

    fn end_if_done(&mut self) {
        self.active.take_if(|active| {
            active.complete && active.in_flight.iter().all(|request| request.is_commit_only)
        });
    }

    fn fail(&mut self, error: PeerError) {
        if let Some(active) = self.active.take() {
            active.last.send(Err(error));
        }
    }

    /// Counts a tick and returns whether the stream has been stalled for `limit` ticks.
    fn is_dead(&mut self, has_advanced: bool, limit: u32) -> bool {
        let Some(active) = &mut self.active else { return false };
        let is_stalled = !active.in_flight.is_empty() && !has_advanced;
        active.stall_ticks = if is_stalled { active.stall_ticks + 1 } else { 0 };
        active.stall_ticks >= limit
    }
}

impl ActiveStream {
    fn has_capacity(&self) -> bool {
        !self.complete && self.in_flight_bytes < WINDOW_BYTES
    }

    fn send(&mut self, stream_id: u32, request: AppendRequest, writer: &mut Writer) {
        let slot = self.slot.take().expect("slot is reserved before dequeuing");
        let bytes = request.bytes();
        let is_commit_only = request.entries.is_empty() && self.next_request > 0;
        let id = frame_id(stream_id, self.next_request);
        writer.put(id, &Message::Request(Request::Append(request)));
        self.next_request = self.next_request.wrapping_add(1);
        self.in_flight.push_back(InFlight { bytes, is_commit_only, slot });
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
