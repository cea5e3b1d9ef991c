//! A file system wrapper that implements `--unsafe-no-fsync`.

use std::{io, path::Path, sync::Arc};

use super::{File, FileSystem};

/// Skips file and directory syncs. A machine crash can lose or reorder any writes; a process crash
/// alone loses nothing.
pub struct NoSyncFs<F>(pub F);

struct NoSyncFile(Arc<dyn File>);

impl<F: FileSystem> FileSystem for NoSyncFs<F> {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.0.create_dir(dir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.0.list(dir)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(NoSyncFile(self.0.open(path)?)))
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(NoSyncFile(self.0.create(path)?)))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.0.remove(path)
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn random(&self) -> u64 {
        self.0.random()
    }
}

impl File for NoSyncFile {
    fn size(&self) -> io::Result<u64> {
        self.0.size()
    }

    fn allocate(&self, size: u64) -> io::Result<()> {
        self.0.allocate(size)
    }

    fn truncate(&self, size: u64) -> io::Result<()> {
        self.0.truncate(size)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_at(bytes, offset)
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::FaultyFs;

    /// Writes and syncs a file, runs `crash`, and returns the file's contents.
    fn content_after(unsynced: bool, crash: impl Fn(&FaultyFs)) -> Option<Vec<u8>> {
        let (disk, path) = (FaultyFs::new(7), Path::new("/log/file"));
        let fs: Box<dyn FileSystem> = match unsynced {
            true => Box::new(NoSyncFs(disk.clone())),
            false => Box::new(disk.clone()),
        };
        fs.create_dir(Path::new("/log")).unwrap();
        let file = fs.create(path).unwrap();
        file.write_at(b"acknowledged", 0).unwrap();
        file.sync().unwrap();
        fs.sync_dir(Path::new("/log")).unwrap();
        drop(file);
        crash(&disk);
        disk.content(path)
    }

    #[test]
    fn survives_process_crash_but_not_power_loss() {
        let intact = Some(b"acknowledged".to_vec());
        assert_eq!(content_after(true, |_| ()), intact);
        assert_eq!(content_after(false, FaultyFs::lose_power), intact);
        assert_ne!(content_after(true, FaultyFs::lose_power), intact);
    }
}
