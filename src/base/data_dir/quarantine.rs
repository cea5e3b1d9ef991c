//! Detection of a lost or corrupt data directory, and setting a former member's files aside.

use std::{
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::{DirBuilderExt, symlink},
    path::{Path, PathBuf},
};

use super::{
    DataDir, Error, IDENTITY_FILE, KEYS_FILE,
    history::{DIVERGED_FILE, STARTS_FILE},
    lock_dir, read,
};

/// Name prefix of quarantine directories. A timestamp follows.
const QUARANTINE_PREFIX: &str = "damaged-";

/// Name prefix of the directory with the files of a removed member. A timestamp follows.
const REMOVED_PREFIX: &str = "removed-";

/// The same for [`Removal::Forced`]. It extends [`REMOVED_PREFIX`], which earlier releases know.
const EXCLUDED_PREFIX: &str = "removed-by-force-";

/// How a member has left its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Removal {
    /// By a membership change, so the cluster has all writes that the member acknowledged.
    Agreed,
    /// By a forced recovery, so the member may have the only copy of some writes.
    Forced,
}

/// A member's files. The identity file is moved first, so leftovers of a crash belong to no member.
/// The keys are moved last, so those leftovers stay readable.
const MEMBER_FILES: [&str; 7] =
    [IDENTITY_FILE, "log", "state", "snapshots", STARTS_FILE, DIVERGED_FILE, KEYS_FILE];

impl DataDir {
    /// Returns a closure that checks that the directory still belongs to this member. Transient I/O
    /// errors count as intact.
    pub fn intact_check(&self) -> impl Fn() -> bool + Send + Sync + use<> {
        let (path, incarnation, identity) =
            (self.path.clone(), self.incarnation(), self.identity());
        move || match read(&path) {
            Ok(Some(meta)) => {
                let exists = |name| path.join(name).try_exists().unwrap_or(true);
                (meta.incarnation, meta.identity()) == (incarnation, identity)
                    && ["log", "state"].into_iter().all(exists)
            }
            Ok(None) => false,
            Err(error) => !error.is_corruption(),
        }
    }
}

impl Error {
    /// Returns true if the identity file is corrupt.
    pub fn is_corruption(&self) -> bool {
        match self {
            Error::Io { error, .. } => error.kind() == io::ErrorKind::InvalidData,
            error => matches!(error, Error::Unreadable { .. }),
        }
    }
}

/// Returns true if `name` is the name of a directory with files that were set aside.
pub fn is_quarantined(name: &std::ffi::OsStr) -> bool {
    [QUARANTINE_PREFIX, REMOVED_PREFIX]
        .iter()
        .any(|prefix| name.to_string_lossy().starts_with(prefix))
}

/// Returns the number of directories with corrupt data in `path`.
pub fn count_quarantined(path: &Path) -> usize {
    list(path, QUARANTINE_PREFIX).len()
}

/// Returns true if `path` has the files of a former member, which was corrupt or was removed.
pub fn has_former_data(path: &Path) -> bool {
    !former_data(path).is_empty()
}

/// Returns the directories in `path` with the files of former members.
pub fn former_data(path: &Path) -> Vec<PathBuf> {
    [list(path, QUARANTINE_PREFIX), list(path, REMOVED_PREFIX)].concat()
}

/// Returns the directories in `path` with the files of members that were removed by force.
pub fn excluded_data(path: &Path) -> Vec<PathBuf> {
    list(path, EXCLUDED_PREFIX)
}

fn list(path: &Path, prefix: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).filter(|path| has_prefix(path, prefix)).collect()
}

fn has_prefix(path: &Path, prefix: &str) -> bool {
    path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(prefix))
}

/// Moves a member's files into a new quarantine directory under `path`, and returns it. Files in
/// `log_dir` move to a subdirectory of `log_dir` with the same name.
///
/// # Errors
/// Fails if the directory is locked or a file cannot be moved.
pub fn quarantine(path: &Path, log_dir: Option<&Path>) -> Result<PathBuf, Error> {
    set_aside(path, log_dir, QUARANTINE_PREFIX)
}

/// Like [`quarantine`], for a removed member. Deletes the files of earlier agreed removals, so that
/// repeated scaling does not fill the disk.
///
/// # Errors
/// Fails if the directory is locked or a file cannot be moved or deleted.
pub fn set_aside_removed(
    path: &Path,
    log_dir: Option<&Path>,
    removal: Removal,
) -> Result<PathBuf, Error> {
    let dirs = [path].into_iter().chain(log_dir);
    let mut earlier: Vec<PathBuf> = dirs.flat_map(|dir| list(dir, REMOVED_PREFIX)).collect();
    earlier.retain(|dir| !has_prefix(dir, EXCLUDED_PREFIX));
    let prefix = match removal {
        Removal::Agreed => REMOVED_PREFIX,
        Removal::Forced => EXCLUDED_PREFIX,
    };
    let dest = set_aside(path, log_dir, prefix)?;
    for path in earlier {
        fs::remove_dir_all(&path).map_err(|error| Error::Io { path, error })?;
    }
    Ok(dest)
}

fn set_aside(path: &Path, log_dir: Option<&Path>, prefix: &str) -> Result<PathBuf, Error> {
    let io_err = |error| Error::Io { path: path.to_owned(), error };
    DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(io_err)?;
    let _lock = lock_dir(path)?;
    let name = format!("{prefix}{}", chrono::Utc::now().format("%Y%m%dT%H%M%S%.3fZ"));
    move_into(path, &name, MEMBER_FILES.map(|file| path.join(file)).into()).map_err(io_err)?;
    if let Some((dir, Ok(entries))) = log_dir.map(|dir| (dir, fs::read_dir(dir))) {
        let files = entries.flatten().filter(|entry| entry.path().is_file());
        move_into(dir, &name, files.map(|entry| entry.path()).collect()).map_err(io_err)?;
        update_link(&path.join(&name).join("log"), &dir.join(&name)).map_err(io_err)?;
    }
    Ok(path.join(name))
}

/// Points `link` at the moved log files. Its old target will hold the log of the next member.
fn update_link(link: &Path, target: &Path) -> io::Result<()> {
    if !link.is_symlink() {
        return Ok(());
    }
    fs::remove_file(link)?;
    symlink(std::path::absolute(target)?, link)
}

fn move_into(dir: &Path, name: &str, paths: Vec<PathBuf>) -> io::Result<()> {
    let dest = dir.join(name);
    DirBuilder::new().mode(0o700).create(&dest)?;
    for path in paths {
        match fs::rename(&path, dest.join(path.file_name().unwrap_or_default())) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Ok(()) | Err(_) => {}
        }
    }
    // Remove the directory if nothing was moved, so that it does not count as quarantined data.
    if fs::remove_dir(&dest).is_err() {
        File::open(&dest)?.sync_all()?;
    }
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;
    use crate::data_dir::Token;

    const TOKEN: Token<'static> = Token { value: "t", is_set: false };

    #[test]
    fn excluded_data_keeps_its_own_log_through_later_removals() {
        let (dir, wal) = (TempDir::new().unwrap(), TempDir::new().unwrap());
        let remove = |log: &str, removal| {
            symlink(wal.path(), DataDir::open(dir.path(), TOKEN).unwrap().log()).unwrap();
            fs::write(wal.path().join("1.log"), log).unwrap();
            set_aside_removed(dir.path(), Some(wal.path()), removal).unwrap()
        };
        let excluded = remove("first", Removal::Forced);
        let removed = remove("second", Removal::Agreed);
        assert_eq!(fs::read(excluded.join("log/1.log")).unwrap(), b"first");
        assert_eq!(fs::read(removed.join("log/1.log")).unwrap(), b"second");
    }

    #[test]
    fn quarantine_preserves_data_and_resets_incarnation() {
        let (dir, wal) = (TempDir::new().unwrap(), TempDir::new().unwrap());
        let old = DataDir::open(dir.path(), TOKEN).unwrap();
        [old.log(), old.state()].iter().for_each(|path| fs::create_dir(path).unwrap());
        fs::write(old.state().join("CURRENT"), "x").unwrap();
        fs::write(wal.path().join("1.log"), "y").unwrap();
        let (is_intact, incarnation) = (old.intact_check(), old.incarnation());
        assert!(matches!(quarantine(dir.path(), None), Err(Error::InUse(_))));
        assert!(is_intact());
        drop(old);
        let dest = quarantine(dir.path(), Some(wal.path())).unwrap();
        assert!(!is_intact());
        assert_eq!(fs::read(dest.join("state/CURRENT")).unwrap(), b"x");
        assert!(wal.path().join(dest.file_name().unwrap()).join("1.log").exists());
        assert_eq!(DataDir::open(&dest, TOKEN).unwrap().incarnation(), incarnation);
        assert_ne!(DataDir::open(dir.path(), TOKEN).unwrap().incarnation(), incarnation);
        assert_eq!(count_quarantined(dir.path()), 1);
    }
}
