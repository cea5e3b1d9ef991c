//! Assembles a member from its configuration: identity, listeners and services.

use std::{net::IpAddr, sync::Arc, time::Duration};

use anyhow::Context;
use prometheus_client::registry::Registry;
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tracing::{info, warn};

use super::{
    adopt, auto_rejoin, consistency, discovery, features,
    identity::{Bootstrap, force_new_cluster, identify},
    listeners::ClientServices,
    maintenance,
    peer_dialer::PeerDialer,
    ports::Ports,
    readmission::{self, Removed, Successor},
    replaced_dir::intact_check,
    waiting::Waiting,
    wal_dir::log_options,
    watchdog::{Phase, Watchdog},
};
use crate::config::{self, Config, Location, MembersConfig};
use orrery_api::grpc;
use orrery_data_dir::DataDir;
use orrery_member::{AdvertisedUrls, ExitReason, Options, RunningNode, admin};
use orrery_net::{Network, PeerUrl, ProxyNetwork, Tls as PeerTransport, TunedSockets};
use orrery_proto::{Format, region::Recovery};
use orrery_raft::{Formats, Threads, Workers};
use orrery_raft_log::{FileSystem, PinnedFs, StallFs};
use orrery_requests::auth::Options as Credentials;
use orrery_tls::{ClientTls, ServerTls};

/// Time for requests in flight after the member has stopped on its own.
const DRAIN_TIMEOUT: std::time::Duration = std::time::Duration::from_millis(250);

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
    pub(super) closes_at_expiry: bool,
}

/// A running member and its client listeners. Holds the data directory lock until dropped.
pub(super) struct Server {
    member: RunningNode,
    listeners: TaskTracker,
    shutdown: CancellationToken,
    data_dir: DataDir,
    dialer: PeerDialer,
    client_tls: Option<ServerTls>,
}

/// Starts a member, then its client listeners.
pub(super) async fn start(
    mut config: Config,
    mut data_dir: DataDir,
    tls: Tls,
    credentials: Credentials,
    admin: admin::Options,
    threads: Threads,
) -> anyhow::Result<Server> {
    let listeners = tls.clients.iter().chain(tls.peers.iter().map(|peers| &peers.server));
    let admin = admin::Options { tls: listeners.cloned().collect(), ..admin };
    let dialer = dialer(&config, tls.peers);
    let client_tls = tls.clients;
    if let Some(members) = &config.admin.members
        && data_dir.identity().is_none()
        && auto_rejoin::should_join(&config)
    {
        let client_tls = client_tls.clone();
        let backup = admin.backup.as_ref();
        let waiting = Waiting { config: &config, members, dialer: &dialer, client_tls, backup };
        Box::pin(waiting.bootstrap_or_join(&mut data_dir)).await?;
    }
    let ports = Ports::bind(&config).await?;
    if data_dir.identity().is_some() || adopt::is_adopted(data_dir.path()) || admin.can_join {
        discovery::warn_ignored(&config)
    } else {
        discovery::discover(&mut config).await?
    }
    let bootstrap = identify(&config, &data_dir, &dialer).await?;
    data_dir.bind(bootstrap.identity)?;
    let options = options(&config, &data_dir, bootstrap, dialer.clone(), threads)?;
    let is_intact = Arc::new(intact_check(&data_dir));
    let scratch = Some(data_dir.snapshots());
    let start_number = data_dir.record_start().unwrap_or_else(|error| {
        warn!(%error, "failed to persist the start counter");
        0
    });
    let admin = admin::Options { is_intact: Some(is_intact), scratch, start_number, ..admin };
    let member = RunningNode::start(Options { credentials, admin, ..options }).await?;
    data_dir.set_started()?;
    data_dir.finish_recovery()?;

    let listeners = TaskTracker::new();
    let shutdown = CancellationToken::new();
    let node = &member.node;
    let mut registry = Registry::default();
    let counters = grpc::Metrics::register(&mut registry, config.http.metrics);
    ports.register(&mut registry);
    let consistency = consistency::defaults(&config, node);
    let services = grpc::build_routes(node, consistency, &counters, shutdown.clone(), &listeners);
    let services = match &config.tracing {
        Some(tracing) => services.traced(tracing.sampling_rate),
        None => services,
    };
    let metrics = Arc::new(orrery_web::Metrics::new(
        node.identity,
        &features::from_config(&config),
        registry,
    ));
    metrics.observe_defrags(&node.quota);
    let leader = node.status.leader();
    let leader_changes = {
        let metrics = metrics.clone();
        async move { metrics.count_leader_changes(leader).await }
    };
    listeners.spawn(shutdown.clone().run_until_cancelled_owned(leader_changes));
    for task in maintenance::tasks(&config, node, &data_dir) {
        listeners.spawn(shutdown.clone().run_until_cancelled_owned(task));
    }
    let clients = ClientServices { config: &config, node, services, metrics };
    ports.serve(&clients, client_tls.clone(), &listeners, &shutdown);
    Ok(Server { member, listeners, shutdown, data_dir, dialer, client_tls })
}

impl Server {
    /// Waits until the member is known to the cluster and ready to serve.
    pub(super) async fn ready(&self) {
        self.member.ready().await;
        if let Err(error) = self.data_dir.set_caught_up() {
            warn!(%error, "failed to remove the marker of the data directory's conversion");
        }
    }

    /// Waits until the member stops on its own.
    pub(super) async fn wait_stopped(&self) -> ExitReason {
        self.member.wait_for_exit().await
    }

    /// Returns the new member that the cluster awaits at this one's peer URLs, if `cause` is a
    /// removal. With `--members`, a removed member asks to join instead.
    pub(super) async fn awaited_successor(
        &self,
        cause: &ExitReason,
        config: &Config,
    ) -> Option<Successor> {
        let is_removed = matches!(cause, ExitReason::Removed | ExitReason::Excluded);
        if !is_removed || config.admin.members.is_some() || config.settings.force_new_cluster {
            return None;
        }
        let node = &self.member.node;
        let removed = Removed { identity: node.identity, history: node.admin.history_id() };
        readmission::find_successor(config, &self.dialer, removed, node.status.peer_urls()).await
    }

    /// Persists that the member must restart as a single-member cluster.
    pub(super) fn begin_recovery(&self, recovery: Recovery) -> Result<(), orrery_data_dir::Error> {
        self.data_dir.begin_recovery(recovery)
    }

    /// Marks the data directory as diverged, which prevents further starts.
    pub(super) fn mark_diverged(&self, reason: &str) -> std::io::Result<()> {
        self.data_dir.mark_diverged(reason)
    }

    /// Returns whether the data directory still exists and belongs to this member.
    pub(super) fn is_intact(&self) -> bool {
        intact_check(&self.data_dir)()
    }

    /// Cleans up after the member has stopped on its own: responds to pending requests and closes
    /// connections gracefully.
    pub(super) async fn close(&self) {
        self.shutdown.cancel();
        self.listeners.close();
        // Stopping ends the audit log, so reads finish first. Pending writes wait for the stop.
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, self.listeners.wait()).await;
        self.member.stop().await;
        self.listeners.wait().await;
    }

    /// Waits until the cluster wants this removed member again. Call [`Server::close`] first.
    pub(super) async fn wait_until_wanted(
        self,
        config: &Config,
        members: &MembersConfig,
    ) -> anyhow::Result<orrery_data_dir::Removal> {
        let Server { member, mut data_dir, dialer, client_tls, listeners, shutdown } = self;
        // `close` may have timed out, and the ports are needed again.
        shutdown.cancel();
        member.stop().await;
        let history = member.node.admin.history_id();
        drop(member);
        listeners.close();
        listeners.wait().await;
        let waiting = Waiting { config, members, dialer: &dialer, client_tls, backup: None };
        waiting.until_wanted(&mut data_dir, history).await
    }

    /// Shuts down gracefully: transfers leadership, drains in-flight requests and closes the files.
    pub(super) async fn stop(&self, watchdog: &Watchdog) {
        watchdog.enter(Phase::Stopping("the leadership transfer"));
        self.member.transfer_leadership().await;
        self.member.node.status.health().announce_stop().await;
        watchdog.enter(Phase::Stopping("client requests in flight"));
        self.shutdown.cancel();
        self.listeners.close();
        self.listeners.wait().await;
        watchdog.enter(Phase::Stopping("Raft, which needs the data and log disks to stop"));
        self.member.stop().await;
    }
}

fn transport(tls: PeerTls) -> PeerTransport {
    let PeerTls { server, client, check_address, closes_at_expiry } = tls;
    PeerTransport {
        client: Arc::new(move || client.current()),
        server: Arc::new(move || server.current()),
        check_address,
        closes_at_expiry,
    }
}

/// Returns the access to peers that the flags describe.
pub(super) fn dialer(config: &Config, tls: Option<PeerTls>) -> PeerDialer {
    PeerDialer { network: network(config), tls: tls.map(transport) }
}

fn network(config: &Config) -> Arc<dyn Network> {
    let local_ip = if config.features.set_member_local_addr { local_address(config) } else { None };
    let sockets = TunedSockets { reuse_port: config.settings.socket_reuse_port, local_ip };
    Arc::new(ProxyNetwork { sockets, proxies: config.proxies.clone() })
}

/// Returns the first advertised peer IP that is neither loopback nor unspecified, as etcd does.
fn local_address(config: &Config) -> Option<IpAddr> {
    let addresses = config.peers.advertise.iter().filter_map(|url| match &url.location {
        Location::Tcp { host, .. } => host.parse::<IpAddr>().ok(),
        Location::Unix(_) => None,
    });
    let addr = addresses.into_iter().find(|ip| !ip.is_loopback() && !ip.is_unspecified());
    match addr {
        Some(ip) => info!("LocalAddr" = %ip, "setting member local address"),
        None => {
            warn!("unable to set a member local address due to lack of suitable local addresses")
        }
    }
    addr
}

fn options(
    config: &Config,
    data_dir: &DataDir,
    bootstrap: Bootstrap,
    dialer: PeerDialer,
    threads: Threads,
) -> anyhow::Result<Options> {
    // Bind wildcard listeners last, so that they take only the remaining addresses of their port.
    let mut urls: Vec<_> = config.peers.listen.iter().collect();
    urls.sort_by_key(|listen| listen.is_wildcard());
    let urls = urls.into_iter().map(|listen| listen.url.as_str().parse::<PeerUrl>());
    Ok(Options {
        identity: bootstrap.identity,
        incarnation: data_dir.incarnation(),
        epoch: rand::random(),
        name: config.name.clone(),
        client_urls: config.clients.advertise.iter().map(ToString::to_string).collect(),
        labels: config.labels.clone(),
        initial_members: bootstrap.members,
        settings: config.settings,
        timing: config.timing,
        request_timeout: Duration::from_secs(5),
        disk_paths: vec![data_dir.member().to_owned(), data_dir.log()],
        corruption: config.corruption,
        credentials: Credentials::default(),
        admin: admin::Options::default(),
        log: log_options(data_dir),
        files: log_files(config, data_dir)?,
        force_new_cluster: force_new_cluster(config, data_dir, bootstrap.identity),
        state_dir: Some(data_dir.state()),
        had_store: data_dir.needs_store(),
        is_log_converted: data_dir.is_newly_converted(),
        workers: Workers::Threads(threads),
        clocks: Arc::new(orrery_raft::SystemClocks),
        network: dialer.network,
        peer_tls: dialer.tls,
        peer_listen: urls.collect::<Result<_, _>>().context("--listen-peer-urls")?,
        version: grpc::version::SERVER.to_owned(),
        advertised: advertised(config, data_dir)?,
        formats: formats(data_dir),
        seed: rand::random(),
    })
}

/// Returns the file system of the Raft log.
fn log_files(config: &Config, data_dir: &DataDir) -> anyhow::Result<Arc<dyn FileSystem>> {
    let files = PinnedFs::new(&log_options(data_dir));
    let files = files.with_context(|| data_dir.log().display().to_string())?;
    let files: Arc<dyn FileSystem> = if config.settings.unsafe_no_fsync {
        Arc::new(orrery_raft_log::NoSyncFs(files))
    } else {
        Arc::new(files)
    };
    Ok(if config.settings.unsafe_disk_faults {
        Arc::new(StallFs::new(files, data_dir.path()).context("--unsafe-disk-faults")?)
    } else {
        files
    })
}

/// Returns the newest format that this binary supports and the format recorded in the data
/// directory.
fn formats(data_dir: &DataDir) -> Formats {
    let meta = data_dir.identity_file();
    let persist = {
        let meta = meta.clone();
        move |format| meta.require_format(format).map_err(std::io::Error::other)
    };
    Formats::new(Format::NEWEST, meta.format(), Arc::new(persist))
        .with_oldest_peer(Format::PREVIOUS_RELEASE)
}

/// Collects the peer URLs that the flags give for this member and the others.
fn advertised(
    config: &Config,
    data_dir: &DataDir,
) -> Result<AdvertisedUrls, orrery_data_dir::Error> {
    let strings = |urls: &[config::Url]| urls.iter().map(ToString::to_string).collect();
    let urls: Vec<String> =
        if config.peer_urls_are_set { strings(&config.peers.advertise) } else { Vec::new() };
    let meta = data_dir.identity_file();
    let changed = meta.has_moved(&urls)?;
    let others = config.initial.members.iter().filter(|(name, _)| *name != config.name);
    let mut cluster = Vec::from_iter(others.map(|(name, urls)| (name.clone(), strings(urls))));
    // An unreadable list was reported before the start.
    let listed = config.admin.members.iter().flat_map(MembersConfig::list).flatten();
    for (name, urls) in listed.filter(|(name, _)| *name != config.name) {
        cluster.push((name, urls.iter().map(ToString::to_string).collect()));
    }
    let persist = move |urls: &[String]| meta.save_advertised(urls).map_err(std::io::Error::other);
    Ok(AdvertisedUrls { urls, changed, cluster, persist: Some(Arc::new(persist)) })
}
