//! The file system wrapper that implements `--unsafe-disk-faults`.

use std::{io, path::Path, sync::Arc};

use super::{File, FileSystem};
use orrery_fs::stall::StallControl;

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

impl StallFs {
    /// Wraps `inner`, and creates the control file in `data_dir` if it is missing.
    ///
    /// # Errors
    /// Fails if the file cannot be created.
    pub fn new(inner: Arc<dyn FileSystem>, data_dir: &Path) -> io::Result<StallFs> {
        let control = StallControl::new(data_dir);
        control.create()?;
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
    use std::{
        sync::mpsc,
        thread,
        time::{Duration, SystemTime},
    };

    use tempfile::TempDir;

    use super::*;
    use crate::OsFs;
    use orrery_fs::stall::{Stall, SyncDelay};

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
}
