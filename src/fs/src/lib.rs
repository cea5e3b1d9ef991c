//! File access: atomic replacement, permissions, positioned reads, pinned paths and detection of
//! stalled disks.

mod atomic;
pub mod permissions;
mod pinned;
pub mod stall;

use std::{fs, io, os::unix::fs::FileExt, path::Path};

pub use atomic::{AtomicFile, IfExists, write_atomic, write_keeping_access};
pub use pinned::{PinnedPath, unpin};

/// Attempts of [`remove_busy_dir`].
const REMOVE_ATTEMPTS: usize = 100;

/// A file that is only read, at arbitrary positions.
pub trait ReadAt: std::fmt::Debug + Send + Sync {
    /// Returns the size in bytes.
    fn length(&self) -> io::Result<u64>;

    /// Fills the buffer, or fails with `UnexpectedEof`.
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
}

impl ReadAt for fs::File {
    fn length(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        FileExt::read_exact_at(self, buffer, offset)
    }
}

/// Formats an I/O error like Go: lowercase, without the error number.
pub fn io_message(error: &io::Error) -> String {
    let text = error.to_string();
    let text = text.split(" (os error").next().unwrap_or_default();
    text.to_lowercase()
}

/// Removes a directory, if it exists, in which the threads of an interrupted restore may still be
/// creating files. Returns whether it is gone.
pub fn remove_busy_dir(path: &Path) -> bool {
    (0..REMOVE_ATTEMPTS)
        .any(|_| fs::remove_dir_all(path).is_ok() || matches!(path.try_exists(), Ok(false)))
}

/// Takes a missing file for success, in an operation that has nothing to do without it.
///
/// # Errors
/// Returns any other error of `result`.
pub fn ignore_not_found(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}
