//! Read-only parser for etcd's WAL. Hand-written because no library reads this format, and it must
//! recover exactly the entries that etcd would.
//!
//! A WAL consists of files named `<sequence>-<first index>.wal` (in hex). Each record is preceded
//! by a little-endian i64: the low 56 bits are the record length and, if the value is negative,
//! bits 56 to 58 are the length of the padding to a multiple of 8. A length of 0 marks the end.
//! Record checksums are a rolling CRC32C, which a CRC record at the start of each file seeds.

use std::{
    fs::{self, File},
    io::{BufReader, Read},
    path::{Path, PathBuf},
};

use bytes::Bytes;
use prost::Message;

use super::Error;
use orrery_proto::etcddisk::{Entry, HardState, Record, Snapshot};

/// The unit of atomic disk writes. A torn record has at least one all-zero sector.
const SECTOR_BYTES: u64 = 512;

/// The contents of a WAL after a given index.
#[derive(Debug, Default)]
pub struct Wal {
    /// Consecutive entries, starting right after that index.
    pub entries: Vec<Entry>,
    /// The last entry known to be committed.
    pub commit: u64,
    /// The highest term that the member has seen.
    pub(super) term: u64,
    /// Indexes of the WAL's snapshot records.
    pub(super) snapshots: Vec<u64>,
    /// Term and index of the last entry, which may be in a snapshot.
    pub(super) last: (u64, u64),
    /// An encoded `Metadata`.
    pub(super) metadata: Bytes,
}

/// Record types.
mod kind {
    pub(super) const METADATA: i64 = 1;
    pub(super) const ENTRY: i64 = 2;
    pub(super) const STATE: i64 = 3;
    pub(super) const CRC: i64 = 4;
    pub(super) const SNAPSHOT: i64 = 5;
}

/// Reads the WAL in `dir`, keeping the entries after index `after`.
pub fn read(dir: &Path, after: u64) -> Result<Wal, Error> {
    let files = list_files(dir)?;
    let gap = |reason: String| Error::Gap { path: dir.to_owned(), reason };
    // Skip the files before the one that holds entry `after`. Read that file even if the entry is
    // its last, because the next file may be empty and would not show where the log ends.
    let file_with = |index: u64| files.iter().rposition(|file| file.index <= index);
    let Some(first) = file_with(after).or_else(|| file_with(after.saturating_add(1))) else {
        return Err(gap(format!("does not reach back to entry {}", after.saturating_add(1))));
    };
    let files = &files[first..];
    let has_gap = |pair: &&[WalFile]| pair[0].seq.checked_add(1) != Some(pair[1].seq);
    if let Some(pair) = files.windows(2).find(has_gap) {
        return Err(gap(format!("is missing a file before {}", pair[1].path.display())));
    }
    let mut wal = Wal::default();
    let mut checksum = 0;
    for (i, file) in files.iter().enumerate() {
        let is_last = i + 1 == files.len();
        let mut decoder = Decoder::open(&file.path, checksum, is_last)?;
        while let Some(record) = decoder.next()? {
            wal.apply(record, after, &decoder, dir)?;
        }
        checksum = decoder.checksum;
    }
    wal.term = wal.term.max(wal.last.0);
    let last = after.saturating_add(wal.entries.len() as u64);
    if wal.commit > last {
        return Err(gap(format!("ends at entry {last}, and {} is committed", wal.commit)));
    }
    Ok(wal)
}

impl Wal {
    fn apply(
        &mut self,
        record: Record,
        after: u64,
        decoder: &Decoder,
        dir: &Path,
    ) -> Result<(), Error> {
        let bad = |error: prost::DecodeError| decoder.corrupt(error.to_string());
        match record.r#type {
            kind::ENTRY => {
                let entry = Entry::decode(record.data).map_err(bad)?;
                self.last = (entry.term, entry.index);
                let Some(pos) = entry.index.checked_sub(after.saturating_add(1)) else {
                    // This entry overwrites all later entries of an earlier leader.
                    self.entries.clear();
                    return Ok(());
                };
                let pos = usize::try_from(pos).unwrap_or(usize::MAX);
                if pos > self.entries.len() {
                    let reason = format!("has no entry before {}", entry.index);
                    return Err(Error::Gap { path: dir.to_owned(), reason });
                }
                // A later leader may have overwritten the log from this index on.
                self.entries.truncate(pos);
                self.entries.push(entry);
            }
            kind::STATE => {
                let state = HardState::decode(record.data).map_err(bad)?;
                (self.commit, self.term) = (state.commit, self.term.max(state.term));
            }
            kind::SNAPSHOT => {
                let Snapshot { term, index } = Snapshot::decode(record.data).map_err(bad)?;
                self.snapshots.push(index);
                // Ignore a snapshot that was received but never installed.
                if index <= after {
                    self.last = self.last.max((term, index));
                    // Entries of an earlier term cannot follow the snapshot, so it has replaced the
                    // log.
                    if self.entries.first().is_some_and(|entry| entry.term < term) {
                        self.entries.clear();
                    }
                }
            }
            kind::METADATA => self.metadata = record.data,
            kind::CRC => {}
            other => return Err(decoder.corrupt(format!("unknown record type {other}"))),
        }
        Ok(())
    }
}

struct WalFile {
    path: PathBuf,
    seq: u64,
    /// Index of the first entry.
    index: u64,
}

/// Lists the WAL files in sequence order. Other files are ignored, as in etcd.
fn list_files(dir: &Path) -> Result<Vec<WalFile>, Error> {
    let io_error = |error| Error::File { path: dir.to_owned(), error };
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).map_err(io_error)? {
        let path = entry.map_err(io_error)?.path();
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let numbers = name.strip_suffix(".wal").and_then(|name| name.split_once('-'));
        let Some((seq, index)) = numbers else { continue };
        let hex = |text| u64::from_str_radix(text, 16).ok();
        if let (Some(seq), Some(index)) = (hex(seq), hex(index)) {
            files.push(WalFile { path, seq, index });
        }
    }
    files.sort_by_key(|file| file.seq);
    Ok(files)
}

/// Reads the records of one file.
struct Decoder {
    path: PathBuf,
    file: BufReader<File>,
    bytes: u64,
    offset: u64,
    checksum: u32,
    /// Only the last file may end in the middle of a record.
    is_last: bool,
}

impl Decoder {
    fn open(path: &Path, checksum: u32, is_last: bool) -> Result<Decoder, Error> {
        let io_error = |error| Error::File { path: path.to_owned(), error };
        let file = File::open(path).map_err(io_error)?;
        let bytes = file.metadata().map_err(io_error)?.len();
        let (path, file) = (path.to_owned(), BufReader::with_capacity(1 << 20, file));
        Ok(Decoder { path, file, bytes, offset: 0, checksum, is_last })
    }

    fn next(&mut self) -> Result<Option<Record>, Error> {
        let mut length = [0; 8];
        if self.bytes - self.offset < length.len() as u64 {
            return Ok(None);
        }
        self.read_exact(&mut length)?;
        let length = i64::from_le_bytes(length).cast_unsigned();
        let (bytes, padding) = (length & ((1 << 56) - 1), length >> 56 & 7);
        let padding = if length >> 63 == 1 { padding } else { 0 };
        if bytes == 0 {
            return Ok(None);
        }
        let remaining = self.bytes - self.offset - 8;
        if bytes + padding > remaining {
            return self.torn("a record is longer than the file");
        }
        let mut data = vec![0; usize::try_from(bytes + padding).unwrap_or(usize::MAX)];
        self.read_exact(&mut data)?;
        let is_torn = self.has_empty_sector(&data);
        data.truncate(usize::try_from(bytes).unwrap_or(usize::MAX));
        let Ok(record) = Record::decode(data.as_slice()) else {
            return if is_torn {
                self.torn("torn")
            } else {
                Err(self.corrupt("bad record".into()))
            };
        };
        if !self.verify(&record) {
            let reason = "checksum mismatch";
            return if is_torn { self.torn(reason) } else { Err(self.corrupt(reason.into())) };
        }
        self.offset += 8 + bytes + padding;
        Ok(Some(record))
    }

    /// Advances the checksum and compares it with the record's.
    fn verify(&mut self, record: &Record) -> bool {
        if record.r#type == kind::CRC {
            let matches = self.checksum == 0 || record.crc == self.checksum;
            self.checksum = record.crc;
            return matches;
        }
        self.checksum = crc32c::crc32c_append(self.checksum, &record.data);
        record.crc == self.checksum
    }

    /// Returns whether the record has an all-zero sector, which means that power was lost before it
    /// was acknowledged.
    fn has_empty_sector(&self, data: &[u8]) -> bool {
        let mut rest = data;
        let mut pos = self.offset + 8;
        while !rest.is_empty() {
            let length = (SECTOR_BYTES - pos % SECTOR_BYTES).min(rest.len() as u64);
            let (sector, tail) = rest.split_at(length as usize);
            if sector.iter().all(|byte| *byte == 0) {
                return true;
            }
            rest = tail;
            pos += length;
        }
        false
    }

    fn torn(&self, reason: &str) -> Result<Option<Record>, Error> {
        match self.is_last {
            true => Ok(None),
            false => Err(self.corrupt(reason.to_owned())),
        }
    }

    fn read_exact(&mut self, bytes: &mut [u8]) -> Result<(), Error> {
        let io_error = |error| Error::File { path: self.path.clone(), error };
        self.file.read_exact(bytes).map_err(io_error)
    }

    fn corrupt(&self, reason: String) -> Error {
        Error::Log { path: self.path.clone(), offset: self.offset, reason }
    }
}
