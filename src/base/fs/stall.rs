//! A file system wrapper that implements `--unsafe-disk-faults`: it delays syncs as a control file
//! in the data directory says.
//!
//! A member without the flag never reads the file, and no request writes it. Every stall has an end
//! time, so it cannot outlast a tool that was killed.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    thread::sleep,
    time::{Duration, Instant, SystemTime},
};

use serde::{Deserialize, Serialize};

use super::{File, FileSystem, write_atomic};

/// Name of the control file. It holds a [`Stall`] as JSON, or nothing.
const CONTROL_FILE: &str = "disk-fault";

/// Interval at which a delayed sync checks whether the stall has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A temporary delay of all syncs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stall {
    pub delay: SyncDelay,
    /// The time at which the stall ends unless it was cleared before.
    pub until: SystemTime,
}

/// How long each sync waits before it starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SyncDelay {
    Slow(Duration),
    /// Until the stall ends.
    Hung,
}

/// The control file of one member.
#[derive(Clone, Debug)]
pub struct StallControl(PathBuf);

/// Delays file and directory syncs during a stall. Reads and writes continue, as they do while the
/// page cache serves them.
pub struct StallFs {
    inner: Arc<dyn FileSystem>,
    control: StallControl,
}

struct StallFile {
    inner: Arc<dyn File>,
    control: StallControl,
}

impl StallControl {
    pub fn new(data_dir: &Path) -> StallControl {
        StallControl(data_dir.join(CONTROL_FILE))
    }

    /// Returns whether a member has run in the directory with a [`StallFs`].
    pub fn exists(&self) -> bool {
        self.0.exists()
    }

    /// Returns the stall in effect. A missing or malformed file means that there is none.
    pub fn active(&self) -> Option<Stall> {
        let stall: Stall = serde_json::from_slice(&fs::read(&self.0).ok()?).ok()?;
        (SystemTime::now() < stall.until).then_some(stall)
    }

    /// Starts a stall, replacing any other.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn set(&self, stall: Stall) -> io::Result<()> {
        write_atomic(&self.0, serde_json::to_string(&stall)?, 0o600)
    }

    /// Ends the stall, if there is one.
    ///
    /// # Errors
    /// Fails if the file exists and cannot be written.
    pub fn clear(&self) -> io::Result<()> {
        match fs::File::options().write(true).truncate(true).open(&self.0) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Blocks for the delay of one sync.
    fn wait(&self) {
        let start = Instant::now();
        while let Some(stall) = self.active() {
            let left = match stall.delay {
                SyncDelay::Slow(delay) => delay.saturating_sub(start.elapsed()),
                SyncDelay::Hung => Duration::MAX,
            };
            if left.is_zero() {
                return;
            }
            sleep(left.min(POLL_INTERVAL));
        }
    }
}

impl StallFs {
    /// Wraps `inner`, and creates the control file in `data_dir` if it is missing.
    ///
    /// # Errors
    /// Fails if the file cannot be created.
    pub fn new(inner: Arc<dyn FileSystem>, data_dir: &Path) -> io::Result<StallFs> {
        let control = StallControl::new(data_dir);
        fs::File::options().create(true).append(true).open(&control.0)?;
        Ok(StallFs { inner, control })
    }

    fn wrap(&self, inner: Arc<dyn File>) -> Arc<dyn File> {
        Arc::new(StallFile { inner, control: self.control.clone() })
    }
}

impl FileSystem for StallFs {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.inner.create_dir(dir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.inner.list(dir)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Ok(self.wrap(self.inner.open(path)?))
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Ok(self.wrap(self.inner.create(path)?))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.inner.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.inner.remove(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.control.wait();
        self.inner.sync_dir(dir)
    }

    fn random(&self) -> u64 {
        self.inner.random()
    }
}

impl File for StallFile {
    fn size(&self) -> io::Result<u64> {
        self.inner.size()
    }

    fn allocate(&self, size: u64) -> io::Result<()> {
        self.inner.allocate(size)
    }

    fn truncate(&self, size: u64) -> io::Result<()> {
        self.inner.truncate(size)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.inner.read_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.inner.write_at(bytes, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.control.wait();
        self.inner.sync()
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc, thread};

    use tempfile::TempDir;

    use super::*;
    use crate::fs::OsFs;

    const SHORT: Duration = Duration::from_millis(100);
    const TIMEOUT: Duration = Duration::from_secs(60);
    const HOUR: Duration = Duration::from_secs(3600);

    /// Starts a stall and a sync. The receiver gets the time at which the sync completed.
    fn sync_during(delay: SyncDelay, until: SystemTime) -> (TempDir, mpsc::Receiver<SystemTime>) {
        let dir = TempDir::new().unwrap();
        let fs = StallFs::new(Arc::new(OsFs), dir.path()).unwrap();
        StallControl::new(dir.path()).set(Stall { delay, until }).unwrap();
        let file = fs.create(&dir.path().join("file")).unwrap();
        let (sender, synced) = mpsc::sync_channel(1);
        thread::spawn(move || sender.send(file.sync().map(|()| SystemTime::now()).unwrap()));
        (dir, synced)
    }

    #[test]
    fn clearing_releases_a_waiting_sync() {
        for delay in [SyncDelay::Hung, SyncDelay::Slow(HOUR)] {
            let (dir, synced) = sync_during(delay, SystemTime::now() + HOUR);
            synced.recv_timeout(SHORT).unwrap_err();
            StallControl::new(dir.path()).clear().unwrap();
            synced.recv_timeout(TIMEOUT).unwrap();
        }
    }

    #[test]
    fn sync_continues_after_the_delay_or_the_expiry() {
        for (delay, lasting) in [(SyncDelay::Slow(SHORT), HOUR), (SyncDelay::Hung, SHORT)] {
            let start = SystemTime::now();
            let (_dir, synced) = sync_during(delay, start + lasting);
            assert!(synced.recv_timeout(TIMEOUT).unwrap() >= start + SHORT);
        }
    }

    #[test]
    fn missing_or_malformed_file_is_no_stall() {
        let dir = TempDir::new().unwrap();
        let control = StallControl::new(dir.path());
        control.clear().unwrap();
        assert_eq!((control.exists(), control.active()), (false, None));
        fs::write(&control.0, r#"{"delay":"hung"}"#).unwrap();
        assert_eq!(control.active(), None);
    }
}
