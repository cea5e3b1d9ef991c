//! On-disk state of an adoption: etcd's preserved files and this member's claim.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, bail};

use crate::config::Config;
use orrery_data_dir::{
    ADOPTED_LOG_DIR, ADOPTION_FILE, DataDir, ETCD_FILES_DIR, begin_adoption, is_adopted, member_dir,
};
use orrery_etcd_format::{EtcdDataDir, Membership};
use orrery_raft::transport::Claim;

/// Moves etcd's files aside if `--adopt-etcd-data` is set and they are intact.
///
/// # Errors
/// Fails without changing anything if the directory cannot be adopted.
pub(crate) fn preserve_etcd_files(config: &Config) -> anyhow::Result<()> {
    let dir = &config.data_dir;
    let context = || format!("--adopt-etcd-data: --data-dir {}", dir.display());
    if !config.settings.adopt_etcd_data {
        if is_adopted(dir) && !DataDir::holds_member(dir) {
            bail!(
                "--data-dir {}: the adoption of etcd's data is not finished; pass \
                 --adopt-etcd-data",
                dir.display()
            );
        }
        return Ok(());
    }
    if let Some(etcd) = orrery_etcd_format::find(dir) {
        if DataDir::holds_member(dir) {
            bail!("{}: contains data of both Orrery and etcd; move one of them away", context());
        }
        if dir.join(ETCD_FILES_DIR).exists() {
            bail!("{}: {ETCD_FILES_DIR} is left from an earlier adoption; move it away", context());
        }
        let wal = external_wal_dir(config).unwrap_or(etcd.wal);
        let etcd = EtcdDataDir { wal, ..etcd };
        etcd.membership(config.settings.max_learners.cast_unsigned()).with_context(context)?;
        etcd.check(dir).with_context(context)?;
        begin_adoption(dir).with_context(context)?;
    }
    Ok(())
}

pub(super) fn etcd_data_dir(config: &Config) -> EtcdDataDir {
    let preserved = config.data_dir.join(ETCD_FILES_DIR);
    let wal = external_wal_dir(config).unwrap_or_else(|| preserved.join("wal"));
    EtcdDataDir { snap: preserved.join("snap"), wal }
}

/// Returns the Raft log directory: a subdirectory of `--wal-dir` if that holds etcd's WAL.
pub(crate) fn wal_dir(config: &Config) -> Option<PathBuf> {
    let nested = external_wal_dir(config).map(|dir| dir.join(ADOPTED_LOG_DIR));
    // That remains so for the members that follow the one that adopted.
    let was_etcds = is_adopted(&config.data_dir)
        || config.data_dir.join(ETCD_FILES_DIR).is_dir()
        || nested.as_ref().is_some_and(|dir| dir.is_dir());
    if was_etcds { nested } else { config.wal_dir.clone() }
}

/// Returns `--wal-dir`, unless it lies inside the directory that is moved aside.
fn external_wal_dir(config: &Config) -> Option<PathBuf> {
    let abs = |path: &Path| std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    config.wal_dir.clone().filter(|dir| !abs(dir).starts_with(abs(&member_dir(&config.data_dir))))
}

/// Loads the claim persisted in the `member` directory before a restart, if any.
pub(super) fn load_claim(member: &Path) -> anyhow::Result<Option<Claim>> {
    let path = member.join(ADOPTION_FILE);
    let load = || {
        let text = fs::read(&path)?;
        anyhow::Ok((!text.is_empty()).then(|| serde_json::from_slice(&text)).transpose()?)
    };
    load().with_context(|| path.display().to_string())
}

pub(super) fn save_claim(member: &Path, claim: Claim) -> anyhow::Result<()> {
    let path = member.join(ADOPTION_FILE);
    orrery_fs::write_atomic(&path, serde_json::to_vec(&claim)?, 0o600)
        .with_context(|| path.display().to_string())
}

/// Returns a shell command that builds an etcd data directory for this member, next to the current
/// one and including all writes since adoption. etcd's term restarts there, so a distinct cluster
/// token gives the cluster a new ID. The command fails if `etcdutl` is a link to Orrery.
pub(super) fn rollback_command(config: &Config, membership: &Membership) -> String {
    let quoted = |text: &str| orrery_types::shell::quote(text);
    let dir = std::path::absolute(&config.data_dir).unwrap_or_else(|_| config.data_dir.clone());
    let sibling = |suffix: &str| quoted(&format!("{}{suffix}", dir.display()));
    let voters = membership.members.iter().filter(|member| !member.is_learner);
    let urls = voters.flat_map(|m| m.peer_ur_ls.iter().map(|url| format!("{}={url}", m.name)));
    let own = membership.members.iter().find(|member| member.id == membership.identity.member.0);
    let own = own.cloned().unwrap_or_default();
    let endpoint = config.clients.advertise.first().map(ToString::to_string).unwrap_or_default();
    let etcdctl = format!("etcdctl --endpoints={}", quoted(&endpoint));
    let downgrade = if membership.needs_downgrade {
        format!(
            "{etcdctl} downgrade enable 3.6 && until {etcdctl} endpoint status -w json | \
             grep -q storageVersion...3.6; do sleep 1; done && "
        )
    } else {
        String::new()
    };
    format!(
        "{downgrade}{etcdctl} snapshot save {file} && etcdutl snapshot restore {file} \
         --data-dir={restored} --name={} --initial-cluster={} --initial-advertise-peer-urls={} \
         --initial-cluster-token=after-{} && test -f {restored}/member/snap/db",
        quoted(&own.name),
        quoted(&urls.collect::<Vec<_>>().join(",")),
        quoted(&own.peer_ur_ls.join(",")),
        membership.identity.cluster,
        file = sibling(".db"),
        restored = sibling("-etcd"),
    )
}
