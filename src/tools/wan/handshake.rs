//! Emulates the TCP handshake: connecting takes one round trip, and stalls during a partition.

use std::io;

use bytes::BytesMut;
use tokio::{io::AsyncReadExt, net::TcpStream, time::Instant};

use super::{
    World,
    connect_request::Refusal,
    fault::{Link, Spot},
    pipe,
    timer::Timer,
};

/// Maximum bytes buffered from a client before the target is connected. A TLS ClientHello is about
/// 0.5 kB.
const EARLY_BYTES_MAX: usize = 64 << 10;

/// The two ends of a connection, and the target's address.
pub(super) struct Way {
    pub(super) from: Spot,
    pub(super) to: Spot,
    /// The target's real host.
    pub(super) host: String,
    pub(super) port: u16,
}

/// The outcome of connecting to the target.
pub(super) enum Opened {
    Open(TcpStream),
    Refused(Refusal),
    /// The client disconnected first.
    Left,
}

impl Way {
    /// Connects to the target, which takes one emulated round trip.
    pub(super) async fn open(
        &self,
        world: &World,
        client: &mut TcpStream,
        early: &mut BytesMut,
    ) -> Opened {
        tokio::select! {
            opened = self.reach(world) => match opened {
                Ok(stream) => Opened::Open(stream),
                Err(refusal) => Opened::Refused(refusal),
            },
            () = hung_up(client, early) => Opened::Left,
        }
    }

    async fn reach(&self, world: &World) -> Result<TcpStream, Refusal> {
        let timer = Timer::fine();
        travel(&mut world.link(&self.from, &self.to), &timer).await;
        let connected = TcpStream::connect((self.host.as_str(), self.port)).await;
        travel(&mut world.link(&self.to, &self.from), &timer).await;
        let refused = |error: io::Error| {
            let error_type = match error.kind() {
                io::ErrorKind::ConnectionRefused => "connection_refused",
                io::ErrorKind::TimedOut => "connection_timeout",
                _ => "destination_unavailable",
            };
            Refusal::gateway(error_type, format!("{}:{}: {error}", self.host, self.port))
        };
        let stream = connected.map_err(refused)?;
        // Disable Nagle's algorithm, so that the only delay is the emulated one.
        stream.set_nodelay(true).map_err(refused)?;
        Ok(stream)
    }

    /// Forwards bytes in both directions until both ends have closed or one has failed.
    pub(super) async fn carry(
        &self,
        world: &World,
        client: TcpStream,
        target: TcpStream,
        early: BytesMut,
    ) {
        let (there, back) = (world.link(&self.from, &self.to), world.link(&self.to, &self.from));
        let (from_client, to_client) = client.into_split();
        let (from_target, to_target) = target.into_split();
        let there = pipe::carry(from_client, to_target, early.freeze(), there, Timer::fine());
        let back =
            pipe::carry(from_target, to_client, BytesMut::new().freeze(), back, Timer::fine());
        // A write error means that end is gone. The other direction still delivers its last bytes.
        let _ = tokio::join!(there, back);
    }
}

/// Waits as long as one packet takes to cross `link`.
async fn travel(link: &mut Link, timer: &Timer) {
    timer.until(Instant::now() + link.delay()).await;
    while link.is_cut() {
        link.changed().await;
    }
}

/// Waits until the client closes the connection, buffering its bytes in `early`.
async fn hung_up(client: &mut TcpStream, early: &mut BytesMut) {
    while early.len() < EARLY_BYTES_MAX {
        if client.read_buf(early).await.unwrap_or(0) == 0 {
            return;
        }
    }
    std::future::pending().await
}
