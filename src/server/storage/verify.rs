//! Scrubbing: reads all files of a store to detect corruption before a request hits it.

use std::sync::{
    Arc, Weak,
    atomic::{AtomicBool, Ordering},
};

use super::{Error, Snapshot, Storage, snapshot::Moment};

/// Number of scans that must fail with the same error, since compaction may delete a file just
/// before it is read.
const READINGS: usize = 3;

/// Error message fragments that indicate corrupt or missing files.
const OF_DAMAGE: [&str; 5] = [
    "Corruption",
    "No such file",
    "names no generation",
    "that should name it is missing",
    "valid UTF-8",
];

/// Set when RocksDB reports corruption in any store of this process.
static SUSPICION: AtomicBool = AtomicBool::new(false);

pub(super) fn suspect() {
    SUSPICION.store(true, Ordering::Relaxed);
}

/// Returns whether a read has hit corruption since the last call.
pub(crate) fn take_suspicion() -> bool {
    SUSPICION.swap(false, Ordering::Relaxed)
}

impl Error {
    /// Returns whether the error is caused by corrupt data, as opposed to the disk, the binary or
    /// its configuration.
    pub fn is_damage(&self) -> bool {
        match self {
            Error::Corrupt { .. } => true,
            Error::Engine(what) | Error::Files { what, .. } => {
                OF_DAMAGE.iter().any(|it| what.contains(it))
            }
            Error::Import(_) | Error::Unwanted => false,
        }
    }
}

impl Storage {
    /// Scans the files backing `snapshot` and describes any corruption found. Reopens the files,
    /// because cached blocks would mask it. Stops early if the snapshot's read is cancelled.
    pub fn damage(&self, of: Snapshot) -> Option<String> {
        let read = || -> Result<(), Error> {
            let Some(generation) = self.shared.engine.look_anew(of.store())? else { return Ok(()) };
            let files =
                Snapshot::of(Arc::new(Moment::of(Arc::new(generation))), self.scope, Weak::new());
            files.export().try_for_each(|chunk| of.between_rows().and(chunk.map(drop)))
        };
        let first = read().err().filter(Error::is_damage)?;
        (1..READINGS).all(|_| read().as_ref() == Err(&first)).then(|| first.to_string())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::storage::{Place, Rows, tables::Table};

    #[test]
    fn a_flipped_bit_is_found_although_reads_get_the_row_from_the_cache() {
        let dir = tempfile::tempdir().unwrap();
        let storage = Storage::open(Place::Directory(dir.path())).unwrap();
        let (snapshot, value) =
            (storage.snapshot(), Vec::from_iter((0..50_000).map(|_| rand::random::<u8>())));
        let mut batch = snapshot.batch();
        batch.put(Table::Users, b"a", value);
        batch.write().unwrap();
        storage.flush().unwrap();
        let read = || storage.snapshot().get(Table::Users, b"a").unwrap().unwrap();
        let before = read();
        assert_eq!(storage.damage(storage.snapshot()), None);
        let files = fs::read_dir(dir.path().join("state-1")).unwrap().map(|it| it.unwrap().path());
        let tables = files.filter(|path| path.extension().is_some_and(|it| it == "sst"));
        let file = tables.max_by_key(|path| path.metadata().unwrap().len()).unwrap();
        let mut bytes = fs::read(&file).unwrap();
        bytes[25_000] ^= 1;
        fs::write(&file, bytes).unwrap();
        assert_eq!(read(), before);
        assert!(storage.damage(storage.snapshot()).unwrap().contains("checksum mismatch"));
    }
}
