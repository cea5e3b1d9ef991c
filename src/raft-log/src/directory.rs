//! The log directory: creates, recycles and removes segment files, and preallocates spares.

use std::{collections::VecDeque, io, path::PathBuf, sync::Arc};

use super::{
    Error, File, FileSystem, Options,
    marker::Marker,
    metadata::LogMetadata,
    rewrite,
    segment::{self, ActiveSegment, HEADER_BYTES, Header, Position, Segment},
};
use orrery_encryption::{KeyId, Keyring};

/// Minimum number of preallocated spare files. A spare lets a new segment start without waiting for
/// allocation, and on a full disk, which leaves time to raise an alarm.
const SPARES_MIN: usize = 1;

/// Maximum number of spare files. Further purged segments are deleted instead of recycled.
const SPARES_MAX: usize = 2;

const SPARE_PREFIX: &str = "spare-";

pub struct LogDir {
    pub group: u32,
    pub(super) keys: Keyring,
    pub(super) fs: Arc<dyn FileSystem>,
    pub(super) marker: Option<Marker>,
    dir: PathBuf,
    segment_bytes: u64,
    spares: VecDeque<Spare>,
    /// The next unused spare file number.
    next_spare: u64,
}

struct Spare {
    path: PathBuf,
    file: Arc<dyn File>,
    /// True if the file was a segment before, so all its blocks have been written.
    recycled: bool,
}

impl LogDir {
    pub fn new(fs: Arc<dyn FileSystem>, options: &Options) -> LogDir {
        LogDir {
            group: options.group,
            keys: options.keys.clone(),
            marker: options.marker_dir.clone().map(|dir| Marker::new(fs.clone(), dir)),
            fs,
            dir: options.dir.clone(),
            segment_bytes: segment::capacity_for(options.segment_bytes, 0),
            spares: VecDeque::new(),
            next_spare: 0,
        }
    }

    pub fn dir(&self) -> PathBuf {
        self.dir.clone()
    }

    /// Returns the segment sequence numbers in ascending order, and registers existing spares.
    pub fn scan(&mut self) -> io::Result<Vec<u64>> {
        let names = self.fs.list(&self.dir)?;
        let mut sequences: Vec<_> =
            names.iter().filter_map(|n| segment::parse_sequence(n)).collect();
        sequences.sort_unstable();
        let mut numbers: Vec<u64> =
            names.iter().filter_map(|name| name.strip_prefix(SPARE_PREFIX)?.parse().ok()).collect();
        numbers.sort_unstable();
        self.next_spare = numbers.last().map_or(0, |newest| newest.saturating_add(1));
        for number in numbers {
            let path = self.dir.join(format!("{SPARE_PREFIX}{number}"));
            let file = self.fs.open(&path)?;
            self.spares.push_back(Spare { path, file, recycled: false });
        }
        Ok(sequences)
    }

    /// Fails if the marker names a segment after `newest`, the newest one that exists.
    pub(super) fn check_newest(&self, newest: Option<u64>) -> Result<(), Error> {
        fail::fail_point!("lost-segments-ignored", |_| Ok(()));
        match self.marker.as_ref().map(Marker::read).transpose()?.flatten() {
            Some(recorded) if Some(recorded) > newest => {
                Err(Error::SegmentLost { file: self.dir.join(segment::file_name(recorded)) })
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Durably records that the segment `sequence`, whose name is durable, must exist.
    pub(super) fn record_newest(&self, sequence: u64) -> io::Result<()> {
        self.marker.as_ref().map_or(Ok(()), |marker| marker.record(sequence))
    }

    /// Opens a segment and verifies its header.
    pub fn open(&self, sequence: u64) -> Result<(Segment, Header), Error> {
        let path = self.dir.join(segment::file_name(sequence));
        let file =
            self.fs.open(&path).map_err(|error| Error::Open { file: path.clone(), error })?;
        let header = Header::decode(&header_bytes(&*file)?).map_err(|err| err.with_path(&path))?;
        if header.group != self.group {
            return Err(Error::Group { file: path, found: header.group, expected: self.group });
        }
        if header.sequence != sequence {
            let reason = "segment header does not match file name";
            return Err(Error::Corrupt { file: path, offset: 0, reason });
        }
        match header.key.map(|key| self.keys.cipher(&key)).transpose() {
            Ok(cipher) => Ok((Segment { sequence, path, file, cipher }, header)),
            Err(key) => Err(Error::UnknownKey { file: path, key }),
        }
    }

    /// Syncs the directory entries.
    pub fn sync(&self) -> io::Result<()> {
        self.fs.sync_dir(&self.dir)
    }

    /// Turns a spare file into the next segment, large enough for a record of `record_bytes`.
    ///
    /// The header, the file name and the marker are durable before any record is written.
    pub fn activate(
        &mut self,
        sequence: u64,
        previous: Option<Position>,
        meta: LogMetadata,
        record_bytes: usize,
    ) -> io::Result<ActiveSegment> {
        let capacity = segment::capacity_for(self.segment_bytes, record_bytes);
        let cipher = self.keys.new_cipher();
        let key = cipher.as_ref().map(|cipher| cipher.key());
        self.remove_spares_unless(key.map(|key| key.id))?;
        let Spare { path: spare_path, file, recycled } = match self.spares.pop_front() {
            Some(spare) => spare,
            None => self.create_spare()?,
        };
        let size = file.size()?;
        if size < capacity {
            file.allocate(capacity)?;
        }
        let salt = self.fs.random();
        let group = self.group;
        let header = Header { group, sequence, salt, capacity, previous, meta, key };
        file.write_at(&header.encode(), 0)?;
        file.sync()?;
        let path = self.dir.join(segment::file_name(sequence));
        self.fs.rename(&spare_path, &path)?;
        self.sync()?;
        self.record_newest(sequence)?;
        let start = header.start();
        let zeroed = if recycled { size } else { HEADER_BYTES as u64 };
        let segment = Arc::new(Segment { sequence, path, file, cipher });
        Ok(ActiveSegment { segment, header, tail: start, durable: start, zeroed, avg_write: 0 })
    }

    /// Recycles or deletes segments whose entries are all durably purged. A file that still has
    /// readers is never recycled.
    pub fn retire(&mut self, segments: Vec<Arc<Segment>>) -> io::Result<()> {
        if segments.is_empty() {
            return Ok(());
        }
        for segment in segments {
            let reusable = self.spares.len() < SPARES_MAX && segment.key_id() == self.keys.active();
            match Arc::try_unwrap(segment) {
                Ok(segment) if reusable && segment.file.size()? == self.segment_bytes => {
                    let path = self.next_spare_path();
                    self.fs.rename(&segment.path, &path)?;
                    // Use recycled files first, since they need no zero-filling.
                    let spare = Spare { path, file: segment.file, recycled: true };
                    self.spares.push_front(spare);
                }
                Ok(Segment { path, .. }) => self.fs.remove(&path)?,
                Err(shared) => self.fs.remove(&shared.path)?,
            }
        }
        // Otherwise a crash could leave a recycled file with a new header under its old name.
        self.sync()
    }

    /// Deletes the spares that were segments with another key than `key`, because their records
    /// would outlive a conversion or rotation.
    pub(super) fn remove_spares_unless(&mut self, key: Option<KeyId>) -> io::Result<()> {
        if self.keys.is_empty() {
            return Ok(());
        }
        for spare in std::mem::take(&mut self.spares) {
            let bytes = header_bytes(&*spare.file)?;
            let has_key = |header: Header| header.key.map(|key| key.id) == key;
            if bytes.iter().all(|byte| *byte == 0) || Header::decode(&bytes).is_ok_and(has_key) {
                self.spares.push_back(spare)
            } else {
                self.fs.remove(&spare.path)?
            }
        }
        Ok(())
    }

    /// Returns whether a segment can be started without allocating space.
    pub(super) fn has_spare(&self) -> bool {
        !self.spares.is_empty()
    }

    /// Deletes retired segments that reappeared after a crash, and unfinished copies.
    pub fn remove(&self, sequences: &[u64]) -> io::Result<()> {
        for name in self.fs.list(&self.dir)?.iter().filter(|name| rewrite::is_copy(name)) {
            self.fs.remove(&self.dir.join(name))?;
        }
        for sequence in sequences {
            self.fs.remove(&self.dir.join(segment::file_name(*sequence)))?;
        }
        Ok(())
    }

    /// Brings the number of spare files within bounds. A full disk is not an error; allocation is
    /// retried after the next segment is started.
    pub fn maintain_spares(&mut self) -> io::Result<()> {
        while self.spares.len() > SPARES_MAX
            && let Some(spare) = self.spares.pop_back()
        {
            self.fs.remove(&spare.path)?;
        }
        while self.spares.len() < SPARES_MIN {
            match self.create_spare() {
                Ok(spare) => self.spares.push_back(spare),
                Err(error) if is_disk_full(&error) => break,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn create_spare(&mut self) -> io::Result<Spare> {
        let path = self.next_spare_path();
        let file = self.fs.create(&path)?;
        if let Err(error) = file.allocate(self.segment_bytes) {
            // Release the partial allocation. If that fails, the next start picks the file up.
            let _ = self.fs.remove(&path);
            return Err(error);
        }
        Ok(Spare { path, file, recycled: false })
    }

    fn next_spare_path(&mut self) -> PathBuf {
        let number = self.next_spare;
        self.next_spare += 1;
        self.dir.join(format!("{SPARE_PREFIX}{number}"))
    }
}

/// Returns the start of a file: a header's size, or less if the file is shorter.
pub(super) fn header_bytes(file: &dyn File) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; (HEADER_BYTES as u64).min(file.size()?) as usize];
    file.read_at(&mut bytes, 0).map(|()| bytes)
}

fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}
