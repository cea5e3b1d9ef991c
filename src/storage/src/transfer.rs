//! Export and import of a whole store as a stream of rows, for snapshot transfer between members.
//!
//! A chunk is a checksum (CRC32C, u32) followed by rows: key length, key, value length, value
//! (lengths u32, all big-endian). The checksum is chained across chunks, which detects a lost,
//! duplicated or reordered chunk. A chunk without rows ends the stream.

use std::sync::{Arc, Weak};

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::{
    Caching, Error, Position, Scope, Snapshot, Storage, generation::Generation,
    raw_iterator::RawIterator, snapshot::ReadPoint,
};

/// Target chunk size: large enough to amortize the per-chunk checksum and message, small enough to
/// keep memory use low on both ends.
pub const CHUNK_BYTES: usize = 1 << 20;

const CHECKSUM_BYTES: usize = 4;

/// Iterator over the chunks of a snapshot.
pub struct Export<'a> {
    snapshot: &'a Snapshot,
    scope: Scope,
    /// The first key of the next chunk; `None` once the last chunk has been returned.
    next: Option<Vec<u8>>,
    checksum: u32,
}

/// An incoming snapshot, written to a generation that is not active yet. Dropping an unfinished
/// import deletes its files.
pub struct Import {
    storage: Storage,
    generation: Arc<Generation>,
    checksum: u32,
    /// Key of the last row received, whether or not it was stored.
    last_key: Bytes,
    complete: bool,
    /// Prevents deletion of the generation on drop.
    keep_files: bool,
}

impl<'a> Export<'a> {
    pub(super) fn new(snapshot: &'a Snapshot, scope: Scope) -> Export<'a> {
        Export { snapshot, scope, next: Some(Vec::new()), checksum: 0 }
    }

    /// Resumes an interrupted transfer from the receiver's [`Import::progress`].
    pub fn resume(mut self, checksum: u32, last_key: &[u8]) -> Export<'a> {
        if !last_key.is_empty() {
            self.checksum = checksum;
            self.next = Some([last_key, &[0]].concat());
        }
        self
    }

    /// CRC32C of the rows returned so far.
    pub(super) fn checksum(&self) -> u32 {
        self.checksum
    }

    fn chunk(&mut self, from: Vec<u8>) -> Result<Bytes, Error> {
        // Use a new iterator per chunk: a long-lived one would pin memtables that have since been
        // flushed.
        let mut rows =
            RawIterator::new(self.snapshot, self.snapshot.layers(), Caching::Bypass, None);
        rows.seek(&from);
        self.scope.seek_next(&mut rows);
        let mut chunk = BytesMut::zeroed(CHECKSUM_BYTES);
        while chunk.len() < CHUNK_BYTES && put_row(&mut chunk, &rows) {
            rows.step();
            skip_leases(&mut rows);
            self.scope.seek_next(&mut rows);
        }
        rows.status()?;
        let next_key = || rows.key().map_or(vec![u8::MAX], <[u8]>::to_vec);
        self.next = (chunk.len() > CHECKSUM_BYTES).then(next_key);
        self.checksum = crc32c::crc32c_append(self.checksum, &chunk[CHECKSUM_BYTES..]);
        chunk[..CHECKSUM_BYTES].copy_from_slice(&self.checksum.to_be_bytes());
        Ok(chunk.freeze())
    }
}

/// Failpoint hook; a no-op in release builds.
fn skip_leases(_rows: &mut RawIterator<'_>) {
    fail::fail_point!("leases-not-exported", |_| {
        let table = super::tables::Table::Leases as u8;
        while _rows.key().is_some_and(|key| key.first() == Some(&table)) {
            _rows.step();
        }
    });
}

/// Appends the iterator's current row. Returns `false` if there is none.
fn put_row(chunk: &mut BytesMut, rows: &RawIterator<'_>) -> bool {
    let Some((key, value)) = rows.row() else { return false };
    for part in [key, value] {
        chunk.put_u32(u32::try_from(part.len()).expect("RocksDB limits lengths to u32"));
        chunk.put_slice(part);
    }
    true
}

impl Iterator for Export<'_> {
    type Item = Result<Bytes, Error>;

    fn next(&mut self) -> Option<Result<Bytes, Error>> {
        let from = self.next.take()?;
        Some(self.chunk(from))
    }
}

impl Import {
    pub(super) fn new(storage: Storage, generation: Generation) -> Import {
        let generation = Arc::new(generation);
        let last_key = Bytes::new();
        Import { storage, generation, checksum: 0, last_key, complete: false, keep_files: false }
    }

    /// Returns the resume point for the sender: the running checksum and the last key received.
    pub fn progress(&self) -> (u32, Bytes) {
        (self.checksum, self.last_key.clone())
    }

    /// Whether the last chunk has been received.
    pub fn is_complete(&self) -> bool {
        self.complete
    }

    /// Verifies and stores the next chunk. The import is unusable after an error.
    pub fn chunk(&mut self, chunk: Bytes) -> Result<(), Error> {
        if self.complete {
            return Err(Error::Import("chunk after end of stream"));
        }
        let Some((checksum, rows)) = chunk.split_first_chunk() else {
            return Err(Error::Import("chunk has no checksum"));
        };
        self.checksum = crc32c::crc32c_append(self.checksum, rows);
        if self.checksum != u32::from_be_bytes(*checksum) {
            return Err(Error::Import("chunk is corrupt or out of order"));
        }
        self.complete = rows.is_empty();
        let rows = parse_rows(rows)?;
        let in_scope = rows.iter().filter(|(key, _)| self.storage.scope.contains(key));
        self.generation.write(in_scope.map(|(key, value)| (*key, Some(*value))))?;
        if let Some((last_key, _)) = rows.last() {
            self.last_key = Bytes::copy_from_slice(last_key);
        }
        Ok(())
    }

    /// Activates the snapshot for all subsequent reads and writes. The apply loop must restart from
    /// the snapshot's position. Existing readers keep the old state until they finish.
    ///
    /// # Errors
    /// On [`Error::Import`] the current state remains active.
    pub fn finish(self, expected: &Position) -> Result<(), Error> {
        self.finish_observed(expected, &mut |_| ())
    }

    /// Like `finish`, but calls `step` at each possible crash point.
    pub(super) fn finish_observed(
        mut self,
        expected: &Position,
        step: &mut dyn FnMut(&'static str),
    ) -> Result<(), Error> {
        if !self.complete {
            return Err(Error::Import("stream is incomplete"));
        }
        self.generation.flush()?;
        step("flushed");
        self.generation.check_format()?;
        let point = Arc::new(ReadPoint::new(self.generation.clone()));
        if Snapshot::new(point, self.storage.scope, Weak::new()).position()? != *expected {
            return Err(Error::Import("position differs from the announced position"));
        }
        // From here on CURRENT may name this generation, even if the switch fails half-way.
        self.keep_files = true;
        self.storage.switch(self.generation.clone(), step)
    }
}

impl Drop for Import {
    fn drop(&mut self) {
        if !self.keep_files {
            self.generation.retire();
        }
    }
}

/// A stored key and its value.
type Row<'a> = (&'a [u8], &'a [u8]);

fn parse_rows(mut rest: &[u8]) -> Result<Vec<Row<'_>>, Error> {
    let mut part = || -> Result<Option<&[u8]>, Error> {
        if rest.is_empty() {
            return Ok(None);
        }
        let truncated = Error::Import("truncated row");
        let length = rest.try_get_u32().map_err(|_| truncated.clone())?;
        let (part, tail) = rest.split_at_checked(length as usize).ok_or(truncated)?;
        rest = tail;
        Ok(Some(part))
    };
    let mut rows = Vec::new();
    while let Some(key) = part()? {
        let value = part()?.ok_or(Error::Import("truncated row"))?;
        if key.is_empty() {
            return Err(Error::Import("row has an empty key"));
        }
        rows.push((key, value));
    }
    Ok(rows)
}
