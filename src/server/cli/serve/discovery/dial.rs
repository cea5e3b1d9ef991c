//! Connections to the v3 discovery service.

use std::{io, sync::Arc, time::Duration};

use hyper_util::rt::TokioIo;
use rustls::{ClientConfig, pki_types::ServerName};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::transport::{self, Channel, Uri};
use tower::service_fn;

use crate::config::{Endpoint, Registry};
use base::tls;

/// TLS and timeout settings for discovery connections.
pub(crate) struct Dialer {
    tls: Option<Arc<ClientConfig>>,
    dial_timeout: Duration,
    keepalive_time: Duration,
    keepalive_timeout: Duration,
}

/// A plaintext or TLS byte stream.
trait Stream: tokio::io::AsyncRead + tokio::io::AsyncWrite + Send + Unpin {}

impl<S: tokio::io::AsyncRead + tokio::io::AsyncWrite + Send + Unpin> Stream for S {}

impl Dialer {
    pub(crate) fn new(registry: &Registry) -> Result<Dialer, tls::Error> {
        // Read the TLS files only if an endpoint needs them.
        let encrypted = registry.endpoints.iter().any(|endpoint| endpoint.tls);
        Ok(Dialer {
            tls: if encrypted { Some(registry.tls.config()?) } else { None },
            dial_timeout: registry.dial_timeout,
            keepalive_time: registry.keepalive_time,
            keepalive_timeout: registry.keepalive_timeout,
        })
    }

    pub(crate) async fn connect(&self, endpoint: &Endpoint) -> Result<Channel, transport::Error> {
        let host = match endpoint.host.contains(':') {
            true => format!("[{}]", endpoint.host),
            false => endpoint.host.clone(),
        };
        // The scheme only affects request headers; the connector handles TLS.
        let channel = Channel::from_shared(format!("http://{host}:{}", endpoint.port))
            .unwrap_or_else(|_| Channel::from_static("http://invalid"))
            .connect_timeout(self.dial_timeout)
            .http2_keep_alive_interval(self.keepalive_time)
            .keep_alive_timeout(self.keepalive_timeout);
        let tls = self.tls.clone().filter(|_| endpoint.tls);
        let target = endpoint.clone();
        let connector = service_fn(move |_: Uri| {
            let (tls, target) = (tls.clone(), target.clone());
            async move { Ok::<_, io::Error>(TokioIo::new(dial(&target, tls).await?)) }
        });
        channel.connect_with_connector(connector).await
    }
}

async fn dial(target: &Endpoint, tls: Option<Arc<ClientConfig>>) -> io::Result<Box<dyn Stream>> {
    let stream = TcpStream::connect((target.host.as_str(), target.port)).await?;
    let Some(config) = tls else { return Ok(Box::new(stream)) };
    let name = ServerName::try_from(target.host.clone()).map_err(io::Error::other)?;
    Ok(Box::new(TlsConnector::from(config).connect(name, stream).await?))
}
