//! Process lifecycle of a member: startup checks, restarts, signal handling and shutdown.

mod adopt;
mod auto_rejoin;
mod consistency;
mod credentials;
mod discovery;
mod exit;
mod exposure;
mod features;
mod identity;
mod listeners;
mod lost_files;
mod maintenance;
mod member;
mod new_secrets;
mod peer_dialer;
mod ports;
mod preflight;
mod readmission;
mod replaced_dir;
mod restore;
mod systemd;
mod unlock;
mod waiting;
mod wal_dir;
mod watchdog;

use std::{convert::Infallible, net::IpAddr, path::Path, process::ExitCode, time::Duration};

use anyhow::{Context, Result};
use serde_json::Map;
use tracing::{info, warn};

use auto_rejoin::CheckDepth;
use exit::{ExitAction, handle_stop, reject_diverged};
use member::{PeerTls, Server, Tls};
use unlock::Unlocked;
use watchdog::{Phase, Watchdog};

use crate::config::{self, Address, Config, ListenUrl, Listeners, Url, Warning};
use orrery_api::grpc::version::SERVER;
use orrery_concurrency::dependency::output::flush_all;
use orrery_data_dir::DataDir;
use orrery_encryption::Keyring;
use orrery_key_store::KeyStore;
use orrery_member::admin;
use orrery_raft::Threads;
use orrery_requests::auth::{JwtError, Options as Credentials};
use orrery_telemetry::{ExportConfig, Exporter};
use orrery_tls::{CLIENT_PROTOCOLS, ClientTls, ServerTls};

/// The peer listener offers no ALPN protocols. It serves the peer protocol, and HTTP for `/version`
/// and `/members`.
const PEER_PROTOCOLS: &[&[u8]] = &[];

/// Runs the server. An error is logged as the last line and gives exit status 1.
pub(crate) fn run(config: Config, warnings: &[Warning], release_free_pages: fn()) -> ExitCode {
    let watchdog = Watchdog::start().context("failed to install signal handlers");
    let traces = trace_exporter(&config);
    let exporter = traces.as_ref().ok().and_then(Option::as_ref);
    let outcome = match orrery_telemetry::start(&config.log, exporter) {
        Ok(()) => traces.and_then(|traces| {
            orrery_memory::release_free_pages_when_short(release_free_pages)
                .context("cannot start a thread")?;
            start(config, warnings, traces, &watchdog?)
        }),
        Err(error) => Err(error.into()),
    };
    outcome.inspect(|_| flush_all()).unwrap_or_else(|error| {
        let mut fields = Map::new();
        // `{:#}` includes the chain of causes.
        fields.insert("error".to_owned(), format!("{error:#}").into());
        if let Some(setting) = offending_setting(&error) {
            fields.insert("about".to_owned(), setting.into());
        }
        orrery_telemetry::fatal("failed to start", fields);
        ExitCode::FAILURE
    })
}

/// Returns the offending setting, for errors whose etcd message does not name it.
fn offending_setting(error: &anyhow::Error) -> Option<String> {
    let from_tls = || error.downcast_ref::<orrery_tls::Error>()?.flag();
    let from_jwt = || error.downcast_ref::<JwtError>()?.detail();
    let from_config = || error.downcast_ref::<config::Error>()?.setting();
    from_tls().or_else(from_jwt).or_else(from_config)
}

fn start(
    config: Config,
    warnings: &[Warning],
    traces: Option<Exporter>,
    watchdog: &Watchdog,
) -> Result<ExitCode> {
    for warning in warnings {
        if warning.level() == orrery_telemetry::Level::Info {
            info!(about = warning.setting(), "{warning}");
        } else {
            warn!(about = warning.setting(), "{warning}");
        }
    }
    let credentials = preflight::check(&config)?;
    let jwt_files = credentials::key_files(&config);
    let member = orrery_data_dir::locate(&config.data_dir);
    let disks = [member.clone(), orrery_data_dir::log_dir(&member)];
    orrery_requests::quota::release_ballast_if_full(&disks, config.settings.disk_reserve_bytes);
    orrery_data_dir::convert(&config.data_dir, config.token())?;
    adopt::preserve_etcd_files(&config)?;
    lost_files::check_wal_dir(&config)?;
    // Reads FAILPOINTS; a no-op except in test builds.
    let _failpoints = fail::FailScenario::setup();
    for (name, action) in fail::list() {
        warn!(name, action, "failpoint enabled by FAILPOINTS");
    }
    loop {
        let quarantine =
            |keys: &Keyring, depth| auto_rejoin::quarantine_if_corrupt(&config, keys, depth);
        // Data that is set aside takes its keys along, so the next attempt needs new ones.
        let key_store = match unlock::unlock(&config, watchdog) {
            Ok(Unlocked::Ready(key_store)) => key_store,
            Ok(Unlocked::Stopped) => return Ok(ExitCode::SUCCESS),
            Err(_) if quarantine(&Keyring::default(), CheckDepth::Quick)? => continue,
            Err(error) => return Err(error),
        };
        let keys = key_store.as_ref().map(KeyStore::keyring).cloned().unwrap_or_default();
        if quarantine(&keys, CheckDepth::Quick)? {
            continue;
        }
        let action = run_member(
            &config,
            credentials.clone(),
            &jwt_files,
            key_store,
            traces.is_some(),
            watchdog,
        );
        let failure = ExitAction::Exit(ExitCode::FAILURE);
        let has_failed = action.as_ref().ok().is_none_or(|action| *action == failure);
        if has_failed && quarantine(&keys, CheckDepth::Full)? {
            continue;
        }
        match action? {
            ExitAction::Corrupt if config.admin.joins() && !config.settings.force_new_cluster => {
                auto_rejoin::quarantine(&config, "the member reported its data as unusable")?
            }
            ExitAction::Corrupt => return Ok(ExitCode::FAILURE),
            ExitAction::Exit(code) => {
                // All threads have exited, so writes that were in flight at shutdown have emitted
                // their spans.
                if let Some(traces) = traces {
                    watchdog.enter(Phase::Stopping("the trace collector"));
                    traces.stop();
                }
                return Ok(code);
            }
            ExitAction::Rejoin(removal) => auto_rejoin::set_aside_removed(&config, removal)?,
            ExitAction::Replace(successor) => readmission::replace(&config, successor)?,
            ExitAction::Restart => info!("restarting as a single-member cluster"),
        }
    }
}

/// Runs a member once, from opening its data directory to joining its last thread, so that all
/// resources are free for a restart.
fn run_member(
    config: &Config,
    credentials: Credentials,
    jwt_files: &[admin::KeyFile],
    keys: Option<KeyStore>,
    is_traced: bool,
    watchdog: &Watchdog,
) -> Result<ExitAction> {
    let keyring = keys.as_ref().map(KeyStore::keyring).cloned().unwrap_or_default();
    let mut data_dir = DataDir::open(&config.data_dir, config.token())?.with_keys(keyring);
    reject_diverged(config, &data_dir)?;
    data_dir.bind_role(config.labels.role())?;
    wal_dir::prepare(&data_dir, adopt::wal_dir(config).as_deref())?;
    lost_files::check(config, &data_dir)?;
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
    orrery_cli::raise_fd_limit();
    warn_unsafe_flags(config);
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let runtime = runtime.context("cannot start the runtime")?;
    let threads = Threads::default();
    let mut options = admin::Options { keys, ..auto_rejoin::options(config)? };
    options.key_files.extend_from_slice(jwt_files);
    let action = runtime.block_on(serve(
        config.clone(),
        data_dir,
        tls,
        credentials,
        options,
        threads.clone(),
        watchdog,
    ));
    watchdog.enter(Phase::Stopping("background work on the data, log or audit directory"));
    drop(runtime);
    watchdog.enter(Phase::Stopping("the last writes to the data and log disks"));
    threads.join();
    watchdog.enter(Phase::Files);
    action
}

/// Creates the trace exporter, if tracing is enabled.
fn trace_exporter(config: &Config) -> Result<Option<Exporter>> {
    let Some(tracing) = &config.tracing else { return Ok(None) };
    let export = ExportConfig {
        address: tracing.address.clone(),
        service_name: tracing.service_name.clone(),
        instance_id: tracing.instance_id.clone(),
        member: config.name.clone(),
    };
    let exporter = Exporter::new(export).with_context(|| {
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
fn warn_unsafe_flags(config: &Config) {
    if config.settings.unsafe_no_fsync {
        warn!(
            "UNSAFE: --unsafe-no-fsync is set: writes are acknowledged before they are on disk \
             and can be lost in a crash or power failure; use it only for tests"
        );
    }
    if config.settings.unsafe_disk_faults {
        warn!(
            "UNSAFE: --unsafe-disk-faults is set: a file in the data directory can block all \
             fsyncs; use it only for tests"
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
    tls: Tls,
    credentials: Credentials,
    options: admin::Options,
    threads: Threads,
    watchdog: &Watchdog,
) -> Result<ExitAction> {
    log_config(&config, &data_dir);
    let server = tokio::select! {
        biased;
        signal = watchdog.signal() => {
            info!(signal, "received signal while starting");
            return Ok(ExitAction::Exit(ExitCode::SUCCESS));
        }
        server = member::start(config.clone(), data_dir, tls, credentials, options, threads) => server?,
    };
    watchdog.enter(Phase::Running);
    let stopped = async {
        let action = supervise(&server, &config).await;
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, server.close()).await;
        action
    };
    let action = tokio::select! {
        action = stopped => action,
        signal = watchdog.signal() => {
            info!(signal, "received signal; stopping");
            systemd::notify("STOPPING=1");
            server.stop(watchdog).await;
            ExitAction::Exit(ExitCode::SUCCESS)
        }
    };
    info!("member stopped");
    let (ExitAction::Rejoin(_), Some(members)) = (action, &config.admin.members) else {
        return Ok(action);
    };
    let wanted = Box::pin(server.wait_until_wanted(&config, members));
    tokio::select! {
        removal = wanted => removal.map(ExitAction::Rejoin),
        _ = watchdog.signal() => Ok(ExitAction::Exit(ExitCode::SUCCESS)),
    }
}

/// Logs the configuration with etcd's field names, which operators expect at the top of the log.
fn log_config(config: &Config, data_dir: &DataDir) {
    let urls = |urls: &[Url]| urls.iter().map(Url::as_str).collect::<Vec<_>>().join(",");
    let listen = |urls: &[ListenUrl]| {
        urls.iter().map(|listen| listen.url.as_str()).collect::<Vec<_>>().join(",")
    };
    let settings = &config.settings;
    let timing = config.timing.initial(None);
    info!(
        name = config.name,
        region = config.labels.region,
        zone = config.labels.zone,
        role = config.labels.role().name(),
        data_dir = %data_dir.path().display(),
        wal_dir = %config.wal_dir.as_deref().unwrap_or(Path::new("")).display(),
        version = env!("CARGO_PKG_VERSION"),
        commit = orrery_cli::version::commit(),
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
        initial_cluster = %config.initial,
        initial_cluster_token = config.initial.token,
        quota_backend_bytes = settings.quota_backend_bytes,
        max_request_bytes = settings.max_request_bytes,
        max_concurrent_streams = settings.max_concurrent_streams,
        max_learners = settings.max_learners,
        feature_gates = %config.features,
        "starting member"
    );
}

/// Reports readiness, then waits until the member stops on its own.
async fn supervise(server: &Server, config: &Config) -> ExitAction {
    let ready = async {
        server.ready().await;
        info!("ready to serve client requests");
        systemd::notify("READY=1");
        std::future::pending::<Infallible>().await
    };
    let cause = tokio::select! {
        // A member that was removed from its cluster must not be reported ready.
        biased;
        cause = server.wait_stopped() => cause,
        never = ready => match never {},
    };
    match server.awaited_successor(&cause, config).await {
        Some(successor) => ExitAction::Replace(successor),
        None => handle_stop(cause, server, config),
    }
}

fn tls(config: &Config, data_dir: &DataDir) -> Result<Tls, orrery_tls::Error> {
    let fixtures = data_dir.path().join(orrery_data_dir::FIXTURES_DIR);
    let files = |listeners: &Listeners, subdir: &str, flags: orrery_tls::FlagNames| {
        Ok::<_, orrery_tls::Error>(match &listeners.tls {
            orrery_tls::Source::None => None,
            orrery_tls::Source::Files(files) => Some(files.as_ref().clone()),
            orrery_tls::Source::Automatic { years, protocol } => {
                let dir = fixtures.join(subdir);
                let hosts = hosts(listeners);
                Some(orrery_tls::TlsInfo::automatic(&dir, &hosts, *years, protocol.clone(), flags)?)
            }
        })
    };
    let clients = files(&config.clients, "client", orrery_tls::FlagNames::CLIENTS)?
        .map(|files| ServerTls::load(&files, CLIENT_PROTOCOLS))
        .transpose()?;
    let peers = match files(&config.peers, "peer", orrery_tls::FlagNames::PEERS)? {
        None => None,
        Some(files) => Some(PeerTls {
            check_address: files.check_address,
            closes_at_expiry: config.settings.close_on_cert_expiry,
            server: ServerTls::load(&files, PEER_PROTOCOLS)?,
            client: ClientTls::load(&files, PEER_PROTOCOLS)?,
        }),
    };
    Ok(Tls { clients, peers })
}

/// Returns the SANs for an auto-generated certificate: the listen addresses, the advertised hosts
/// and localhost.
fn hosts(listeners: &Listeners) -> Vec<String> {
    let ips = listeners.listen.iter().filter_map(|listen| match &listen.address {
        Address::Tcp(address) => Some(address.ip()),
        Address::Unix(_) => None,
    });
    let mut hosts: Vec<String> =
        ips.filter(|ip| !ip.is_unspecified()).map(|ip| ip.to_string()).collect();
    hosts.extend(listeners.advertise.iter().filter_map(|url| match &url.location {
        crate::config::Location::Tcp { host, .. } => Some(host.clone()),
        crate::config::Location::Unix(_) => None,
    }));
    hosts.extend(["localhost".to_owned(), IpAddr::from([127, 0, 0, 1]).to_string()]);
    hosts.sort();
    hosts.dedup();
    hosts
}

/// Time allowed for closing connections gracefully after the member has stopped on its own.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
