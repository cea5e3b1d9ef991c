//! Atomic, durable file replacement: write a temporary file, sync it, rename it, and sync the
//! directory. After a crash, the destination has either its old or its complete new content.

use std::{
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::{MetadataExt, OpenOptionsExt, fchown},
    path::Path,
};

use tempfile::TempPath;

/// A temporary file that is removed on drop unless it is committed.
pub struct AtomicFile {
    /// The open temporary file, to which the caller writes the content.
    pub file: File,
    temp: TempPath,
}

/// The behaviour of a commit whose destination exists.
#[derive(Clone, Copy)]
pub enum IfExists {
    Replace,
    Fail,
}

impl AtomicFile {
    /// Creates `temp` with `mode`, less the umask. It must be on the destination's file system.
    /// The caller chooses a fixed name, so that crashes leave at most one stale file, and must
    /// exclude concurrent writers.
    ///
    /// # Errors
    /// Fails if the file cannot be created.
    pub fn create(temp: &Path, mode: u32) -> io::Result<AtomicFile> {
        // A stale file may have wider permissions. If it cannot be removed, the open fails.
        let _ = fs::remove_file(temp);
        let file = File::options().read(true).write(true).create_new(true).mode(mode).open(temp)?;
        Ok(AtomicFile { file, temp: TempPath::try_from_path(temp)? })
    }

    /// Durably renames the file to `path`. Calls `step` at each crash point, for crash tests.
    ///
    /// # Errors
    /// Fails on I/O errors. `path` is unchanged unless the final directory sync failed.
    pub fn commit(
        self,
        path: &Path,
        if_exists: IfExists,
        mut step: impl FnMut(&'static str),
    ) -> io::Result<()> {
        self.file.sync_all()?;
        step("file synced");
        match if_exists {
            IfExists::Replace => self.temp.persist(path)?,
            IfExists::Fail => self.temp.persist_noclobber(path)?,
        }
        step("renamed");
        File::open(path.with_file_name("."))?.sync_all()?;
        step("directory synced");
        Ok(())
    }
}

/// Replaces `path` with `content`, through the temporary file `<path>.new`.
///
/// # Errors
/// See [`AtomicFile::create`] and [`AtomicFile::commit`].
pub fn write_atomic(path: &Path, content: impl AsRef<[u8]>, mode: u32) -> io::Result<()> {
    let mut temp = AtomicFile::create(&path.with_added_extension("new"), mode)?;
    temp.file.write_all(content.as_ref())?;
    temp.commit(path, IfExists::Replace, drop)
}

/// Like [`write_atomic`], but an existing file keeps its owner and mode if this user may set them.
///
/// # Errors
/// See [`write_atomic`].
pub fn write_keeping_access(path: &Path, content: impl AsRef<[u8]>, mode: u32) -> io::Result<()> {
    let mut temp = AtomicFile::create(&path.with_added_extension("new"), mode)?;
    if let Ok(old) = path.metadata()
        && fchown(&temp.file, Some(old.uid()), Some(old.gid())).is_ok()
    {
        temp.file.set_permissions(old.permissions())?;
    }
    temp.file.write_all(content.as_ref())?;
    temp.commit(path, IfExists::Replace, drop)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn replaces_only_on_request_and_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let (path, temp) = (dir.path().join("a"), dir.path().join("a.new"));
        write_atomic(&path, "old", 0o644).unwrap();
        fs::write(&temp, "left by a crash").unwrap();
        write_atomic(&path, "new", 0o600).unwrap();
        let result = AtomicFile::create(&temp, 0o644).unwrap().commit(&path, IfExists::Fail, drop);
        assert_eq!(result.unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(fs::read_to_string(&path).unwrap(), "new");
        assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o600);
        assert!(!temp.exists());
    }
}
