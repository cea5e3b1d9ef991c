//! Assembles a member from its configuration: identity, listeners and services.

use std::{net::IpAddr, sync::Arc, time::Duration};

use anyhow::Context;
use prometheus_client::registry::Registry;
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tracing::{info, warn};

use super::{
    adopt, consistency, discovery, features,
    identity::{Reach, Who, forced, identify},
    listeners::Doors,
    maintenance,
    ports::Ports,
};
use crate::{
    config::{self, Config, Place},
    grpc, http,
    node::{Advertised, Ended, Options, Running, admin, auth::Options as Credentials},
    raft::{Formats, Threads, Workers},
};
use base::{
    data_dir::{self, DataDir},
    log,
    network::{Network, PeerUrl, Proxied, Tls as PeerTransport, TunedSockets},
    proto::region::Recovery,
    tls::{ClientTls, ServerTls},
    types::Format,
};

/// Size of the cache of recent log entries. It lets the state machine and slightly lagging
/// followers be served without disk reads.
const LOG_CACHE_BYTES: usize = 16 << 20;

/// TLS configuration for client and peer connections; `None` means plaintext.
pub(super) struct Tls {
    pub(super) clients: Option<ServerTls>,
    pub(super) peers: Option<PeerTls>,
}

/// Peer TLS configuration. A member both accepts and dials peer connections.
pub(super) struct PeerTls {
    pub(super) server: ServerTls,
    pub(super) client: ClientTls,
    /// Verify a peer's address against the SANs in its certificate.
    pub(super) check_address: bool,
}

/// A running member and its client listeners. Holds the data directory lock until dropped.
pub(super) struct Serving {
    member: Running,
    listeners: TaskTracker,
    stopping: CancellationToken,
    data_dir: DataDir,
}

/// Starts a member, then its client listeners.
pub(super) async fn start(
    mut config: Config,
    mut data_dir: DataDir,
    (tls, credentials, care): (Tls, Credentials, admin::Options),
    threads: Threads,
) -> anyhow::Result<Serving> {
    let ports = Ports::bind(&config).await?;
    match data_dir.identity().is_some() || adopt::is_adopted(data_dir.path()) || care.joins {
        true => discovery::ignore(&config),
        false => discovery::complete(&mut config).await?,
    }
    let reach = Reach { network: network(&config), tls: tls.peers.map(transport) };
    let who = identify(&config, &data_dir, &reach).await?;
    data_dir.bind(who.identity)?;
    let options = options(&config, &data_dir, who, reach, threads)?;
    let (is_intact, scratch) = (Arc::new(data_dir.is_intact()), Some(data_dir.snapshots()));
    let start_number = data_dir.count_start().unwrap_or_else(|error| {
        warn!(%error, "failed to persist the start counter");
        0
    });
    let care = admin::Options { is_intact: Some(is_intact), scratch, start_number, ..care };
    let member = Running::start(Options { credentials, care, ..options }).await?;
    data_dir.finish_recovery()?;

    let (listeners, stopping) = (TaskTracker::new(), CancellationToken::new());
    let node = &member.node;
    let mut registry = Registry::default();
    let counters = grpc::Metrics::register(&mut registry, config.http.metrics);
    ports.register(&mut registry);
    let consistency = consistency::defaults(&config, node);
    let services = grpc::ways(node, consistency, &counters, stopping.clone(), &listeners);
    let services = match &config.tracing {
        Some(tracing) => services.traced(tracing.sampling_rate),
        None => services,
    };
    let metrics = Arc::new(http::Metrics::new(node.identity, &features::of(&config), registry));
    metrics.count_defragmentations(&node.space);
    let leader = node.status.leader();
    let counting = {
        let metrics = metrics.clone();
        async move { metrics.count_leader_changes(leader).await }
    };
    listeners.spawn(stopping.clone().run_until_cancelled_owned(counting));
    for work in maintenance::work(&config, node) {
        listeners.spawn(stopping.clone().run_until_cancelled_owned(work));
    }
    let doors = Doors { config: &config, node, services, metrics };
    ports.serve(&doors, tls.clients, &listeners, &stopping);
    Ok(Serving { member, listeners, stopping, data_dir })
}

impl Serving {
    /// Waits until the member is known to the cluster and ready to serve.
    pub(super) async fn ready(&self) {
        self.member.ready().await;
    }

    /// Waits until the member stops on its own.
    pub(super) async fn ended(&self) -> Ended {
        self.member.ended().await
    }

    /// Persists that the member must restart as a single-member cluster.
    pub(super) fn begin_recovery(&self, recovery: Recovery) -> Result<(), data_dir::Error> {
        self.data_dir.begin_recovery(recovery)
    }

    /// Marks the data directory as diverged, which prevents further starts.
    pub(super) fn mark_diverged(&self, reason: &str) -> std::io::Result<()> {
        self.data_dir.mark_diverged(reason)
    }

    /// Returns whether the data directory still exists and belongs to this member.
    pub(super) fn is_intact(&self) -> bool {
        self.data_dir.is_intact()()
    }

    /// Cleans up after the member has stopped on its own: responds to pending requests and closes
    /// connections gracefully.
    pub(super) async fn close(&self) {
        self.member.stop().await;
        self.stopping.cancel();
        self.listeners.close();
        self.listeners.wait().await;
    }

    /// Shuts down gracefully: transfers leadership, drains in-flight requests and closes the files.
    pub(super) async fn stop(&self) {
        self.member.hand_over().await;
        self.stopping.cancel();
        self.listeners.close();
        self.listeners.wait().await;
        self.member.stop().await;
    }
}

fn transport(tls: PeerTls) -> PeerTransport {
    let PeerTls { server, client, check_address } = tls;
    PeerTransport {
        client: Arc::new(move || client.current()),
        server: Arc::new(move || server.current()),
        check_address,
    }
}

fn network(config: &Config) -> Arc<dyn Network> {
    let from = if config.features.set_member_local_addr { local_address(config) } else { None };
    let sockets = TunedSockets { shared_ports: config.settings.socket_reuse_port, from };
    Arc::new(Proxied { sockets, proxies: config.proxies.clone() })
}

/// Returns the first advertised peer IP that is neither loopback nor unspecified, as etcd does.
fn local_address(config: &Config) -> Option<IpAddr> {
    let addresses = config.peers.advertise.iter().filter_map(|url| match &url.place {
        Place::Tcp { host, .. } => host.parse::<IpAddr>().ok(),
        Place::Unix(_) => None,
    });
    let found = addresses.into_iter().find(|ip| !ip.is_loopback() && !ip.is_unspecified());
    match found {
        Some(ip) => info!("LocalAddr" = %ip, "setting member local address"),
        None => {
            warn!("unable to set a member local address due to lack of suitable local addresses")
        }
    }
    found
}

fn options(
    config: &Config,
    data_dir: &DataDir,
    who: Who,
    reach: Reach,
    threads: Threads,
) -> anyhow::Result<Options> {
    // Bind wildcard listeners last, so that they take only the remaining addresses of their port.
    let mut urls: Vec<_> = config.peers.listen.iter().collect();
    urls.sort_by_key(|listen| listen.is_for_all());
    let urls = urls.into_iter().map(|listen| listen.url.as_str().parse::<PeerUrl>());
    Ok(Options {
        identity: who.identity,
        incarnation: data_dir.incarnation(),
        epoch: rand::random(),
        name: config.name.clone(),
        client_urls: config.clients.advertise.iter().map(ToString::to_string).collect(),
        labels: config.labels.clone(),
        founders: who.founders,
        settings: config.settings,
        timing: config.timing,
        request_timeout: Duration::from_secs(5),
        places: vec![data_dir.path().to_owned(), data_dir.log()],
        corruption: config.corruption,
        credentials: Credentials::default(),
        care: admin::Options::default(),
        log: log_options(data_dir),
        files: match config.settings.unsafe_no_fsync {
            true => Arc::new(log::UnsyncedFiles(log::OsFiles)),
            false => Arc::new(log::OsFiles),
        },
        force_new_cluster: forced(config, data_dir, who.identity),
        state_dir: Some(data_dir.state()),
        workers: Workers::Threads(threads),
        network: reach.network,
        peer_tls: reach.tls,
        peer_listen: urls.collect::<Result<_, _>>().context("--listen-peer-urls")?,
        version: grpc::version::SERVER.to_owned(),
        advertised: advertised(config, data_dir)?,
        formats: formats(data_dir),
        seed: rand::random(),
    })
}

pub(super) fn log_options(data_dir: &DataDir) -> log::Options {
    let segment_bytes = crate::storage::Unit::of(&data_dir.log()).times(2);
    log::Options { dir: data_dir.log(), group: 0, segment_bytes, cache_bytes: LOG_CACHE_BYTES }
}

/// Returns the newest format that this binary supports and the format recorded in the data
/// directory.
fn formats(data_dir: &DataDir) -> Formats {
    let noted = data_dir.noted();
    let note = {
        let noted = noted.clone();
        move |format| noted.note(format).map_err(std::io::Error::other)
    };
    Formats::new(Format::NEWEST, noted.format(), Arc::new(note))
}

/// Collects the peer URLs that the flags give for this member and the others.
fn advertised(config: &Config, data_dir: &DataDir) -> Result<Advertised, data_dir::Error> {
    let texts = |urls: &[config::Url]| urls.iter().map(ToString::to_string).collect();
    let urls: Vec<String> = match config.peer_urls_are_set {
        true => texts(&config.peers.advertise),
        false => Vec::new(),
    };
    let noted = data_dir.noted();
    let are_new = noted.has_moved(&urls)?;
    let others = config.founding.members.iter().filter(|(name, _)| *name != config.name);
    let cluster = others.map(|(name, urls)| (name.clone(), texts(urls))).collect();
    let note = move |urls: &[String]| noted.note_advertised(urls).map_err(std::io::Error::other);
    Ok(Advertised { urls, are_new, cluster, note: Some(Arc::new(note)) })
}
