//! Restoring into a data directory. No member can start from it until the restore completes.

use std::{
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use super::{
    ETCD_FILES_DIR, Error, FIXTURES_DIR, Metadata, is_quarantined,
    layout::{self, member_dir},
    state_dir, sync_parent, write,
};
use orrery_types::Identity;

/// A file in the `member` directory, created before the first change and removed after the last.
const MARKER: &str = "restoring";

/// Present at the root of a new file system. Owned by root and fsck, and never modified.
pub const LOST_AND_FOUND: &str = "lost+found";

/// A restore in progress. Dropping it before [`RestoreDir::finish`] removes its files. After a
/// crash, members reject the directory and the next restore clears it.
#[derive(Debug)]
pub struct RestoreDir {
    path: PathBuf,
    /// The `member` directory in `path`.
    member: PathBuf,
    /// True if this restore created the directory.
    created: bool,
    finished: bool,
    meta: Metadata,
    /// Locked while the restore runs.
    _marker: File,
}

impl RestoreDir {
    /// Creates a member's data directory. An existing directory must have nothing but data that was
    /// set aside, and automatic certificates.
    pub fn begin(path: &Path, token: &str, identity: Identity) -> Result<RestoreDir, Error> {
        let io_err = |error| Error::Io { path: path.to_owned(), error };
        let member = member_dir(path);
        clear_interrupted(&member);
        let is_inert = |entry: io::Result<fs::DirEntry>| {
            let name = entry.map(|entry| entry.file_name()).unwrap_or_default();
            [LOST_AND_FOUND, ETCD_FILES_DIR, FIXTURES_DIR].iter().any(|inert| name == *inert)
                || is_quarantined(&name)
        };
        let created = match fs::read_dir(path).map(|mut entries| entries.all(is_inert)) {
            Ok(true) => false,
            Err(error) if error.kind() == io::ErrorKind::NotFound => true,
            Ok(false) | Err(_) => return Err(Error::NotEmpty(path.to_owned())),
        };
        DirBuilder::new().recursive(true).mode(0o700).create(&member).map_err(io_err)?;
        let _marker = File::create_new(member.join(MARKER)).map_err(io_err)?;
        // If locking is unsupported, no other process can take the lock either.
        let _ = _marker.try_lock();
        let meta =
            Metadata { member: Some(identity.into()), is_restored: true, ..Metadata::new(token) };
        let path = path.to_owned();
        let dir = RestoreDir { path, member, created, finished: false, meta, _marker };
        let fill = || {
            layout::create(&dir.member)?;
            write(&dir.member, &dir.meta)?;
            orrery_fs::write_atomic(&dir.member.join(super::history::STARTS_FILE), "0\n", 0o600)?;
            sync_parent(&dir.path)?;
            DirBuilder::new().mode(0o700).create(dir.state())
        };
        fill().map_err(io_err)?;
        Ok(dir)
    }

    /// Returns true if `path` contains only `lost+found`.
    pub fn is_new_volume(path: &Path) -> bool {
        let has_one_entry = |entries: fs::ReadDir| entries.count() == 1;
        path.join(LOST_AND_FOUND).is_dir() && fs::read_dir(path).is_ok_and(has_one_entry)
    }

    /// Returns the directory with all of the member's files.
    pub fn member(&self) -> &Path {
        &self.member
    }

    /// Returns the RocksDB directory.
    pub fn state(&self) -> PathBuf {
        state_dir(&self.member)
    }

    /// Replaces the identity passed to [`RestoreDir::begin`].
    pub fn bind(&mut self, identity: Identity) -> Result<(), Error> {
        self.meta.member = Some(identity.into());
        write(&self.member, &self.meta)
            .map_err(|error| Error::Io { path: self.path.clone(), error })
    }

    /// Marks the restore as complete. The caller must have synced all restored data.
    pub fn finish(mut self) -> Result<(), Error> {
        let io_err = |error| Error::Io { path: self.path.clone(), error };
        fs::remove_file(self.member.join(MARKER)).map_err(io_err)?;
        File::open(&self.member).and_then(|dir| dir.sync_all()).map_err(io_err)?;
        self.finished = true;
        Ok(())
    }
}

impl Drop for RestoreDir {
    fn drop(&mut self) {
        if !self.finished && clear(&self.member) && self.created {
            let _ = fs::remove_dir(&self.path);
        }
    }
}

/// Removes the `member` directory of a restore whose process has exited.
fn clear_interrupted(member: &Path) {
    if let Ok(marker) = File::options().write(true).open(member.join(MARKER))
        && marker.try_lock().is_ok()
        // The restore may have finished just before.
        && member.join(MARKER).exists()
    {
        clear(member);
    }
}

/// Removes the `member` directory of an unfinished restore, and returns true on success. The marker
/// remains for as long as any other file does.
fn clear(member: &Path) -> bool {
    let remove = |entry: io::Result<fs::DirEntry>| match entry.map(|entry| entry.path()) {
        Ok(path) if path.is_dir() => orrery_fs::remove_busy_dir(&path),
        Ok(path) => path.ends_with(MARKER) || fs::remove_file(path).is_ok(),
        Err(_) => false,
    };
    fs::read_dir(member).is_ok_and(|mut entries| entries.all(remove))
        && fs::remove_dir_all(member).is_ok()
}

/// Fails if `dir` has the marker. The error names the data directory `path`.
pub(super) fn reject_incomplete(path: &Path, dir: &Path) -> Result<(), Error> {
    if dir.join(MARKER).exists() { Err(Error::RestoreInterrupted(path.to_owned())) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use tempfile::TempDir;

    use super::*;
    use crate::{DataDir, Token};
    use orrery_types::{ClusterId, MemberId};

    const IDENTITY: Identity = Identity { cluster: ClusterId(1), member: MemberId(2) };
    const TOKEN: Token<'static> = Token { value: "t", is_set: true };

    #[test]
    fn rejects_incomplete_restore() {
        let tmp = TempDir::new().unwrap();
        let path = tmp.path().join("a/b");
        let dir = RestoreDir::begin(&path, "t", IDENTITY).unwrap();
        let error = DataDir::open(&path, TOKEN).unwrap_err().to_string();
        assert!(error.ends_with("was interrupted; remove it and restore again"), "{error}");
        dir.finish().unwrap();
        let restored = DataDir::open(&path, TOKEN).unwrap();
        assert_eq!(restored.identity(), Some(IDENTITY));
        assert!(restored.needs_store() && !restored.has_started());
    }

    #[test]
    fn replaces_killed_restore_but_not_running_one() {
        let tmp = TempDir::new().unwrap();
        let path = tmp.path();
        fs::create_dir_all(path.join("member/state/half")).unwrap();
        fs::write(member_dir(path).join(MARKER), "").unwrap();
        let running = RestoreDir::begin(path, "t", IDENTITY).unwrap();
        assert!(!path.join("member/state/half").exists());
        assert!(matches!(RestoreDir::begin(path, "t", IDENTITY), Err(Error::NotEmpty(_))));
        running.finish().unwrap();
    }

    #[test]
    fn failed_restore_cleans_up() {
        let tmp = TempDir::new().unwrap();
        let (empty, new) = (tmp.path().join("empty"), tmp.path().join("new"));
        fs::create_dir(&empty).unwrap();
        for path in [&empty, &new] {
            let dir = RestoreDir::begin(path, "t", IDENTITY).unwrap();
            fs::write(dir.state().join("file"), "").unwrap();
        }
        assert!(!new.exists());
        assert!(fs::read_dir(&empty).unwrap().next().is_none());
    }

    #[test]
    fn restores_privately_to_new_volume() {
        let volume = TempDir::new().unwrap();
        let (path, orphan) = (volume.path(), volume.path().join("lost+found/#12"));
        fs::create_dir_all(&orphan).unwrap();
        drop(RestoreDir::begin(path, "t", IDENTITY).unwrap());
        let dir = RestoreDir::begin(path, "t", IDENTITY).unwrap();
        assert_eq!(fs::metadata(dir.state()).unwrap().mode() & 0o777, 0o700);
        dir.finish().unwrap();
        assert!(orphan.exists());
        assert!(matches!(RestoreDir::begin(path, "t", IDENTITY), Err(Error::NotEmpty(_))));
    }

    #[test]
    fn restores_where_only_the_member_directory_was_deleted() {
        let tmp = TempDir::new().unwrap();
        let path = tmp.path();
        drop(DataDir::open(path, TOKEN).unwrap());
        let aside = crate::quarantine(path, None).unwrap();
        fs::remove_dir_all(member_dir(path)).unwrap();
        RestoreDir::begin(path, "t", IDENTITY).unwrap().finish().unwrap();
        assert!(DataDir::holds_member(path) && DataDir::exists(&aside));
    }

    #[test]
    fn rejects_non_empty_dir_with_etcd_error() {
        let tmp = TempDir::new().unwrap();
        let path = tmp.path();
        fs::write(path.join("file"), "").unwrap();
        let error = RestoreDir::begin(path, "t", IDENTITY).unwrap_err().to_string();
        assert_eq!(error, format!("data-dir {path:?} not empty or could not be read"));
        assert!(path.join("file").exists());
    }
}
