//! A file system that sees every write to the log, including those that a fault then loses, and
//! panics if an offset of an encrypted segment gets two different contents.

use std::{
    collections::BTreeMap,
    io,
    path::Path,
    sync::{Arc, Mutex},
};

use orrery_raft_log::{
    FaultyFs, File, FileSystem,
    record::ALIGNMENT,
    segment::{HEADER_BYTES, Header},
};

/// The ciphertext that was written so far: for each file key, the word at each offset.
#[derive(Clone, Default)]
pub(super) struct KeyStreams(Arc<Mutex<BTreeMap<Vec<u8>, Words>>>);

type Words = BTreeMap<u64, [u8; ALIGNMENT]>;

struct WatchedFs(FaultyFs, KeyStreams);

struct WatchedFile(Arc<dyn File>, KeyStreams);

impl KeyStreams {
    pub(super) fn watch(&self, files: &FaultyFs) -> Arc<dyn FileSystem> {
        Arc::new(WatchedFs(files.clone(), self.clone()))
    }

    fn record(&self, header: &[u8], offset: u64, bytes: &[u8]) {
        let Ok(Header { key: Some(key), .. }) = Header::decode(header) else { return };
        let (mut name, mut streams) = (Vec::new(), self.0.lock().unwrap());
        key.encode(&mut name);
        let written = streams.entry(name).or_default();
        let words = (offset..).step_by(ALIGNMENT).zip(bytes.as_chunks().0);
        // Zeros are padding, which is not encrypted.
        for (offset, word) in words.filter(|(_, word)| **word != [0; ALIGNMENT]) {
            assert_eq!(
                written.entry(offset).or_insert(*word),
                word,
                "key stream at {offset} reused"
            );
        }
    }
}

/// Returns whether a file of the log has the payload of an entry, which repeats one byte.
pub(super) fn has_plaintext(files: &FaultyFs) -> bool {
    let is_payload = |run: &[u8]| run[0] != 0 && run.iter().all(|byte| *byte == run[0]);
    let (dir, names) = (Path::new("/log"), files.list(Path::new("/log")).unwrap());
    names.iter().any(|name| files.content(&dir.join(name)).unwrap().windows(16).any(is_payload))
}

impl FileSystem for WatchedFs {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.0.create_dir(dir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.0.list(dir)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(WatchedFile(self.0.open(path)?, self.1.clone())))
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(WatchedFile(self.0.create(path)?, self.1.clone())))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.0.remove(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.0.sync_dir(dir)
    }

    fn random(&self) -> u64 {
        self.0.random()
    }
}

impl File for WatchedFile {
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
        let mut header = [0; HEADER_BYTES];
        if offset > 0 && self.0.read_at(&mut header, 0).is_ok() {
            self.1.record(&header, offset, bytes);
        }
        self.0.write_at(bytes, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync()
    }
}
