//! The bound sockets on which clients connect.

use std::{
    io,
    net::{IpAddr, SocketAddr},
};

use socket2::SockRef;
use tokio::net::{TcpListener, UnixListener};

use super::{
    connection_limit::{ConnectionLimiter, Slot},
    hang_up::WatchedSocket,
};
use orrery_net::Stream;

/// The kernel queues at most this many bytes that the client has no room for. By default it takes
/// megabytes for each connection, which count towards a cgroup's limit but not towards the account.
const UNSENT_BYTES_MAX: u32 = 64 << 10;

/// A bound socket.
pub enum Listener {
    Tcp(TcpListener),
    Unix(UnixListener),
}

/// An accepted connection.
pub(super) struct Socket {
    /// Boxed, so that the HTTP server is compiled for one type of stream.
    pub(super) stream: Stream,
    /// The client's address, or `None` for a Unix socket.
    pub(super) addr: Option<SocketAddr>,
}

impl Listener {
    /// Returns the TCP port, or `None` for a Unix socket.
    pub fn local_port(&self) -> Option<u16> {
        match self {
            Listener::Tcp(listener) => listener.local_addr().ok().map(|local| local.port()),
            Listener::Unix(_) => None,
        }
    }

    /// Accepts a connection, then acquires its slot. This order avoids evicting a connection when
    /// no client is waiting.
    pub(super) async fn next(&self, limiter: &ConnectionLimiter) -> io::Result<(Socket, Slot)> {
        let socket = self.accept().await?;
        Ok((socket, limiter.acquire().await))
    }

    async fn accept(&self) -> io::Result<Socket> {
        match self {
            Listener::Tcp(listener) => {
                let (socket, addr) = listener.accept().await?;
                // If the peer has disconnected, the first read reports it.
                let _ = socket.set_nodelay(true);
                let _ = SockRef::from(&socket).set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
                // Unwrap IPv4-mapped addresses from a dual-stack socket.
                let addr = match addr.ip().to_canonical() {
                    IpAddr::V4(ip) => SocketAddr::from((ip, addr.port())),
                    IpAddr::V6(_) => addr,
                };
                Ok(Socket { stream: Box::new(WatchedSocket::new(socket)), addr: Some(addr) })
            }
            Listener::Unix(listener) => {
                Ok(Socket { stream: Box::new(listener.accept().await?.0), addr: None })
            }
        }
    }

    /// Closes the listener, and removes the file of a Unix socket.
    pub(super) fn close(self) {
        if let Listener::Unix(listener) = &self
            && let Ok(address) = listener.local_addr()
            && let Some(path) = address.as_pathname()
        {
            let _ = std::fs::remove_file(path); // best effort; the next start cleans up
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::{io::AsyncWriteExt, net::TcpSocket, time::timeout};

    use super::*;

    #[tokio::test]
    async fn kernel_queues_little_for_a_client_that_does_not_read() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpSocket::new_v4().unwrap();
        client.set_recv_buffer_size(32 << 10).unwrap();
        let _client = client.connect(listener.local_addr().unwrap()).await.unwrap();
        let mut accepted = Listener::Tcp(listener).accept().await.unwrap().stream;
        let mut bytes = 0;
        while let Ok(written) =
            timeout(Duration::from_millis(200), accepted.write(&[0; 4096])).await
        {
            bytes += written.unwrap();
        }
        assert!(bytes < 512 << 10, "{bytes}");
    }
}
