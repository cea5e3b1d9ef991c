//! Detection of a lost or corrupt data directory, and setting a former member's files aside.

use std::{
    ffi::OsStr,
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::{DirBuilderExt, MetadataExt, symlink},
    path::{Path, PathBuf},
};

use chrono::NaiveDateTime;

use super::{
    DataDir, Error, IDENTITY_FILE, KEYS_FILE, LOCK_FILE, LOG_DIR, LOST_AND_FOUND, SNAPSHOTS_DIR,
    STATE_DIR, WAL_OWNER_FILE,
    layout::{
        self, ETCD_GUARD, ETCD_WAL_DIR, FILES, MEMBER_DIR, RELEASE_GUARD, member_dir,
        remove_scratch,
    },
    lock_dir, log_dir, read, state_dir,
};

/// Name prefix of quarantine directories. A timestamp follows.
const QUARANTINE_PREFIX: &str = "damaged-";

/// Name prefix of the directory with the files of a removed member. A timestamp follows.
const REMOVED_PREFIX: &str = "removed-";

/// The same for [`Removal::Forced`].
const EXCLUDED_PREFIX: &str = "removed-by-force-";

const PREFIXES: [&str; 3] = [QUARANTINE_PREFIX, REMOVED_PREFIX, EXCLUDED_PREFIX];

/// How a member has left its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Removal {
    /// By a membership change, so the cluster has all writes that the member acknowledged.
    Agreed,
    /// By a forced recovery, so the member may have the only copy of some writes.
    Forced,
}

/// The timestamp in the name of a directory with files that were set aside.
const TIME_FORMAT: &str = "%Y%m%dT%H%M%S%.3fZ";

/// What belongs to the directories, and not to the member in them.
const KEPT_FILES: [&str; 5] = [LOCK_FILE, ETCD_GUARD, ETCD_WAL_DIR, RELEASE_GUARD, LOST_AND_FOUND];

/// What the path of an open data directory leads to now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DirState {
    Intact,
    /// Some of the member's files are missing or corrupt.
    Lost,
    /// It has another member's files, or a copy of this member's.
    Replaced,
}

impl DataDir {
    /// Returns a closure that checks that the directory still belongs to this member. Transient I/O
    /// errors count as intact.
    pub fn state_check(&self) -> impl Fn() -> DirState + Send + Sync + use<> {
        let path = self.path.clone();
        let incarnation = self.incarnation();
        // No other file gets the lock file's inode while it is open.
        let inode = |file: fs::Metadata| (file.dev(), file.ino());
        let own_lock = self.lock.metadata().map(inode).ok();
        move || match read(&path) {
            Ok(Some(meta)) => {
                let member = member_dir(&path);
                let exists = |dir: &PathBuf| dir.try_exists().unwrap_or(true);
                let lock = member.join(LOCK_FILE).metadata().map(inode);
                if meta.incarnation != incarnation
                    || lock.ok().zip(own_lock).is_some_and(|(lock, own)| lock != own)
                {
                    DirState::Replaced
                } else if [log_dir(&member), state_dir(&member)].iter().all(exists) {
                    DirState::Intact
                } else {
                    DirState::Lost
                }
            }
            Err(error) if !error.is_corruption() => DirState::Intact,
            Ok(None) | Err(_) => DirState::Lost,
        }
    }
}

impl Error {
    /// Returns true if the identity file is corrupt or lost.
    pub fn is_corruption(&self) -> bool {
        match self {
            Error::Io { error, .. } => error.kind() == io::ErrorKind::InvalidData,
            error => matches!(error, Error::Unreadable { .. } | Error::IdentityMissing(_)),
        }
    }
}

/// Returns true if `name` is the name of a directory with files that were set aside.
pub fn is_quarantined(name: &OsStr) -> bool {
    PREFIXES.iter().any(|prefix| has_prefix(name, prefix))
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
    PREFIXES.iter().flat_map(|prefix| list(path, prefix)).collect()
}

/// Returns the directories in `path` with the files of members that were removed by force.
pub fn excluded_data(path: &Path) -> Vec<PathBuf> {
    list(path, EXCLUDED_PREFIX)
}

fn list(path: &Path, prefix: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    entries.filter(|entry| has_prefix(&entry.file_name(), prefix)).map(|it| it.path()).collect()
}

/// Returns whether `name` is `prefix` and a timestamp. Other names may be the operator's.
fn has_prefix(name: &OsStr, prefix: &str) -> bool {
    let time = name.to_str().and_then(|name| name.strip_prefix(prefix));
    time.is_some_and(|time| NaiveDateTime::parse_from_str(time, TIME_FORMAT).is_ok())
}

/// Moves a member's files into a new quarantine directory under `path`, and returns it. It is a
/// data directory itself. Files in `wal_dir` move to a subdirectory of that with the same name.
///
/// # Errors
/// Fails if the directory is locked or a file cannot be moved.
pub fn quarantine(path: &Path, wal_dir: Option<&Path>) -> Result<PathBuf, Error> {
    set_aside(path, wal_dir, QUARANTINE_PREFIX)
}

/// Like [`quarantine`], for a removed member. Deletes the files of earlier agreed removals, so that
/// repeated scaling does not fill the disk.
///
/// # Errors
/// Fails if the directory is locked or a file cannot be moved or deleted.
pub fn set_aside_removed(
    path: &Path,
    wal_dir: Option<&Path>,
    removal: Removal,
) -> Result<PathBuf, Error> {
    let dirs = [path].into_iter().chain(wal_dir);
    let earlier: Vec<PathBuf> = dirs.flat_map(|dir| list(dir, REMOVED_PREFIX)).collect();
    let prefix = match removal {
        Removal::Agreed => REMOVED_PREFIX,
        Removal::Forced => EXCLUDED_PREFIX,
    };
    let dest = set_aside(path, wal_dir, prefix)?;
    for path in earlier {
        remove_member_files(&path).map_err(|error| Error::Io { path, error })?;
    }
    Ok(dest)
}

/// Deletes what a member has created in `dir`, and `dir` too unless the operator has files there.
fn remove_member_files(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let path = entry.path();
        let name = entry.file_name();
        let is_dir = entry.file_type()?.is_dir();
        match name.to_str().unwrap_or_default() {
            STATE_DIR if is_dir => fs::remove_dir_all(path)?,
            SNAPSHOTS_DIR if is_dir => remove_scratch(&path)?,
            MEMBER_DIR | LOG_DIR | ETCD_WAL_DIR if is_dir => remove_member_files(&path)?,
            name if !is_dir && is_member_file(name) => fs::remove_file(path)?,
            _ => {}
        }
    }
    match fs::remove_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => Ok(()),
        result => result,
    }
}

/// Returns whether a member gives the name `name` to a file or a link, also in its log.
fn is_member_file(name: &str) -> bool {
    let fixed = [IDENTITY_FILE, LOCK_FILE, LOG_DIR, STATE_DIR, ETCD_GUARD, RELEASE_GUARD];
    let numbered = ["last-segment-", "spare-"].iter().find_map(|prefix| name.strip_prefix(prefix));
    fixed.iter().chain(&FILES).chain(&[WAL_OWNER_FILE]).any(|own| name == *own)
        || layout::is_segment(name)
        || numbered.is_some_and(|digits| u64::from_str_radix(digits, 16).is_ok())
}

fn set_aside(path: &Path, wal_dir: Option<&Path>, prefix: &str) -> Result<PathBuf, Error> {
    let io_err = |error| Error::Io { path: path.to_owned(), error };
    let member = member_dir(path);
    layout::create(&member).map_err(io_err)?;
    let _lock = lock_dir(path, &member)?;
    let name = format!("{prefix}{}", chrono::Utc::now().format(TIME_FORMAT));
    let dest = member_dir(&path.join(&name));
    let move_all = || {
        // The log is also found without the flag, and a relative link breaks when it is moved.
        let linked = log_dir(&member).is_symlink().then(|| log_dir(&member).canonicalize().ok());
        let wal_dir = linked.flatten().or_else(|| wal_dir.map(Path::to_owned));
        let mut files = movable(&member)?;
        // The leftovers of a crash then belong to no member, and stay readable.
        files.sort_by_key(|file| (!file.ends_with(IDENTITY_FILE), file.ends_with(KEYS_FILE)));
        if !files.is_empty() {
            layout::create(&dest)?;
            File::open(path)?.sync_all()?;
            move_into(&dest, &member, &files)?;
        }
        let Some(dir) = wal_dir.filter(|dir| dir.is_dir()) else { return Ok(()) };
        let files = Vec::from_iter(movable(&dir)?.into_iter().filter(|file| file.is_file()));
        if !files.is_empty() {
            DirBuilder::new().mode(0o700).create(dir.join(&name))?;
            move_into(&dir.join(&name), &dir, &files)?;
        }
        update_link(&log_dir(&dest), &dir.join(&name))
    };
    move_all().map_err(io_err)?;
    Ok(path.join(name))
}

/// Lists the entries of `dir` that belong to its member.
fn movable(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let paths = fs::read_dir(dir)?.map(|entry| Ok(entry?.path()));
    let mut paths = paths.collect::<io::Result<Vec<_>>>()?;
    paths.retain(|path| !KEPT_FILES.iter().any(|kept| path.ends_with(kept)));
    Ok(paths)
}

/// Points `link` at the moved log files. Its old target will hold the log of the next member.
fn update_link(link: &Path, target: &Path) -> io::Result<()> {
    if !link.is_symlink() {
        return Ok(());
    }
    fs::remove_file(link)?;
    symlink(std::path::absolute(target)?, link)
}

/// Durably moves `files`, which are in `from`, into `dest`.
fn move_into(dest: &Path, from: &Path, files: &[PathBuf]) -> io::Result<()> {
    for file in files {
        fs::rename(file, dest.join(file.file_name().unwrap_or_default()))?;
    }
    File::open(dest)?.sync_all()?;
    File::open(from)?.sync_all()
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;
    use crate::Token;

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
        assert_eq!(fs::read(excluded.join("member/log/1.log")).unwrap(), b"first");
        assert_eq!(fs::read(removed.join("member/log/1.log")).unwrap(), b"second");
    }

    #[test]
    fn removal_deletes_only_the_copy_of_the_previous_one() {
        let dir = TempDir::new().unwrap();
        let names = ["removed-20260101T000000.000Z", "removed-keys", "removed-2026"];
        names.iter().for_each(|name| fs::create_dir(dir.path().join(name)).unwrap());
        drop(DataDir::open(dir.path(), TOKEN).unwrap());
        set_aside_removed(dir.path(), None, Removal::Agreed).unwrap();
        assert_eq!(names.map(|name| dir.path().join(name).exists()), [false, true, true]);
    }

    #[test]
    fn removal_deletes_none_of_the_operators_files() {
        let (dir, wal) = (TempDir::new().unwrap(), TempDir::new().unwrap());
        let remove = |files: &[&str]| {
            let open = DataDir::open(dir.path(), TOKEN).unwrap();
            symlink(wal.path(), open.log()).unwrap();
            files.iter().for_each(|name| fs::write(open.member().join(name), "").unwrap());
            drop(open);
            let aside = set_aside_removed(dir.path(), Some(wal.path()), Removal::Agreed).unwrap();
            [member_dir(&aside), wal.path().join(aside.file_name().unwrap())]
        };
        let own = ["starts", "last-segment-01", "log/0000000000000001.log", "log/spare-1"];
        let first = remove(&[&own[..], &["nightly.db", "log/etcd.log"]].concat());
        let second = remove(&own);
        remove(&own);
        for (dir, kept) in first.iter().zip(["nightly.db", "etcd.log"]) {
            let names = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name());
            assert_eq!(Vec::from_iter(names), [kept]);
        }
        assert!(second.iter().all(|dir| !dir.exists()));
    }

    #[test]
    fn quarantine_preserves_data_and_resets_incarnation() {
        let (dir, wal) = (TempDir::new().unwrap(), TempDir::new().unwrap());
        let old = DataDir::open(dir.path(), TOKEN).unwrap();
        [old.log(), old.state()].iter().for_each(|path| fs::create_dir(path).unwrap());
        fs::write(old.state().join("CURRENT"), "x").unwrap();
        fs::write(wal.path().join("1.log"), "y").unwrap();
        let (state, incarnation) = (old.state_check(), old.incarnation());
        assert!(matches!(quarantine(dir.path(), None), Err(Error::InUse(_))));
        assert_eq!(state(), DirState::Intact);
        drop(old);
        let dest = quarantine(dir.path(), Some(wal.path())).unwrap();
        assert_eq!(state(), DirState::Lost);
        assert_eq!(fs::read(dest.join("member/state/CURRENT")).unwrap(), b"x");
        assert!(wal.path().join(dest.file_name().unwrap()).join("1.log").exists());
        assert_eq!(DataDir::open(&dest, TOKEN).unwrap().incarnation(), incarnation);
        assert_ne!(DataDir::open(dir.path(), TOKEN).unwrap().incarnation(), incarnation);
        assert_eq!(state(), DirState::Replaced);
        assert_eq!(count_quarantined(dir.path()), 1);
    }
}
