//! Emulates the TCP handshake: connecting takes one round trip, and stalls during a partition.

use std::io;

use bytes::{Bytes, BytesMut};
use tokio::{io::AsyncReadExt, net::TcpStream, time::Instant};

use super::{
    Emulator,
    connect_request::ProxyError,
    fault::{Link, Locality},
    pipe,
    timer::Timer,
};

/// Maximum bytes buffered from a client before the target is connected. A TLS ClientHello is about
/// 0.5 kB.
const EARLY_BYTES_MAX: usize = 64 << 10;

/// The two ends of a connection, and the target's address.
pub(super) struct Route {
    pub(super) from: Locality,
    pub(super) to: Locality,
    /// The target's real host.
    pub(super) host: String,
    pub(super) port: u16,
}

/// The outcome of connecting to the target.
pub(super) enum DialResult {
    Connected(TcpStream),
    Failed(ProxyError),
    /// The client disconnected first.
    ClientClosed,
}

impl Route {
    /// Connects to the target, which takes one emulated round trip.
    pub(super) async fn open(
        &self,
        wan: &Emulator,
        client: &mut TcpStream,
        early: &mut BytesMut,
    ) -> DialResult {
        tokio::select! {
            result = self.dial(wan) => match result {
                Ok(stream) => DialResult::Connected(stream),
                Err(err) => DialResult::Failed(err),
            },
            () = wait_closed(client, early) => DialResult::ClientClosed,
        }
    }

    async fn dial(&self, wan: &Emulator) -> Result<TcpStream, ProxyError> {
        let timer = Timer::fine();
        transit(&mut wan.link(&self.from, &self.to), &timer).await;
        let connected = TcpStream::connect((self.host.as_str(), self.port)).await;
        transit(&mut wan.link(&self.to, &self.from), &timer).await;
        let to_error = |error: io::Error| {
            let error_type = match error.kind() {
                io::ErrorKind::ConnectionRefused => "connection_refused",
                io::ErrorKind::TimedOut => "connection_timeout",
                _ => "destination_unavailable",
            };
            ProxyError::bad_gateway(error_type, format!("{}:{}: {error}", self.host, self.port))
        };
        let stream = connected.map_err(to_error)?;
        // Disable Nagle's algorithm, so that the only delay is the emulated one.
        stream.set_nodelay(true).map_err(to_error)?;
        Ok(stream)
    }

    /// Forwards bytes in both directions until both ends have closed or one has failed.
    pub(super) async fn forward(
        &self,
        wan: &Emulator,
        client: TcpStream,
        target: TcpStream,
        early: BytesMut,
    ) {
        let (up, down) = (wan.link(&self.from, &self.to), wan.link(&self.to, &self.from));
        let (from_client, to_client) = client.into_split();
        let (from_target, to_target) = target.into_split();
        let up = pipe::forward(from_client, to_target, early.freeze(), up, Timer::fine());
        let down = pipe::forward(from_target, to_client, Bytes::new(), down, Timer::fine());
        // A write error means that end is gone. The other direction still delivers its last bytes.
        let _ = tokio::join!(up, down);
    }
}

/// Waits as long as one packet takes to cross `link`.
async fn transit(link: &mut Link, timer: &Timer) {
    timer.wait_until(Instant::now() + link.delay()).await;
    while link.is_cut() {
        link.changed().await;
    }
}

/// Waits until the client closes the connection, buffering its bytes in `early`.
async fn wait_closed(client: &mut TcpStream, early: &mut BytesMut) {
    while early.len() < EARLY_BYTES_MAX {
        if client.read_buf(early).await.unwrap_or(0) == 0 {
            return;
        }
    }
    std::future::pending().await
}
