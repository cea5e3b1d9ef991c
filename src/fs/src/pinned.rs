//! Paths that stay with a directory when it is moved or replaced.
//!
//! RocksDB and the Raft log address their files by path. If an operator puts another member's
//! files at that path, the next flush would corrupt both sets. `/proc/self/fd/N` instead leads to
//! the directory that was opened.

use std::{
    fs::{self, File},
    io,
    ops::Deref,
    os::fd::AsRawFd,
    path::{Path, PathBuf},
    sync::Arc,
};

/// A descriptor's number follows.
const DESCRIPTORS: &str = "/proc/self/fd/";

/// The path of an open directory, or of something in it. It keeps the directory open.
#[derive(Clone, Debug)]
pub struct PinnedPath {
    dir: Arc<File>,
    path: PathBuf,
}

impl PinnedPath {
    /// Opens the directory `path`. If `/proc` is not mounted, the result is an ordinary path.
    ///
    /// # Errors
    /// Fails if the directory cannot be opened.
    pub fn open(path: &Path) -> io::Result<PinnedPath> {
        let dir = Arc::new(File::open(path)?);
        let pinned = PathBuf::from(format!("{DESCRIPTORS}{}", dir.as_raw_fd()));
        Ok(PinnedPath { dir, path: if pinned.is_symlink() { pinned } else { path.to_owned() } })
    }

    /// Like [`Path::join`].
    pub fn join(&self, name: impl AsRef<Path>) -> PinnedPath {
        PinnedPath { dir: self.dir.clone(), path: self.path.join(name) }
    }
}

impl Deref for PinnedPath {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.path
    }
}

impl AsRef<Path> for PinnedPath {
    fn as_ref(&self) -> &Path {
        &self.path
    }
}

/// Replaces each pinned path in a message with the place where its directory is now. That
/// directory must still be open.
pub fn unpin(message: &str) -> String {
    let mut parts = message.split(DESCRIPTORS);
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let rest = part.trim_start_matches(|c: char| c.is_ascii_digit());
        let link = format!("{DESCRIPTORS}{}", &part[..part.len() - rest.len()]);
        text += &fs::read_link(&link).map_or(link, |dir| dir.display().to_string());
        text += rest;
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn follows_its_directory_and_names_the_new_place() {
        let tmp = tempfile::tempdir().unwrap();
        let [first, moved] = ["a", "b"].map(|name| tmp.path().canonicalize().unwrap().join(name));
        fs::create_dir(&first).unwrap();
        let file = PinnedPath::open(&first).unwrap().join("file");
        fs::rename(&first, &moved).unwrap();
        fs::create_dir(&first).unwrap();
        fs::write(&file, "").unwrap();
        assert!(moved.join("file").exists() && !first.join("file").exists());

        let message = |file: &Path| format!("{0}: in {0}, not /proc/self/fd/x", file.display());
        assert_eq!(unpin(&message(&file)), message(&moved.join("file")));
    }
}
