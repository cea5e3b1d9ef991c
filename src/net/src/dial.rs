//! Outgoing connections: the connect, proxy and TLS steps shared by peers, migration, discovery
//! and the tools. Timeouts and retries are left to the callers.

use std::{io, net::SocketAddr, sync::Arc, time::Duration, vec};

use http::Uri;
use hyper_util::{
    client::legacy::connect::{HttpConnector, dns::Name},
    rt::TokioIo,
};
use rustls::{ClientConfig, pki_types::ServerName};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tonic::transport::{self, Channel, Endpoint};
use tower::{BoxError, ServiceExt, service_fn, util::BoxCloneSyncService};

use super::{Address, Network, Proxy, Sockets, Stream, tunnel};
use orrery_concurrency::dependency::dns::lookup_host;
use orrery_proto::diagnosis::FailureCause;
use orrery_tls::go_error;

/// A TLS configuration, or `None` for plaintext.
pub type OptionalTls = Option<Arc<ClientConfig>>;

/// Opens a tunnel to `to` through `proxy`. `tls` applies to the connection to the proxy.
///
/// # Errors
/// Fails if the tunnel is not established. The error includes the proxy and its response.
pub async fn via_proxy(
    network: &dyn Network,
    proxy: &Proxy,
    tls: OptionalTls,
    to: &Address,
) -> io::Result<Stream> {
    let addr = Address::Tcp { host: proxy.host.clone(), port: proxy.port };
    let stream = async { secure(network.dial(&addr).await?, &addr, tls).await }.await;
    tunnel::open(stream.map_err(|error| tunnel::proxy_error(proxy, &error))?, proxy, to).await
}

/// Runs the TLS handshake with the server at `to`. A Unix socket has the name `localhost`.
///
/// # Errors
/// Fails if the host is not a valid server name or the handshake fails.
pub async fn handshake(
    stream: Stream,
    to: &Address,
    config: Arc<ClientConfig>,
) -> io::Result<TlsStream<Stream>> {
    let host = if let Address::Tcp { host, .. } = to { host } else { "localhost" };
    let name = ServerName::try_from(host.to_owned())
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
    TlsConnector::from(config).connect(name, stream).await
}

/// Resolves a name for hyper, which sets the port.
async fn resolve(name: Name) -> io::Result<vec::IntoIter<SocketAddr>> {
    Ok(lookup_host(name.as_str(), 0).await?.into_iter())
}

/// Adds TLS to `stream` if configured.
async fn secure(stream: Stream, to: &Address, tls: OptionalTls) -> io::Result<Stream> {
    let Some(config) = tls else { return Ok(stream) };
    Ok(Box::new(handshake(stream, to, config).await.map_err(hint_plaintext)?))
}

/// Explains a handshake error that is typical of a server without TLS.
pub fn hint_plaintext(error: io::Error) -> io::Error {
    use rustls::InvalidMessage::InvalidContentType;

    let tls_error = error.get_ref().and_then(|inner| inner.downcast_ref());
    if tls_error == Some(&rustls::Error::InvalidMessage(InvalidContentType)) {
        return FailureCause::Tls
            .error(io::ErrorKind::Other, format!("{}; try http://", go_error(&error)));
    }
    match error.kind() {
        io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => FailureCause::Tls
            .error(io::ErrorKind::Other, "connection closed during TLS handshake; try http://"),
        _ => error,
    }
}

/// The destination of a gRPC channel.
pub struct GrpcTarget {
    /// The channel's settings, for the caller to adjust.
    pub endpoint: Endpoint,
    connector: BoxCloneSyncService<Uri, TokioIo<Stream>, BoxError>,
}

impl GrpcTarget {
    /// Parses an `http`, `https` or `unix` URL. `timeout` limits each TCP connect, without TLS.
    ///
    /// # Errors
    /// Fails if the URL is malformed.
    pub fn new(
        url: &str,
        tls: OptionalTls,
        timeout: Duration,
    ) -> Result<GrpcTarget, transport::Error> {
        let uri = Endpoint::from_shared(url.to_owned())?.uri().clone();
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
        let port = uri.port_u16().unwrap_or(if tls.is_some() { 443 } else { 80 });
        let address = match url.strip_prefix("unix://") {
            Some(path) => Address::Unix(path.into()),
            None => Address::Tcp { host, port },
        };
        // tonic would add its own TLS to an `https` endpoint, so the URL only sets the headers.
        let endpoint = Endpoint::from_static("http://unused").origin(uri.clone());
        // hyper divides the timeout among a host's addresses, so one dead address is not fatal.
        let mut tcp = HttpConnector::new_with_resolver(service_fn(resolve));
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(timeout));
        let target = (tcp, uri, address, tls);
        let connector = BoxCloneSyncService::new(service_fn(move |_| {
            let (tcp, uri, address, tls) = target.clone();
            async move {
                let stream = match address {
                    Address::Unix(_) => Sockets.dial(&address).await?,
                    Address::Tcp { .. } => Box::new(tcp.oneshot(uri).await?.into_inner()),
                };
                Ok(TokioIo::new(secure(stream, &address, tls).await?))
            }
        }));
        Ok(GrpcTarget { endpoint, connector })
    }

    /// Connects now. The channel reconnects after a failure.
    ///
    /// # Errors
    /// Fails if the first connection cannot be established.
    pub async fn connect(&self) -> Result<Channel, transport::Error> {
        self.endpoint.connect_with_connector(self.connector.clone()).await
    }

    /// Returns a channel that connects on first use.
    pub fn connect_lazy(&self) -> Channel {
        self.endpoint.connect_with_connector_lazy(self.connector.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggests_plaintext_only_for_typical_errors() {
        let not_tls = rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType);
        let hint = hint_plaintext(io::Error::other(not_tls)).to_string();
        assert_eq!(hint, "tls: first record does not look like a TLS handshake; try http://");
        let other = hint_plaintext(io::ErrorKind::TimedOut.into());
        assert_eq!(other.kind(), io::ErrorKind::TimedOut);
    }
}
