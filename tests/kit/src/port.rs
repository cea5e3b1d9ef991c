//! OS-assigned ports that stay reserved for a test.

use std::net::SocketAddr;

use tokio::net::TcpSocket;

/// A loopback port that is reserved until this value is dropped.
///
/// The socket is bound but never listens. A server with `SO_REUSEADDR` can still listen on the
/// port, and connections are refused while it is down. Without the reservation, the port could be
/// assigned to a client socket while the member is down.
pub struct Port {
    scheme: &'static str,
    pub address: SocketAddr,
    _reservation: TcpSocket,
}

impl Port {
    /// Reserves a free loopback port for URLs with this scheme.
    pub fn reserve(scheme: &'static str) -> Port {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_reuseaddr(true).unwrap();
        socket.bind(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
        Port { scheme, address: socket.local_addr().unwrap(), _reservation: socket }
    }

    pub fn url(&self) -> String {
        format!("{}://{}", self.scheme, self.address)
    }
}
