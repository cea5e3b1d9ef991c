//! Streams to a source, through its proxy and with its certificates, and why there is none.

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
    tls::{self, Held},
    tool::plain,
};

/// For a proxy, TCP and TLS together: several round trips across an ocean.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);

/// What a client of HTTP/2 says first, with empty settings.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

pub(super) struct Dialler {
    proxies: Proxies,
    /// Each is there if something needs it.
    to_source: Option<Arc<ClientConfig>>,
    to_proxy: Option<Arc<ClientConfig>>,
}

/// No stream was made, so nothing was sent.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Undialled(pub(super) String);

impl Dialler {
    pub(super) fn new(source: &Source) -> Result<Dialler, Error> {
        let is_secure = |url: &String| url.to_ascii_lowercase().starts_with("https://");
        let invalid = |error: tls::Error| Error::Invalid(error.to_string());
        let of_proxy = Held { further: &source.proxy_authorities, ..Held::default() };
        let Source { authorities, certificate, key, .. } = source;
        let of_source = Held { authorities, certificate, key, ..of_proxy };
        let to_source = source.endpoints.iter().any(is_secure).then(|| of_source.config(b"h2"));
        let proxies = [&source.proxy_https, &source.proxy_http];
        let to_proxy = proxies.into_iter().any(is_secure).then(|| of_proxy.config(b"http/1.1"));
        let proxies = Proxies::named(proxies[0], proxies[1], &source.proxy_skip_range);
        Ok(Dialler {
            proxies: proxies.map_err(Error::Invalid)?,
            to_source: to_source.transpose().map_err(invalid)?,
            to_proxy: to_proxy.transpose().map_err(invalid)?,
        })
    }

    /// The stream, and when the certificate at its other end expires, in seconds since 1970.
    pub(super) async fn dial(&self, url: &PeerUrl) -> Result<(Stream, Option<i64>), Undialled> {
        let dialled = async {
            let stream = match self.proxies.of_named(url) {
                Some(proxy) => self.through(proxy, &url.address).await?,
                None => Sockets.dial(&url.address).await?,
            };
            match (&url.address, &self.to_source) {
                (Address::Tcp { host, .. }, Some(tls)) if url.tls => {
                    secure(stream, host, tls).await
                }
                _ => Ok((stream, None)),
            }
        };
        match timeout(DIAL_TIMEOUT, dialled).await {
            Ok(dialled) => dialled.map_err(|error| Undialled(words(&error))),
            Err(_) => Err(Undialled(format!("no connection within {DIAL_TIMEOUT:?}"))),
        }
    }

    async fn through(&self, proxy: &Proxy, to: &Address) -> io::Result<Stream> {
        let down = |error| io::Error::other(format!("proxy {proxy}: {}", words(&error)));
        let at = Address::Tcp { host: proxy.host.clone(), port: proxy.port };
        let mut stream = Sockets.dial(&at).await.map_err(down)?;
        if let Some(tls) = self.to_proxy.as_ref().filter(|_| proxy.scheme == "https") {
            stream = secure(stream, &proxy.host, tls).await.map_err(down)?.0;
        }
        network::tunnel(stream, proxy, to).await
    }

    /// Why an endpoint that takes connections answers no call, if its first bytes tell. A refused
    /// certificate shows only then, and the library of HTTP/2 does not pass that on.
    pub(super) async fn diagnose(&self, url: &PeerUrl) -> Option<String> {
        let (mut stream, _) = self.dial(url).await.ok()?;
        // What the server has said before it closed the connection can still be read.
        let _ = stream.write_all(PREFACE).await;
        let _ = stream.flush().await;
        let mut first = [0; 5];
        let read = timeout(DIAL_TIMEOUT, stream.read_exact(&mut first)).await.ok()?;
        match read {
            Ok(_) if first == *b"HTTP/" => Some("it speaks HTTP, but not gRPC".to_owned()),
            Ok(_) if first[0] == 0 => None,
            Err(error) if url.tls => Some(words(&error)),
            Ok(_) | Err(_) => Some("it does not speak plain gRPC; try https://".to_owned()),
        }
    }
}

async fn secure(
    stream: Stream,
    host: &str,
    config: &Arc<ClientConfig>,
) -> io::Result<(Stream, Option<i64>)> {
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    let stream = TlsConnector::from(config.clone()).connect(name, stream).await;
    let stream = stream.map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => {
            io::Error::other("it closes the connection instead of speaking TLS; try http://")
        }
        _ => error,
    })?;
    let shown = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    let end = shown.and_then(|certificate| tls::x509::end(certificate));
    Ok((Box::new(stream), end))
}

fn words(error: &io::Error) -> String {
    if error.raw_os_error().is_some() { plain(error) } else { tls::words(error) }
}
