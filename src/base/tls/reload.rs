//! Reloads a TLS configuration when any of its files changes.

use std::{
    os::unix::fs::MetadataExt,
    path::PathBuf,
    sync::{Arc, Mutex, PoisonError},
};

use tracing::{info, warn};

use super::Error;

type Build<T> = Box<dyn Fn() -> Result<T, Error> + Send + Sync>;

pub(super) struct Reloader<T> {
    paths: Vec<PathBuf>,
    build: Build<T>,
    state: Mutex<State<T>>,
}

struct State<T> {
    /// File stamps at the last load attempt, whether or not it succeeded.
    stamps: Vec<Stamp>,
    config: Arc<T>,
}

/// Identifies a version of a file by inode, size, mtime and ctime; `None` if it does not exist.
///
/// The ctime is needed because copy tools can set the mtime back, and the inode because secrets are
/// rotated by switching a symlink.
type Stamp = Option<(u64, u64, (i64, i64), (i64, i64))>;

impl<T> Reloader<T> {
    pub(super) fn new(paths: Vec<PathBuf>, build: Build<T>) -> Result<Reloader<T>, Error> {
        // Stamp before reading, so that a concurrent change triggers another reload.
        let stamps = stamps(&paths);
        let config = Arc::new(build()?);
        Ok(Reloader { paths, build, state: Mutex::new(State { stamps, config }) })
    }

    /// Returns the configuration, reloading it if the files changed. Keeps the previous one if they
    /// are invalid, for example when the certificate is updated before its key.
    pub(super) fn current(&self) -> Arc<T> {
        // Ignore poisoning: the state is consistent between any two statements.
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let stamps = stamps(&self.paths);
        if stamps != state.stamps {
            state.stamps = stamps;
            match (self.build)() {
                Ok(config) => {
                    state.config = Arc::new(config);
                    info!(paths = ?self.paths, "reloaded TLS files");
                }
                Err(error) => warn!(%error, "failed to reload TLS files; keeping old ones"),
            }
        }
        Arc::clone(&state.config)
    }
}

fn stamps(paths: &[PathBuf]) -> Vec<Stamp> {
    let stamp = |path: &PathBuf| {
        let meta = std::fs::metadata(path).ok()?;
        let modified = (meta.mtime(), meta.mtime_nsec());
        Some((meta.ino(), meta.size(), modified, (meta.ctime(), meta.ctime_nsec())))
    };
    paths.iter().map(stamp).collect()
}
