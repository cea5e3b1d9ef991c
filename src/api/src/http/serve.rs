//! The accept loop: connections, TLS and graceful shutdown.

use std::{future::poll_fn, io, net::SocketAddr, sync::Arc, task::Poll, time::Duration};

use axum::Router;
use futures::{
    StreamExt,
    future::{BoxFuture, OptionFuture},
    stream::FuturesUnordered,
};
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    server::conn::auto::Builder,
};
use rustls::{ServerConfig, server::Acceptor};
use tokio::time::{sleep, timeout};
use tokio_rustls::LazyConfigAcceptor;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    calls::{ConnService, ListenerServices},
    client_certificate::{ClientCertificate, EXPIRY_GRACE},
    coalesce::CoalescingWriter,
    connection_limit::{ConnectionLimiter, Slot},
    executor::{InlineExecutor, Spawner},
    first_catch_up::{read_until_request, waiting_resumed},
    go_away::LIMIT_EXCEEDED,
    listener::{Listener, Socket},
    socket::AcceptedSocket,
    stream_tables::StreamTables,
    unparsed::Parsed,
};
use crate::turns::take_turns;
use orrery_concurrency::watch;
use orrery_requests::{AuditEvent, Auditor, Client};
use orrery_settings::Settings;

/// TLS handshake timeout. Each handshake runs in its own task, so a slow one delays no other.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Time for in-flight requests to finish on shutdown before their connections are closed. Equals
/// etcd's request timeout: 5 s plus two election timeouts.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(7);

/// Delay after a failed accept, usually caused by running out of file descriptors.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// Per-connection limits and keepalive settings. Unlike etcd, hyper cannot reject clients that ping
/// too often.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HttpConfig {
    /// Maximum concurrent HTTP/2 streams. The member's memory may allow fewer.
    pub streams_max: u32,
    /// Idle time before a keepalive ping; `None` disables pings.
    pub ping_after: Option<Duration>,
    pub ping_timeout: Duration,
    /// Closes connections that do not start with a GET. gRPC clients then use another endpoint,
    /// whereas they would pass an error status on to their callers.
    pub is_get_only: bool,
    /// What names the holder of a client certificate.
    pub name_source: orrery_tls::NameSource,
    /// Closes a connection when the client's certificate expires.
    pub closes_at_expiry: bool,
}

impl From<&Settings> for HttpConfig {
    fn from(settings: &Settings) -> HttpConfig {
        let interval = settings.grpc_keepalive_interval;
        let timeout = settings.grpc_keepalive_timeout;
        // As in etcd, 0 for either setting disables pings.
        let pings = !interval.is_zero() && !timeout.is_zero();
        HttpConfig {
            streams_max: settings.max_concurrent_streams,
            ping_after: pings.then_some(interval),
            ping_timeout: timeout,
            is_get_only: false,
            name_source: orrery_tls::NameSource::CommonName,
            closes_at_expiry: settings.close_on_cert_expiry,
        }
    }
}

/// Maximum streams that a client may open and reset before the server accepts them. Each RPC that
/// times out while this member is too busy to read counts. Go's server has no such limit, so
/// clients expect none; this value is far more than a socket buffer holds.
const HTTP2_RESETS_PENDING_MAX: usize = 1_000_000;

/// Flow control window of a stream.
const HTTP2_STREAM_WINDOW_BYTES: u32 = 1 << 20;

/// Flow control window of a connection. It is the HTTP/2 maximum so that, as in Go's server, one
/// stream never blocks another. h2 also closes a connection whose unread DATA frames, counted at up
/// to 256 bytes each, exceed half of this. That is 4 million frames; a full stream window holds
/// 210,000 of the smallest messages.
const HTTP2_CONNECTION_WINDOW_BYTES: u32 = (1 << 31) - 1;

/// Maximum size of request headers, as in Go's server. Tokens and proxy headers can exceed hyper's
/// default of 16 KiB.
const HEADER_BYTES_MAX: u32 = (1 << 20) + 4096;

/// Maximum header lines of an HTTP/1.1 request. Go has no limit; hyper allocates this many per
/// request, and defaults to 100.
const HEADER_LINES_MAX: usize = 4096;

/// Returns the TLS config for each new connection, so that renewed certificates apply immediately.
/// It offers `h2`, which gRPC clients require, and `http/1.1`.
pub type TlsSource = Arc<dyn Fn() -> BoxFuture<'static, Arc<ServerConfig>> + Send + Sync>;

/// The plaintext and TLS services of a listener. If both are set, the first byte of a connection
/// selects one, as in etcd.
#[derive(Clone, Default)]
pub struct ServiceSet {
    pub plain: Option<ListenerServices>,
    pub secure: Option<(TlsSource, ListenerServices)>,
    /// Takes failed TLS handshakes.
    pub auditor: Option<Auditor>,
    /// Whether TLS clients must wait for the [`first_catch_up`](super::first_catch_up()).
    pub must_wait: Option<watch::Receiver<bool>>,
}

impl From<Router> for ServiceSet {
    /// Serves everything from one router, without TLS.
    fn from(router: Router) -> ServiceSet {
        ServiceSet { plain: Some(router.into()), ..ServiceSet::default() }
    }
}

/// Serves connections within `limiter`'s limit until `shutdown`. Returns once all have finished or
/// been closed.
pub fn serve(
    listener: Listener,
    services: ServiceSet,
    config: HttpConfig,
    limiter: ConnectionLimiter,
    shutdown: CancellationToken,
) -> BoxFuture<'static, ()> {
    // Boxed, because a future is otherwise compiled in each crate that polls it.
    Box::pin(accept_loop(listener, services, config, limiter, shutdown))
}

async fn accept_loop(
    listener: Listener,
    services: ServiceSet,
    config: HttpConfig,
    limiter: ConnectionLimiter,
    shutdown: CancellationToken,
) {
    let connections = TaskTracker::new();
    let abort = CancellationToken::new();
    let server = Server { services, config, shutdown: shutdown.clone(), abort: abort.clone() };
    while let Some(accepted) = shutdown.run_until_cancelled(listener.next(&limiter)).await {
        match accepted {
            Ok((socket, slot)) => {
                connections.spawn(take_turns(Box::pin(server.clone().connection(socket, slot))));
            }
            Err(error) => {
                tracing::warn!(%error, "failed to accept connection");
                sleep(ACCEPT_RETRY).await;
            }
        }
    }
    listener.close();
    connections.close();
    if timeout(DRAIN_TIMEOUT, connections.wait()).await.is_err() {
        tracing::warn!(connections = connections.len(), "timed out draining connections");
        abort.cancel();
        connections.wait().await;
    }
}

/// Shared by all connections of a listener.
#[derive(Clone)]
struct Server {
    services: ServiceSet,
    config: HttpConfig,
    shutdown: CancellationToken,
    abort: CancellationToken,
}

/// The TLS handshake record type. Starts every TLS connection and no plaintext one.
const TLS_HANDSHAKE: u8 = 22;

impl Server {
    async fn connection(self, socket: Socket, slot: Slot) {
        let Socket { stream, addr } = socket;
        let mut socket = AcceptedSocket::new(stream, Arc::new(slot));
        let ServiceSet { plain, secure, .. } = self.services.clone();
        let is_secure = match (&plain, &secure) {
            (Some(_), Some(_)) => {
                let slot = socket.slot().clone();
                let first = tokio::select! {
                    first = socket.peek_byte() => first,
                    () = slot.evicted() => return,
                    () = self.shutdown.cancelled() => return,
                };
                matches!(first, Ok(Some(TLS_HANDSHAKE)))
            }
            (_, secure) => secure.is_some(),
        };
        match (plain, secure) {
            (_, Some((tls, svc))) if is_secure => self.serve_tls(socket, tls, svc, addr).await,
            // No wait for the first catch-up: the kubelet's gRPC probes, which never use TLS, would
            // fail and restart the member.
            (Some(svc), _) => self.serve_http(socket, svc, addr, None, None).await,
            (None, _) => {}
        }
    }

    async fn serve_tls(
        self,
        socket: AcceptedSocket,
        tls: TlsSource,
        svc: ListenerServices,
        addr: Option<SocketAddr>,
    ) {
        let slot = socket.slot().clone();
        let mut server_name = String::new();
        let handshake = async {
            let start = LazyConfigAcceptor::new(Acceptor::default(), socket).await?;
            server_name = start.client_hello().server_name().unwrap_or_default().to_owned();
            start.into_stream(tls().await).await
        };
        let handshake =
            orrery_tls::with_rejected_name(timeout(HANDSHAKE_TIMEOUT, Box::pin(handshake)));
        let (handshake, name) = tokio::select! {
            handshake = handshake => handshake,
            () = slot.evicted() => return,
            () = self.shutdown.cancelled() => return,
        };
        let error = match handshake {
            Ok(Ok(socket)) => {
                let client = ClientCertificate::read(socket.get_ref().1, &self.config);
                // Also ends a WebSocket, which outlives its HTTP connection.
                let end = client.as_ref().and_then(|client| client.expiry);
                let socket =
                    orrery_tls::Expiring::new(socket, end.map(|end| end.plus(EXPIRY_GRACE)));
                let socket = AcceptedSocket::new(Box::new(socket), slot);
                let must_wait = self.services.must_wait.clone();
                return self.serve_http(socket, svc, addr, client, must_wait).await;
            }
            Ok(Err(error)) => error,
            Err(_) => io::Error::new(io::ErrorKind::TimedOut, "i/o timeout"),
        };
        let remote_addr = addr.map(|addr| addr.to_string()).unwrap_or_default();
        let message = orrery_tls::go_error(&error);
        // Load balancers probe a port by connecting and closing.
        if error.kind() == io::ErrorKind::UnexpectedEof {
            tracing::debug!(remote_addr, server_name, error = message, "{REJECTED}");
        } else {
            tracing::warn!(remote_addr, server_name, error = message, "{REJECTED}");
            if let Some(auditor) = &self.services.auditor {
                let event = AuditEvent { name: "tls-failed", error: message, ..Default::default() };
                auditor.record(
                    &Client { certificate: name.map(Into::into), address: addr },
                    "",
                    event,
                );
            }
        }
    }

    async fn serve_http(
        self,
        mut socket: AcceptedSocket,
        svc: ListenerServices,
        addr: Option<SocketAddr>,
        client: Option<ClientCertificate>,
        must_wait: Option<watch::Receiver<bool>>,
    ) {
        if self.config.is_get_only {
            let first = timeout(HANDSHAKE_TIMEOUT, socket.peek_byte());
            let Some(Ok(Ok(Some(b'G')))) = self.shutdown.run_until_cancelled(first).await else {
                return;
            };
        }
        let slot = socket.slot().clone();
        let consumed = match must_wait.clone() {
            Some(must_wait) => tokio::select! {
                consumed = read_until_request(&mut socket, must_wait) => consumed,
                () = slot.evicted() => return,
            },
            None => Vec::new(),
        };
        let (client, expiry) = client.map(|client| (client.name, client.expiry)).unzip();
        let spawner = Spawner::default();
        let parsed = Parsed::default();
        let tables = StreamTables::new(slot.share().clone());
        let socket =
            socket.with_authority_filter(consumed).charging(parsed.clone(), tables.clone());
        let service = ConnService {
            services: svc,
            addr,
            client,
            slot: slot.clone(),
            spawner: spawner.clone(),
            parsed,
            tables: tables.clone(),
        };
        let builder = builder(self.config, spawner.clone());
        let mut rpcs = InlineExecutor::new(spawner);
        let socket = TokioIo::new(CoalescingWriter::new(socket, addr));
        let connection = builder.serve_connection_with_upgrades(socket, service);
        let mut connection = std::pin::pin!(connection);
        let remote_addr = || addr.map(|addr| addr.to_string()).unwrap_or_default();
        let must_leave = when_woken(async {
            tokio::select! {
                () = self.shutdown.cancelled() => None,
                Some(()) = waiting_resumed(must_wait) => None,
                Some(()) = OptionFuture::from(expiry.flatten().map(orrery_tls::Expiry::wait)) => {
                    tracing::info!(remote_addr = remote_addr(), "{EXPIRED}");
                    Some(EXPIRY_GRACE)
                }
                () = tables.oversized() => {
                    tracing::info!(remote_addr = remote_addr(), "{OVERSIZED}");
                    Some(DRAIN_TIMEOUT)
                }
                () = slot.evicted() => Some(DRAIN_TIMEOUT),
            }
        });
        let serving = async {
            let drain_time = tokio::select! {
                outcome = rpcs.run(connection.as_mut()) => return outcome,
                drain_time = must_leave => drain_time,
            };
            // Queued RPCs have not started, so the client can safely retry them elsewhere.
            if drain_time.is_some() && slot.has_queued_rpcs() {
                return Ok(());
            }
            connection.as_mut().graceful_shutdown();
            tokio::select! {
                outcome = rpcs.run(connection.as_mut()) => outcome,
                Some(()) = OptionFuture::from(drain_time.map(sleep)) => Ok(()),
                () = self.abort.cancelled() => Ok(()),
            }
        };
        let must_close = when_woken(async {
            tokio::select! {
                () = slot.share().stalled() => STALLED,
                () = tables.overflowed() => OVERFLOWED,
            }
        });
        let overflowed =
            poll_fn(|_| if tables.has_overflowed() { Poll::Ready(()) } else { Poll::Pending });
        let outcome = tokio::select! {
            biased;
            // First, because serving may use up the task's budget, without which no timer fires.
            reason = must_close => Err(reason),
            outcome = serving => Ok(outcome),
            // Last, so that these tables are freed before this thread grows any others.
            () = overflowed => Err(OVERFLOWED),
        };
        let error = match outcome {
            Ok(Ok(())) => return,
            Ok(Err(error)) => error,
            Err(reason) => {
                slot.share().account().count_refusal();
                return tracing::warn!(remote_addr = remote_addr(), "{reason}");
            }
        };
        if error.downcast_ref().is_some_and(hyper::Error::is_parse_too_large) {
            let remote_addr = remote_addr();
            tracing::warn!(remote_addr, limit = "header_too_large", "{LIMIT_EXCEEDED}");
        } else {
            tracing::debug!(error, "connection closed with error");
        }
    }
}

/// Polls `future` only when it has woken the task. A connection's task wakes for each request, and
/// polling a signal takes a lock that all connections share.
async fn when_woken<F: Future>(future: F) -> F::Output {
    FuturesUnordered::from_iter([future]).select_next_some().await
}

/// The log messages of connections that this member ends.
const EXPIRED: &str = "closing a connection whose client certificate expired";
const OVERSIZED: &str = "asking a client to reconnect to free memory";
const STALLED: &str = "closed a stalled client connection to free memory";
const OVERFLOWED: &str = "closed a client connection to free the memory of its earlier calls; to \
                          allow more concurrent calls, give the member more memory";

/// Identical to etcd's log message.
const REJECTED: &str = "rejected connection on client endpoint";

/// Configures a server that detects HTTP/2 or HTTP/1.1 from the client's first bytes.
fn builder(config: HttpConfig, spawner: Spawner) -> Builder<Spawner> {
    let mut builder = Builder::new(spawner);
    let calls_max = orrery_memory::limits::calls_per_connection().try_into().unwrap_or(u32::MAX);
    // As in etcd, idle connections do not time out.
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(None)
        // Otherwise hyper may copy a response into a buffer, where it is no longer charged.
        .writev(true)
        .max_headers(HEADER_LINES_MAX)
        .max_buf_size(HEADER_BYTES_MAX as usize);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_header_list_size(HEADER_BYTES_MAX)
        .max_concurrent_streams(config.streams_max.min(calls_max))
        .max_pending_accept_reset_streams(HTTP2_RESETS_PENDING_MAX)
        // h2 counts these over a connection's lifetime, so a long-lived one would hit any limit.
        .max_local_error_reset_streams(None)
        .initial_stream_window_size(HTTP2_STREAM_WINDOW_BYTES)
        .initial_connection_window_size(HTTP2_CONNECTION_WINDOW_BYTES)
        .keep_alive_interval(config.ping_after)
        .keep_alive_timeout(config.ping_timeout);
    builder
}

#[cfg(test)]
mod tests;
