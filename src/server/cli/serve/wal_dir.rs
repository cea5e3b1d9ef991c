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

use base::data_dir::{DataDir, LOST_AND_FOUND, is_set_aside};

/// Holds the data directory's incarnation, in hex.
const OWNER_FILE: &str = "member";

/// Creates and links the WAL directory, or verifies the existing link.
pub(super) fn prepare(data_dir: &DataDir, asked: Option<&Path>) -> anyhow::Result<()> {
    let owner = format!("{:016x}\n", data_dir.incarnation());
    prepare_at(&data_dir.log(), asked, &owner)
}

fn prepare_at(log: &Path, asked: Option<&Path>, owner: &str) -> anyhow::Result<()> {
    let is_default = |asked: &&Path| {
        let folder = |path: &Path| fs::canonicalize(path.parent()?).ok();
        asked.file_name() == log.file_name() && folder(asked) == folder(log)
    };
    let asked = asked.filter(|asked| !is_default(asked));
    match (fs::symlink_metadata(log), asked) {
        (Ok(there), _) if there.is_symlink() => {
            let place = home(log).join(fs::read_link(log)?);
            if let Some(asked) = asked
                && fs::canonicalize(asked).ok() != fs::canonicalize(&place).ok()
            {
                bail!(
                    "--wal-dir {}: the log is in {}; omit the flag to keep it there, or stop the \
                     member, move the files to the new directory and remove {}",
                    asked.display(),
                    place.display(),
                    log.display()
                );
            }
            check_owner(&place, owner)
        }
        (_, None) => Ok(()),
        (Ok(_), Some(asked)) if !is_empty(log)? => bail!(
            "--wal-dir {}: the log is in {}; stop the member and move its files there",
            asked.display(),
            log.display()
        ),
        (Ok(_), Some(asked)) => {
            fs::remove_dir(log)?;
            link(log, asked, owner)
        }
        (Err(error), Some(asked)) if error.kind() == io::ErrorKind::NotFound => {
            link(log, asked, owner)
        }
        (Err(error), Some(_)) => Err(error).with_context(|| log.display().to_string()),
    }
}

/// Returns the data directory.
fn home(log: &Path) -> &Path {
    log.parent().unwrap_or(Path::new("."))
}

fn made(dir: &Path) -> anyhow::Result<PathBuf> {
    let made = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    made.and_then(|()| fs::canonicalize(dir))
        .with_context(|| format!("--wal-dir {}", dir.display()))
}

/// Returns whether `dir` is empty, ignoring quarantined data and `lost+found`.
fn is_empty(dir: &Path) -> io::Result<bool> {
    let is_ignored = |name: std::ffi::OsString| name == LOST_AND_FOUND || is_set_aside(&name);
    Ok(fs::read_dir(dir)?.all(|entry| entry.is_ok_and(|it| is_ignored(it.file_name()))))
}

/// Claims `wal_dir` and links to it. It may already contain this member's owner file from an
/// interrupted start.
fn link(log: &Path, asked: &Path, owner: &str) -> anyhow::Result<()> {
    let place = made(asked)?;
    if !is_empty(&place)? && check_owner(&place, owner).is_err() {
        bail!("--wal-dir {} is not empty and does not belong to this member", asked.display());
    }
    let write = || {
        let path = place.join(OWNER_FILE);
        fs::write(&path, owner)?;
        File::open(&path)?.sync_all()?;
        File::open(&place)?.sync_all()?;
        let home = home(log);
        let within = place.strip_prefix(fs::canonicalize(home)?);
        symlink(within.unwrap_or(&place), log)?;
        File::open(home)?.sync_all()
    };
    write().with_context(|| format!("--wal-dir {}", asked.display()))
}

fn check_owner(place: &Path, owner: &str) -> anyhow::Result<()> {
    match fs::read_to_string(place.join(OWNER_FILE)) {
        Ok(found) if found == owner => Ok(()),
        Ok(_) => bail!("--wal-dir {} holds the log of another member", place.display()),
        Err(error) => Err(error).with_context(|| {
            format!("--wal-dir {}: this member's log is missing", place.display())
        }),
    }
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    #[track_caller]
    fn refuses(log: &Path, asked: Option<&Path>, owner: &str, words: &str) {
        let error = format!("{:#}", prepare_at(log, asked, owner).unwrap_err());
        assert!(error.contains(words), "{error}");
    }

    #[test]
    fn a_log_has_one_place_which_knows_whose_it_is() {
        let dir = TempDir::new().unwrap();
        let (log, place) = (dir.path().join("log"), dir.path().join("disk/wal"));
        prepare_at(&log, None, "1\n").unwrap();
        assert!(!log.exists());

        prepare_at(&log, Some(&place), "1\n").unwrap();
        fs::write(log.join("segment"), "x").unwrap();
        assert!(place.join("segment").exists());
        prepare_at(&log, Some(&place), "1\n").unwrap();
        prepare_at(&log, None, "1\n").unwrap();

        let other = dir.path().join("other");
        refuses(&log, Some(&other), "1\n", "the log is in");
        refuses(&dir.path().join("log2"), Some(&place), "2\n", "does not belong to this member");
        refuses(&log, None, "2\n", "holds the log of another member");
        fs::rename(&place, dir.path().join("gone")).unwrap();
        refuses(&log, None, "1\n", "this member's log is missing");
        fs::create_dir(&place).unwrap();
        refuses(&log, Some(&place), "1\n", "this member's log is missing");
    }

    /// `member/wal` is etcd's default, which install scripts often pass explicitly.
    #[test]
    fn a_place_within_the_data_directory_moves_with_it() {
        let dir = TempDir::new().unwrap();
        let (data, copy) = (dir.path().join("data"), dir.path().join("copy"));
        let place = data.join("member/wal");
        fs::create_dir(&data).unwrap();
        for asked in [Some(place.as_path()), Some(&place), None] {
            prepare_at(&data.join("log"), asked, "1\n").unwrap();
        }
        fs::write(data.join("log/segment"), "x").unwrap();
        assert!(place.join("segment").exists());
        fs::rename(&data, &copy).unwrap();
        prepare_at(&copy.join("log"), Some(&copy.join("member/wal")), "1\n").unwrap();
        assert!(copy.join("log/segment").exists());
    }

    #[test]
    fn a_log_that_is_in_the_data_directory_stays_there() {
        let dir = TempDir::new().unwrap();
        let (log, place) = (dir.path().join("log"), dir.path().join("wal"));
        fs::create_dir(&log).unwrap();
        fs::write(log.join("segment"), "x").unwrap();
        refuses(&log, Some(&place), "1\n", "move its files there");
        prepare_at(&log, Some(&log), "1\n").unwrap();
        fs::remove_file(log.join("segment")).unwrap();
        prepare_at(&log, Some(&place), "1\n").unwrap();
        assert!(log.is_symlink());
    }
}
