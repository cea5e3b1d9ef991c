//! Ports that the system chooses, and that stay a test's own.

use std::net::SocketAddr;

use tokio::net::TcpSocket;

/// A port of this machine that no other program is given while this lives.
///
/// The socket is bound and never listens, so the server, which allows the reuse of addresses as
/// every server does, can listen there, and while it is down nothing answers. A port that was only
/// looked up and closed would sooner or later be given to some client while its member is down.
pub struct Port {
    scheme: &'static str,
    pub address: SocketAddr,
    _reservation: TcpSocket,
}

impl Port {
    /// A free port on loopback, for URLs of this scheme.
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
