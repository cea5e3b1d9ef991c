//! Temporary directories for stores that are restored from a backup.

use std::{
    fs::{self, File, Permissions},
    io,
    os::unix::fs::{MetadataExt, PermissionsExt},
    path::{Path, PathBuf},
};

use orrery_cli::failure::{Failure, failed};
use orrery_storage::Storage;

const PREFIX: &str = "orrery-decrypted-";

/// A temporary directory that only its owner can read, removed on drop. If the process is killed,
/// the directory is removed when the next one is created in the same parent.
pub(crate) struct Scratch {
    path: PathBuf,
    lock: File,
}

impl Scratch {
    /// Creates a directory in `parent`, or in `$TMPDIR` by default.
    pub(crate) fn new(parent: Option<&Path>) -> Result<Scratch, Failure> {
        let mut builder = tempfile::Builder::new();
        builder.prefix(PREFIX).permissions(Permissions::from_mode(0o700));
        let dir = parent.map_or_else(|| builder.tempdir(), |parent| builder.tempdir_in(parent));
        let dir = dir.map_err(failed)?;
        let scratch = Scratch { lock: File::open(dir.path()).map_err(failed)?, path: dir.keep() };
        if scratch.lock.try_lock().is_ok() {
            // A failed cleanup must not block a restore.
            let _ = scratch.remove_abandoned();
        }
        Ok(scratch)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Opens an empty store in the directory.
    pub(crate) fn storage(&self) -> Result<Storage, Failure> {
        Storage::open_scratch(&self.path).map_err(failed)
    }

    fn remove_abandoned(&self) -> io::Result<()> {
        let owner = self.lock.metadata()?.uid();
        for entry in fs::read_dir(self.path.with_file_name(""))?.flatten() {
            let is_ours = entry.file_name().as_encoded_bytes().starts_with(PREFIX.as_bytes())
                && entry.metadata().is_ok_and(|meta| meta.is_dir() && meta.uid() == owner);
            // An empty directory may be new and not yet locked.
            if is_ours
                && fs::read_dir(entry.path())?.next().is_some()
                && File::open(entry.path())?.try_lock().is_ok()
            {
                fs::remove_dir_all(entry.path())?;
            }
        }
        Ok(())
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if !orrery_fs::remove_busy_dir(&self.path) {
            eprintln!("Warning: failed to remove {}.", self.path.display());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removes_only_abandoned_directories() {
        let parent = tempfile::tempdir().unwrap();
        let running = Scratch::new(Some(parent.path())).unwrap();
        let abandoned = parent.path().join(format!("{PREFIX}x"));
        let dirs = [running.path(), &abandoned, &parent.path().join("other")];
        dirs.iter().for_each(|dir| fs::create_dir_all(dir.join("data")).unwrap());
        drop(Scratch::new(Some(parent.path())).unwrap());
        assert_eq!(dirs.map(Path::exists), [true, false, true]);
        assert_eq!(fs::read_dir(parent.path()).unwrap().count(), 2);
    }
}
