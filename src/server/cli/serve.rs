//! Process lifecycle of a member: startup checks, restarts, signal handling and shutdown.

pub(crate) mod adopt;
pub(crate) mod auto_rejoin;
pub(crate) mod consistency;
pub(crate) mod credentials;
pub(crate) mod discovery;
pub(crate) mod exit;
pub(crate) mod features;
pub(crate) mod identity;
pub(crate) mod listeners;
pub(crate) mod maintenance;
pub(crate) mod member;
pub(crate) mod ports;
pub(crate) mod wal_dir;

use std::{
    convert::Infallible, future::Future, net::IpAddr, path::Path, process::ExitCode, time::Duration,
};

use anyhow::Context;
use sd_notify::NotifyState;
use serde_json::Map;
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    sync::mpsc,
    time::Instant,
};
use tracing::{info, warn};

use auto_rejoin::Look;
use exit::{Then, next, refuse_diverged};
use member::{PeerTls, Serving, Tls};

use crate::{
    config::{self, Address, Config, ListenUrl, Listeners, Url, Warning},
    etcd_format,
    grpc::version::SERVER,
    node::{
        admin,
        auth::{JwtError, Options as Credentials},
    },
    raft::Threads,
};
use base::{
    data_dir::{DataDir, Token},
    network,
    telemetry::{self, Destination, Exporter},
    tls::{self, CLIENT_PROTOCOLS, ClientTls, ServerTls},
};

/// The peer listener offers no ALPN protocols. It serves the peer protocol, and HTTP for `/version`
/// and `/members`.
const PEER_PROTOCOLS: &[&[u8]] = &[];

/// Runs the server. An error is logged as the last line and gives exit status 1.
pub(crate) fn run(config: Config, warnings: &[Warning]) -> ExitCode {
    let traces = traces(&config);
    let exporter = traces.as_ref().ok().and_then(Option::as_ref);
    let outcome = match telemetry::start(&config.log, exporter) {
        Ok(()) => traces.and_then(|traces| start(config, warnings, traces)),
        Err(error) => Err(error.into()),
    };
    outcome.unwrap_or_else(|error| {
        let mut fields = Map::new();
        // `{:#}` includes the chain of causes.
        fields.insert("error".to_owned(), format!("{error:#}").into());
        if let Some(about) = about(&error) {
            fields.insert("about".to_owned(), about.into());
        }
        telemetry::fatal("failed to start", fields);
        ExitCode::FAILURE
    })
}

/// Returns the offending setting, for errors whose etcd message does not name it.
fn about(error: &anyhow::Error) -> Option<String> {
    let of_tls = || error.downcast_ref::<tls::Error>()?.about();
    let of_tokens = || error.downcast_ref::<JwtError>()?.about();
    let of_flags = || error.downcast_ref::<config::Error>()?.about();
    of_tls().or_else(of_tokens).or_else(of_flags)
}

fn start(
    config: Config,
    warnings: &[Warning],
    traces: Option<Exporter>,
) -> anyhow::Result<ExitCode> {
    for warning in warnings {
        if warning.level() == telemetry::Level::Info {
            info!(about = warning.about(), "{warning}");
        } else {
            warn!(about = warning.about(), "{warning}");
        }
    }
    // Validate everything before writing anything.
    let dir = &config.data_dir;
    let is_of_etcd = config.settings.adopt_etcd_data && etcd_format::find(dir).is_some();
    if !DataDir::holds_member(dir) && !is_of_etcd && !adopt::is_adopted(dir) && !config.care.joins()
    {
        config.discovery.check(config.founding.state)?;
        config.founding.check(&config.name, &config.peers.advertise)?;
        config.founding.check_role(config.labels.role(), &config.discovery)?;
    }
    check_files(&config)?;
    let credentials = credentials::load(&config)?;
    auto_rejoin::options(&config)?;
    check_ports(&config)?;
    adopt::set_aside(&config)?;
    // Reads FAILPOINTS; a no-op except in test builds.
    let _failures = fail::FailScenario::setup();
    for (name, what) in fail::list() {
        warn!(name, what, "failpoint enabled by FAILPOINTS");
    }
    loop {
        auto_rejoin::mend(&config, Look::Glance)?;
        let then = live(&config, credentials.clone(), traces.is_some());
        let has_failed =
            then.as_ref().ok().is_none_or(|then| *then == Then::End(ExitCode::FAILURE));
        if has_failed && auto_rejoin::mend(&config, Look::Thorough)? {
            continue;
        }
        match then? {
            Then::Damaged if config.care.joins() => {
                auto_rejoin::set_aside(&config, "the member reported its data as unusable")?
            }
            Then::Damaged | Then::EndAtOnce => return Ok(ExitCode::FAILURE),
            Then::End(code) => {
                // All threads have exited, so writes that were in flight at shutdown have emitted
                // their spans.
                if let Some(traces) = traces {
                    traces.stop();
                }
                return Ok(code);
            }
            Then::StartAgain => info!("restarting as a single-member cluster"),
        }
    }
}

/// Runs a member once, from opening its data directory to joining its last thread, so that all
/// resources are free for a restart.
fn live(config: &Config, credentials: Credentials, is_traced: bool) -> anyhow::Result<Then> {
    let token = Token { value: &config.founding.token, is_set: config.token_is_set };
    let mut data_dir = DataDir::open(&config.data_dir, token)?;
    refuse_diverged(config, &data_dir)?;
    data_dir.hold(config.labels.role())?;
    wal_dir::prepare(&data_dir, adopt::wal_dir(config).as_deref())?;
    if let Err((path, error)) = data_dir.make_private() {
        warn!(path = %path.display(), %error, "cannot restrict access to the member's data");
    }
    let tls = tls(config, &data_dir)?;
    if is_traced {
        info!("distributed tracing setup enabled");
    }
    if config.settings.memory_mlock {
        lock_memory().context("--memory-mlock")?;
    }
    base::tool::allow_files();
    warn_of_danger(config);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .context("cannot start the runtime")?;
    let threads = Threads::default();
    let serving = serve(
        config.clone(),
        data_dir,
        (tls, credentials, auto_rejoin::options(config)?),
        threads.clone(),
    );
    let then = runtime.block_on(serving);
    drop(runtime);
    threads.join();
    then
}

/// Creates the trace exporter, if tracing is enabled.
fn traces(config: &Config) -> anyhow::Result<Option<Exporter>> {
    let Some(tracing) = &config.tracing else { return Ok(None) };
    let to = Destination {
        address: tracing.address.clone(),
        service_name: tracing.service_name.clone(),
        instance_id: tracing.instance_id.clone(),
        member: config.name.clone(),
    };
    let exporter = Exporter::new(to).with_context(|| {
        format!("--distributed-tracing-address={}: invalid collector address", tracing.address)
    })?;
    Ok(Some(exporter))
}

/// Locks all current and future pages in memory.
fn lock_memory() -> nix::Result<()> {
    use nix::sys::mman::{MlockAllFlags, mlockall};
    mlockall(MlockAllFlags::MCL_CURRENT | MlockAllFlags::MCL_FUTURE)
}

/// Warns about unsafe flags that must not be left in a unit file.
fn warn_of_danger(config: &Config) {
    if config.settings.unsafe_no_fsync {
        warn!(
            "UNSAFE: --unsafe-no-fsync is set: writes are acknowledged before they are on disk \
             and can be lost in a crash or power failure; use it only for tests"
        );
    }
    if config.settings.force_new_cluster {
        warn!(
            "UNSAFE: --force-new-cluster is set: all other members are removed from the cluster \
             at every start with this flag; remove the flag once the member is up"
        );
    }
}

async fn serve(
    config: Config,
    data_dir: DataDir,
    secrets: (Tls, Credentials, admin::Options),
    threads: Threads,
) -> anyhow::Result<Then> {
    let mut signals = listen_to_signals().context("failed to install signal handlers")?;
    tell_start(&config, &data_dir);
    let serving = tokio::select! {
        serving = member::start(config, data_dir, secrets, threads) => serving?,
        Some(signal) = signals.recv() => {
            info!(signal, "received signal while starting");
            return Ok(Then::End(ExitCode::SUCCESS));
        }
    };
    let then = until_stopped(
        signals,
        async {
            let then = watch(&serving).await;
            let _ = tokio::time::timeout(LAST_ANSWERS, serving.close()).await;
            then
        },
        || serving.stop(),
    )
    .await;
    info!("member stopped");
    Ok(then)
}

/// Logs the configuration with etcd's field names, which operators expect at the top of the log.
fn tell_start(config: &Config, data_dir: &DataDir) {
    let urls = |urls: &[Url]| urls.iter().map(Url::as_str).collect::<Vec<_>>().join(",");
    let listen = |urls: &[ListenUrl]| {
        urls.iter().map(|listen| listen.url.as_str()).collect::<Vec<_>>().join(",")
    };
    let (settings, timing) = (&config.settings, config.timing.first(None));
    info!(
        name = config.name,
        region = config.labels.region,
        zone = config.labels.zone,
        role = config.labels.role().name(),
        data_dir = %data_dir.path().display(),
        wal_dir = %config.wal_dir.as_deref().unwrap_or(Path::new("")).display(),
        version = env!("CARGO_PKG_VERSION"),
        etcd_version = SERVER,
        heartbeat_interval = ?timing.heartbeat,
        election_timeout = ?timing.election,
        initial_election_tick_advance = settings.initial_election_tick_advance,
        snapshot_count = settings.snapshot_count,
        snapshot_catchup_entries = settings.snapshot_catchup_entries,
        initial_advertise_peer_urls = urls(&config.peers.advertise),
        listen_peer_urls = listen(&config.peers.listen),
        advertise_client_urls = urls(&config.clients.advertise),
        listen_client_urls = listen(&config.clients.listen),
        listen_metrics_urls = listen(&config.metrics_listen),
        initial_cluster = %config.founding,
        initial_cluster_token = config.founding.token,
        quota_backend_bytes = settings.quota_backend_bytes,
        max_request_bytes = settings.max_request_bytes,
        max_concurrent_streams = settings.max_concurrent_streams,
        max_learners = settings.max_learners,
        feature_gates = %config.features,
        "starting member"
    );
}

/// Reports readiness, then waits until the member stops on its own.
async fn watch(serving: &Serving) -> Then {
    let ready = async {
        serving.ready().await;
        info!("ready to serve client requests");
        notify(&[NotifyState::Ready]);
        std::future::pending::<Infallible>().await
    };
    let ended = tokio::select! {
        // A member that was removed from its cluster must not be reported ready.
        biased;
        ended = serving.ended() => ended,
        never = ready => match never {},
    };
    next(ended, serving)
}

/// Loads the TLS files before anything is written, so that a wrong path leaves no data directory
/// behind.
fn check_files(config: &Config) -> Result<(), tls::Error> {
    for listeners in [&config.clients, &config.peers] {
        if let tls::Source::Files(files) = &listeners.tls {
            ServerTls::load(files, &[])?;
        }
    }
    if let tls::Source::Files(files) = &config.peers.tls {
        ClientTls::load(files, &[])?;
    }
    Ok(())
}

/// Checks that the ports are free before anything is written. They are bound again when the member
/// starts.
fn check_ports(config: &Config) -> anyhow::Result<()> {
    for (flag, urls) in [
        ("--listen-client-urls", &config.clients.listen),
        ("--listen-peer-urls", &config.peers.listen),
        ("--listen-client-http-urls", &config.http.listen),
        ("--listen-metrics-urls", &config.metrics_listen),
    ] {
        for listen in urls {
            // With SO_REUSEPORT, a port may legitimately be in use.
            if let Address::Tcp(address) = listen.address
                && !config.settings.socket_reuse_port
            {
                network::listen(address, false)
                    .with_context(|| format!("{flag}={}: cannot listen", listen.url))?;
            }
        }
    }
    Ok(())
}

fn tls(config: &Config, data_dir: &DataDir) -> Result<Tls, tls::Error> {
    let fixtures = data_dir.path().join("fixtures");
    let files = |listeners: &Listeners, folder: &str, flags: tls::FlagNames| {
        Ok::<_, tls::Error>(match &listeners.tls {
            tls::Source::None => None,
            tls::Source::Files(files) => Some(files.as_ref().clone()),
            tls::Source::Automatic { years, protocol } => {
                let (dir, hosts) = (fixtures.join(folder), hosts(listeners));
                Some(tls::Files::automatic(&dir, &hosts, *years, protocol.clone(), flags)?)
            }
        })
    };
    let clients = files(&config.clients, "client", tls::FlagNames::CLIENTS)?
        .map(|files| ServerTls::load(&files, CLIENT_PROTOCOLS))
        .transpose()?;
    let peers = match files(&config.peers, "peer", tls::FlagNames::PEERS)? {
        None => None,
        Some(files) => Some(PeerTls {
            check_address: files.check_address,
            server: ServerTls::load(&files, PEER_PROTOCOLS)?,
            client: ClientTls::load(&files, PEER_PROTOCOLS)?,
        }),
    };
    Ok(Tls { clients, peers })
}

/// Returns the SANs for an auto-generated certificate: the listen addresses, the advertised hosts
/// and localhost.
fn hosts(listeners: &Listeners) -> Vec<String> {
    let listened = listeners.listen.iter().filter_map(|listen| match &listen.address {
        Address::Tcp(address) => Some(address.ip()),
        Address::Unix(_) => None,
    });
    let mut hosts: Vec<String> =
        listened.filter(|ip| !ip.is_unspecified()).map(|ip| ip.to_string()).collect();
    hosts.extend(listeners.advertise.iter().filter_map(|url| match &url.place {
        crate::config::Place::Tcp { host, .. } => Some(host.clone()),
        crate::config::Place::Unix(_) => None,
    }));
    hosts.extend(["localhost".to_owned(), IpAddr::from([127, 0, 0, 1]).to_string()]);
    hosts.sort();
    hosts.dedup();
    hosts
}

/// Returns a channel that receives every SIGTERM and SIGINT.
fn listen_to_signals() -> std::io::Result<mpsc::Receiver<&'static str>> {
    // The first signal stops the member and the second exits the process, so a capacity of 2 is
    // enough.
    let (sender, receiver) = mpsc::channel(2);
    for (kind, name) in [(SignalKind::terminate(), "SIGTERM"), (SignalKind::interrupt(), "SIGINT")]
    {
        tokio::spawn(forward(signal(kind)?, name, sender.clone()));
    }
    Ok(receiver)
}

async fn forward(mut signal: Signal, name: &'static str, to: mpsc::Sender<&'static str>) {
    while signal.recv().await.is_some() {
        if to.send(name).await.is_err() {
            return;
        }
    }
}

/// Time allowed for closing connections gracefully after the member has stopped on its own.
const LAST_ANSWERS: Duration = Duration::from_secs(1);

/// Notifies systemd, if the process runs as a `Type=notify` service.
fn notify(state: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(state) {
        warn!(%error, "failed to notify systemd");
    }
}

/// Signals within this window count as one, because `timeout` and terminals signal both a process
/// and its group.
const SAME_SIGNAL: Duration = Duration::from_secs(1);

/// Waits for a signal, then shuts down gracefully. A second signal after [`SIGNAL_DEBOUNCE`] exits
/// immediately.
async fn until_stopped<S: Future<Output = ()>>(
    mut signals: mpsc::Receiver<&'static str>,
    ended: impl Future<Output = Then>,
    stop: impl FnOnce() -> S,
) -> Then {
    tokio::select! {
        Some(signal) = signals.recv() => info!(signal, "received signal; stopping"),
        then = ended => return then,
    }
    notify(&[NotifyState::Stopping]);
    let first = Instant::now();
    let second = async {
        loop {
            match signals.recv().await {
                Some(signal) if first.elapsed() >= SAME_SIGNAL => break signal,
                Some(_) => (),
                None => std::future::pending().await,
            }
        }
    };
    tokio::select! {
        () = stop() => Then::End(ExitCode::SUCCESS),
        signal = second => {
            warn!(signal, "received a second signal; exiting immediately");
            Then::EndAtOnce
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    const SUCCESS: Then = Then::End(ExitCode::SUCCESS);
    const FAILURE: Then = Then::End(ExitCode::FAILURE);

    /// Sends `signals` signals, 2 s apart, to a fake member and returns the exit action.
    async fn ended(signals: usize, stops: bool, fails: bool) -> Then {
        let (sender, receiver) = mpsc::channel(2);
        tokio::spawn(async move {
            for _ in 0..signals {
                sender.send("SIGTERM").await.unwrap();
                tokio::time::sleep(Duration::from_secs(2)).await;
            }
            pending::<()>().await;
        });
        let trouble = async move { if fails { ready(FAILURE).await } else { pending().await } };
        let stop = || async move { if stops { ready(()).await } else { pending().await } };
        until_stopped(receiver, trouble, stop).await
    }

    #[tokio::test(start_paused = true)]
    async fn signals_that_come_together_are_one() {
        let (sender, receiver) = mpsc::channel(2);
        sender.send("SIGTERM").await.unwrap();
        sender.send("SIGTERM").await.unwrap();
        let stop = || tokio::time::sleep(Duration::from_secs(5));
        assert_eq!(until_stopped(receiver, pending(), stop).await, SUCCESS);
    }

    #[tokio::test(start_paused = true)]
    async fn a_signal_stops_a_second_one_ends_and_trouble_is_a_failure() {
        assert_eq!(ended(1, true, false).await, SUCCESS);
        assert_eq!(ended(2, false, false).await, Then::EndAtOnce);
        assert_eq!(ended(0, true, true).await, FAILURE);
    }
}
