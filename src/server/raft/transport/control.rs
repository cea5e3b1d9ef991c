//! Control lane to a peer: concurrent requests, matched to their replies by ID.
//!
//! The lane stays connected, or keeps redialing, even when idle. It thereby tracks the peer's
//! liveness, and vote requests never wait for a handshake.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::{
    sync::{Notify, mpsc, oneshot},
    time::Instant,
};
use tracing::info;

use super::{
    Link, PeerError,
    dial::{Backoff, Dialer},
    error_log::Trouble,
    rtt::{Patience, RoundTrips},
    wire::{self, Wire, Writer, quarter, quarters},
};
use crate::raft::message::{Message, Reply, Request};
use base::{sync::watch, telemetry::Histogram};

/// Capacity of the request queue. When it is full, callers block until their own timeouts.
pub(super) const QUEUED_REQUESTS: usize = 1024;

/// Maximum in-flight requests per connection. The receiver runs this many handlers concurrently and
/// fails any excess, so both sides must use the same value.
pub(super) const OPEN_REQUESTS: usize = 4096;

/// Ticks between pings; a tick is a quarter of the idle timeout. A pong never waits for disk I/O,
/// so pings also measure the round-trip time.
pub(super) const PING_AFTER: u32 = 2;
/// Idle ticks after which a connection is considered dead. Counting ticks instead of elapsed time
/// lets a process that was paused read its pending input before it times out.
const DEAD_AFTER: u32 = 5;

/// Failed dials after which fallback addresses are tried in addition to the listed ones.
const SEARCH_AFTER: u32 = 3;

/// Downtime before dial failures are logged, so that a plain restart causes no warning.
const TELL_AFTER: Duration = Duration::from_secs(2);

/// A queued request and its reply channel.
pub(super) struct Pending {
    pub(super) request: Request,
    pub(super) answer: oneshot::Sender<Result<Reply, PeerError>>,
}

impl Pending {
    fn fail(self, error: PeerError) {
        let _ = self.answer.send(Err(error)); // the caller may be gone
    }
}

pub(super) struct Lane {
    pub(super) dialer: Dialer,
    pub(super) queue: mpsc::Receiver<Pending>,
    pub(super) link: watch::Sender<Link>,
    pub(super) backoff: Backoff,
    pub(super) patience: Patience,
    pub(super) round_trips: RoundTrips,
    /// Notifies the replication lane that the peer is reachable.
    pub(super) reached: Arc<Notify>,
    /// Notified on each new connection. Shared by the lanes of all peers.
    pub(super) established: Arc<Notify>,
}

impl Lane {
    /// Runs until all request senders are dropped.
    pub(super) async fn run(mut self) {
        let (mut trouble, mut failures) = (Trouble::default(), 0);
        while !self.queue.is_closed() {
            match self.dial(failures >= SEARCH_AFTER).await {
                Ok(wire) => {
                    trouble.is_over();
                    failures = 0;
                    info!(member = %self.dialer.target, "connected");
                    // Matches etcd's log line, which startup scripts such as Bitnami's wait for.
                    info!(
                        local_member_id = %self.dialer.identity.member,
                        remote_peer_id = %self.dialer.target,
                        "established TCP streaming connection with remote peer"
                    );
                    let since = Instant::now();
                    self.link.send_replace(Link::Up { since });
                    let _connected = self.dialer.meter.connected();
                    self.reached.notify_one();
                    self.established.notify_one();
                    let end = self.converse(wire).await;
                    info!(member = %self.dialer.target, "disconnected: {end}");
                    self.link.send_replace(Link::Dialling);
                    self.backoff.ended(since);
                }
                Err(error) => {
                    self.refuse_queued(&error);
                    self.link.send_if_modified(|link| note_failure(link, &error));
                    failures += 1;
                    if self.is_down_for(TELL_AFTER) {
                        trouble.tell(self.dialer.target, &error);
                    }
                }
            }
            self.pause().await;
        }
    }

    /// Dials the peer. If the link is known to be down, requests fail fast in the meantime.
    async fn dial(&mut self, search: bool) -> Result<Wire, PeerError> {
        let down = self.link.borrow().error();
        let dialer = &self.dialer;
        let dial = async { if search { dialer.search().await } else { dialer.dial().await } };
        let refuse = refuse_all(&mut self.queue, down);
        tokio::select! {
            result = dial => result,
            () = refuse => Err(PeerError::Stopped),
        }
    }

    fn is_down_for(&self, time: Duration) -> bool {
        matches!(&*self.link.borrow(), Link::Down { since, .. } if since.elapsed() >= time)
    }

    async fn pause(&mut self) {
        let end = self.backoff.next();
        let down = self.link.borrow().error();
        tokio::select! {
            () = self.backoff.wait(end) => (),
            () = refuse_all(&mut self.queue, down) => (),
        }
    }

    fn refuse_queued(&mut self, error: &PeerError) {
        while let Ok(pending) = self.queue.try_recv() {
            pending.fail(error.clone());
        }
    }

    /// Serves a connection until it closes, and returns the cause.
    async fn converse(&mut self, wire: Wire) -> wire::Error {
        let Wire { mut reader, mut writer } = wire;
        let round_trip = self.dialer.meter.round_trip.clone();
        let mut open = Open { answers: BTreeMap::new(), next_id: 1, round_trip };
        let mut pinged: Option<Instant> = None;
        let (mut silent_ticks, mut unasked_ticks) = (0, 0);
        let mut ticks = quarters(self.patience.get());
        let end = loop {
            tokio::select! {
                received = reader.next() => match received {
                    Ok((_, Message::Pong)) => {
                        silent_ticks = 0;
                        if let Some(sent) = pinged.take() {
                            self.round_trips.note(sent.elapsed());
                            open.returned(Some(sent));
                        }
                    }
                    Ok((id, Message::Reply(reply))) => {
                        silent_ticks = 0;
                        open.answer(id, reply);
                    }
                    Ok((_, message)) => break wire::Error::Misplaced(message.kind()),
                    Err(error) => break error,
                },
                drained = writer.drain(), if writer.has_output() => {
                    if let Err(error) = drained {
                        break error.into();
                    }
                }
                pending = self.queue.recv(), if writer.has_room() && open.has_room() => {
                    let Some(pending) = pending else { break wire::Error::Closed };
                    open.ask(pending, &mut writer);
                    while writer.has_room() && open.has_room() {
                        let Ok(pending) = self.queue.try_recv() else { break };
                        open.ask(pending, &mut writer);
                    }
                }
                _ = ticks.tick() => {
                    ticks.reset_after(quarter(self.patience.get()));
                    silent_ticks = if writer.take_advanced() { 0 } else { silent_ticks + 1 };
                    unasked_ticks += 1;
                    if silent_ticks >= DEAD_AFTER {
                        break wire::Error::Silent;
                    } else if unasked_ticks >= PING_AFTER && pinged.is_none() {
                        writer.put(0, &Message::Ping);
                        (pinged, unasked_ticks) = (Some(Instant::now()), 0);
                    }
                }
            }
        };
        for asked in open.answers.into_values() {
            let _ = asked.answer.send(Err(PeerError::Disconnected)); // the caller may be gone
        }
        end
    }
}

/// Fails every request with `down` until the queue closes. If `down` is `None`, leaves requests
/// queued and never returns.
async fn refuse_all(queue: &mut mpsc::Receiver<Pending>, down: Option<PeerError>) {
    let Some(error) = down else { return std::future::pending().await };
    while let Some(pending) = queue.recv().await {
        pending.fail(error.clone());
    }
}

/// Marks the link as down and returns whether its state changed. Repeating the same error is not a
/// change.
fn note_failure(link: &mut Link, error: &PeerError) -> bool {
    let since = match link {
        Link::Down { error: known, .. } if known == error => return false,
        Link::Down { since, .. } => *since,
        Link::Dialling | Link::Up { .. } => Instant::now(),
    };
    *link = Link::Down { since, error: error.clone() };
    true
}

/// In-flight requests on a connection. The map is ordered so that a disconnect fails them in a
/// deterministic order in simulations.
struct Open {
    answers: BTreeMap<u64, Asked>,
    next_id: u64,
    round_trip: Histogram,
}

struct Asked {
    answer: oneshot::Sender<Result<Reply, PeerError>>,
    /// Send time, set only for requests that the peer handles immediately.
    at: Option<Instant>,
}

impl Open {
    fn has_room(&self) -> bool {
        self.answers.len() < OPEN_REQUESTS
    }

    fn ask(&mut self, pending: Pending, writer: &mut Writer) {
        if pending.answer.is_closed() {
            return; // cancelled while queued
        }
        let at = is_prompt(&pending.request).then(Instant::now);
        writer.put(self.next_id, &Message::Request(pending.request));
        self.answers.insert(self.next_id, Asked { answer: pending.answer, at });
        self.next_id += 1;
    }

    fn answer(&mut self, id: u64, reply: Reply) {
        if let Some(Asked { answer, at }) = self.answers.remove(&id) {
            self.returned(at);
            let _ = answer.send(Ok(reply)); // the caller may be gone
        }
    }

    /// Records the round-trip time of a message sent at `sent`.
    fn returned(&self, sent: Option<Instant>) {
        if let Some(sent) = sent {
            self.round_trip.observe(sent.elapsed());
        }
    }
}

/// Returns whether the reply takes only a network round trip, as for heartbeats.
fn is_prompt(request: &Request) -> bool {
    match request {
        Request::Append(_) | Request::Confirm(_) => true,
        Request::Vote(_) | Request::Transfer(_) | Request::Vacancy(_) | Request::Call(_) => false,
    }
}
