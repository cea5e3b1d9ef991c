//! TCP listeners with the same socket setup as Go's: dual-stack, maximum backlog and keepalive.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener},
    time::Duration,
};

use socket2::{Domain, Protocol, Socket, TcpKeepalive, Type};

/// Accept backlog, capped by the kernel at its maximum. A connection that overflows the backlog is
/// retried only after 1 s.
const BACKLOG: i32 = i32::MAX;

/// TCP keepalive settings. Keepalives are the only way to detect a client whose machine has died,
/// and they stop NAT devices from dropping idle connections.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(30);
const PROBE_INTERVAL: Duration = Duration::from_secs(15);
const PROBE_COUNT: u32 = 9;

/// Listens on `address`, with `SO_REUSEPORT` if `reuse_port` is set.
///
/// `0.0.0.0` also binds all IPv6 addresses, unless IPv6 is unavailable or the port is in use there.
pub fn listen(address: SocketAddr, reuse_port: bool) -> io::Result<TcpListener> {
    if address.ip() == Ipv4Addr::UNSPECIFIED {
        let wildcard = SocketAddr::from((Ipv6Addr::UNSPECIFIED, address.port()));
        if let Ok(listener) = bind(wildcard, reuse_port) {
            return Ok(listener);
        }
    }
    bind(address, reuse_port)
}

fn bind(address: SocketAddr, reuse_port: bool) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    if address.is_ipv6() {
        // `[::]` also accepts IPv4, regardless of the system default.
        socket.set_only_v6(false)?;
    }
    socket.set_reuse_address(true)?;
    if reuse_port {
        socket.set_reuse_port(true)?;
    }
    // Accepted connections inherit this.
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE_IDLE).with_interval(PROBE_INTERVAL);
    socket.set_tcp_keepalive(&keepalive.with_retries(PROBE_COUNT))?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    socket.set_nonblocking(true)?;
    Ok(socket.into())
}

/// Converts an IPv4-mapped address, as reported by a dual-stack socket, back to IPv4.
pub(super) fn canonical(address: SocketAddr) -> SocketAddr {
    match address.ip().to_canonical() {
        IpAddr::V4(ip) => SocketAddr::from((ip, address.port())),
        IpAddr::V6(_) => address,
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream;

    use socket2::SockRef;

    use super::*;

    fn addr(ip: &str, port: u16) -> SocketAddr {
        SocketAddr::new(ip.parse().unwrap(), port)
    }

    fn port(listener: &TcpListener) -> u16 {
        listener.local_addr().unwrap().port()
    }

    #[test]
    fn wildcard_is_dual_stack() {
        for wildcard in ["0.0.0.0", "::"] {
            let listener = listen(addr(wildcard, 0), false).unwrap();
            assert!(TcpStream::connect(addr("127.0.0.1", port(&listener))).is_ok(), "{wildcard}");
            let has_ipv6 = TcpListener::bind("[::1]:0").is_ok();
            let connects = TcpStream::connect(addr("::1", port(&listener))).is_ok();
            assert_eq!(connects, has_ipv6, "{wildcard}");
        }
    }

    #[test]
    fn falls_back_to_ipv4_if_ipv6_port_is_taken() {
        let Ok(taken) = listen(addr("::1", 0), false) else { return };
        let listener = listen(addr("0.0.0.0", port(&taken)), false).unwrap();
        assert_eq!(listener.local_addr().unwrap(), addr("0.0.0.0", port(&taken)));
        assert!(listen(addr("0.0.0.0", port(&taken)), false).is_err(), "port is in use");
    }

    #[test]
    fn accepted_sockets_have_keepalive() {
        let listener = listen(addr("127.0.0.1", 0), false).unwrap();
        listener.set_nonblocking(false).unwrap();
        let _client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (accepted, _) = listener.accept().unwrap();
        let accepted = SockRef::from(&accepted);
        assert!(accepted.keepalive().unwrap());
        assert_eq!(accepted.tcp_keepalive_time().unwrap(), KEEPALIVE_IDLE);
        assert_eq!(accepted.tcp_keepalive_interval().unwrap(), PROBE_INTERVAL);
        assert_eq!(accepted.tcp_keepalive_retries().unwrap(), PROBE_COUNT);
    }
}
