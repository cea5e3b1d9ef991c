//! Scrubbing: reads all files of a store to detect corruption before a request hits it.

use std::sync::{
    Arc, Weak,
    atomic::{AtomicBool, Ordering},
};

use super::{Error, Snapshot, Storage, snapshot::ReadPoint};

/// Number of scans that must fail with the same error, since compaction may delete a file just
/// before it is read.
const SCRUB_ATTEMPTS: usize = 3;

/// Set when RocksDB reports corruption in any store of this process.
static CORRUPTION_SEEN: AtomicBool = AtomicBool::new(false);

pub(super) fn flag_corruption() {
    CORRUPTION_SEEN.store(true, Ordering::Relaxed);
}

/// Returns whether a read has hit corruption since the last call.
pub fn take_corruption_flag() -> bool {
    CORRUPTION_SEEN.swap(false, Ordering::Relaxed)
}

impl Error {
    /// Returns whether the error is caused by corrupt data, as opposed to the disk, the binary or
    /// its configuration.
    pub fn is_corruption(&self) -> bool {
        match self {
            Error::Corrupt { .. } | Error::CorruptFiles(_) => true,
            Error::Engine(_)
            | Error::Files { .. }
            | Error::Import(_)
            | Error::Cancelled
            | Error::TooLarge => false,
        }
    }
}

impl Storage {
    /// Scans the files backing `snapshot` and describes any corruption found. Reopens the files,
    /// because cached blocks would mask it. Stops early if the snapshot's read is cancelled.
    pub fn scrub(&self, snapshot: Snapshot) -> Option<String> {
        let read = || -> Result<(), Error> {
            let generation = self.inner.engine.open_uncached(snapshot.generation_id())?;
            let Some(generation) = generation else { return Ok(()) };
            let point = Arc::new(ReadPoint::new(Arc::new(generation)));
            let files = Snapshot::new(point, self.scope, Weak::new());
            files.export().try_for_each(|chunk| snapshot.yield_point().and(chunk.map(drop)))
        };
        let first = read().err().filter(Error::is_corruption)?;
        (1..SCRUB_ATTEMPTS).all(|_| read().as_ref() == Err(&first)).then(|| first.to_string())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::{Location, Rows, tables::Table};

    #[test]
    fn corruption_does_not_depend_on_words_in_the_path() {
        #[track_caller]
        fn check(name: &str, change: fn(&std::path::Path) -> std::io::Result<()>, expected: bool) {
            let dir =
                tempfile::Builder::new().prefix("Corruption, No such file").tempdir().unwrap();
            let open = || Storage::open(Location::Directory(dir.path()));
            drop(open().unwrap());
            change(&dir.path().join(name)).unwrap();
            let error = open().err().unwrap();
            assert_eq!(error.is_corruption(), expected, "{error}");
            assert!(!error.to_string().contains("/proc/"), "{error}");
        }
        check("CURRENT", |file| fs::write(file, b"\xff"), true);
        check("CURRENT", |file| fs::write(file, ""), true);
        check("state-1/CURRENT", |file| fs::write(file, "x"), true);
        check("state-1/CURRENT", |file| fs::write(file, "MANIFEST-000999\n"), true);
        check("state-1/CURRENT", |file| fs::remove_file(file), true);
        check("CURRENT", |file| fs::write(file, "state-1 format 99"), false);
        check("state-1/LOCK", |file| fs::remove_file(file).and(fs::create_dir(file)), false);
    }

    #[test]
    fn scrub_detects_bit_flip_masked_by_cache() {
        let dir = tempfile::tempdir().unwrap();
        let storage = Storage::open(Location::Directory(dir.path())).unwrap();
        let snapshot = storage.snapshot();
        let value = Vec::from_iter((0..50_000).map(|_| rand::random::<u8>()));
        let mut batch = snapshot.batch();
        batch.put(Table::Users, b"a", value);
        batch.write().unwrap();
        storage.flush().unwrap();
        let read = || storage.snapshot().get(Table::Users, b"a").unwrap().unwrap();
        let before = read();
        assert_eq!(storage.scrub(storage.snapshot()), None);
        let files = fs::read_dir(dir.path().join("state-1")).unwrap().map(|it| it.unwrap().path());
        let tables = files.filter(|path| path.extension().is_some_and(|ext| ext == "sst"));
        let file = tables.max_by_key(|path| path.metadata().unwrap().len()).unwrap();
        let mut bytes = fs::read(&file).unwrap();
        bytes[25_000] ^= 1;
        fs::write(&file, bytes).unwrap();
        assert_eq!(read(), before);
        assert!(storage.scrub(storage.snapshot()).unwrap().contains("checksum mismatch"));
    }
}
