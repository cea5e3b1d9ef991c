//! etcd's files beside ours, and what is noted about them.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
};

use anyhow::{Context, bail};

use crate::{
    config::Config,
    etcd_format::{self, LeftBehind, Membership},
    raft::transport::Claim,
};
use base::data_dir::DataDir;

/// Where etcd keeps everything. A file of that name stops it: without one it would found an empty
/// cluster.
const MEMBER: &str = "member";

/// Where that is afterwards.
const ASIDE: &str = "etcd-before-orrery";

/// This member's [`Claim`]. It stays, and says that the member has not founded its cluster.
const CLAIM: &str = "adoption.json";

const NOTE: &str = "\
Orrery has adopted this directory. etcd's files are in etcd-before-orrery, and this
file keeps etcd from starting: revisions would go backwards, and clients would miss
events without noticing. Orrery has logged the way back.
";

/// Whether etcd's files have been set aside here, at any time.
pub(in crate::cli) fn is_adopted(dir: &Path) -> bool {
    dir.join(ASIDE).is_dir() || dir.join(CLAIM).exists()
}

/// Sets etcd's files aside if the flag asks for it and they are whole.
///
/// # Errors
/// Nothing has been changed.
pub(in crate::cli) fn set_aside(config: &Config) -> anyhow::Result<()> {
    let dir = &config.data_dir;
    let about = || format!("--adopt-etcd-data: --data-dir {}", dir.display());
    if !config.settings.adopt_etcd_data {
        if is_adopted(dir) && !DataDir::holds_member(dir) {
            bail!(
                "--data-dir {}: the adoption of etcd's data is not finished; give --adopt-etcd-data",
                dir.display()
            );
        }
        return Ok(());
    }
    if let Some(found) = etcd_format::find(dir) {
        if is_adopted(dir) || DataDir::holds_member(dir) {
            bail!("{}: it holds data of both Orrery and etcd; move one away", about());
        }
        let wal = outer_wal_dir(config).unwrap_or(found.wal);
        let left = LeftBehind { wal, ..found };
        left.membership(config.settings.max_learners.cast_unsigned()).with_context(about)?;
        left.check(dir).with_context(about)?;
        fs::rename(dir.join(MEMBER), dir.join(ASIDE)).with_context(about)?;
    }
    if dir.join(ASIDE).is_dir() && !dir.join(MEMBER).exists() {
        write(dir, MEMBER, NOTE.as_bytes()).with_context(about)?;
    }
    Ok(())
}

pub(super) fn left_behind(config: &Config) -> LeftBehind {
    let aside = config.data_dir.join(ASIDE);
    let wal = outer_wal_dir(config).unwrap_or_else(|| aside.join("wal"));
    LeftBehind { snap: aside.join("snap"), wal }
}

/// Where our log goes: below `--wal-dir` if etcd's is there.
pub(in crate::cli) fn wal_dir(config: &Config) -> Option<PathBuf> {
    match is_adopted(&config.data_dir) {
        true => outer_wal_dir(config).map(|dir| dir.join("orrery")),
        false => config.wal_dir.clone(),
    }
}

/// `--wal-dir`, unless it is among the files that are set aside.
fn outer_wal_dir(config: &Config) -> Option<PathBuf> {
    let whole = |path: &Path| std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    config
        .wal_dir
        .clone()
        .filter(|dir| !whole(dir).starts_with(whole(&config.data_dir.join(MEMBER))))
}

/// As it was noted before a restart.
pub(super) fn claim(dir: &Path) -> anyhow::Result<Option<Claim>> {
    let path = dir.join(CLAIM);
    let claim = match fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        text => text.and_then(|text| Ok(serde_json::from_slice(&text)?)),
    };
    claim.with_context(|| path.display().to_string())
}

pub(super) fn put_claim(dir: &Path, claim: Claim) -> anyhow::Result<()> {
    write(dir, CLAIM, &serde_json::to_vec(&claim)?)
        .with_context(|| dir.join(CLAIM).display().to_string())
}

/// Durably, and whole or not at all.
fn write(dir: &Path, name: &str, content: &[u8]) -> io::Result<()> {
    let mut file = tempfile::NamedTempFile::new_in(dir)?;
    file.write_all(content)?;
    file.as_file().sync_all()?;
    file.persist(dir.join(name))?;
    File::open(dir)?.sync_all()
}

/// A line for a shell that makes a data directory of etcd for this member, with all that has been
/// written since. It goes beside this one, and is then to be given to etcd. etcd's term starts
/// anew there, so a token of its own gives the cluster another id.
pub(super) fn way_back(config: &Config, membership: &Membership) -> String {
    let quoted = |text: &str| format!("'{}'", text.replace('\'', r"'\''"));
    let dir = std::path::absolute(&config.data_dir).unwrap_or_else(|_| config.data_dir.clone());
    let beside = |ending: &str| quoted(&format!("{}{ending}", dir.display()));
    let voters = membership.members.iter().filter(|member| !member.is_learner);
    let urls = voters.flat_map(|it| it.peer_ur_ls.iter().map(|url| format!("{}={url}", it.name)));
    let own = membership.members.iter().find(|member| member.id == membership.identity.member.0);
    let own = own.cloned().unwrap_or_default();
    let endpoint = config.clients.advertise.first().map(ToString::to_string).unwrap_or_default();
    let etcdctl = format!("etcdctl --endpoints={}", quoted(&endpoint));
    let downgrade = match membership.needs_downgrade {
        true => format!(
            "{etcdctl} downgrade enable 3.6 && until {etcdctl} endpoint status -w json | \
             grep -q storageVersion...3.6; do sleep 1; done && "
        ),
        false => String::new(),
    };
    format!(
        "{downgrade}{etcdctl} snapshot save {file} && etcdutl snapshot restore {file} \
         --data-dir={} --name={} --initial-cluster={} --initial-advertise-peer-urls={} \
         --initial-cluster-token=after-{}",
        beside("-etcd"),
        quoted(&own.name),
        quoted(&urls.collect::<Vec<_>>().join(",")),
        quoted(&own.peer_ur_ls.join(",")),
        membership.identity.cluster,
        file = beside(".db"),
    )
}
