//! With `--join`, a process whose member is damaged sets the data aside and comes back as another.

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

/// Data that may lie aside. With more, it is the disk that is to be mended.
const SET_ASIDE_MAX: usize = 3;

/// Less can be guessed.
const TOKEN_BYTES_MIN: usize = 16;

/// What flags and the files that they name say of backups, joining and rebuilding.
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

/// Whether the peer listeners accept the certificates of clients.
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
        "{}: too short; make one with `openssl rand -hex 32`",
        about()
    );
    Ok(Some(Admits::digest(&token)))
}

/// Whether a member without an identity asks to join. What etcd has left is adopted, once.
pub(super) fn joins(config: &Config) -> bool {
    let dir = &config.data_dir;
    config.care.joins() && (!adopt::is_adopted(dir) || data_dir::count_set_aside(dir) > 0)
}

/// Returns once the cluster has this member on its list.
pub(super) async fn join(
    config: &Config,
    data_dir: &DataDir,
    reach: &Reach,
) -> anyhow::Result<Identity> {
    let urls = config.care.join.iter().map(|url| url.as_str().parse::<PeerUrl>());
    let urls = urls.collect::<Result<Vec<_>, _>>().context("--join")?;
    let own: Vec<String> = config.peers.advertise.iter().map(ToString::to_string).collect();
    // The same after a restart, and another one with other data.
    let id = ids::member_id(&own, "", Some(data_dir.incarnation()));
    let token = token(config)?.unwrap_or_default();
    let asked = JoinAsked { token, ..config.labels.to_join(id, &config.name, own) };
    Ok(admin::ask_to_join(&*reach.network, reach.tls.as_ref(), &urls, &asked).await)
}

/// How closely the data is looked at.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Look {
    /// Whether its parts are there: before each start.
    Glance,
    /// All is read: after a failure.
    Thorough,
}

/// Sets the data aside if the member joins and that is damaged. Returns whether it has.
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
        "--data-dir {}: {what}; data was set aside there {SET_ASIDE_MAX} times already: check the \
         disk, and remove the folders damaged-*",
        dir.display()
    );
    let aside = data_dir::set_aside(dir, adopt::wal_dir(config).as_deref())?;
    warn!(what, aside = %aside.display(), "set damaged data aside; joining as a new member");
    Ok(())
}

/// `None` also where it can't be told, or another process has the directory.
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
        return (has_log || has_state).then(|| "it is not noted whose data this is".to_owned());
    }
    if !has_state {
        return Some("its state is gone".to_owned());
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
        // A restored state is of term 0, and has none yet.
        return storage.durable().filter(|id| id.term > 0).map(|_| "its log is gone".to_owned());
    }
    match Log::open(Arc::new(log::OsFiles), log_options(&data_dir)) {
        Err(error @ (log::Error::Corrupt { .. } | log::Error::Missing { .. })) => {
            Some(error.to_string())
        }
        Ok(_) | Err(_) => storage.damage(storage.snapshot()),
    }
}
