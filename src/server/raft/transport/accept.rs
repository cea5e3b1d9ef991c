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
    Handler, Shared,
    dial::{HANDSHAKE_TIMEOUT, KNOCK},
    handshake::{self, Answer, Hello, Opening, Refusal},
    http, serve,
    wire::{self, Wire},
};
use base::{
    network::{Listener, Stream, Tls},
    tls::{self, address},
    types::Format,
};

/// Maximum connections that have not completed the handshake. Beyond this the oldest is closed, so
/// that idle connections cannot lock members out.
pub(super) const HALF_OPEN_MAX: usize = 64;

/// Delay after a failed accept, which would otherwise spin while the process is out of file
/// descriptors.
pub(super) const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A connection that has passed the handshake.
pub(super) struct Admitted {
    pub(super) hello: Hello,
    pub(super) wire: Wire,
}

/// Accepts connections until the transport shuts down.
pub(super) async fn run(
    shared: Arc<Shared>,
    mut listener: Box<dyn Listener>,
    tls: bool,
    handler: Arc<dyn Handler>,
) {
    let mut half_open: BTreeMap<u64, AbortHandle> = BTreeMap::new();
    let mut greetings = JoinSet::new();
    let mut accepted_count = 0;
    loop {
        tokio::select! {
            () = shared.stop.cancelled() => return,
            accepted = listener.accept_from() => match accepted {
                Ok((stream, from)) => {
                    if half_open.len() >= HALF_OPEN_MAX {
                        half_open.pop_first().inspect(|(_, oldest)| oldest.abort());
                    }
                    let (number, handler) = (accepted_count, Arc::clone(&handler));
                    let shared = Arc::clone(&shared);
                    let greeting = greetings.spawn(async move {
                        (number, greet(&shared, stream, from, tls, &*handler).await)
                    });
                    half_open.insert(number, greeting);
                    accepted_count += 1;
                }
                Err(error) => {
                    warn!("failed to accept peer connection: {error}");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            },
            Some(greeted) = greetings.join_next() => {
                // An aborted handshake was already removed from `half_open`.
                let Ok((number, admitted)) = greeted else { continue };
                half_open.remove(&number);
                if let Some(admitted) = admitted {
                    let connection = connect(Arc::clone(&shared), admitted, Arc::clone(&handler));
                    shared.tasks.spawn(connection);
                }
            }
        }
    }
}

/// Runs TLS and the handshake, and returns the connection of an admitted member. Other clients get
/// an HTTP response, a rejection or no response.
async fn greet(
    shared: &Shared,
    stream: Stream,
    from: Option<SocketAddr>,
    tls: bool,
    handler: &dyn Handler,
) -> Option<Admitted> {
    let greeted = timeout(HANDSHAKE_TIMEOUT, async {
        let stream = match tls {
            false => stream,
            true => match accept_tls(shared, stream, from).await {
                Ok(stream) => stream,
                Err(error) => {
                    tell_rejected(shared, from, &error);
                    return Ok(None);
                }
            },
        };
        hear(shared, stream, handler).await
    });
    let problem = match greeted.await {
        Ok(Ok(admitted)) => return admitted,
        Ok(Err(error)) => error.to_string(),
        Err(_) => "handshake timed out".to_owned(),
    };
    if let Some(unsaid) = shared.strangers.allow(from, &problem) {
        let remote_addr = shown(from);
        warn!(remote_addr, unsaid, "closed a connection to the peer port: {problem}");
    }
    None
}

/// Logs a failed TLS handshake with etcd's message.
fn tell_rejected(shared: &Shared, from: Option<SocketAddr>, error: &io::Error) {
    let (remote_addr, words) = (shown(from), tls::words(error));
    // A port scan or a load balancer health check.
    if error.kind() == io::ErrorKind::UnexpectedEof {
        debug!(remote_addr, error = words, "rejected connection on peer endpoint");
    } else if let Some(unsaid) = shared.strangers.allow(from, &words) {
        warn!(remote_addr, error = words, unsaid, "rejected connection on peer endpoint");
    }
}

/// Formats a remote address; empty if there is none, as on a Unix socket.
fn shown(from: Option<SocketAddr>) -> String {
    from.map(|from| from.to_string()).unwrap_or_default()
}

async fn accept_tls(
    shared: &Shared,
    stream: Stream,
    from: Option<SocketAddr>,
) -> io::Result<Stream> {
    let no_tls = || io::Error::other("TLS is not configured");
    secured(shared.options.tls.as_ref().ok_or_else(no_tls)?, stream, from).await
}

pub(super) async fn secured(
    tls: &Tls,
    stream: Stream,
    from: Option<SocketAddr>,
) -> io::Result<Stream> {
    let stream = TlsAcceptor::from((tls.server)()).accept(stream).await?;
    let shown = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
    if let (true, Some(certificate), Some(from)) = (tls.check_address, shown, from) {
        address::check(certificate, from.ip()).await.map_err(io::Error::other)?;
    }
    Ok(Box::new(stream))
}

async fn hear(
    shared: &Shared,
    mut stream: Stream,
    handler: &dyn Handler,
) -> io::Result<Option<Admitted>> {
    let mut received = BytesMut::with_capacity(256);
    let mut is_knock = false;
    let verdict = loop {
        if stream.read_buf(&mut received).await? == 0 {
            return Ok(None); // a port scan or a load balancer health check
        }
        match handshake::opening(&mut received) {
            Opening::More => (),
            Opening::Hello(hello) => {
                is_knock = hello.group == KNOCK;
                break judge(shared, &hello).map(|()| hello);
            }
            Opening::NewerHello => break Err(Refusal::NewerFormat),
            Opening::Text => {
                http::serve(stream, received, shared.options.identity.cluster, handler).await?;
                return Ok(None);
            }
            Opening::Garbage => return Err(io::Error::other("unknown protocol")),
        }
    };
    if let Ok(hello) = &verdict {
        shared.options.formats.expect(Format(hello.format)).await?;
    }
    let answer = Answer {
        format: shared.options.formats.newest().0,
        incarnation: shared.options.identity.incarnation,
        verdict: verdict.as_ref().map(|_| ()).map_err(Refusal::clone),
    };
    stream.write_all(&answer.encode()).await?;
    stream.flush().await?;
    match verdict {
        Ok(hello) => {
            Ok(Some(Admitted { hello, wire: Wire::new(stream, received, shared.terms()) }))
        }
        Err(Refusal::WrongGroup) if is_knock => Ok(None),
        Err(refusal) => {
            stream.shutdown().await?;
            Err(io::Error::other(format!("refused a peer: {refusal}")))
        }
    }
}

fn judge(shared: &Shared, hello: &Hello) -> Result<(), Refusal> {
    let identity = &shared.options.identity;
    if Format(hello.format) > shared.options.formats.newest() {
        Err(Refusal::NewerFormat)
    } else if shared.options.gate.is_former(hello.cluster) {
        Err(Refusal::ClusterRecovered)
    } else if hello.cluster != identity.cluster {
        Err(Refusal::WrongCluster)
    } else if hello.target != identity.member {
        Err(Refusal::WrongTarget)
    } else if hello.group != identity.group {
        Err(Refusal::WrongGroup)
    } else {
        shared.options.gate.admit(hello.member, hello.incarnation)
    }
}

/// Serves an admitted connection, replacing the member's previous one on the same lane.
async fn connect(shared: Arc<Shared>, admitted: Admitted, handler: Arc<dyn Handler>) {
    let Admitted { hello, wire } = admitted;
    let meter = shared.meter(hello.member);
    let wire = wire.metered(&meter);
    let superseded = CancellationToken::new();
    let number = shared.incoming.enter(&hello, superseded.clone());
    shared.wake(hello.member);
    let end = tokio::select! {
        () = shared.stop.cancelled() => return,
        () = superseded.cancelled() => None,
        end = serve::run(&hello, wire, handler, shared.terms()) => Some(end),
    };
    shared.incoming.leave(&hello, number);
    match end {
        Some(error) => {
            if !matches!(error, wire::Error::Closed) {
                meter.received_failures.inc();
            }
            debug!(member = %hello.member, lane = ?hello.lane, "disconnected: {error}");
        }
        None => debug!(member = %hello.member, lane = ?hello.lane, "superseded"),
    }
}
