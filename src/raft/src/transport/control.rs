//! Control lane to a peer: concurrent requests, matched to their replies by ID.
//!
//! The lane stays connected, or keeps redialing, even when idle. It thereby tracks the peer's
//! liveness, and vote requests never wait for a handshake.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::{
    sync::{Notify, mpsc, oneshot},
    time::{Instant, sleep_until},
};
use tracing::info;

use super::{
    LinkState, PeerError,
    dial::{Backoff, Dialer},
    error_log::LogDeduplicator,
    rtt::{IdleTimeout, RttWindow},
    wire::{self, Wire, Writer},
};
use crate::message::{Message, Reply, Request};
use orrery_concurrency::watch;
use orrery_telemetry::Histogram;

/// Capacity of the request queue. When it is full, callers block until their own timeouts.
pub(super) const QUEUED_REQUESTS: usize = 1024;

/// Maximum in-flight requests per connection. The receiver runs this many handlers concurrently and
/// fails any excess, so both sides must use the same value.
pub(super) const INFLIGHT_MAX: usize = 4096;

/// Ticks between pings; a tick is a quarter of the idle timeout. A pong never waits for disk I/O,
/// so pings also measure the round-trip time.
pub(super) const PING_AFTER: u32 = 2;
/// Idle ticks after which a connection is considered dead. Counting ticks instead of elapsed time
/// lets a process that was paused read its pending input before it times out.
const DEAD_AFTER: u32 = 5;

/// Failed dials after which fallback addresses are tried in addition to the advertised ones.
const SEARCH_AFTER: u32 = 3;

/// Downtime before dial failures are logged, so that a plain restart causes no warning.
const LOG_AFTER: Duration = Duration::from_secs(2);

/// A queued request and its reply channel.
pub(super) struct QueuedRequest {
    pub(super) request: Request,
    pub(super) tx: oneshot::Sender<Result<Reply, PeerError>>,
}

impl QueuedRequest {
    fn fail(self, error: PeerError) {
        let _ = self.tx.send(Err(error)); // the caller may be gone
    }
}

pub(super) struct ControlLane {
    pub(super) dialer: Dialer,
    pub(super) queue: mpsc::Receiver<QueuedRequest>,
    pub(super) link: watch::Sender<LinkState>,
    pub(super) backoff: Backoff,
    pub(super) idle_timeout: IdleTimeout,
    pub(super) round_trips: RttWindow,
    /// Counts replies and pongs.
    pub(super) replies: Arc<AtomicU64>,
    /// Notifies the replication lane that the peer is reachable.
    pub(super) reachable: Arc<Notify>,
    /// Notified on each new connection. Shared by the lanes of all peers.
    pub(super) established: Arc<Notify>,
}

impl ControlLane {
    /// Runs until all request senders are dropped.
    pub(super) async fn run(mut self) {
        let mut dedup = LogDeduplicator::default();
        let mut failures = 0;
        while !self.queue.is_closed() {
            match self.dial(failures >= SEARCH_AFTER).await {
                Ok(wire) => {
                    dedup.reset();
                    failures = 0;
                    info!(member = %self.dialer.target, "connected");
                    // Matches etcd's log line, which startup scripts such as Bitnami's wait for.
                    info!(
                        local_member_id = %self.dialer.identity.member,
                        remote_peer_id = %self.dialer.target,
                        "established TCP streaming connection with remote peer"
                    );
                    let since = Instant::now();
                    self.link.send_replace(LinkState::Up { since });
                    let _connected = self.dialer.metrics.track_active();
                    self.reachable.notify_one();
                    self.established.notify_one();
                    let cause = self.serve(wire).await;
                    info!(member = %self.dialer.target, "disconnected: {cause}");
                    self.link.send_replace(LinkState::Dialling);
                    self.backoff.on_disconnect(since);
                }
                Err(error) => {
                    self.fail_queued(&error);
                    self.link.send_if_modified(|link| record_failure(link, &error));
                    failures += 1;
                    if self.is_down_for(LOG_AFTER) {
                        dedup.log(self.dialer.target, &error);
                    }
                }
            }
            self.back_off().await;
        }
    }

    /// Dials the peer. If the link is known to be down, requests fail fast in the meantime.
    async fn dial(&mut self, search: bool) -> Result<Wire, PeerError> {
        let down = self.link.borrow().error();
        let dialer = &self.dialer;
        let dial = async { if search { dialer.dial_any().await } else { dialer.dial().await } };
        let fail_fast = fail_all(&mut self.queue, down);
        tokio::select! {
            result = dial => result,
            () = fail_fast => Err(PeerError::Stopped),
        }
    }

    fn is_down_for(&self, time: Duration) -> bool {
        matches!(&*self.link.borrow(), LinkState::Down { since, .. } if since.elapsed() >= time)
    }

    async fn back_off(&mut self) {
        let deadline = self.backoff.next();
        let down = self.link.borrow().error();
        tokio::select! {
            () = self.backoff.wait(deadline) => (),
            () = fail_all(&mut self.queue, down) => (),
        }
    }

    fn fail_queued(&mut self, error: &PeerError) {
        while let Ok(pending) = self.queue.try_recv() {
            pending.fail(error.clone());
        }
    }

    /// Serves a connection until it closes, and returns the cause.
    async fn serve(&mut self, wire: Wire) -> wire::Error {
        let Wire { mut reader, mut writer } = wire;
        let round_trip = self.dialer.metrics.round_trip.clone();
        let mut inflight = Inflight { requests: BTreeMap::new(), next_id: 1, round_trip };
        let mut ping_sent: Option<Instant> = None;
        let mut idle_ticks = 0;
        let mut ping_ticks = 0;
        let mut tick = std::pin::pin!(sleep_until(Instant::now()));
        let cause = loop {
            tokio::select! {
                received = reader.next() => match received {
                    Ok((_, Message::Pong)) => {
                        self.replies.fetch_add(1, Ordering::Relaxed);
                        idle_ticks = 0;
                        if let Some(sent) = ping_sent.take() {
                            self.round_trips.record(sent.elapsed());
                            inflight.observe_rtt(Some(sent));
                        }
                    }
                    Ok((id, Message::Reply(reply))) => {
                        self.replies.fetch_add(1, Ordering::Relaxed);
                        idle_ticks = 0;
                        inflight.complete(id, reply);
                    }
                    Ok((_, message)) => break wire::Error::Unexpected(message.kind()),
                    Err(error) => break error,
                },
                drained = writer.drain(), if writer.has_output() => {
                    if let Err(error) = drained {
                        break error.into();
                    }
                }
                next = self.queue.recv(), if writer.has_capacity() && inflight.has_capacity() => {
                    let Some(pending) = next else { break wire::Error::Closed };
                    inflight.send(pending, &mut writer);
                    while writer.has_capacity() && inflight.has_capacity() {
                        let Ok(pending) = self.queue.try_recv() else { break };
                        inflight.send(pending, &mut writer);
                    }
                }
                () = &mut tick => {
                    tick.as_mut().reset(self.idle_timeout.next_tick());
                    idle_ticks = if writer.take_progress() { 0 } else { idle_ticks + 1 };
                    ping_ticks += 1;
                    if idle_ticks >= DEAD_AFTER {
                        break wire::Error::IdleTimeout;
                    } else if ping_ticks >= PING_AFTER && ping_sent.is_none() {
                        writer.put(0, &Message::Ping);
                        ping_sent = Some(Instant::now());
                        ping_ticks = 0;
                    }
                }
            }
        };
        for req in inflight.requests.into_values() {
            let _ = req.tx.send(Err(PeerError::Disconnected)); // the caller may be gone
        }
        cause
    }
}

/// Fails every request with `down` until the queue closes. If `down` is `None`, leaves requests
/// queued and never returns.
async fn fail_all(queue: &mut mpsc::Receiver<QueuedRequest>, down: Option<PeerError>) {
    let Some(error) = down else { return std::future::pending().await };
    while let Some(pending) = queue.recv().await {
        pending.fail(error.clone());
    }
}

/// Marks the link as down and returns whether its state changed. Repeating the same error is not a
/// change.
fn record_failure(link: &mut LinkState, error: &PeerError) -> bool {
    let since = match link {
        LinkState::Down { error: prev, .. } if prev == error => return false,
        LinkState::Down { since, .. } => *since,
        LinkState::Dialling | LinkState::Up { .. } => Instant::now(),
    };
    *link = LinkState::Down { since, error: error.clone() };
    true
}

/// In-flight requests on a connection. The map is ordered so that a disconnect fails them in a
/// deterministic order in simulations.
struct Inflight {
    requests: BTreeMap<u64, InflightRequest>,
    next_id: u64,
    round_trip: Histogram,
}

struct InflightRequest {
    tx: oneshot::Sender<Result<Reply, PeerError>>,
    /// Send time, set only for requests that the peer handles immediately.
    sent_at: Option<Instant>,
}

impl Inflight {
    fn has_capacity(&self) -> bool {
        self.requests.len() < INFLIGHT_MAX
    }

    fn send(&mut self, pending: QueuedRequest, writer: &mut Writer) {
        if pending.tx.is_closed() {
            return; // cancelled while queued
        }
        let sent_at = measures_rtt(&pending.request).then(Instant::now);
        writer.put(self.next_id, &Message::Request(pending.request));
        self.requests.insert(self.next_id, InflightRequest { tx: pending.tx, sent_at });
        self.next_id += 1;
    }

    fn complete(&mut self, id: u64, reply: Reply) {
        if let Some(InflightRequest { tx, sent_at }) = self.requests.remove(&id) {
            self.observe_rtt(sent_at);
            let _ = tx.send(Ok(reply)); // the caller may be gone
        }
    }

    /// Records the round-trip time of a message sent at `sent`.
    fn observe_rtt(&self, sent: Option<Instant>) {
        if let Some(sent) = sent {
            self.round_trip.observe(sent.elapsed());
        }
    }
}

/// Returns whether the reply takes only a network round trip, as for heartbeats.
fn measures_rtt(request: &Request) -> bool {
    matches!(request, Request::Append(_) | Request::Confirm(_))
}
