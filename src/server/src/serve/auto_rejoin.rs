//! Automatic rejoin: with `--join` or `--members`, a member with corrupt data quarantines it and
//! rejoins as a new member.

use std::{fs, io, sync::Arc};

use anyhow::{Context, ensure};
use nix::unistd::{AccessFlags, access};
use tracing::warn;

use super::{adopt, lost_files, peer_dialer::PeerDialer, wal_dir::log_options};
use crate::config::Config;
use orrery_backup::BackupStore;
use orrery_data_dir::{DataDir, Removal, Token};
use orrery_encryption::Keyring;
use orrery_input::small_file::{GENERATE_ADVICE, SecretFile};
use orrery_member::admin::{self, JoinPolicy, JoinToken, KeyFile};
use orrery_net::PeerUrl;
use orrery_proto::care::JoinRequest;
use orrery_raft_log::Log;
use orrery_storage::{Location, Storage};
use orrery_tables::membership::ids;
use orrery_types::{Identity, MemberId};

/// Maximum number of quarantined copies. More than this points to a faulty disk.
const QUARANTINES_MAX: usize = 3;

/// A shorter join token could be guessed.
const TOKEN_BYTES_MIN: usize = 16;

/// Builds the backup, join and source rebuild options from the flags and the files they name.
pub(super) fn options(config: &Config) -> anyhow::Result<admin::Options> {
    let backup = config.admin.backup.as_ref().map(BackupStore::open).transpose()?;
    let exposure = super::exposure::of(config);
    let by_certificate = !exposure.peers_without_tls && !exposure.peers_unverified;
    let join_policy = JoinPolicy { by_certificate, token: token(config)? };
    let can_join = config.admin.joins();
    ensure!(
        !can_join || by_certificate || join_policy.token.is_some(),
        "{} needs --peer-trusted-ca-file, with https at all peer URLs, or --join-token-file",
        if config.admin.members.is_some() { "--members" } else { "--join" }
    );
    if let Some(path) = &config.admin.rebuild_source_with {
        let context = || format!("--rebuild-source-with {}", path.display());
        access(path, AccessFlags::X_OK).map_err(io::Error::from).with_context(context)?;
    }
    if let Some(to) = &config.admin.audit_log {
        let is_writable = || Ok(access(&to.dir, AccessFlags::W_OK)?);
        let usable: io::Result<()> = std::fs::create_dir_all(&to.dir).and_then(|()| is_writable());
        usable.with_context(|| format!("--audit-log-dir {}", to.dir.display()))?;
    }
    let token_file = config.admin.join_token_file.as_ref();
    Ok(admin::Options {
        audit_log: config.admin.audit_log.clone(),
        retention: config.auto_compaction.map(Into::into).unwrap_or_default(),
        backup,
        can_join,
        exposure,
        join_policy,
        listener_tls: super::exposure::listener_tls(config),
        data_dir: config.data_dir.clone(),
        excluded_data: orrery_data_dir::excluded_data(&config.data_dir),
        key_files: Vec::from_iter(
            token_file.and_then(|path| KeyFile::new("--join-token-file", path)),
        ),
        rebuild_source_with: config.admin.rebuild_source_with.clone(),
        flags: config.admin.set_flags.clone(),
        ..Default::default()
    })
}

fn token(config: &Config) -> anyhow::Result<Option<JoinToken>> {
    let Some(path) = &config.admin.join_token_file else { return Ok(None) };
    let context = || format!("--join-token-file {}", path.display());
    let file = SecretFile::read(path).with_context(context)?;
    ensure!(file.bytes().len() >= TOKEN_BYTES_MIN, "{}: too short; {GENERATE_ADVICE}", context());
    Ok(Some(JoinToken::new(&file)))
}

/// Returns whether a member without an identity should request to join. Existing etcd data is
/// adopted instead.
pub(super) fn should_join(config: &Config) -> bool {
    config.admin.joins() && !adopt::is_adopted(&config.data_dir)
}

/// Joins the cluster. Returns once this member is in the member list.
pub(super) async fn join(
    config: &Config,
    data_dir: &DataDir,
    dialer: &PeerDialer,
) -> anyhow::Result<Identity> {
    let urls = config.admin.join.iter().map(|url| url.as_str().parse::<PeerUrl>());
    let urls = urls.collect::<Result<Vec<_>, _>>().context("--join")?;
    let peer_urls: Vec<String> = config.peers.advertise.iter().map(ToString::to_string).collect();
    // The ID is stable across restarts, but changes with the data directory.
    let id = ids::member_id(&peer_urls, "", Some(data_dir.incarnation()));
    let req = request(config, id)?;
    Ok(admin::request_join(&*dialer.network, dialer.tls.as_ref(), &urls, &req).await)
}

/// Returns the request to join as member `id`.
pub(super) fn request(config: &Config, id: MemberId) -> anyhow::Result<JoinRequest> {
    let peer_urls = config.peers.advertise.iter().map(ToString::to_string).collect();
    let token = token(config)?.map(|token| token.digest).unwrap_or_default();
    Ok(JoinRequest { token, ..config.labels.join_request(id, &config.name, peer_urls) })
}

/// Sets the data of a removed member aside, so that it joins as a new member.
pub(super) fn set_aside_removed(config: &Config, removal: Removal) -> anyhow::Result<()> {
    let path = orrery_data_dir::set_aside_removed(
        &config.data_dir,
        adopt::wal_dir(config).as_deref(),
        removal,
    )?;
    let path = path.display();
    warn!(%path, "this member is wanted again; joining as a new member");
    Ok(())
}

/// Depth of a corruption check.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CheckDepth {
    /// Checks that the log and state exist. Runs before every start.
    Quick,
    /// Reads all data. Runs after a failure.
    Full,
}

/// Quarantines the data if it is corrupt and the member can rejoin. Returns whether it did.
pub(super) fn quarantine_if_corrupt(
    config: &Config,
    keys: &Keyring,
    depth: CheckDepth,
) -> anyhow::Result<bool> {
    let reason = can_rejoin(config).then(|| find_corruption(config, keys, depth)).flatten();
    reason.map_or(Ok(false), |reason| quarantine(config, &reason).map(|()| true))
}

fn can_rejoin(config: &Config) -> bool {
    let has_member = config.admin.joins() && DataDir::holds_member(&config.data_dir);
    // The data of a forced start is the last copy.
    !config.settings.force_new_cluster && (should_join(config) || has_member)
}

pub(super) fn quarantine(config: &Config, reason: &str) -> anyhow::Result<()> {
    let dir = &config.data_dir;
    ensure!(
        orrery_data_dir::count_quarantined(dir) < QUARANTINES_MAX,
        "--data-dir {}: {reason}; data was quarantined {QUARANTINES_MAX} times already: check the \
         disk and remove the damaged-* directories",
        dir.display()
    );
    let path = orrery_data_dir::quarantine(dir, adopt::wal_dir(config).as_deref())?;
    let path = path.display();
    warn!(
        reason, %path,
        "quarantined corrupt data; joining as a new member"
    );
    Ok(())
}

/// Describes any corruption found. Also returns `None` if the check is inconclusive or another
/// process holds the directory.
fn find_corruption(config: &Config, keys: &Keyring, depth: CheckDepth) -> Option<String> {
    let token = Token { value: &config.initial.token, is_set: false };
    let data_dir = match DataDir::open(&config.data_dir, token) {
        Ok(data_dir) => data_dir.with_keys(keys.clone()),
        Err(error) => return error.is_corruption().then(|| error.to_string()),
    };
    if let Some(reason) = data_dir.divergence() {
        return Some(reason);
    }
    let has_log = !Log::is_absent(&orrery_raft_log::OsFs, &log_options(&data_dir));
    let has_state = data_dir.state().exists();
    if data_dir.identity().is_none() {
        let log_files = adopt::wal_dir(config).and_then(|dir| fs::read_dir(dir).ok());
        let has_segments = |files: fs::ReadDir| {
            files
                .flatten()
                .any(|file| file.file_name().to_str().is_some_and(orrery_data_dir::is_segment))
        };
        let has_log = log_files.into_iter().chain(fs::read_dir(data_dir.log())).any(has_segments);
        return (has_log || has_state && !data_dir.is_bootstrapping())
            .then(|| "member identity is missing".to_owned());
    }
    if !has_state || lost_files::is_store_lost(&data_dir) {
        return Some("state directory is missing".to_owned());
    }
    // An empty `--wal-dir` may be a volume that is not mounted yet.
    if !has_log && data_dir.log().is_symlink() {
        return None;
    }
    if has_log && depth == CheckDepth::Quick {
        return None;
    }
    let storage = match Storage::open(Location::WithKeys(&data_dir.state(), keys)) {
        Ok(storage) => storage,
        Err(error) => return error.is_corruption().then(|| error.to_string()),
    };
    if !has_log {
        let needs_log = data_dir.has_started() || orrery_raft::needs_log(storage.durable());
        return needs_log.then(|| "Raft log is missing".to_owned());
    }
    match Log::open(Arc::new(orrery_raft_log::OsFs), log_options(&data_dir)) {
        Err(error) if error.is_corruption() => Some(error.to_string()),
        Ok((log, _)) if matches!(log.can_replay_after(storage.durable()), Ok(false)) => {
            Some("the store is older than the Raft log".to_owned())
        }
        Ok(_) | Err(_) => storage.scrub(storage.snapshot()),
    }
}
