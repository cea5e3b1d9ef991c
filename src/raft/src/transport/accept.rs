//! The peer listener: accepts connections and runs the server side of the handshake.

use std::{collections::BTreeMap, io, net::SocketAddr, sync::Arc, time::Duration};

use bytes::BytesMut;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    task::{AbortHandle, JoinSet},
    time::timeout,
};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use super::{
    Handler, Inner,
    dial::{HANDSHAKE_TIMEOUT, PROBE_GROUP},
    handshake::{self, Hello, HelloReply, Preface, Refusal},
    http, serve,
    wire::{self, Wire},
};
use orrery_net::{Listener, Stream, Tls};
use orrery_proto::Format;
use orrery_tls::address;

/// Maximum connections that have not completed the handshake. Beyond this the oldest is closed, so
/// that idle connections cannot lock members out.
pub(super) const HALF_OPEN_MAX: usize = 64;

/// Delay after a failed accept, which would otherwise spin while the process is out of file
/// descriptors.
pub(super) const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// A connection that has passed the handshake.
pub(super) struct PeerConnection {
    pub(super) hello: Hello,
    pub(super) wire: Wire,
}

/// Accepts connections until the transport shuts down.
pub(super) async fn run(
    inner: Arc<Inner>,
    mut listener: Box<dyn Listener>,
    tls: bool,
    handler: Arc<dyn Handler>,
) {
    let mut half_open: BTreeMap<u64, AbortHandle> = BTreeMap::new();
    let mut handshakes = JoinSet::new();
    let mut next_id = 0;
    loop {
        tokio::select! {
            () = inner.stop.cancelled() => return,
            accepted = listener.accept_from() => match accepted {
                Ok((stream, from)) => {
                    if half_open.len() >= HALF_OPEN_MAX {
                        half_open.pop_first().inspect(|(_, oldest)| oldest.abort());
                    }
                    let id = next_id;
                    let handler = Arc::clone(&handler);
                    let inner = Arc::clone(&inner);
                    let task = handshakes.spawn(async move {
                        (id, establish(&inner, stream, from, tls, &*handler).await)
                    });
                    half_open.insert(id, task);
                    next_id += 1;
                }
                Err(error) => {
                    warn!("failed to accept peer connection: {error}");
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                }
            },
            Some(result) = handshakes.join_next() => {
                // An aborted handshake was already removed from `half_open`.
                let Ok((id, conn)) = result else { continue };
                half_open.remove(&id);
                if let Some(conn) = conn {
                    inner.tasks.spawn(serve_peer(Arc::clone(&inner), conn, Arc::clone(&handler)));
                }
            }
        }
    }
}

/// Runs TLS and the handshake, and returns the connection of an admitted member. Other clients get
/// an HTTP response, a rejection or no response.
async fn establish(
    inner: &Inner,
    stream: Stream,
    from: Option<SocketAddr>,
    tls: bool,
    handler: &dyn Handler,
) -> Option<PeerConnection> {
    let result = timeout(HANDSHAKE_TIMEOUT, async {
        let stream = if tls {
            match accept_tls(inner, stream, from).await {
                Ok(stream) => stream,
                Err(error) => {
                    log_rejected(inner, from, &error);
                    return Ok(None);
                }
            }
        } else {
            stream
        };
        read_hello(inner, stream, handler).await
    });
    let reason = match result.await {
        Ok(Ok(conn)) => return conn,
        Ok(Err(error)) => error.to_string(),
        Err(_) => "handshake timed out".to_owned(),
    };
    if let Some(suppressed) = inner.log_limiter.allow(from, &reason) {
        let remote_addr = format_addr(from);
        warn!(remote_addr, suppressed, "closed a connection to the peer port: {reason}");
    }
    None
}

/// Logs a failed TLS handshake with etcd's message.
fn log_rejected(inner: &Inner, from: Option<SocketAddr>, error: &io::Error) {
    const MESSAGE: &str = "rejected connection on peer endpoint";
    let remote_addr = format_addr(from);
    let reason = orrery_tls::go_error(error);
    // A port scan or a load balancer health check.
    if error.kind() == io::ErrorKind::UnexpectedEof {
        debug!(remote_addr, error = reason, "{MESSAGE}");
    } else if let Some(suppressed) = inner.log_limiter.allow(from, &reason) {
        warn!(remote_addr, error = reason, suppressed, "{MESSAGE}");
    }
}

/// Formats a remote address; empty if there is none, as on a Unix socket.
fn format_addr(from: Option<SocketAddr>) -> String {
    from.map(|from| from.to_string()).unwrap_or_default()
}

async fn accept_tls(inner: &Inner, stream: Stream, from: Option<SocketAddr>) -> io::Result<Stream> {
    let no_tls = || io::Error::other("TLS is not configured");
    tls_handshake(inner.options.tls.as_ref().ok_or_else(no_tls)?, stream, from).await
}

pub(super) async fn tls_handshake(
    tls: &Tls,
    stream: Stream,
    from: Option<SocketAddr>,
) -> io::Result<Stream> {
    let stream = TlsAcceptor::from((tls.server)().await).accept(stream).await?;
    let leaf = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
    if let (true, Some(certificate), Some(from)) = (tls.check_address, leaf, from) {
        address::check(certificate, from.ip()).await.map_err(io::Error::other)?;
    }
    let expiry = tls.expiry(stream.get_ref().1);
    Ok(Box::new(orrery_tls::Expiring::new(stream, expiry)))
}

async fn read_hello(
    inner: &Inner,
    mut stream: Stream,
    handler: &dyn Handler,
) -> io::Result<Option<PeerConnection>> {
    let mut received = BytesMut::with_capacity(256);
    let mut is_probe = false;
    let result = loop {
        if stream.read_buf(&mut received).await? == 0 {
            return Ok(None); // a port scan or a load balancer health check
        }
        match handshake::sniff(&mut received) {
            Preface::Incomplete => (),
            Preface::Hello(hello) => {
                is_probe = hello.group == PROBE_GROUP;
                break check_hello(inner, &hello).map(|()| hello);
            }
            Preface::NewerHello => break Err(Refusal::NewerFormat),
            Preface::Text => {
                http::serve(stream, received, inner.options.identity.cluster, handler).await?;
                return Ok(None);
            }
            Preface::Invalid => return Err(io::Error::other("unknown protocol")),
        }
    };
    if let Ok(hello) = &result {
        inner.options.formats.prepare(Format(hello.format)).await?;
    }
    let reply = HelloReply {
        format: inner.options.formats.newest().0,
        incarnation: inner.options.identity.incarnation,
        result: result.as_ref().map(|_| ()).map_err(Refusal::clone),
    };
    stream.write_all(&reply.encode()).await?;
    stream.flush().await?;
    match result {
        Ok(hello) => {
            Ok(Some(PeerConnection { hello, wire: Wire::new(stream, received, inner.config()) }))
        }
        Err(Refusal::WrongGroup) if is_probe => Ok(None),
        Err(refusal) => {
            stream.shutdown().await?;
            Err(io::Error::other(format!("refused a peer: {refusal}")))
        }
    }
}

fn check_hello(inner: &Inner, hello: &Hello) -> Result<(), Refusal> {
    let identity = &inner.options.identity;
    if Format(hello.format) > inner.options.formats.newest() {
        Err(Refusal::NewerFormat)
    } else if inner.options.filter.is_former(hello.cluster) {
        Err(Refusal::ClusterRecovered)
    } else if hello.cluster != identity.cluster {
        Err(Refusal::WrongCluster)
    } else if hello.target != identity.member {
        Err(Refusal::WrongTarget)
    } else if hello.group != identity.group {
        Err(Refusal::WrongGroup)
    } else {
        inner.options.filter.admit(hello.member, hello.incarnation)?;
        // A refusal must not wake the dialler: the older peer would answer each dial with its own.
        if inner.incoming.is_older_release(hello.member) {
            return Err(Refusal::OlderRelease);
        }
        Ok(())
    }
}

/// Serves an admitted connection, replacing the member's previous one on the same lane.
async fn serve_peer(inner: Arc<Inner>, conn: PeerConnection, handler: Arc<dyn Handler>) {
    let PeerConnection { hello, wire } = conn;
    let metrics = inner.metrics(hello.member);
    let wire = wire.with_metrics(&metrics);
    let superseded = CancellationToken::new();
    let id = inner.incoming.register(&hello, superseded.clone());
    inner.wake(hello.member);
    let end = tokio::select! {
        () = inner.stop.cancelled() => return,
        () = superseded.cancelled() => None,
        end = serve::run(&hello, wire, handler, inner.config(), &inner.idle_timeout) => Some(end),
    };
    inner.incoming.unregister(&hello, id);
    match end {
        Some(error) => {
            if !matches!(error, wire::Error::Closed) {
                metrics.received_failures.inc();
            }
            debug!(member = %hello.member, lane = ?hello.lane, "disconnected: {error}");
        }
        None => debug!(member = %hello.member, lane = ?hello.lane, "superseded"),
    }
}
