//! Makes a member from its configuration: its identity, what it listens on, what it serves.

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

/// Bytes of the newest log entries kept in memory: members that are a little behind, and the state
/// machine, read them without touching the disk.
const LOG_CACHE_BYTES: usize = 16 << 20;

/// TLS for each kind of connection; `None` for plain ones.
pub(super) struct Tls {
    pub(super) clients: Option<ServerTls>,
    pub(super) peers: Option<PeerTls>,
}

/// Peers are both servers and clients.
pub(super) struct PeerTls {
    pub(super) server: ServerTls,
    pub(super) client: ClientTls,
    /// Hold members to the addresses in their certificates.
    pub(super) check_address: bool,
}

/// A member that serves clients. Its directory stays taken until it has stopped.
pub(super) struct Serving {
    member: Running,
    listeners: TaskTracker,
    stopping: CancellationToken,
    data_dir: DataDir,
}

/// Starts a member and serves clients as soon as it takes part in the cluster.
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
        warn!(%error, "cannot count this start in the data directory");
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
    /// Returns when the cluster knows this member and it serves.
    pub(super) async fn ready(&self) {
        self.member.ready().await;
    }

    /// Returns when the member has stopped by itself.
    pub(super) async fn ended(&self) -> Ended {
        self.member.ended().await
    }

    /// Notes that the member is to be a cluster of its own when it starts again.
    pub(super) fn begin_recovery(&self, recovery: Recovery) -> Result<(), data_dir::Error> {
        self.data_dir.begin_recovery(recovery)
    }

    /// Marks the data directory, so that no member starts on it again.
    pub(super) fn mark_diverged(&self, reason: &str) -> std::io::Result<()> {
        self.data_dir.mark_diverged(reason)
    }

    /// Whether the data directory is still there, and this member's.
    pub(super) fn is_intact(&self) -> bool {
        self.data_dir.is_intact()()
    }

    /// Ends a member that has stopped by itself: waiting requests are answered, and connections end
    /// as clients expect them to.
    pub(super) async fn close(&self) {
        self.member.stop().await;
        self.stopping.cancel();
        self.listeners.close();
        self.listeners.wait().await;
    }

    /// Hands over leadership, lets requests under way finish, closes the files.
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

/// The first address under which others reach this member from other machines, as in etcd.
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
    // A listener for all addresses takes what the others leave of its port.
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

/// The formats that this program knows, and that it may find in its directory.
fn formats(data_dir: &DataDir) -> Formats {
    let noted = data_dir.noted();
    let note = {
        let noted = noted.clone();
        move |format| noted.note(format).map_err(std::io::Error::other)
    };
    Formats::new(Format::NEWEST, noted.format(), Arc::new(note))
}

/// The members' addresses, as the flags have them.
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
