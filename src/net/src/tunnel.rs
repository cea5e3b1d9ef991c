//! Peer connections through an HTTP CONNECT proxy.

use std::io;

use bytes::BytesMut;
use futures::future::BoxFuture;
use tokio::io::AsyncWriteExt;

use super::{
    Address, Listener, Network, PeerUrl, Proxies, Proxy, Stream, TunedSockets, describe, http_head,
};
use orrery_proto::diagnosis::FailureCause;

/// Maximum size of a proxy's response. Typical responses are a few hundred bytes; Go allows 10 MB.
const RESPONSE_BYTES_MAX: usize = 16 << 10;

/// A [`Network`] that dials through the proxies configured in the environment.
#[derive(Clone, Debug, Default)]
pub struct ProxyNetwork {
    pub sockets: TunedSockets,
    pub proxies: Proxies,
}

impl Network for ProxyNetwork {
    fn dial<'a>(&'a self, address: &'a Address) -> BoxFuture<'a, io::Result<Stream>> {
        self.sockets.dial(address)
    }

    fn dial_url<'a>(&'a self, url: &'a PeerUrl) -> BoxFuture<'a, io::Result<Stream>> {
        match self.proxies.for_url(url) {
            None => self.sockets.dial(&url.address),
            Some(proxy) => Box::pin(dial_via(&self.sockets, proxy, &url.address)),
        }
    }

    fn bind<'a>(&'a self, address: &'a Address) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        self.sockets.bind(address)
    }
}

/// Dials `to` through `proxy`. The caller must apply a timeout.
async fn dial_via(sockets: &TunedSockets, proxy: &Proxy, to: &Address) -> io::Result<Stream> {
    if proxy.scheme != "http" {
        let message = format!("proxy {proxy}: peer proxies support http only");
        return Err(io::Error::new(io::ErrorKind::Unsupported, message));
    }
    super::dial::via_proxy(sockets, proxy, None, to).await
}

/// Reports a proxy failure as `HostUnreachable`, since it does not show that the peer is down.
pub(super) fn proxy_error(proxy: &Proxy, error: &io::Error) -> io::Error {
    let message = format!("proxy {proxy}: {}", describe(error));
    FailureCause::of_dial(error).error(io::ErrorKind::HostUnreachable, message)
}

/// Opens a CONNECT tunnel to `to` over a connection to `proxy`. The caller must apply a timeout.
///
/// # Errors
/// Fails if the tunnel is not established. The error includes the proxy and its response.
pub(super) async fn open(mut stream: Stream, proxy: &Proxy, to: &Address) -> io::Result<Stream> {
    let wrap = |error: io::Error| proxy_error(proxy, &error);
    send_connect(&mut stream, proxy, to).await.map_err(wrap)?;
    let mut resp = BytesMut::new();
    let head = http_head::read(&mut stream, &mut resp, RESPONSE_BYTES_MAX).await.map_err(wrap)?;
    check_response(&head, proxy)?;
    // The dialling side always sends first, so no data may follow the response.
    if !resp.is_empty() {
        return Err(wrap(io::Error::other("unexpected data after response")));
    }
    Ok(stream)
}

async fn send_connect(stream: &mut Stream, proxy: &Proxy, to: &Address) -> io::Result<()> {
    let mut request = format!("CONNECT {to} HTTP/1.1\r\nHost: {to}\r\nUser-Agent: orrery\r\n");
    if let Some(authorization) = &proxy.authorization {
        request.push_str(&format!("Proxy-Authorization: {authorization}\r\n"));
    }
    request.push_str("\r\n");
    stream.write_all(request.as_bytes()).await?;
    stream.flush().await
}

/// Checks the CONNECT response. Returns `ConnectionRefused` only if the proxy reports (RFC 9209)
/// that the peer's host refused the connection, the only failure that proves the process is down.
fn check_response(head: &[u8], proxy: &Proxy) -> io::Result<()> {
    let (code, headers, _) = http_head::parse_response(head).unwrap_or_default();
    if (200..300).contains(&code) {
        return Ok(());
    }
    let mut params = headers.values("proxy-status").flat_map(|value| value.split([';', ',']));
    let head = String::from_utf8_lossy(head);
    let status = head.lines().next().unwrap_or_default();
    let kind = match params.any(|param| param.trim() == "error=connection_refused") {
        true => io::ErrorKind::ConnectionRefused,
        false => io::ErrorKind::HostUnreachable,
    };
    Err(io::Error::new(kind, format!("proxy {proxy} returned {status:?}")))
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::AsyncReadExt,
        net::{TcpListener, TcpStream},
    };

    use super::*;

    /// Starts a mock proxy and returns its address. It accepts one connection, checks the request,
    /// sends `response` and then echoes.
    async fn proxy(expected: &'static str, response: &'static str) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = vec![0; expected.len()];
            stream.read_exact(&mut request).await.unwrap();
            assert_eq!(String::from_utf8(request).unwrap(), expected);
            stream.write_all(response.as_bytes()).await.unwrap();
            let (mut read, mut write) = stream.split();
            let _ = tokio::io::copy(&mut read, &mut write).await;
        });
        address
    }

    const REQUEST: &str =
        "CONNECT m1.test:2380 HTTP/1.1\r\nHost: m1.test:2380\r\nUser-Agent: orrery\r\n\r\n";

    async fn dial(proxy: &str, url: &str) -> io::Result<Stream> {
        let proxies = Proxies::parse(proxy, proxy, "");
        let network = ProxyNetwork { proxies, ..ProxyNetwork::default() };
        network.dial_url(&url.parse().unwrap()).await
    }

    #[tokio::test]
    async fn dials_through_proxy() {
        for url in ["https://m1.test:2380", "http://m1.test:2380"] {
            let address = proxy(REQUEST, "HTTP/1.1 200 OK\r\nVia: x\r\n\r\n").await;
            let mut stream = dial(&address, url).await.unwrap();
            stream.write_all(b"ping").await.unwrap();
            let mut echoed = [0; 4];
            stream.read_exact(&mut echoed).await.unwrap();
            assert_eq!(&echoed, b"ping");
        }
    }

    #[tokio::test]
    async fn sends_credentials_from_proxy_url() {
        let request = "CONNECT m1.test:2380 HTTP/1.1\r\nHost: m1.test:2380\r\nUser-Agent: orrery\r\n\
                       Proxy-Authorization: Basic bTI6\r\n\r\n";
        let address = proxy(request, "HTTP/1.1 200 OK\r\n\r\n").await;
        dial(&format!("http://m2@{address}"), "https://m1.test:2380").await.unwrap();
    }

    #[tokio::test]
    async fn reports_refused_only_if_peer_refused() {
        #[track_caller]
        fn check(error: io::Error, kind: io::ErrorKind, expected: &str) {
            assert_eq!(error.kind(), kind, "{error}");
            assert!(error.to_string().contains(expected), "{error}");
        }
        use io::ErrorKind::{ConnectionRefused, HostUnreachable, Unsupported};
        for (response, kind, expected) in [
            (
                "HTTP/1.1 502 Bad Gateway\r\nproxy-status: x; error=connection_refused\r\n\r\n",
                ConnectionRefused,
                "502 Bad Gateway",
            ),
            (
                "HTTP/1.1 502 Bad Gateway\r\nProxy-Status: x; error=dns_error\r\n\r\nno such name",
                HostUnreachable,
                "502",
            ),
            ("HTTP/1.1 407 Authenticate\r\n\r\n", HostUnreachable, "407"),
            ("HTTP/1.1 200 OK\r\n\r\nmore", HostUnreachable, "data after response"),
            ("SSH-2.0-x\r\n\r\n", HostUnreachable, "SSH-2.0-x"),
        ] {
            let address = proxy(REQUEST, response).await;
            let error = dial(&address, "https://m1.test:2380").await.err().unwrap();
            check(error, kind, expected);
        }
        let closed = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
        let error = dial(&closed.to_string(), "https://m1.test:2380").await.err().unwrap();
        check(error, HostUnreachable, "onnection refused");
        let error = dial("socks5://p:1", "https://m1.test:2380").await.err().unwrap();
        check(error, Unsupported, "http only");
    }

    #[tokio::test]
    async fn loopback_bypasses_proxy() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        let (dialled, accepted) = tokio::join!(dial("http://p.test:1", &url), listener.accept());
        dialled.unwrap();
        let _: TcpStream = accepted.unwrap().0;
    }
}
