//! Automatic rejoin: with `--join`, a member with corrupt data quarantines it and rejoins as a new
//! member.

use std::{fs, io, sync::Arc};

use anyhow::{Context, ensure};
use bytes::Bytes;
use nix::unistd::{AccessFlags, access};
use tracing::warn;

use super::{adopt, identity::Reach, member::log_options};
use crate::{
    backup::Target,
    config::Config,
    membership::ids,
    node::admin::{self, Admits},
    storage::{Format, Place, Storage},
};
use base::{
    data_dir::{self, DataDir, Token},
    log::{self, Log},
    network::PeerUrl,
    proto::care::JoinAsked,
    tls,
    types::Identity,
};

/// Maximum number of quarantined copies. More than this points to a faulty disk.
const SET_ASIDE_MAX: usize = 3;

/// A shorter join token could be guessed.
const TOKEN_BYTES_MIN: usize = 16;

/// Builds the backup, join and source rebuild options from the flags and the files they name.
pub(super) fn options(config: &Config) -> anyhow::Result<admin::Options> {
    for warning in config.care.backup.iter().flat_map(|access| access.warnings()) {
        warn!("{warning}");
    }
    let backup = config.care.backup.as_ref().map(Target::open).transpose()?;
    let is_checked = match &config.peers.tls {
        tls::Source::Files(files) => matches!(files.trust, tls::Trust::File(_)),
        _ => false,
    };
    let by_certificate = is_checked && config.peers.listen.iter().all(|listen| listen.url.tls);
    let (admits, joins) = (Admits { by_certificate, token: token(config)? }, config.care.joins());
    ensure!(
        !joins || admits.by_certificate || admits.token.is_some(),
        "--join needs --peer-trusted-ca-file, with https at all peer URLs, or --join-token-file"
    );
    if admits.by_certificate && clients_may_join(config) {
        warn!(
            "one CA is trusted for peers and clients, so a client's certificate can join the \
             cluster as a voter; use a separate --peer-trusted-ca-file, or set \
             --peer-cert-allowed-cn"
        );
    }
    if let Some(program) = &config.care.rebuild_source_with {
        let about = || format!("--rebuild-source-with {}", program.display());
        access(program, AccessFlags::X_OK).map_err(io::Error::from).with_context(about)?;
    }
    Ok(admin::Options {
        compacts: config.auto_compaction.is_some(),
        backup,
        joins,
        admits,
        rebuild_source_with: config.care.rebuild_source_with.clone(),
        flags: config.care.given.clone(),
        ..Default::default()
    })
}

/// Returns whether the peer listeners would accept client certificates.
fn clients_may_join(config: &Config) -> bool {
    let (tls::Source::Files(peers), tls::Source::Files(clients)) =
        (&config.peers.tls, &config.clients.tls)
    else {
        return false;
    };
    match (&peers.trust, &clients.trust, &peers.allowed) {
        (tls::Trust::File(one), tls::Trust::File(other), tls::Allowed::All) => {
            tls::share_a_ca(one, other)
        }
        _ => false,
    }
}

fn token(config: &Config) -> anyhow::Result<Option<Bytes>> {
    let Some(path) = &config.care.join_token_file else { return Ok(None) };
    let about = || format!("--join-token-file {}", path.display());
    let token = base::text_encoding::secret(&base::small_file::read(path).with_context(about)?);
    ensure!(
        token.len() >= TOKEN_BYTES_MIN,
        "{}: too short; generate one with `openssl rand -hex 32`",
        about()
    );
    Ok(Some(Admits::digest(&token)))
}

/// Returns whether a member without an identity should request to join. Existing etcd data is
/// adopted instead, but only once.
pub(super) fn joins(config: &Config) -> bool {
    let dir = &config.data_dir;
    config.care.joins() && (!adopt::is_adopted(dir) || data_dir::count_set_aside(dir) > 0)
}

/// Joins the cluster. Returns once this member is in the member list.
pub(super) async fn join(
    config: &Config,
    data_dir: &DataDir,
    reach: &Reach,
) -> anyhow::Result<Identity> {
    let urls = config.care.join.iter().map(|url| url.as_str().parse::<PeerUrl>());
    let urls = urls.collect::<Result<Vec<_>, _>>().context("--join")?;
    let own: Vec<String> = config.peers.advertise.iter().map(ToString::to_string).collect();
    // The ID is stable across restarts, but changes with the data directory.
    let id = ids::member_id(&own, "", Some(data_dir.incarnation()));
    let token = token(config)?.unwrap_or_default();
    let asked = JoinAsked { token, ..config.labels.to_join(id, &config.name, own) };
    Ok(admin::ask_to_join(&*reach.network, reach.tls.as_ref(), &urls, &asked).await)
}

/// Depth of a corruption check.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Look {
    /// Checks that the log and state exist. Runs before every start.
    Glance,
    /// Reads all data. Runs after a failure.
    Thorough,
}

/// Quarantines the data if it is corrupt and the member can rejoin. Returns whether it did.
pub(super) fn mend(config: &Config, look: Look) -> anyhow::Result<bool> {
    let what = joins_again(config).then(|| damage(config, look)).flatten();
    what.map_or(Ok(false), |what| set_aside(config, &what).map(|()| true))
}

fn joins_again(config: &Config) -> bool {
    joins(config) || config.care.joins() && DataDir::holds_member(&config.data_dir)
}

pub(super) fn set_aside(config: &Config, what: &str) -> anyhow::Result<()> {
    let dir = &config.data_dir;
    ensure!(
        data_dir::count_set_aside(dir) < SET_ASIDE_MAX,
        "--data-dir {}: {what}; data was quarantined {SET_ASIDE_MAX} times already: check the \
         disk and remove the damaged-* directories",
        dir.display()
    );
    let aside = data_dir::set_aside(dir, adopt::wal_dir(config).as_deref())?;
    warn!(what, aside = %aside.display(), "quarantined corrupt data; joining as a new member");
    Ok(())
}

/// Describes any corruption found. Also returns `None` if the check is inconclusive or another
/// process holds the directory.
fn damage(config: &Config, look: Look) -> Option<String> {
    let token = Token { value: &config.founding.token, is_set: false };
    let data_dir = match DataDir::open(&config.data_dir, token) {
        Ok(data_dir) => data_dir,
        Err(error) => return error.is_damage().then(|| error.to_string()),
    };
    if let Some(reason) = data_dir.divergence().filter(|_| !config.settings.force_new_cluster) {
        return Some(reason);
    }
    let (has_log, has_state) =
        (data_dir.log().symlink_metadata().is_ok(), data_dir.state().exists());
    if data_dir.identity().is_none() {
        let log_files = adopt::wal_dir(config).and_then(|dir| fs::read_dir(dir).ok());
        let is_segment = |name: std::ffi::OsString| name.to_string_lossy().ends_with(".log");
        let has_segments =
            |files: fs::ReadDir| files.flatten().any(|file| is_segment(file.file_name()));
        let has_log = log_files.into_iter().chain(fs::read_dir(data_dir.log())).any(has_segments);
        return (has_log || has_state).then(|| "member identity is missing".to_owned());
    }
    if !has_state {
        return Some("state directory is missing".to_owned());
    }
    if has_log && look == Look::Glance {
        return None;
    }
    let format = Format::of(config.settings.store_format)?;
    let storage = match Storage::open_as(Place::Directory(&data_dir.state()), format) {
        Ok(storage) => storage,
        Err(error) => return error.is_damage().then(|| error.to_string()),
    };
    if !has_log {
        // A freshly restored state has term 0 and no log yet.
        return storage.durable().filter(|id| id.term > 0).map(|_| "Raft log is missing".to_owned());
    }
    match Log::open(Arc::new(log::OsFiles), log_options(&data_dir)) {
        Err(error @ (log::Error::Corrupt { .. } | log::Error::Missing { .. })) => {
            Some(error.to_string())
        }
        Ok(_) | Err(_) => storage.damage(storage.snapshot()),
    }
}
