//! Checks of the flags, and of the files and ports that they name, before anything is written.

use anyhow::{Context, Result};
use tracing::warn;

use super::{adopt, auto_rejoin, credentials, new_secrets, unlock};
use crate::config::{Address, Config, MembersConfig};
use orrery_data_dir::DataDir;
use orrery_member::admin;
use orrery_requests::auth::Options as Credentials;
use orrery_tls::{ClientTls, ServerTls};

/// Returns the settings for tokens and passwords, which the check has to load.
///
/// # Errors
/// Fails with the first problem, which names its flag.
pub(super) fn check(config: &Config) -> Result<Credentials> {
    let dir = &config.data_dir;
    let has_etcd_data = config.settings.adopt_etcd_data && orrery_etcd_format::find(dir).is_some();
    if !DataDir::holds_member(dir)
        && !has_etcd_data
        && !adopt::is_adopted(dir)
        && !config.admin.joins()
    {
        config.discovery.check(config.initial.state)?;
        config.initial.check(&config.name, &config.peers.advertise)?;
        config.initial.check_role(config.labels.role(), &config.discovery)?;
    }
    anyhow::ensure!(
        !config.settings.force_new_cluster
            || config.admin.members.is_none()
            || DataDir::holds_member(dir),
        "--members cannot be combined with --force-new-cluster unless the member has data, and \
         --data-dir {} has none",
        dir.display()
    );
    if let Some(Err(reason)) = config.admin.members.as_ref().map(MembersConfig::list) {
        // A member with data needs the list only after it has lost that data or was removed.
        anyhow::ensure!(DataDir::holds_member(dir), reason);
        warn!("{reason}");
    }
    check_files(config)?;
    let credentials = credentials::load(config)?;
    log_warnings(config, &auto_rejoin::options(config)?);
    unlock::check_flags(config)?;
    new_secrets::check_flags(config)?;
    check_ports(config)?;
    Ok(credentials)
}

/// Logs backup and join settings that are valid, but unsafe.
fn log_warnings(config: &Config, options: &admin::Options) {
    for warning in config.admin.backup.iter().flat_map(|store| store.warnings()) {
        warn!("{warning}");
    }
    if let Some(weakness) = options.join_policy.token.as_ref().and_then(|token| token.weakness) {
        warn!("--join-token-file admits no member without a peer certificate: {weakness}");
    }
    if options.join_policy.by_certificate && options.exposure.clients_may_join {
        warn!(
            "a client's certificate may pass as a peer's, so joins need --join-token-file; use a \
             separate --peer-trusted-ca-file, or set --peer-cert-allowed-cn"
        );
    }
}

/// Loads the TLS files before anything is written, so that a wrong path leaves no data directory
/// behind.
fn check_files(config: &Config) -> Result<(), orrery_tls::Error> {
    for listeners in [&config.clients, &config.peers] {
        if let orrery_tls::Source::Files(files) = &listeners.tls {
            ServerTls::load(files, &[])?;
        }
    }
    if let orrery_tls::Source::Files(files) = &config.peers.tls {
        ClientTls::load(files, &[])?;
    }
    Ok(())
}

/// Checks that the ports are free before anything is written. They are bound again when the member
/// starts.
fn check_ports(config: &Config) -> Result<()> {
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
                orrery_net::listen(address, false)
                    .with_context(|| format!("{flag}={}: cannot listen", listen.url))?;
            }
        }
    }
    Ok(())
}
