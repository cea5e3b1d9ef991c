//! Directory copies, including crash-consistent copies of a directory in use.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// Copies a live RocksDB directory as a process crash would leave it: without in-memory state.
pub fn crash_copy(from: &Path, to: &Path) {
    loop {
        // RocksDB compacts in the background, so retry until no file changed during the copy.
        let before = listing(from);
        if let (Ok(before), Ok(()), Ok(after)) = (before, copy(from, to), listing(from))
            && before == after
        {
            return;
        }
        let _ = fs::remove_dir_all(to); // recreated by the next attempt
    }
}

/// Lists all files with their sizes, except RocksDB's info logs.
fn listing(dir: &Path) -> io::Result<Vec<(PathBuf, u64)>> {
    let mut files = Vec::new();
    if !dir.is_dir() {
        return Ok(files);
    }
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let (path, metadata) = (entry.path(), entry.metadata()?);
        if metadata.is_dir() {
            files.extend(listing(&path)?);
        } else if !entry.file_name().to_string_lossy().starts_with("LOG") {
            files.push((path, metadata.len()));
        }
    }
    files.sort();
    Ok(files)
}

/// Copies a directory recursively, except RocksDB's info logs.
///
/// # Errors
/// Fails if a file cannot be read or written.
pub fn copy(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for (path, _) in listing(from)? {
        let dest = to.join(path.strip_prefix(from).expect("path is under `from`"));
        fs::create_dir_all(dest.parent().expect("file has a parent"))?;
        fs::copy(&path, dest)?;
    }
    Ok(())
}
