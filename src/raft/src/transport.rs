//! The peer transport.
//!
//! A member dials one connection per lane to each peer; the snapshot connection exists only during
//! a transfer. Outgoing and incoming requests never share a connection. The [`PeerFilter`] decides
//! which members are admitted, and their requests go to the [`Handler`]. The transport never
//! retries: a request fails if its connection closes, and the caller decides what to do.

mod accept;
mod addresses;
mod adoption;
mod control;
mod dial;
mod document;
mod error;
mod error_log;
mod handler;
pub mod handshake;
mod http;
mod incoming;
mod join;
mod link_stats;
mod peer_state;
mod replication;
mod rtt;
mod serve;
mod snapshot;
mod typed_call;
mod wire;

use std::{
    collections::BTreeMap,
    io,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures::Stream;
use tokio::{
    sync::{Notify, mpsc, oneshot},
    time::{Instant, timeout},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

pub use adoption::{AdoptionVote, Claim, fetch_claim, serve_claim};
pub use error::{PeerError, SnapshotError};
pub use handler::{AppendRequests, Handler, IncomingSnapshot, PeerFilter, SnapshotChunks};
pub use handshake::{Lane, Refusal};
pub use http::{ClusterInfo, FetchError, fetch_members};
pub use join::post_join;
pub use peer_state::{DataSource, Offer, PeerState, fetch_state, serve_state};
pub use replication::{AppendReceiver, AppendSender};

use self::{
    addresses::Addresses,
    dial::{Backoff, Dialer},
    incoming::{InboundConnections, LogRateLimiter},
    rtt::{IdleTimeout, RttWindow},
    wire::ConnectionConfig,
};
use super::{
    Ticks,
    formats::Formats,
    message::{Reply, Request, SnapshotProgress, SnapshotReply, SnapshotStart},
};
use orrery_concurrency::watch;
use orrery_net::{Listener, Network, PeerUrl, Tls};
use orrery_telemetry::{METRICS, PeerMetrics};
use orrery_types::{ClusterId, MemberId};

/// The identity of the local member.
#[derive(Clone, Copy, Debug)]
pub struct Identity {
    pub cluster: ClusterId,
    pub member: MemberId,
    /// Generated with the data directory.
    pub incarnation: u64,
    /// The Raft group; currently always 0.
    pub group: u32,
}

pub struct Options {
    pub identity: Identity,
    pub network: Arc<dyn Network>,
    /// Required for peer URLs with TLS.
    pub tls: Option<Tls>,
    pub filter: Arc<dyn PeerFilter>,
    /// A connection with pending requests and no activity for this long is closed. About 1 election
    /// timeout; see also [`Peers::set_idle_timeout`].
    pub idle_timeout: Duration,
    /// Maximum message size in both directions:
    /// [`PAYLOAD_BYTES_MAX`](super::frame::PAYLOAD_BYTES_MAX), unless requests may be larger. Must
    /// be the same on all members.
    pub payload_bytes_max: usize,
    pub formats: Formats,
    /// Seed for the dial backoff jitter.
    pub seed: u64,
}

/// The state of the control connection to a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LinkState {
    /// Connecting or reconnecting.
    Dialling,
    Up {
        since: Instant,
    },
    /// The last dial failed; retries continue.
    Down {
        since: Instant,
        error: PeerError,
    },
}

impl LinkState {
    fn error(&self) -> Option<PeerError> {
        match self {
            LinkState::Dialling | LinkState::Up { .. } => None,
            LinkState::Down { error, .. } => Some(error.clone()),
        }
    }
}

/// Handle to the peer transport. Cheap to clone.
#[derive(Clone)]
pub struct Peers {
    inner: Arc<Inner>,
}

struct Inner {
    options: Options,
    idle_timeout: IdleTimeout,
    is_commit_blocked: Arc<AtomicBool>,
    peers: Mutex<BTreeMap<MemberId, Peer>>,
    incoming: Arc<InboundConnections>,
    /// Limits logging of failed handshakes to 1 line per second.
    log_limiter: LogRateLimiter,
    /// Notified whenever a control connection is established.
    established: Arc<Notify>,
    stop: CancellationToken,
    tasks: TaskTracker,
}

/// The outgoing connections to one peer.
struct Peer {
    addresses: Arc<Addresses>,
    control: mpsc::Sender<control::QueuedRequest>,
    replication: mpsc::Sender<replication::OpenRequest>,
    link: watch::Receiver<LinkState>,
    round_trips: RttWindow,
    replies: Arc<AtomicU64>,
    redial: [Arc<Notify>; 2],
    /// Stops the lanes immediately.
    stop: CancellationToken,
}

/// A bound listener that is not serving yet.
pub struct BoundListener {
    /// Has the actual port if port 0 was requested.
    pub url: PeerUrl,
    listener: Box<dyn Listener>,
}

impl Peers {
    pub fn new(options: Options) -> Peers {
        let local = options.identity.member;
        METRICS.peers.set_known(local, local, true);
        let inner = Inner {
            idle_timeout: IdleTimeout::new(options.idle_timeout),
            is_commit_blocked: Arc::default(),
            options,
            peers: Mutex::default(),
            incoming: Arc::default(),
            log_limiter: LogRateLimiter::default(),
            established: Arc::default(),
            stop: CancellationToken::new(),
            tasks: TaskTracker::new(),
        };
        Peers { inner: Arc::new(inner) }
    }

    /// Returns this member's supported and persisted formats.
    pub(super) fn formats(&self) -> Formats {
        self.inner.options.formats.clone()
    }

    pub(super) fn ticks(&self) -> Ticks {
        self.inner.idle_timeout.ticks
    }

    /// Binds a listener to a peer URL.
    pub async fn bind(&self, url: &PeerUrl) -> io::Result<BoundListener> {
        if url.tls && self.inner.options.tls.is_none() {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "no TLS is configured"));
        }
        let listener = self.inner.options.network.bind(&url.address).await?;
        let address = listener.local_addr()?;
        Ok(BoundListener { url: PeerUrl { tls: url.tls, address }, listener })
    }

    /// Starts accepting peer connections on `bound`.
    pub fn serve(&self, bound: BoundListener, handler: Arc<dyn Handler>) {
        let inner = Arc::clone(&self.inner);
        let tls = bound.url.tls;
        self.inner.tasks.spawn(accept::run(inner, bound.listener, tls, handler));
    }

    /// Sets a member's advertised addresses, which are tried in order. Established connections are
    /// kept. The local member is ignored.
    pub fn set_addresses(&self, member: MemberId, addresses: Vec<PeerUrl>) {
        if member == self.inner.options.identity.member || self.inner.stop.is_cancelled() {
            return;
        }
        let mut peers = self.inner.peers();
        match peers.get(&member) {
            Some(peer) => {
                if peer.addresses.set_advertised(addresses) {
                    peer.wake();
                }
            }
            None => {
                METRICS.peers.set_known(self.inner.options.identity.member, member, true);
                peers.insert(member, self.inner.start_lanes(member, addresses));
            }
        }
    }

    /// Sets addresses to try while the member is unreachable at its advertised ones.
    pub(crate) fn set_fallback_addresses(&self, member: MemberId, addresses: Vec<PeerUrl>) {
        if let Some(peer) = self.inner.peers().get(&member)
            && peer.addresses.set_fallback(addresses)
        {
            peer.wake();
        }
    }

    /// Sets further fallback addresses, at which other members have reached the member.
    pub fn set_reported_addresses(&self, member: MemberId, addresses: Vec<PeerUrl>) {
        if let Some(peer) = self.inner.peers().get(&member)
            && peer.addresses.set_reported(addresses)
        {
            peer.wake();
        }
    }

    /// Returns the address last used to reach the member, and its advertised addresses.
    pub fn known_addresses(&self, member: MemberId) -> Vec<PeerUrl> {
        self.inner.peers().get(&member).map(|peer| peer.addresses.primary()).unwrap_or_default()
    }

    /// Returns the address last used to reach the member, unless it is an advertised one.
    pub(crate) fn discovered_address(&self, member: MemberId) -> Option<PeerUrl> {
        self.inner.peers().get(&member).and_then(|peer| peer.addresses.discovered())
    }

    /// Checks that exactly this member is listening at `url`.
    pub async fn probe(&self, member: MemberId, url: &PeerUrl) -> Result<(), PeerError> {
        self.inner.dialer(member, Lane::Control, Arc::default()).probe(url).await
    }

    /// Closes all connections to and from the member. If it dials again, the [`PeerFilter`] decides
    /// whether to admit it.
    pub fn remove(&self, member: MemberId) {
        if let Some(peer) = self.inner.peers().remove(&member) {
            peer.stop.cancel();
            METRICS.peers.set_known(self.inner.options.identity.member, member, false);
        }
        self.inner.incoming.close(member);
    }

    /// Returns when the control connection was established, or `None` if it is down.
    pub fn connected(&self, member: MemberId) -> Option<Instant> {
        match self.link(member).map(|link| link.borrow().clone()) {
            Some(LinkState::Up { since }) => Some(since),
            Some(LinkState::Dialling | LinkState::Down { .. }) | None => None,
        }
    }

    /// Returns the members whose control connection is up.
    pub fn connected_members(&self) -> Vec<MemberId> {
        let peers = self.inner.peers();
        let up =
            peers.iter().filter(|(_, peer)| matches!(*peer.link.borrow(), LinkState::Up { .. }));
        up.map(|(id, _)| *id).collect()
    }

    /// Waits until a control connection has been established since the last call. Supports only one
    /// waiter.
    pub(crate) async fn next_connection(&self) {
        self.inner.established.notified().await;
    }

    /// Subscribes to the state of the member's control connection.
    pub fn link(&self, member: MemberId) -> Option<watch::Receiver<LinkState>> {
        self.inner.peers().get(&member).map(|peer| peer.link.clone())
    }

    /// Changes the idle timeout of connections.
    pub fn set_idle_timeout(&self, idle_timeout: Duration) {
        self.inner.idle_timeout.set(idle_timeout);
    }

    /// Sets whether commits wait for a quorum. Append streams then wait longer for a slow disk.
    pub fn set_commit_blocked(&self, is_blocked: bool) {
        self.inner.is_commit_blocked.store(is_blocked, Ordering::Relaxed);
    }

    /// Sends a request on the control lane. Requests may be concurrent.
    pub async fn request(
        &self,
        to: MemberId,
        request: Request,
        limit: Duration,
    ) -> Result<Reply, PeerError> {
        self.check_size(request.bytes())?;
        let queue = self.lane(to, |peer| peer.control.clone())?;
        let (tx, rx) = oneshot::channel();
        let call = async {
            let pending = control::QueuedRequest { request, tx };
            queue.send(pending).await.map_err(|_| PeerError::Stopped)?;
            rx.await.unwrap_or(Err(PeerError::Stopped))
        };
        match timeout(limit, call).await {
            Ok(Ok(Reply::Failed(failed))) => Err(PeerError::Failed(failed)),
            Ok(Ok(reply)) => Ok(reply),
            Ok(Err(error)) => {
                self.inner.metrics(to).sent_failures.inc();
                Err(error)
            }
            Err(_) => {
                self.inner.metrics(to).sent_failures.inc();
                Err(PeerError::TimedOut)
            }
        }
    }

    /// Sends an opaque request for the layer above.
    pub async fn call(
        &self,
        to: MemberId,
        request: Bytes,
        limit: Duration,
    ) -> Result<Bytes, PeerError> {
        let reply = self.request(to, Request::Call(request), limit).await?;
        let Reply::Call(reply) = reply else { return Err(PeerError::WrongReply) };
        Ok(reply)
    }

    /// Opens an append stream to the member, replacing the previous one.
    pub async fn append_stream(
        &self,
        to: MemberId,
    ) -> Result<(AppendSender, AppendReceiver), PeerError> {
        let queue = self.lane(to, |peer| peer.replication.clone())?;
        let (tx, rx) = oneshot::channel();
        queue.send(tx).await.map_err(|_| PeerError::Stopped)?;
        rx.await.unwrap_or(Err(PeerError::Stopped))
    }

    /// Sends a snapshot, and waits until the peer has installed it or `cancel` completes. With a
    /// non-zero `id` the transfer is resumable: the peer retains partial data for a while, and
    /// `chunks` receives its progress.
    pub async fn send_snapshot<S>(
        &self,
        to: MemberId,
        (id, start): (u64, SnapshotStart),
        chunks: impl FnOnce(SnapshotProgress) -> S + Send,
        cancel: impl Future<Output = ()> + Send,
    ) -> Result<SnapshotReply, PeerError>
    where
        S: Stream<Item = io::Result<Bytes>> + Send + Unpin,
    {
        let (addresses, stop) =
            self.lane(to, |peer| (Arc::clone(&peer.addresses), peer.stop.clone()))?;
        let dialer = self.inner.dialer(to, Lane::Snapshot, addresses);
        tokio::select! {
            result = snapshot::send(&dialer, (id, start), chunks) => result,
            () = cancel => Err(PeerError::Cancelled),
            () = stop.cancelled() => Err(PeerError::Stopped),
        }
    }

    /// Closes all connections and listeners, and waits for their tasks to exit.
    pub async fn shutdown(&self) {
        self.inner.stop.cancel();
        self.inner.peers().clear();
        self.inner.tasks.close();
        self.inner.tasks.wait().await;
    }

    fn lane<T>(&self, to: MemberId, pick: impl FnOnce(&Peer) -> T) -> Result<T, PeerError> {
        if self.inner.stop.is_cancelled() {
            return Err(PeerError::Stopped);
        }
        self.inner.peers().get(&to).map(pick).ok_or(PeerError::UnknownPeer(to))
    }

    fn check_size(&self, bytes: usize) -> Result<(), PeerError> {
        let maximum = self.inner.options.payload_bytes_max;
        if bytes > maximum { Err(PeerError::TooLarge { bytes, maximum }) } else { Ok(()) }
    }
}

impl Peer {
    /// Redials immediately, because the peer is likely to be reachable.
    fn wake(&self) {
        for wake in self.redial.iter() {
            wake.notify_one();
        }
    }
}

impl Inner {
    /// Ignores poisoning: every change under the lock is a single insert or remove.
    fn peers(&self) -> MutexGuard<'_, BTreeMap<MemberId, Peer>> {
        self.peers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn config(&self) -> ConnectionConfig {
        ConnectionConfig {
            group: self.options.identity.group,
            payload_bytes_max: self.options.payload_bytes_max,
            dead_after: self.idle_timeout.get(),
        }
    }

    fn wake(&self, member: MemberId) {
        if let Some(peer) = self.peers().get(&member) {
            peer.wake();
        }
    }

    fn dialer(&self, target: MemberId, lane: Lane, addresses: Arc<Addresses>) -> Dialer {
        Dialer {
            identity: self.options.identity,
            target,
            lane,
            addresses,
            network: Arc::clone(&self.options.network),
            tls: self.options.tls.clone(),
            filter: Arc::clone(&self.options.filter),
            formats: self.options.formats.clone(),
            incoming: Arc::clone(&self.incoming),
            config: self.config(),
            metrics: self.metrics(target),
        }
    }

    fn metrics(&self, member: MemberId) -> PeerMetrics {
        METRICS.peers.peer(self.options.identity.member, member)
    }

    fn start_lanes(&self, member: MemberId, addresses: Vec<PeerUrl>) -> Peer {
        let addresses = Arc::new(Addresses::new(addresses));
        let redial = [Arc::new(Notify::new()), Arc::new(Notify::new())];
        let (control, control_queue) = mpsc::channel(control::QUEUED_REQUESTS);
        let (replication, replication_queue) = mpsc::channel(replication::QUEUED_STREAMS);
        let (link_sender, link) = watch::channel(LinkState::Dialling);
        let round_trips = RttWindow::default();
        let replies = Arc::new(AtomicU64::new(0));
        let stop = self.stop.child_token();
        let seed = |lane: Lane| self.options.seed ^ member.0 ^ lane as u64;
        let control_lane = control::ControlLane {
            dialer: self.dialer(member, Lane::Control, Arc::clone(&addresses)),
            queue: control_queue,
            link: link_sender,
            backoff: Backoff::new(seed(Lane::Control), Arc::clone(&redial[0])),
            idle_timeout: self.idle_timeout.clone(),
            round_trips: round_trips.clone(),
            replies: Arc::clone(&replies),
            reachable: Arc::clone(&redial[1]),
            established: Arc::clone(&self.established),
        };
        let replication_lane = replication::Lane {
            dialer: self.dialer(member, Lane::Replication, Arc::clone(&addresses)),
            queue: replication_queue,
            link: link.clone(),
            backoff: Backoff::new(seed(Lane::Replication), Arc::clone(&redial[1])),
            is_commit_blocked: Arc::clone(&self.is_commit_blocked),
            idle_timeout: self.idle_timeout.clone(),
        };
        self.tasks.spawn(stop.clone().run_until_cancelled_owned(control_lane.run()));
        self.tasks.spawn(stop.clone().run_until_cancelled_owned(replication_lane.run()));
        Peer { addresses, control, replication, link, round_trips, replies, redial, stop }
    }
}

#[cfg(test)]
mod tests;
