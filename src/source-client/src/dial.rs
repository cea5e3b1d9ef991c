//! Dials the source cluster through its proxy and with its certificates, and diagnoses failures.

use std::{io, sync::Arc, time::Duration};

use rustls::ClientConfig;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::timeout,
};

use super::Error;
use orrery_net::{Network, PeerUrl, Proxies, Sockets, Stream, describe, dial};
use orrery_proto::connect::Source;
use orrery_tls::InlineTls;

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
        let invalid = |error: orrery_tls::Error| Error::Invalid(error.to_string());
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
                Some(proxy) => {
                    let tls = self.proxy_tls.clone().filter(|_| proxy.scheme == "https");
                    dial::via_proxy(&Sockets, proxy, tls, &url.address).await?
                }
                None => Sockets.dial(&url.address).await?,
            };
            let Some(tls) = self.source_tls.clone().filter(|_| url.tls) else {
                return io::Result::Ok((stream, None));
            };
            let stream = dial::handshake(stream, &url.address, tls).await;
            let stream = stream.map_err(dial::hint_plaintext)?;
            let leaf = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
            let expiry = leaf.and_then(|certificate| orrery_tls::x509::expiry(certificate));
            Ok((Box::new(stream) as Stream, expiry))
        };
        match timeout(DIAL_TIMEOUT, connect).await {
            Ok(result) => result.map_err(|error| ConnectError(describe(&error))),
            Err(_) => Err(ConnectError(format!("connect timed out after {DIAL_TIMEOUT:?}"))),
        }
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
