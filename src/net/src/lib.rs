//! The network abstraction for peer connections: TCP, Unix sockets, or a simulated network.

pub mod dial;
pub mod http_get;
pub mod http_head;
mod listen;
mod proxy_env;
mod resolve;
mod tunnel;

use std::{
    fmt, io,
    net::{IpAddr, SocketAddr},
    os::unix::fs::FileTypeExt,
    path::{Path, PathBuf},
    str::FromStr,
    sync::Arc,
};

use futures::future::BoxFuture;
use rustls::{ClientConfig, ServerConfig};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpSocket, TcpStream, UnixListener, UnixStream},
};

use orrery_concurrency::dependency::dns::lookup_host;

pub use listen::listen;
pub use proxy_env::{Proxies, Proxy};
pub use resolve::urls_equivalent;
pub use tunnel::ProxyNetwork;

/// A normalized peer URL. Equality ignores host name case and IP address notation.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct PeerUrl {
    /// True for `https` and `unixs`.
    pub tls: bool,
    pub address: Address,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Address {
    /// `host` is a lowercase name or a canonical IP address without brackets.
    Tcp { host: String, port: u16 },
    /// The path after `unix://`.
    Unix(PathBuf),
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("\"{url}\" is not a peer URL: {reason}")]
pub struct UrlError {
    url: String,
    reason: &'static str,
}

impl FromStr for PeerUrl {
    type Err = UrlError;

    fn from_str(url: &str) -> Result<PeerUrl, UrlError> {
        let error = |reason| UrlError { url: url.to_owned(), reason };
        let (scheme, rest) = url.split_once("://").ok_or(error("missing scheme"))?;
        let (tls, unix) = match scheme.to_ascii_lowercase().as_str() {
            "http" => (false, false),
            "https" => (true, false),
            "unix" => (false, true),
            "unixs" => (true, true),
            _ => return Err(error("scheme is not http, https, unix or unixs")),
        };
        if unix {
            return match rest {
                "" => Err(error("missing socket path")),
                path => Ok(PeerUrl { tls, address: Address::Unix(path.into()) }),
            };
        }
        let authority = rest.strip_suffix('/').unwrap_or(rest);
        let (host, port) = authority.rsplit_once(':').ok_or(error("missing port"))?;
        let port = port.parse().map_err(|_| error("port is not a number up to 65535"))?;
        let host = match host.strip_prefix('[') {
            Some(ip) => ip.strip_suffix(']').ok_or(error("unclosed bracket"))?,
            None if host.contains(':') => return Err(error("IPv6 addresses need brackets")),
            None => host,
        };
        if host.is_empty() || host.contains(['/', '@', '?', '#']) {
            return Err(error("expected only a host and a port"));
        }
        let host = match host.parse::<IpAddr>() {
            Ok(ip) => ip.to_canonical().to_string(),
            Err(_) => host.to_ascii_lowercase(),
        };
        Ok(PeerUrl { tls, address: Address::Tcp { host, port } })
    }
}

impl fmt::Display for PeerUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = match (&self.address, self.tls) {
            (Address::Tcp { .. }, false) => "http",
            (Address::Tcp { .. }, true) => "https",
            (Address::Unix(_), false) => "unix",
            (Address::Unix(_), true) => "unixs",
        };
        write!(f, "{scheme}://{}", self.address)
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Address::Tcp { host, port } if host.contains(':') => write!(f, "[{host}]:{port}"),
            Address::Tcp { host, port } => write!(f, "{host}:{port}"),
            Address::Unix(path) => path.display().fmt(f),
        }
    }
}

/// A bidirectional byte stream.
pub trait Connection: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Connection for T {}

pub type Stream = Box<dyn Connection>;

/// Dials and binds addresses. Implemented by [`Sockets`] and by the simulation.
pub trait Network: Send + Sync {
    fn dial<'a>(&'a self, address: &'a Address) -> BoxFuture<'a, io::Result<Stream>>;

    /// Dials a URL. The scheme may determine the route, such as the proxy to use.
    fn dial_url<'a>(&'a self, url: &'a PeerUrl) -> BoxFuture<'a, io::Result<Stream>> {
        self.dial(&url.address)
    }

    fn bind<'a>(&'a self, address: &'a Address) -> BoxFuture<'a, io::Result<Box<dyn Listener>>>;
}

/// Accepts incoming connections.
pub trait Listener: Send + Sync {
    /// Accepts the next connection. Cancel-safe.
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Stream>>;

    /// Accepts the next connection and returns its remote address, if any.
    fn accept_from(&mut self) -> BoxFuture<'_, io::Result<(Stream, Option<SocketAddr>)>> {
        Box::pin(async { Ok((self.accept().await?, None)) })
    }

    /// Returns the bound address, with the port that the OS chose for port 0.
    fn local_addr(&self) -> io::Result<Address>;
}

/// TLS settings for peer connections. The configuration is fetched per connection, so certificates
/// can be rotated at runtime.
#[derive(Clone)]
pub struct Tls {
    pub client: Provider<ClientConfig>,
    pub server: Provider<ServerConfig>,
    /// Verifies a connecting peer's address against the SANs in its certificate.
    pub check_address: bool,
    /// Ends a connection when the peer's certificate expires.
    pub closes_at_expiry: bool,
}

impl Tls {
    /// Returns when a connection in this state must end, if ever.
    pub fn expiry(&self, connection: &rustls::CommonState) -> Option<orrery_tls::Expiry> {
        self.closes_at_expiry.then(|| orrery_tls::Expiry::of_peer(connection))?
    }
}

pub type Provider<T> = Arc<dyn Fn() -> BoxFuture<'static, Arc<T>> + Send + Sync>;

/// The operating system's sockets.
#[derive(Clone, Copy, Debug, Default)]
pub struct Sockets;

impl Network for Sockets {
    fn dial<'a>(&'a self, address: &'a Address) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(async move {
            Ok(match address {
                Address::Tcp { host, port } => {
                    let addresses = lookup_host(host, *port).await?;
                    Box::new(with_nodelay(TcpStream::connect(&addresses[..]).await?)?) as Stream
                }
                Address::Unix(path) => Box::new(UnixStream::connect(path).await?),
            })
        })
    }

    fn bind<'a>(&'a self, address: &'a Address) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        Box::pin(bind(address, false))
    }
}

/// Binds `address`, with `SO_REUSEPORT` if `reuse_port` is set.
async fn bind(address: &Address, reuse_port: bool) -> io::Result<Box<dyn Listener>> {
    let (host, port) = match address {
        Address::Tcp { host, port } => (host.as_str(), *port),
        Address::Unix(path) => {
            remove_stale_socket(path).await?;
            let listener = UnixListener::bind(path)?;
            orrery_fs::permissions::unrestrict(path)?;
            return Ok(Box::new(UnixSocket { listener, path: path.clone() }));
        }
    };
    let mut last_err = io::Error::from(io::ErrorKind::AddrNotAvailable);
    for address in lookup_host(host, port).await? {
        match listen(address, reuse_port) {
            Ok(listener) => {
                let listener = TcpListener::from_std(listener)?;
                return Ok(Box::new(TcpPort { listener, ip: address.ip() }));
            }
            Err(error) => last_err = error,
        }
    }
    Err(last_err)
}

/// Like [`Sockets`], with configurable socket options.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TunedSockets {
    /// Sets `SO_REUSEPORT`, so that other processes can listen on the same port.
    pub reuse_port: bool,
    /// Source address for outgoing connections of the same address family.
    pub local_ip: Option<IpAddr>,
}

impl Network for TunedSockets {
    fn dial<'a>(&'a self, address: &'a Address) -> BoxFuture<'a, io::Result<Stream>> {
        let (Some(local_ip), Address::Tcp { host, port }) = (self.local_ip, address) else {
            return Sockets.dial(address);
        };
        Box::pin(async move {
            let mut last_err = io::Error::from(io::ErrorKind::AddrNotAvailable);
            for addr in lookup_host(host, *port).await? {
                match dial_from(local_ip, addr).await {
                    Ok(stream) => return Ok(Box::new(with_nodelay(stream)?) as Stream),
                    Err(error) => last_err = error,
                }
            }
            Err(last_err)
        })
    }

    fn bind<'a>(&'a self, address: &'a Address) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        Box::pin(bind(address, self.reuse_port))
    }
}

async fn dial_from(local_ip: IpAddr, addr: SocketAddr) -> io::Result<TcpStream> {
    let socket = if addr.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    if local_ip.is_ipv4() == addr.is_ipv4() {
        socket.bind(SocketAddr::new(local_ip, 0))?;
    }
    socket.connect(addr).await
}

/// Disables Nagle's algorithm, so that votes and heartbeats do not wait for earlier ACKs.
fn with_nodelay(stream: TcpStream) -> io::Result<TcpStream> {
    stream.set_nodelay(true)?;
    Ok(stream)
}

struct TcpPort {
    listener: TcpListener,
    /// The requested address. A wildcard listener may be bound to `[::]` instead.
    ip: IpAddr,
}

impl Listener for TcpPort {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Stream>> {
        Box::pin(async { Ok(self.accept_from().await?.0) })
    }

    fn accept_from(&mut self) -> BoxFuture<'_, io::Result<(Stream, Option<SocketAddr>)>> {
        Box::pin(async {
            let (stream, remote) = self.listener.accept().await?;
            Ok((Box::new(with_nodelay(stream)?) as Stream, Some(listen::canonical(remote))))
        })
    }

    fn local_addr(&self) -> io::Result<Address> {
        let port = self.listener.local_addr()?.port();
        Ok(Address::Tcp { host: self.ip.to_string(), port })
    }
}

/// A Unix listener that removes its socket file on drop.
struct UnixSocket {
    listener: UnixListener,
    path: PathBuf,
}

impl Listener for UnixSocket {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Stream>> {
        Box::pin(async { Ok(Box::new(self.listener.accept().await?.0) as Stream) })
    }

    fn local_addr(&self) -> io::Result<Address> {
        Ok(Address::Unix(self.path.clone()))
    }
}

impl Drop for UnixSocket {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path); // best effort; the next start cleans up
    }
}

/// Removes a socket file that has no listener, as left behind by a killed process.
pub async fn remove_stale_socket(path: &Path) -> io::Result<()> {
    let is_socket = tokio::fs::symlink_metadata(path).await.map(|m| m.file_type().is_socket());
    let is_refused = |error: io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
    if is_socket.unwrap_or(false) && UnixStream::connect(path).await.is_err_and(is_refused) {
        tokio::fs::remove_file(path).await?;
    }
    Ok(())
}

/// Formats a socket or TLS error like Go.
pub fn describe(error: &io::Error) -> String {
    error
        .raw_os_error()
        .map_or_else(|| orrery_tls::go_error(error), |_| orrery_fs::io_message(error))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    fn tcp(host: &str, port: u16) -> Address {
        Address::Tcp { host: host.to_owned(), port }
    }

    #[test]
    fn parses_urls_like_etcd() {
        #[track_caller]
        fn check(url: &str, tls: bool, address: Address) {
            let parsed: PeerUrl = url.parse().unwrap();
            assert_eq!(parsed, PeerUrl { tls, address });
            assert_eq!(parsed.to_string(), url.trim_end_matches('/'));
        }
        check("http://10.0.0.1:2380", false, tcp("10.0.0.1", 2380));
        check("https://node-1.example:2380/", true, tcp("node-1.example", 2380));
        check("http://[::1]:0", false, tcp("::1", 0));
        check("unix:///run/peer.sock", false, Address::Unix("/run/peer.sock".into()));
        check("unixs://localhost:m10", true, Address::Unix("localhost:m10".into()));
    }

    #[test]
    fn rejects_invalid_urls() {
        #[track_caller]
        fn check(url: &str, reason: &str) {
            let error = url.parse::<PeerUrl>().unwrap_err().to_string();
            assert!(error.contains(url) && error.contains(reason), "{error}");
        }
        check("10.0.0.1:2380", "missing scheme");
        check("ftp://10.0.0.1:2380", "scheme is not");
        check("http://10.0.0.1", "missing port");
        check("http://10.0.0.1:99999", "port is not");
        check("http://::1:2380", "brackets");
        check("http://[::1:2380", "unclosed bracket");
        check("http://:2380", "only a host");
        check("http://a/b:2380", "only a host");
        check("unix://", "missing socket path");
    }

    #[tokio::test]
    async fn dials_from_configured_address() {
        let mut listener = Sockets.bind(&tcp("127.0.0.1", 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let local_ip = Some(IpAddr::from([127, 0, 0, 2]));
        let sockets = TunedSockets { local_ip, ..TunedSockets::default() };
        let (dialled, accepted) = tokio::join!(sockets.dial(&address), listener.accept_from());
        dialled.unwrap();
        assert_eq!(accepted.unwrap().1.map(|addr| addr.ip()), local_ip);
    }

    #[tokio::test]
    async fn unix_socket_round_trip_and_cleanup() {
        let tmp = tempfile::tempdir().unwrap();
        let address = Address::Unix(tmp.path().join("peer.sock"));
        drop(std::os::unix::net::UnixListener::bind(tmp.path().join("peer.sock")).unwrap());
        let mut listener = Sockets.bind(&address).await.expect("stale socket file is replaced");
        assert!(Sockets.bind(&address).await.is_err(), "live socket must not be replaced");
        let _ = listener.accept().await; // drain the liveness probe

        let (dialled, accepted) = tokio::join!(Sockets.dial(&address), listener.accept());
        dialled.unwrap().write_all(b"hello").await.unwrap();
        let mut text = String::new();
        accepted.unwrap().read_to_string(&mut text).await.unwrap();
        assert_eq!(text, "hello");

        drop(listener);
        assert_eq!(tmp.path().read_dir().unwrap().count(), 0);
    }
}
