//! The file system interface of the log, which tests replace to inject faults.
//!
//! RocksDB, snapshots in transit and restore tests do not use it.

pub(crate) mod faulty;
pub(crate) mod no_sync;
pub(crate) mod pinned;
pub(crate) mod stall;

use std::{
    fs,
    hash::{BuildHasher, Hasher, RandomState},
    io,
    os::unix::fs::FileExt,
    path::Path,
    sync::Arc,
};

use nix::{
    errno::Errno,
    fcntl::{FallocateFlags, fallocate},
};

/// Chunk size for zero-filling when the file system does not support `fallocate`.
const ZEROS_BYTES: u64 = 1 << 20;

/// Maximum bytes per write system call. Linux sizes page cache folios after the writes that first
/// fill them, and every later small write then scans the whole folio and accounts it as written.
const CHUNK_BYTES: usize = 16 << 10;

/// Zeros are written in single pages, because many small writes will replace them.
const PAGE_BYTES: usize = 4 << 10;

/// File system operations. Directory entries are durable only after [`FileSystem::sync_dir`].
pub trait FileSystem: Send + Sync {
    /// Durably creates a directory and its parents. No-op if it exists.
    fn create_dir(&self, dir: &Path) -> io::Result<()>;

    /// Returns the file names in a directory, in any order.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;

    /// Opens an existing file.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>>;

    /// Creates an empty file. Fails with `AlreadyExists` if the path exists.
    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>>;

    /// Renames a file atomically: after a crash it has exactly one of the two names.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Unlinks a file. Open handles can still read it.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Makes a directory's entries durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Returns an unpredictable number, or a seeded one in simulation.
    fn random(&self) -> u64;
}

/// An open file with positional I/O.
pub trait File: Send + Sync {
    fn size(&self) -> io::Result<u64>;

    /// Extends the file to `size` bytes and reserves the space. New bytes read as zeros.
    fn allocate(&self, size: u64) -> io::Result<()>;

    /// Truncates the file to `size` bytes.
    fn truncate(&self, size: u64) -> io::Result<()>;

    /// Fills the buffer, or fails with `UnexpectedEof`.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Makes the content and the size durable (fdatasync).
    fn sync(&self) -> io::Result<()>;
}

/// The operating system's file system.
pub struct OsFs;

impl FileSystem for OsFs {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        if dir.is_dir() {
            return Ok(());
        }
        if let Some(parent) = dir.parent().filter(|parent| !parent.as_os_str().is_empty()) {
            self.create_dir(parent)?;
            fs::create_dir(dir)?;
            return self.sync_dir(parent);
        }
        fs::create_dir(dir)?;
        self.sync_dir(Path::new("."))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(dir)? {
            // Log file names are always UTF-8, so skip any others.
            names.extend(entry?.file_name().into_string().ok());
        }
        Ok(names)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(fs::File::options().read(true).write(true).open(path)?))
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(fs::File::options().read(true).write(true).create_new(true).open(path)?))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        fs::File::open(dir)?.sync_all()
    }

    fn random(&self) -> u64 {
        // The OS seeds the hasher's keys.
        RandomState::new().build_hasher().finish()
    }
}

impl File for fs::File {
    fn size(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn allocate(&self, size: u64) -> io::Result<()> {
        let length = i64::try_from(size).map_err(|_| io::ErrorKind::FileTooLarge)?;
        match fallocate(self, FallocateFlags::empty(), 0, length) {
            Err(Errno::EOPNOTSUPP) => {
                let zeros = vec![0; ZEROS_BYTES as usize];
                let mut offset = self.metadata()?.len();
                while offset < size {
                    let count = ZEROS_BYTES.min(size - offset);
                    self.write_all_at(&zeros[..count as usize], offset)?;
                    offset += count;
                }
                Ok(())
            }
            result => result.map_err(io::Error::from),
        }
    }

    fn truncate(&self, size: u64) -> io::Result<()> {
        self.set_len(size)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        FileExt::read_exact_at(self, buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let first = (CHUNK_BYTES - offset as usize % CHUNK_BYTES).min(bytes.len());
        let (first, rest) = bytes.split_at(first);
        let mut chunks = [first].into_iter().chain(rest.chunks(CHUNK_BYTES)).flat_map(|chunk| {
            let is_zero_fill = chunk.iter().all(|byte| *byte == 0);
            chunk.chunks(if is_zero_fill { PAGE_BYTES } else { CHUNK_BYTES })
        });
        let write =
            |pos, chunk: &[u8]| self.write_all_at(chunk, pos).map(|()| pos + chunk.len() as u64);
        chunks.try_fold(offset, write).map(drop)
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_data()
    }
}
