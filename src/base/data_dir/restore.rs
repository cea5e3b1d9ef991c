//! Restoring into a data directory. No member can start from it until the restore completes.

use std::{
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use super::{Error, IDENTITY_FILE, Ids, Owner, WITH_KEYS, write};
use crate::types::Identity;

/// Marker file, created before the first change and removed after the last.
const MARKER: &str = "restoring";

/// Present at the root of a new file system. Owned by root and fsck, and never modified.
pub const LOST_AND_FOUND: &str = "lost+found";

/// A restore in progress. Dropping it before [`RestoreDir::finish`] removes its files. After a
/// crash, members reject the directory and the next restore clears it.
#[derive(Debug)]
pub struct Restoring {
    path: PathBuf,
    /// True if this restore created the directory.
    made: bool,
    finished: bool,
    owner: Owner,
    /// Locked while the restore runs.
    _marker: File,
}

impl Restoring {
    /// Creates a member's data directory. An existing directory must be empty or a new volume.
    pub fn begin(path: &Path, token: &str, identity: Identity) -> Result<Restoring, Error> {
        let at = |error| Error::Io { path: path.to_owned(), error };
        clear_interrupted(path);
        let made = match fs::read_dir(path).map(|mut entries| entries.next().is_none()) {
            Ok(true) => false,
            Ok(false) if Restoring::is_new_volume(path) => false,
            Err(error) if error.kind() == io::ErrorKind::NotFound => true,
            Ok(false) | Err(_) => return Err(Error::NotEmpty(path.to_owned())),
        };
        DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(at)?;
        let _marker = File::create_new(path.join(MARKER)).map_err(at)?;
        // If locking is unsupported, no other process can take the lock either.
        let _ = _marker.try_lock();
        let member = Ids { cluster_id: identity.cluster.0, member_id: identity.member.0 };
        let owner = Owner {
            format: WITH_KEYS,
            incarnation: rand::random(),
            token: token.to_owned(),
            witness: false,
            member: Some(member),
            advertised: Vec::new(),
            recovering: None,
            formerly: Vec::new(),
        };
        let restoring = Restoring { path: path.to_owned(), made, finished: false, owner, _marker };
        File::open(path).and_then(|dir| dir.sync_all()).map_err(at)?;
        write(path, &restoring.owner).map_err(at)?;
        // A pre-existing directory may be accessible to other users.
        DirBuilder::new().mode(0o700).create(restoring.state()).map_err(at)?;
        Ok(restoring)
    }

    /// Returns true if `path` contains only `lost+found`.
    pub fn is_new_volume(path: &Path) -> bool {
        let is_only = |entries: fs::ReadDir| entries.count() == 1;
        path.join(LOST_AND_FOUND).is_dir() && fs::read_dir(path).is_ok_and(is_only)
    }

    /// Returns the RocksDB directory.
    pub fn state(&self) -> PathBuf {
        self.path.join("state")
    }

    /// Replaces the identity passed to [`RestoreDir::begin`].
    pub fn bind(&mut self, identity: Identity) -> Result<(), Error> {
        self.owner.member =
            Some(Ids { cluster_id: identity.cluster.0, member_id: identity.member.0 });
        write(&self.path, &self.owner).map_err(|error| Error::Io { path: self.path.clone(), error })
    }

    /// Marks the restore as complete. The caller must have synced all restored data.
    pub fn finish(mut self) -> Result<(), Error> {
        let at = |error| Error::Io { path: self.path.clone(), error };
        fs::remove_file(self.path.join(MARKER)).map_err(at)?;
        File::open(&self.path).and_then(|dir| dir.sync_all()).map_err(at)?;
        self.finished = true;
        Ok(())
    }
}

impl Drop for Restoring {
    fn drop(&mut self) {
        if !self.finished && clear(&self.path) && self.made {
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
    let all = [fs::remove_dir_all(path.join("state")), fs::remove_file(path.join(IDENTITY_FILE))];
    let is_gone = |gone: &io::Result<()>| match gone {
        Ok(()) => true,
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    };
    all.iter().all(is_gone) && fs::remove_file(path.join(MARKER)).is_ok()
}

pub(super) fn refuse(path: &Path) -> Result<(), Error> {
    match path.join(MARKER).exists() {
        true => Err(Error::Interrupted(path.to_owned())),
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
    fn a_member_starts_only_from_a_complete_directory() {
        let folder = TempDir::new().unwrap();
        let path = folder.path().join("a/b");
        let restoring = Restoring::begin(&path, "t", IDENTITY).unwrap();
        let error = DataDir::open(&path, TOKEN).unwrap_err().to_string();
        assert!(error.ends_with("was interrupted; remove it and restore again"), "{error}");
        restoring.finish().unwrap();
        assert_eq!(DataDir::open(&path, TOKEN).unwrap().identity(), Some(IDENTITY));
    }

    #[test]
    fn a_restore_replaces_one_that_was_killed_and_not_one_that_runs() {
        let folder = TempDir::new().unwrap();
        let path = folder.path();
        fs::create_dir_all(path.join("state/half")).unwrap();
        fs::write(path.join(MARKER), "").unwrap();
        let running = Restoring::begin(path, "t", IDENTITY).unwrap();
        assert!(!path.join("state/half").exists());
        assert!(matches!(Restoring::begin(path, "t", IDENTITY), Err(Error::NotEmpty(_))));
        running.finish().unwrap();
    }

    #[test]
    fn what_fails_leaves_nothing_behind() {
        let folder = TempDir::new().unwrap();
        let (empty, new) = (folder.path().join("empty"), folder.path().join("new"));
        fs::create_dir(&empty).unwrap();
        for path in [&empty, &new] {
            let restoring = Restoring::begin(path, "t", IDENTITY).unwrap();
            fs::write(restoring.state().join("file"), "").unwrap();
        }
        assert!(!new.exists());
        assert!(fs::read_dir(&empty).unwrap().next().is_none());
    }

    #[test]
    fn a_new_volume_is_filled_privately_and_keeps_its_lost_and_found() {
        let volume = TempDir::new().unwrap();
        let (path, kept) = (volume.path(), volume.path().join("lost+found/#12"));
        fs::create_dir_all(&kept).unwrap();
        drop(Restoring::begin(path, "t", IDENTITY).unwrap());
        let restoring = Restoring::begin(path, "t", IDENTITY).unwrap();
        assert_eq!(fs::metadata(restoring.state()).unwrap().mode() & 0o777, 0o700);
        restoring.finish().unwrap();
        assert!(kept.exists());
        assert!(matches!(Restoring::begin(path, "t", IDENTITY), Err(Error::NotEmpty(_))));
    }

    #[test]
    fn a_directory_with_something_in_it_is_refused_in_etcds_words() {
        let folder = TempDir::new().unwrap();
        let path = folder.path();
        fs::write(path.join("file"), "").unwrap();
        let error = Restoring::begin(path, "t", IDENTITY).unwrap_err().to_string();
        assert_eq!(error, format!("data-dir {path:?} not empty or could not be read"));
        assert!(path.join("file").exists());
    }
}
