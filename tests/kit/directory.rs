//! Directory copies, including crash-consistent copies of a directory in use.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// Copies a live RocksDB directory as a process crash would leave it: without in-memory state.
pub fn take_image(from: &Path, to: &Path) {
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
fn listing(folder: &Path) -> io::Result<Vec<(PathBuf, u64)>> {
    let mut found = Vec::new();
    if !folder.is_dir() {
        return Ok(found);
    }
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let (path, metadata) = (entry.path(), entry.metadata()?);
        if metadata.is_dir() {
            found.extend(listing(&path)?);
        } else if !entry.file_name().to_string_lossy().starts_with("LOG") {
            found.push((path, metadata.len()));
        }
    }
    found.sort();
    Ok(found)
}

/// Copies a directory recursively, except RocksDB's info logs.
///
/// # Errors
/// Fails if a file cannot be read or written.
pub fn copy(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for (path, _) in listing(from)? {
        let copied = to.join(path.strip_prefix(from).expect("path is under `from`"));
        fs::create_dir_all(copied.parent().expect("file has a parent"))?;
        fs::copy(&path, copied)?;
    }
    Ok(())
}
