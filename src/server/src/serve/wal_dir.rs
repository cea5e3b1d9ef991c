//! `--wal-dir`: keeps the Raft log on a separate disk.
//!
//! The `member` directory holds a symlink to the WAL directory, so the log is found even without
//! the flag. The WAL directory holds an owner file, so an unmounted disk is not mistaken for an
//! empty log. A link to a path inside the data directory is relative, so a copy of the data
//! directory uses its own log.

use std::{
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::{DirBuilderExt, symlink},
    path::{Path, PathBuf},
};

use anyhow::{Context, bail};

use orrery_data_dir::{
    DataDir, ETCD_WAL_DIR, LOG_DIR, LOST_AND_FOUND, RELEASE_GUARD, WAL_OWNER_FILE, is_quarantined,
};

/// Size of the cache of recent log entries until the memory budget is applied. The cache lets the
/// state machine and slightly lagging followers be served without disk reads.
const LOG_CACHE_BYTES: usize = 16 << 20;

/// Creates and links the WAL directory, or verifies the existing link.
pub(super) fn prepare(data_dir: &DataDir, wal_dir: Option<&Path>) -> anyhow::Result<()> {
    prepare_at(&data_dir.log(), wal_dir, &data_dir.wal_owner())
}

fn prepare_at(log: &Path, wal_dir: Option<&Path>, owner: &str) -> anyhow::Result<()> {
    let wal_dir = wal_dir.filter(|wal_dir| !is_in(wal_dir, parent_dir(log), LOG_DIR));
    match (fs::symlink_metadata(log), wal_dir) {
        (Ok(meta), _) if meta.is_symlink() => {
            let target = parent_dir(log).join(fs::read_link(log)?);
            if let Some(wal_dir) = wal_dir
                && fs::canonicalize(wal_dir).ok() != fs::canonicalize(&target).ok()
            {
                bail!(
                    "--wal-dir {}: the log is in {}; omit the flag to keep it there, or stop the \
                     member, move the files to the new directory and remove {}",
                    wal_dir.display(),
                    target.display(),
                    log.display()
                );
            }
            check_owner(&target, owner)
        }
        (_, None) => Ok(()),
        (Ok(_), Some(wal_dir)) if !is_empty(log)? => {
            // To etcd, the first is the same as no flag. In layout 1, the second is.
            if is_in(wal_dir, parent_dir(log), ETCD_WAL_DIR)
                || is_in(wal_dir, &parent_dir(log).join(".."), LOG_DIR)
            {
                return Ok(());
            }
            // It moves with the other files, and shows whose they are.
            orrery_fs::write_atomic(&log.join(WAL_OWNER_FILE), owner, 0o600)?;
            bail!(
                "--wal-dir {}: the log is in {}; stop the member and move its files there",
                wal_dir.display(),
                log.display()
            )
        }
        (Ok(_), Some(wal_dir)) => {
            fs::remove_dir(log)?;
            link(log, wal_dir, owner)
        }
        (Err(error), Some(wal_dir)) if error.kind() == io::ErrorKind::NotFound => {
            link(log, wal_dir, owner)
        }
        (Err(error), Some(_)) => Err(error).with_context(|| log.display().to_string()),
    }
}

/// Returns whether `wal_dir`, which need not exist, is `name` in the directory `parent`.
fn is_in(wal_dir: &Path, parent: &Path, name: &str) -> bool {
    let real = |path: &Path| fs::canonicalize(path).ok();
    wal_dir.ends_with(name) && wal_dir.parent().and_then(real) == real(parent)
}

/// Returns the `member` directory.
fn parent_dir(log: &Path) -> &Path {
    log.parent().unwrap_or(Path::new("."))
}

fn create_dir(dir: &Path) -> anyhow::Result<PathBuf> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    created
        .and_then(|()| fs::canonicalize(dir))
        .with_context(|| format!("--wal-dir {}", dir.display()))
}

/// Returns whether `dir` is empty, ignoring quarantined data, the guard file and `lost+found`.
pub(super) fn is_empty(dir: &Path) -> io::Result<bool> {
    let is_ignored = |name: std::ffi::OsString| {
        name == LOST_AND_FOUND || name == RELEASE_GUARD || is_quarantined(&name)
    };
    Ok(fs::read_dir(dir)?.all(|entry| entry.is_ok_and(|entry| is_ignored(entry.file_name()))))
}

/// Claims `wal_dir` and links to it. It may already contain this member's owner file from an
/// interrupted start.
fn link(log: &Path, wal_dir: &Path, owner: &str) -> anyhow::Result<()> {
    let target = create_dir(wal_dir)?;
    if !is_empty(&target)? && check_owner(&target, owner).is_err() {
        bail!("--wal-dir {} is not empty and does not belong to this member", wal_dir.display());
    }
    let write = || {
        let path = target.join(WAL_OWNER_FILE);
        fs::write(&path, owner)?;
        File::open(&path)?.sync_all()?;
        File::open(&target)?.sync_all()?;
        let member = fs::canonicalize(parent_dir(log))?;
        let beside = || Some(Path::new("..").join(target.strip_prefix(member.parent()?).ok()?));
        let relative = target.strip_prefix(&member).ok().map(Path::to_owned).or_else(beside);
        symlink(relative.as_ref().unwrap_or(&target), log)?;
        File::open(member)?.sync_all()
    };
    write().with_context(|| format!("--wal-dir {}", wal_dir.display()))
}

fn check_owner(target: &Path, owner: &str) -> anyhow::Result<()> {
    match fs::read_to_string(target.join(WAL_OWNER_FILE)) {
        Ok(actual) if actual == owner => Ok(()),
        Ok(_) => bail!("--wal-dir {} holds the log of another member", target.display()),
        Err(error) => Err(error).with_context(|| {
            format!("--wal-dir {}: this member's log is missing", target.display())
        }),
    }
}

/// Returns the options for opening the Raft log of `data_dir`.
pub(super) fn log_options(data_dir: &DataDir) -> orrery_raft_log::Options {
    let segment_bytes = orrery_storage::SizeUnit::for_dir(&data_dir.log()).times(2);
    let options = orrery_raft_log::Options::new(data_dir.log(), segment_bytes, LOG_CACHE_BYTES);
    let marker_dir = Some(data_dir.member().to_owned());
    orrery_raft_log::Options { keys: data_dir.keys().clone(), marker_dir, ..options }
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    #[track_caller]
    fn rejects(log: &Path, wal_dir: Option<&Path>, owner: &str, expected: &str) {
        let error = format!("{:#}", prepare_at(log, wal_dir, owner).unwrap_err());
        assert!(error.contains(expected), "{error}");
    }

    #[test]
    fn wal_dir_is_bound_to_one_member() {
        let dir = TempDir::new().unwrap();
        let (log, target) = (dir.path().join("log"), dir.path().join("disk/wal"));
        prepare_at(&log, None, "1\n").unwrap();
        assert!(!log.exists());

        prepare_at(&log, Some(&target), "1\n").unwrap();
        fs::write(log.join("segment"), "x").unwrap();
        assert!(target.join("segment").exists());
        prepare_at(&log, Some(&target), "1\n").unwrap();
        prepare_at(&log, None, "1\n").unwrap();

        let other = dir.path().join("other");
        rejects(&log, Some(&other), "1\n", "the log is in");
        rejects(&dir.path().join("log2"), Some(&target), "2\n", "does not belong to this member");
        rejects(&log, None, "2\n", "holds the log of another member");
        fs::rename(&target, dir.path().join("gone")).unwrap();
        rejects(&log, None, "1\n", "this member's log is missing");
        fs::create_dir(&target).unwrap();
        rejects(&log, Some(&target), "1\n", "this member's log is missing");
    }

    /// `member/wal` is etcd's default, which install scripts often pass explicitly.
    #[test]
    fn nested_wal_dir_moves_with_data_dir() {
        let dir = TempDir::new().unwrap();
        let (data, copy) = (dir.path().join("data"), dir.path().join("copy"));
        for wal_dir in ["member/wal", "disk/wal"] {
            let (log, target) = (data.join("member/log"), data.join(wal_dir));
            fs::create_dir_all(data.join("member")).unwrap();
            for wal_dir in [Some(target.as_path()), Some(&target), None] {
                prepare_at(&log, wal_dir, "1\n").unwrap();
            }
            fs::write(log.join("segment"), "x").unwrap();
            assert!(target.join("segment").exists());
            fs::rename(&data, &copy).unwrap();
            prepare_at(&copy.join("member/log"), Some(&copy.join(wal_dir)), "1\n").unwrap();
            assert!(copy.join("member/log/segment").exists());
            fs::remove_dir_all(&copy).unwrap();
        }
    }

    #[test]
    fn existing_log_is_relocated_only_by_its_operator() {
        let dir = TempDir::new().unwrap();
        let (log, target) = (dir.path().join("member/log"), dir.path().join("disk"));
        fs::create_dir_all(&log).unwrap();
        fs::write(log.join("segment"), "x").unwrap();
        for same_as_no_flag in ["member/log", "member/wal", "log"] {
            prepare_at(&log, Some(&dir.path().join(same_as_no_flag)), "1\n").unwrap();
        }
        rejects(&log, Some(&target), "1\n", "move its files there");
        fs::rename(&log, &target).unwrap();
        fs::create_dir(&log).unwrap();
        prepare_at(&log, Some(&target), "1\n").unwrap();
        assert!(log.is_symlink() && log.join("segment").exists());
    }
}
