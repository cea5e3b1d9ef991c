//! Binds and serves the client listeners, and derives the connection limit from the file descriptor
//! limit.

use std::sync::Arc;

use anyhow::Context;
use nix::sys::resource::{Resource, getrlimit};
use prometheus_client::registry::Registry;
use tokio::net::{TcpListener, UnixSocket};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tracing::{info, warn};

use super::listeners::{Door, Doors};
use crate::{
    config::{Address, Config, ListenUrl, Place, Url},
    http::{self, Fronts, Places, TlsSource},
};
use base::{
    network::{listen, remove_left_over},
    tls::ServerTls,
};

/// Accept backlog. The kernel caps it at the system maximum.
const BACKLOG: u32 = i32::MAX as u32;

/// File descriptors reserved for the Raft log, peers and other internal use, as in etcd.
const OWN_FILES: u64 = 150;

/// One in this many file descriptors is reserved for RocksDB: twice what one instance keeps open,
/// because an incoming snapshot opens a second.
const STATE_PART: u64 = 4;

/// Minimum connection limit, however low the file descriptor limit is.
const CONNECTIONS_MIN: u64 = 32;

/// Client listeners that are bound but not yet serving.
pub(super) struct Ports {
    bound: Vec<Port>,
    places: Places,
}

struct Port {
    door: Door,
    address: Address,
    /// URLs as given in the flag; two if the port accepts both TLS and plaintext.
    urls: Vec<Url>,
    listener: http::Listener,
}

impl Ports {
    /// Binds all configured client listeners.
    pub(super) async fn bind(config: &Config) -> anyhow::Result<Ports> {
        let flags = [
            (Door::Clients, "--listen-client-urls", &config.clients.listen),
            (Door::Pages, "--listen-client-http-urls", &config.http.listen),
            (Door::Metrics, "--listen-metrics-urls", &config.metrics_listen),
        ];
        let urls = flags
            .into_iter()
            .flat_map(|(door, flag, urls)| urls.iter().map(move |listen| (door, flag, listen)));
        let mut urls: Vec<_> = urls.collect();
        urls.sort_by_key(|(_, _, listen)| listen.is_for_all());
        let mut bound: Vec<Port> = Vec::new();
        for (door, flag, listen) in urls {
            if let Some(port) = bound.iter_mut().find(|port| port.also_serves(door, listen)) {
                port.urls.push(listen.url.clone());
                continue;
            }
            let taken = || format!("{flag}={}: cannot listen", listen.url);
            let listener = socket(&listen.address, config.settings.socket_reuse_port).await;
            bound.push(Port {
                door,
                address: listen.address.clone(),
                urls: vec![listen.url.clone()],
                listener: listener.with_context(taken)?,
            });
        }
        Ok(Ports { bound, places: Places::new(connections_max()) })
    }

    /// Registers the connection metrics.
    pub(super) fn register(&self, registry: &mut Registry) {
        self.places.register(registry);
    }

    /// Accepts clients until `shutdown` is cancelled.
    pub(super) fn serve(
        self,
        doors: &Doors<'_>,
        tls: Option<ServerTls>,
        listeners: &TaskTracker,
        stopping: &CancellationToken,
    ) {
        let tls = tls.map(|tls| Arc::new(move || tls.current()) as TlsSource);
        let settings = http::Connections::from(&doors.config.settings);
        for port in self.bound {
            let fronts = port.fronts(doors, tls.as_ref());
            let (places, stopping) = (self.places.clone(), stopping.clone());
            listeners.spawn(http::serve(port.listener, fronts, settings, places, stopping));
        }
    }
}

impl Port {
    /// Returns whether `listen` is the TLS or plaintext counterpart of this port's URL.
    fn also_serves(&self, door: Door, listen: &ListenUrl) -> bool {
        self.door == door
            && self.address == listen.address
            && !listen.any_port()
            && self.urls.iter().all(|url| url.tls != listen.url.tls)
    }

    fn fronts(&self, doors: &Doors<'_>, tls: Option<&TlsSource>) -> Fronts {
        let mut fronts = Fronts::default();
        for url in &self.urls {
            let tls = tls.filter(|_| url.tls);
            let bound = self
                .listener
                .local_port()
                .map_or_else(|| url.to_string(), |port| with_port(url, port));
            info!(url = bound, "listening for clients");
            tell_served(&bound, tls.is_some());
            let front = doors.front(self.door, url, tls.is_some());
            match tls {
                Some(tls) => fronts.secure = Some((tls.clone(), front)),
                None => fronts.plain = Some(front),
            }
        }
        fronts
    }
}

async fn socket(address: &Address, shared: bool) -> std::io::Result<http::Listener> {
    Ok(match address {
        Address::Tcp(address) => {
            http::Listener::Tcp(TcpListener::from_std(listen(*address, shared)?)?)
        }
        Address::Unix(path) => {
            remove_left_over(path).await?;
            let socket = UnixSocket::new_stream()?;
            socket.bind(path)?;
            base::permissions::unrestrict(path)?;
            http::Listener::Unix(socket.listen(BACKLOG)?)
        }
    })
}

/// Returns `url` with the bound port, which the system chooses if the URL has port 0.
fn with_port(url: &Url, port: u16) -> String {
    let scheme = if url.tls { "https" } else { "http" };
    match &url.place {
        Place::Tcp { host, .. } if host.contains(':') => format!("{scheme}://[{host}]:{port}"),
        Place::Tcp { host, .. } => format!("{scheme}://{host}:{port}"),
        Place::Unix(_) => url.to_string(),
    }
}

const TRAFFIC: &str = "grpc+http";

/// Logs etcd's message, which operators and tests search for.
fn tell_served(url: &str, securely: bool) {
    let address = url.split_once("://").map_or("", |(_, address)| address);
    if securely {
        info!(traffic = TRAFFIC, address, "serving client traffic securely");
    } else {
        info!(
            traffic = TRAFFIC,
            address, "serving client traffic insecurely; this is strongly discouraged!"
        );
    }
}

/// Returns the maximum number of client connections.
fn connections_max() -> usize {
    // Assume the usual default if the limit is unknown.
    let limit = getrlimit(Resource::RLIMIT_NOFILE).map_or(1024, |(limit, _)| limit);
    let connections = room(limit);
    if connections == CONNECTIONS_MIN {
        let recommended = 2 * OWN_FILES;
        warn!(
            limit,
            "recommended-limit" = recommended,
            "file descriptor limit of etcd process is too low; please set higher"
        );
    }
    usize::try_from(connections).unwrap_or(usize::MAX)
}

fn room(files: u64) -> u64 {
    (files - files / STATE_PART).saturating_sub(OWN_FILES).max(CONNECTIONS_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_get_what_the_member_does_not_need() {
        for (files, connections) in [(100, 32), (400, 150), (1024, 618), (1 << 20, 786_282)] {
            assert_eq!(room(files), connections, "{files}");
        }
    }
}
