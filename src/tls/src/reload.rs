//! Reloads a TLS configuration when any of its files changes.
//!
//! The files may be on a volume that hangs, so they are checked on a thread that nothing joins.

use std::{
    os::unix::fs::MetadataExt,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use futures::FutureExt;
use tokio::{
    sync::{Mutex, oneshot, watch},
    time::timeout,
};
use tracing::{info, warn};

use super::{Error, LoadedCertificates, file_expiries, files_dependency};

/// Time after which a handshake proceeds with the loaded configuration.
const CHECK_TIMEOUT: Duration = Duration::from_millis(500);

/// Time between attempts to load files that are invalid and unchanged.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

type Build<T> = Box<dyn Fn() -> Result<T, Error> + Send + Sync>;

pub(super) struct Reloader<T> {
    paths: Vec<PathBuf>,
    /// The files whose expiry is reported, with their flags.
    certificate_files: Vec<(&'static str, PathBuf)>,
    loaded: watch::Sender<LoadedCertificates>,
    build: Build<T>,
    config: watch::Sender<Arc<T>>,
    /// Locked during a check, which limits them to one thread.
    last_check: Arc<Mutex<Check>>,
    /// The current or last check exceeded [`CHECK_TIMEOUT`], so handshakes do not wait.
    is_slow: AtomicBool,
}

struct Check {
    started: Instant,
    /// File stamps at the last load attempt, whether or not it succeeded.
    stamps: Vec<Stamp>,
    /// The time of that attempt.
    attempted: Instant,
}

/// Identifies a version of a file by inode, size, mtime and ctime; `None` if it does not exist.
///
/// The ctime is needed because copy tools can set the mtime back, and the inode because secrets are
/// rotated by switching a symlink.
type Stamp = Option<(u64, u64, (i64, i64), (i64, i64))>;

impl<T: Send + Sync + 'static> Reloader<T> {
    pub(super) fn new(
        paths: Vec<PathBuf>,
        certificate_files: Vec<(&'static str, PathBuf)>,
        build: Build<T>,
    ) -> Result<Reloader<T>, Error> {
        // Stamp before reading, so that a concurrent change triggers another reload.
        let started = Instant::now();
        let check = Check { started, attempted: started, stamps: stamps(&paths) };
        let in_files = file_expiries(&certificate_files);
        let loaded = LoadedCertificates { in_use: in_files.clone(), in_files, errors: Vec::new() };
        let loaded = watch::Sender::new(loaded);
        let config = watch::Sender::new(Arc::new(build()?));
        let last_check = Arc::new(Mutex::new(check));
        Ok(Reloader {
            paths,
            certificate_files,
            loaded,
            build,
            config,
            last_check,
            is_slow: AtomicBool::new(false),
        })
    }

    /// Returns the configuration, reloading it if the files changed. Keeps the previous one if they
    /// do not respond or are invalid, for example when the certificate is updated before its key.
    pub(super) async fn current(self: Arc<Self>) -> Arc<T> {
        let check = Arc::clone(&self).check();
        if self.is_slow.load(Ordering::Relaxed) {
            // Starts a check for later handshakes, unless one is running.
            check.now_or_never();
        } else if timeout(CHECK_TIMEOUT, check).await.is_err() {
            self.is_slow.store(true, Ordering::Relaxed);
        }
        Arc::clone(&self.config.borrow())
    }

    /// Returns the result of the last check.
    pub(super) fn certificates(&self) -> LoadedCertificates {
        self.loaded.borrow().clone()
    }

    /// Waits for a check that starts after this call. Concurrent calls share one.
    async fn check(self: Arc<Self>) {
        let requested = Instant::now();
        let mut check = Arc::clone(&self.last_check).lock_owned().await;
        if check.started > requested {
            return;
        }
        let (finish, finished) = oneshot::channel::<()>();
        let spawned = thread::Builder::new().name("tls-reload".to_owned()).spawn(move || {
            let _pending = files_dependency().begin();
            check.started = Instant::now();
            self.reload(&mut check);
            self.is_slow.store(check.started.elapsed() >= CHECK_TIMEOUT, Ordering::Relaxed);
            drop((check, finish));
        });
        match spawned {
            Ok(_) => _ = finished.await,
            Err(error) => warn!(%error, "failed to reload TLS files; keeping old ones"),
        }
    }

    /// Loads the files, unless they were loaded by an earlier `check`.
    fn reload(&self, check: &mut Check) {
        let stamps = stamps(&self.paths);
        let has_changed = stamps != check.stamps;
        // An error such as a lack of file descriptors can end without a change to the files.
        let should_retry =
            !self.loaded.borrow().errors.is_empty() && check.attempted.elapsed() >= RETRY_INTERVAL;
        if !has_changed && !should_retry {
            return;
        }
        check.stamps = stamps;
        check.attempted = check.started;
        let in_files = file_expiries(&self.certificate_files);
        let (in_use, errors) = match (self.build)() {
            Ok(config) => {
                self.config.send_replace(Arc::new(config));
                info!(paths = ?self.paths, "reloaded TLS files");
                (in_files.clone(), Vec::new())
            }
            Err(error) => {
                if has_changed {
                    warn!(%error, "failed to reload TLS files; keeping old ones");
                }
                (self.certificates().in_use, vec![error.to_string()])
            }
        };
        self.loaded.send_replace(LoadedCertificates { in_use, in_files, errors });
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
