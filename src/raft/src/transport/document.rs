//! Serves one JSON document on the peer port of a member that has not started Raft.

use std::{io, time::Duration};

use bytes::BytesMut;
use futures::{StreamExt, stream::FuturesUnordered};
use tokio::io::AsyncReadExt;

use super::{
    accept::{ACCEPT_BACKOFF, HALF_OPEN_MAX, tls_handshake},
    dial::io_timeout,
    handshake::{self, Preface},
    http,
};
use orrery_net::{Listener, Stream, Tls, http_head};
use orrery_types::ClusterId;

/// Timeout for one request.
pub(super) const TIMEOUT: Duration = Duration::from_secs(2);

/// Serves the result of `render` at `path` forever. Connection errors are ignored: they come from
/// an etcd or a running member, or the client retries.
pub(super) async fn serve(
    mut listener: Box<dyn Listener>,
    tls: Option<&Tls>,
    cluster: ClusterId,
    path: &str,
    render: &(dyn Fn() -> String + Sync),
) {
    let mut conns = FuturesUnordered::new();
    loop {
        let accepted = tokio::select! {
            Some(_) = conns.next() => continue,
            accepted = listener.accept_from(), if conns.len() < HALF_OPEN_MAX => accepted,
        };
        match accepted {
            Ok((stream, from)) => conns.push(io_timeout(TIMEOUT, async move {
                let stream = match tls {
                    Some(tls) => tls_handshake(tls, stream, from).await?,
                    None => stream,
                };
                handle(stream, cluster, |requested| (requested == path).then(render)).await
            })),
            Err(_) => tokio::time::sleep(ACCEPT_BACKOFF).await,
        }
    }
}

async fn handle(
    mut stream: Stream,
    cluster: ClusterId,
    get: impl FnOnce(&str) -> Option<String>,
) -> io::Result<()> {
    let mut received = BytesMut::new();
    // A member that dials its former peer must fail at once, so that it can replace that peer.
    while stream.read_buf(&mut received).await? > 0 {
        match handshake::sniff(&mut received) {
            Preface::Incomplete => continue,
            Preface::Text => (),
            Preface::Hello(_) | Preface::NewerHello | Preface::Invalid => break,
        }
        let head = http_head::read(&mut stream, &mut received, http::REQUEST_BYTES_MAX).await?;
        return http::respond(stream, cluster, "", http::route(&head, get)).await;
    }
    Ok(())
}
