//! Binds and serves the client listeners, and derives the connection limit from the file descriptor
//! limit.

use std::sync::Arc;

use anyhow::Context;
use axum::Router;
use futures::FutureExt;
use nix::sys::resource::{Resource, getrlimit};
use prometheus_client::registry::Registry;
use rustls::ServerConfig;
use tokio::net::{TcpListener, UnixSocket};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tracing::{info, warn};

use super::listeners::{ClientServices, ListenerKind};
use crate::config::{Address, Config, ListenUrl, Location, Url};
use orrery_api::http::{self, ConnectionLimiter, Listener, ServiceSet, TlsSource};
use orrery_net::{listen, remove_stale_socket};
use orrery_tls::{ServerTls, Source};

/// Accept backlog. The kernel caps it at the system maximum.
const BACKLOG: u32 = i32::MAX as u32;

/// File descriptors reserved for the Raft log, peers and other internal use, as in etcd.
const RESERVED_FDS: u64 = 150;

/// One in this many file descriptors is reserved for RocksDB: twice what one instance keeps open,
/// because an incoming snapshot opens a second.
const STORAGE_FD_DIVISOR: u64 = 4;

/// Minimum connection limit, however low the file descriptor limit is.
const CONNECTIONS_MIN: u64 = 32;

/// Client listeners that are bound but not yet serving.
pub(super) struct Ports {
    bound: Vec<Port>,
    limiter: ConnectionLimiter,
}

struct Port {
    kind: ListenerKind,
    address: Address,
    /// URLs as given in the flag; two if the port accepts both TLS and plaintext.
    urls: Vec<Url>,
    listener: Listener,
}

impl Ports {
    /// Binds all configured client listeners.
    pub(super) async fn bind(config: &Config) -> anyhow::Result<Ports> {
        let flags = [
            (ListenerKind::Clients, "--listen-client-urls", &config.clients.listen),
            (ListenerKind::Http, "--listen-client-http-urls", &config.http.listen),
            (ListenerKind::Metrics, "--listen-metrics-urls", &config.metrics_listen),
        ];
        let urls = flags
            .into_iter()
            .flat_map(|(kind, flag, urls)| urls.iter().map(move |listen| (kind, flag, listen)));
        let mut urls: Vec<_> = urls.collect();
        urls.sort_by_key(|(_, _, listen)| listen.is_wildcard());
        let mut bound: Vec<Port> = Vec::new();
        for (kind, flag, listen) in urls {
            if let Some(port) = bound.iter_mut().find(|port| port.also_serves(kind, listen)) {
                port.urls.push(listen.url.clone());
                continue;
            }
            let context = || format!("{flag}={}: cannot listen", listen.url);
            let listener = socket(&listen.address, config.settings.socket_reuse_port).await;
            bound.push(Port {
                kind,
                address: listen.address.clone(),
                urls: vec![listen.url.clone()],
                listener: listener.with_context(context)?,
            });
        }
        Ok(Ports { bound, limiter: ConnectionLimiter::new(connections_max()) })
    }

    /// Registers the connection metrics.
    pub(super) fn register(&self, registry: &mut Registry) {
        self.limiter.register(registry);
    }

    /// Accepts clients until `shutdown` is cancelled.
    pub(super) fn serve(
        self,
        clients: &ClientServices<'_>,
        tls: Option<ServerTls>,
        listeners: &TaskTracker,
        shutdown: &CancellationToken,
    ) {
        let tls = tls.map(|tls| Arc::new(move || tls.current()) as TlsSource);
        let mut config = http::HttpConfig::from(&clients.config.settings);
        if let Source::Files(files) = &clients.config.clients.tls {
            config.name_source = files.name_source;
        }
        let is_joining = clients.config.admin.joins();
        let must_wait = Some(http::first_catch_up(&clients.node.status, is_joining, shutdown));
        for port in self.bound {
            let services = port.services(clients, tls.as_ref());
            let services = ServiceSet { must_wait: must_wait.clone(), ..services };
            let limiter = self.limiter.clone();
            let shutdown = shutdown.clone();
            listeners.spawn(http::serve(port.listener, services, config, limiter, shutdown));
        }
    }

    /// Serves `router` to HTTP/1.1 GET requests, and nothing else, until `shutdown` is cancelled.
    pub(super) fn serve_probes(
        self,
        config: &Config,
        router: &Router,
        tls: Option<ServerTls>,
        listeners: &TaskTracker,
        shutdown: &CancellationToken,
    ) {
        let without_alpn = |config: Arc<ServerConfig>| {
            let mut config = ServerConfig::clone(&config);
            config.alpn_protocols.clear();
            Arc::new(config)
        };
        let tls =
            tls.map(|tls| Arc::new(move || tls.current().map(without_alpn).boxed()) as TlsSource);
        let config = http::HttpConfig { is_get_only: true, ..(&config.settings).into() };
        for port in self.bound {
            let service = |is_secure| {
                port.urls.iter().any(|url| url.tls == is_secure).then(|| router.clone().into())
            };
            let services = ServiceSet {
                plain: service(false),
                secure: tls.clone().zip(service(true)),
                ..ServiceSet::default()
            };
            let limiter = self.limiter.clone();
            let shutdown = shutdown.clone();
            listeners.spawn(http::serve(port.listener, services, config, limiter, shutdown));
        }
    }
}

impl Port {
    /// Returns whether `listen` is the TLS or plaintext counterpart of this port's URL.
    fn also_serves(&self, kind: ListenerKind, listen: &ListenUrl) -> bool {
        self.kind == kind
            && self.address == listen.address
            && !listen.is_ephemeral()
            && self.urls.iter().all(|url| url.tls != listen.url.tls)
    }

    fn services(&self, clients: &ClientServices<'_>, tls: Option<&TlsSource>) -> ServiceSet {
        let auditor = Some(clients.node.admission.auditor.clone());
        let mut services = ServiceSet { auditor, ..ServiceSet::default() };
        for url in &self.urls {
            let tls = tls.filter(|_| url.tls);
            let port = self.listener.local_port();
            let bound = port.map_or_else(|| url.to_string(), |port| with_port(url, port));
            info!(url = bound, "listening for clients");
            log_serving(&bound, tls.is_some());
            let service = clients.for_listener(self.kind, url, tls.is_some());
            match tls {
                Some(tls) => services.secure = Some((tls.clone(), service)),
                None => services.plain = Some(service),
            }
        }
        services
    }
}

async fn socket(address: &Address, reuse_port: bool) -> std::io::Result<Listener> {
    Ok(match address {
        Address::Tcp(addr) => Listener::Tcp(TcpListener::from_std(listen(*addr, reuse_port)?)?),
        Address::Unix(path) => {
            remove_stale_socket(path).await?;
            let socket = UnixSocket::new_stream()?;
            socket.bind(path)?;
            orrery_fs::permissions::unrestrict(path)?;
            Listener::Unix(socket.listen(BACKLOG)?)
        }
    })
}

/// Returns `url` with the bound port, which the system chooses if the URL has port 0.
fn with_port(url: &Url, port: u16) -> String {
    let scheme = if url.tls { "https" } else { "http" };
    match &url.location {
        Location::Tcp { host, .. } if host.contains(':') => format!("{scheme}://[{host}]:{port}"),
        Location::Tcp { host, .. } => format!("{scheme}://{host}:{port}"),
        Location::Unix(_) => url.to_string(),
    }
}

/// Logs etcd's message, which operators and tests search for.
fn log_serving(url: &str, secure: bool) {
    let traffic = "grpc+http";
    let address = url.split_once("://").map_or("", |(_, address)| address);
    if secure {
        info!(traffic, address, "serving client traffic securely");
    } else {
        info!(traffic, address, "serving client traffic insecurely; this is strongly discouraged!");
    }
}

/// Returns the maximum number of client connections.
fn connections_max() -> usize {
    // Assume the usual default if the limit is unknown.
    let limit = getrlimit(Resource::RLIMIT_NOFILE).map_or(1024, |(limit, _)| limit);
    let connections = connection_limit(limit);
    if connections == CONNECTIONS_MIN {
        let recommended = 2 * RESERVED_FDS;
        warn!(
            limit,
            "recommended-limit" = recommended,
            "file descriptor limit of etcd process is too low; please set higher"
        );
    }
    usize::try_from(connections).unwrap_or(usize::MAX).min(orrery_memory::limits::connections())
}

fn connection_limit(files: u64) -> u64 {
    (files - files / STORAGE_FD_DIVISOR).saturating_sub(RESERVED_FDS).max(CONNECTIONS_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_limit_excludes_reserved_fds() {
        for (files, connections) in [(100, 32), (400, 150), (1024, 618), (1 << 20, 786_282)] {
            assert_eq!(connection_limit(files), connections, "{files}");
        }
    }
}
