//! Restoring into a data directory. No member can start from it until the restore completes.

use std::{
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use super::{Error, IDENTITY_FILE, KEYS_FILE, Metadata, write};
use crate::types::Identity;

/// Marker file, created before the first change and removed after the last.
const MARKER: &str = "restoring";

/// Present at the root of a new file system. Owned by root and fsck, and never modified.
pub const LOST_AND_FOUND: &str = "lost+found";

/// A restore in progress. Dropping it before [`RestoreDir::finish`] removes its files. After a
/// crash, members reject the directory and the next restore clears it.
#[derive(Debug)]
pub struct RestoreDir {
    path: PathBuf,
    /// True if this restore created the directory.
    created: bool,
    finished: bool,
    meta: Metadata,
    /// Locked while the restore runs.
    _marker: File,
}

impl RestoreDir {
    /// Creates a member's data directory. An existing directory must be empty or a new volume.
    pub fn begin(path: &Path, token: &str, identity: Identity) -> Result<RestoreDir, Error> {
        let io_err = |error| Error::Io { path: path.to_owned(), error };
        clear_interrupted(path);
        let created = match fs::read_dir(path).map(|mut entries| entries.next().is_none()) {
            Ok(true) => false,
            Ok(false) if RestoreDir::is_new_volume(path) => false,
            Err(error) if error.kind() == io::ErrorKind::NotFound => true,
            Ok(false) | Err(_) => return Err(Error::NotEmpty(path.to_owned())),
        };
        DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(io_err)?;
        let _marker = File::create_new(path.join(MARKER)).map_err(io_err)?;
        // If locking is unsupported, no other process can take the lock either.
        let _ = _marker.try_lock();
        let meta = Metadata { member: Some(identity.into()), ..Metadata::new(token) };
        let dir = RestoreDir { path: path.to_owned(), created, finished: false, meta, _marker };
        File::open(path).and_then(|dir| dir.sync_all()).map_err(io_err)?;
        write(path, &dir.meta).map_err(io_err)?;
        // A pre-existing directory may be accessible to other users.
        DirBuilder::new().mode(0o700).create(dir.state()).map_err(io_err)?;
        Ok(dir)
    }

    /// Returns true if `path` contains only `lost+found`.
    pub fn is_new_volume(path: &Path) -> bool {
        let has_one_entry = |entries: fs::ReadDir| entries.count() == 1;
        path.join(LOST_AND_FOUND).is_dir() && fs::read_dir(path).is_ok_and(has_one_entry)
    }

    /// Returns the data directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the RocksDB directory.
    pub fn state(&self) -> PathBuf {
        self.path.join("state")
    }

    /// Replaces the identity passed to [`RestoreDir::begin`].
    pub fn bind(&mut self, identity: Identity) -> Result<(), Error> {
        self.meta.member = Some(identity.into());
        write(&self.path, &self.meta).map_err(|error| Error::Io { path: self.path.clone(), error })
    }

    /// Marks the restore as complete. The caller must have synced all restored data.
    pub fn finish(mut self) -> Result<(), Error> {
        let io_err = |error| Error::Io { path: self.path.clone(), error };
        fs::remove_file(self.path.join(MARKER)).map_err(io_err)?;
        File::open(&self.path).and_then(|dir| dir.sync_all()).map_err(io_err)?;
        self.finished = true;
        Ok(())
    }
}

impl Drop for RestoreDir {
    fn drop(&mut self) {
        if !self.finished && clear(&self.path) && self.created {
            let _ = fs::remove_dir(&self.path);
        }
    }
}

/// Removes the leftovers of a restore whose process has exited.
fn clear_interrupted(path: &Path) {
    if let Ok(marker) = File::options().write(true).open(path.join(MARKER))
        && marker.try_lock().is_ok()
        // The restore may have finished just before.
        && path.join(MARKER).exists()
    {
        clear(path);
    }
}

/// Removes an unfinished restore and returns true on success. On failure the marker remains.
fn clear(path: &Path) -> bool {
    let is_state_gone = crate::fs::remove_busy_dir(&path.join("state"));
    let remove = |name| fs::remove_file(path.join(name));
    let results = [remove(IDENTITY_FILE), remove(KEYS_FILE)];
    let is_gone = |result: &io::Result<()>| match result {
        Ok(()) => true,
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    };
    is_state_gone && results.iter().all(is_gone) && fs::remove_file(path.join(MARKER)).is_ok()
}

pub(super) fn reject_incomplete(path: &Path) -> Result<(), Error> {
    match path.join(MARKER).exists() {
        true => Err(Error::RestoreInterrupted(path.to_owned())),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use tempfile::TempDir;

    use super::*;
    use crate::{
        data_dir::{DataDir, Token},
        types::{ClusterId, MemberId},
    };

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
        assert_eq!(DataDir::open(&path, TOKEN).unwrap().identity(), Some(IDENTITY));
    }

    #[test]
    fn replaces_killed_restore_but_not_running_one() {
        let tmp = TempDir::new().unwrap();
        let path = tmp.path();
        fs::create_dir_all(path.join("state/half")).unwrap();
        fs::write(path.join(MARKER), "").unwrap();
        let running = RestoreDir::begin(path, "t", IDENTITY).unwrap();
        assert!(!path.join("state/half").exists());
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
    fn rejects_non_empty_dir_with_etcd_error() {
        let tmp = TempDir::new().unwrap();
        let path = tmp.path();
        fs::write(path.join("file"), "").unwrap();
        let error = RestoreDir::begin(path, "t", IDENTITY).unwrap_err().to_string();
        assert_eq!(error, format!("data-dir {path:?} not empty or could not be read"));
        assert!(path.join("file").exists());
    }
}
