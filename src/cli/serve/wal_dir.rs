//! `--wal-dir`: keeps the Raft log on a separate disk.
//!
//! The data directory holds a symlink to the WAL directory, so the log is found even without the
//! flag. The WAL directory holds an owner file, so an unmounted disk is not mistaken for an empty
//! log. A link to a path inside the data directory is relative, so a copy of the data directory
//! uses its own log.

use std::{
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::{DirBuilderExt, symlink},
    path::{Path, PathBuf},
};

use anyhow::{Context, bail};

use base::data_dir::{DataDir, LOST_AND_FOUND, is_quarantined};

/// Size of the cache of recent log entries until the memory budget is applied. The cache lets the
/// state machine and slightly lagging followers be served without disk reads.
const LOG_CACHE_BYTES: usize = 16 << 20;

/// Holds the data directory's incarnation, in hex.
const OWNER_FILE: &str = "member";

/// Creates and links the WAL directory, or verifies the existing link.
pub(super) fn prepare(data_dir: &DataDir, wal_dir: Option<&Path>) -> anyhow::Result<()> {
    let owner = format!("{:016x}\n", data_dir.incarnation());
    prepare_at(&data_dir.log(), wal_dir, &owner)
}

fn prepare_at(log: &Path, wal_dir: Option<&Path>, owner: &str) -> anyhow::Result<()> {
    let is_default = |wal_dir: &&Path| {
        let parent = |path: &Path| fs::canonicalize(path.parent()?).ok();
        wal_dir.file_name() == log.file_name() && parent(wal_dir) == parent(log)
    };
    let wal_dir = wal_dir.filter(|wal_dir| !is_default(wal_dir));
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
        (Ok(_), Some(wal_dir)) if !is_empty(log)? => bail!(
            "--wal-dir {}: the log is in {}; stop the member and move its files there",
            wal_dir.display(),
            log.display()
        ),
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

/// Returns the data directory.
fn parent_dir(log: &Path) -> &Path {
    log.parent().unwrap_or(Path::new("."))
}

fn create_dir(dir: &Path) -> anyhow::Result<PathBuf> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    created
        .and_then(|()| fs::canonicalize(dir))
        .with_context(|| format!("--wal-dir {}", dir.display()))
}

/// Returns whether `dir` is empty, ignoring quarantined data and `lost+found`.
fn is_empty(dir: &Path) -> io::Result<bool> {
    let is_ignored = |name: std::ffi::OsString| name == LOST_AND_FOUND || is_quarantined(&name);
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
        let path = target.join(OWNER_FILE);
        fs::write(&path, owner)?;
        File::open(&path)?.sync_all()?;
        File::open(&target)?.sync_all()?;
        let data_dir = parent_dir(log);
        let relative = target.strip_prefix(fs::canonicalize(data_dir)?);
        symlink(relative.unwrap_or(&target), log)?;
        File::open(data_dir)?.sync_all()
    };
    write().with_context(|| format!("--wal-dir {}", wal_dir.display()))
}

fn check_owner(target: &Path, owner: &str) -> anyhow::Result<()> {
    match fs::read_to_string(target.join(OWNER_FILE)) {
        Ok(actual) if actual == owner => Ok(()),
        Ok(_) => bail!("--wal-dir {} holds the log of another member", target.display()),
        Err(error) => Err(error).with_context(|| {
            format!("--wal-dir {}: this member's log is missing", target.display())
        }),
    }
}

/// Returns the options for opening the Raft log of `data_dir`.
pub(super) fn log_options(data_dir: &DataDir) -> raft_log::Options {
    let segment_bytes = storage::SizeUnit::for_dir(&data_dir.log()).times(2);
    let options = raft_log::Options::new(data_dir.log(), segment_bytes, LOG_CACHE_BYTES);
    raft_log::Options { keys: data_dir.keys().clone(), ..options }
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
        let target = data.join("member/wal");
        fs::create_dir(&data).unwrap();
        for wal_dir in [Some(target.as_path()), Some(&target), None] {
            prepare_at(&data.join("log"), wal_dir, "1\n").unwrap();
        }
        fs::write(data.join("log/segment"), "x").unwrap();
        assert!(target.join("segment").exists());
        fs::rename(&data, &copy).unwrap();
        prepare_at(&copy.join("log"), Some(&copy.join("member/wal")), "1\n").unwrap();
        assert!(copy.join("log/segment").exists());
    }

    #[test]
    fn existing_log_is_not_relocated() {
        let dir = TempDir::new().unwrap();
        let (log, target) = (dir.path().join("log"), dir.path().join("wal"));
        fs::create_dir(&log).unwrap();
        fs::write(log.join("segment"), "x").unwrap();
        rejects(&log, Some(&target), "1\n", "move its files there");
        prepare_at(&log, Some(&log), "1\n").unwrap();
        fs::remove_file(log.join("segment")).unwrap();
        prepare_at(&log, Some(&target), "1\n").unwrap();
        assert!(log.is_symlink());
    }
}
