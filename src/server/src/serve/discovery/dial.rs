//! Connections to the v3 discovery service.

use std::{sync::Arc, time::Duration};

use rustls::ClientConfig;
use tonic::transport::{self, Channel};

use crate::config::{Endpoint, Registry};
use orrery_net::{Address, dial::GrpcTarget};

/// TLS and timeout settings for discovery connections.
pub(crate) struct Dialer {
    tls: Option<Arc<ClientConfig>>,
    dial_timeout: Duration,
    keepalive_time: Duration,
    keepalive_timeout: Duration,
}

impl Dialer {
    pub(crate) fn new(registry: &Registry) -> Result<Dialer, orrery_tls::Error> {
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
        let address = Address::Tcp { host: endpoint.host.clone(), port: endpoint.port };
        let tls = self.tls.clone().filter(|_| endpoint.tls);
        let mut target = GrpcTarget::new(&format!("http://{address}"), tls, self.dial_timeout)?;
        target.endpoint = (target.endpoint.connect_timeout(self.dial_timeout))
            .http2_keep_alive_interval(self.keepalive_time)
            .keep_alive_timeout(self.keepalive_timeout);
        target.connect().await
    }
}
