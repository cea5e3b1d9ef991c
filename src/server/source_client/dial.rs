//! Dials the source cluster through its proxy and with its certificates, and diagnoses failures.

use std::{io, sync::Arc, time::Duration};

use rustls::{ClientConfig, pki_types::ServerName};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::timeout,
};
use tokio_rustls::TlsConnector;

use super::Error;
use base::{
    network::{self, Address, Network, PeerUrl, Proxies, Proxy, Sockets, Stream},
    proto::connect::Source,
    tls::{self, InlineTls},
    tool::io_message,
};

/// Covers the proxy, TCP and TLS handshakes: several intercontinental round trips.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);

/// The HTTP/2 client preface, with an empty SETTINGS frame.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

pub(super) struct Dialer {
    proxies: Proxies,
    /// TLS configs, each built only if some URL uses `https`.
    source_tls: Option<Arc<ClientConfig>>,
    proxy_tls: Option<Arc<ClientConfig>>,
}

/// The connection could not be established, so no request was sent.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct ConnectError(pub(super) String);

impl Dialer {
    pub(super) fn new(source: &Source) -> Result<Dialer, Error> {
        let is_secure = |url: &String| url.to_ascii_lowercase().starts_with("https://");
        let invalid = |error: tls::Error| Error::Invalid(error.to_string());
        let proxy_pem = InlineTls { extra_cas: &source.proxy_authorities, ..InlineTls::default() };
        let Source { authorities, certificate, key, .. } = source;
        let source_pem = InlineTls { cas: authorities, certificate, key, ..proxy_pem };
        let source_tls = source.endpoints.iter().any(is_secure).then(|| source_pem.config(b"h2"));
        let proxies = [&source.proxy_https, &source.proxy_http];
        let proxy_tls = proxies.into_iter().any(is_secure).then(|| proxy_pem.config(b"http/1.1"));
        let proxies = Proxies::from_flags(proxies[0], proxies[1], &source.proxy_skip_range);
        Ok(Dialer {
            proxies: proxies.map_err(Error::Invalid)?,
            source_tls: source_tls.transpose().map_err(invalid)?,
            proxy_tls: proxy_tls.transpose().map_err(invalid)?,
        })
    }

    /// Returns the stream and the expiry of the server's certificate, in Unix seconds.
    pub(super) async fn dial(&self, url: &PeerUrl) -> Result<(Stream, Option<i64>), ConnectError> {
        let connect = async {
            let stream = match self.proxies.for_url_explicit(url) {
                Some(proxy) => self.dial_proxy(proxy, &url.address).await?,
                None => Sockets.dial(&url.address).await?,
            };
            match (&url.address, &self.source_tls) {
                (Address::Tcp { host, .. }, Some(tls)) if url.tls => {
                    tls_handshake(stream, host, tls).await
                }
                _ => Ok((stream, None)),
            }
        };
        match timeout(DIAL_TIMEOUT, connect).await {
            Ok(result) => result.map_err(|error| ConnectError(describe(&error))),
            Err(_) => Err(ConnectError(format!("connect timed out after {DIAL_TIMEOUT:?}"))),
        }
    }

    async fn dial_proxy(&self, proxy: &Proxy, to: &Address) -> io::Result<Stream> {
        let proxy_err = |error| io::Error::other(format!("proxy {proxy}: {}", describe(&error)));
        let addr = Address::Tcp { host: proxy.host.clone(), port: proxy.port };
        let mut stream = Sockets.dial(&addr).await.map_err(proxy_err)?;
        if let Some(tls) = self.proxy_tls.as_ref().filter(|_| proxy.scheme == "https") {
            stream = tls_handshake(stream, &proxy.host, tls).await.map_err(proxy_err)?.0;
        }
        network::tunnel(stream, proxy, to).await
    }

    /// Inspects the first bytes from an endpoint that accepts connections but fails RPCs, and
    /// returns the likely cause. A rejected client certificate only shows at this point, and the
    /// HTTP/2 library hides it.
    pub(super) async fn diagnose(&self, url: &PeerUrl) -> Option<String> {
        let (mut stream, _) = self.dial(url).await.ok()?;
        // Ignore write errors: anything the server sent before closing can still be read.
        let _ = stream.write_all(PREFACE).await;
        let _ = stream.flush().await;
        let mut first = [0; 5];
        let read = timeout(DIAL_TIMEOUT, stream.read_exact(&mut first)).await.ok()?;
        match read {
            Ok(_) if first == *b"HTTP/" => Some("endpoint speaks HTTP, but not gRPC".to_owned()),
            Ok(_) if first[0] == 0 => None,
            Err(error) if url.tls => Some(describe(&error)),
            Ok(_) | Err(_) => Some("endpoint does not speak plain gRPC; try https://".to_owned()),
        }
    }
}

async fn tls_handshake(
    stream: Stream,
    host: &str,
    config: &Arc<ClientConfig>,
) -> io::Result<(Stream, Option<i64>)> {
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    let stream = TlsConnector::from(config.clone()).connect(name, stream).await;
    let stream = stream.map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => {
            io::Error::other("connection closed during TLS handshake; try http://")
        }
        _ => error,
    })?;
    let leaf = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    let expiry = leaf.and_then(|certificate| tls::x509::expiry(certificate));
    Ok((Box::new(stream), expiry))
}

fn describe(error: &io::Error) -> String {
    if error.raw_os_error().is_some() { io_message(error) } else { tls::go_error(error) }
}
