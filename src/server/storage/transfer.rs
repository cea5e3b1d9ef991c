//! A whole store as a stream of rows, from one member to another.
//!
//! A chunk is a checksum (CRC32C, u32), then rows: key length, key, value length, value (lengths
//! u32, all big-endian). The checksum continues that of the previous chunk, so a lost, repeated or
//! misplaced chunk is noticed. A chunk without rows is the last one.

use std::sync::{Arc, Weak};

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::{
    Caching, Error, Position, Scope, Snapshot, Storage, generation::Generation,
    raw_iterator::Walker, snapshot::Moment,
};

/// Bytes at which a chunk is sent: enough that a checksum and a message per chunk cost nothing, few
/// enough that a transfer needs little memory at either end.
pub const CHUNK_BYTES: usize = 1 << 20;

const CHECKSUM_BYTES: usize = 4;

/// The chunks of a snapshot, in order.
pub struct Export<'a> {
    snapshot: &'a Snapshot,
    scope: Scope,
    /// The first key of the next chunk; `None` once the last chunk has been returned.
    next: Option<Vec<u8>>,
    checksum: u32,
}

/// A snapshot that is being received: a generation that is not read yet. If dropped, it leaves
/// nothing behind.
pub struct Import {
    storage: Storage,
    generation: Arc<Generation>,
    checksum: u32,
    /// Key of the newest row received, whether or not it was stored.
    last_key: Bytes,
    complete: bool,
    /// Its files are kept when the import is dropped.
    kept: bool,
}

impl<'a> Export<'a> {
    pub(super) fn new(snapshot: &'a Snapshot, scope: Scope) -> Export<'a> {
        Export { snapshot, scope, next: Some(Vec::new()), checksum: 0 }
    }

    /// The chunks after those that a receiver has, given its [`Import::progress`].
    pub fn after(mut self, (checksum, last_key): (u32, &[u8])) -> Export<'a> {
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
        // An iterator keeps buffers alive that have been flushed meanwhile, so each chunk has its
        // own.
        let mut rows = Walker::new(self.snapshot, Caching::Spare, None);
        rows.seek(&from);
        self.scope.seek_next(&mut rows);
        let mut chunk = BytesMut::zeroed(CHECKSUM_BYTES);
        while chunk.len() < CHUNK_BYTES && put_row(&mut chunk, &rows) {
            rows.step();
            skip_leases(&mut rows);
            self.scope.seek_next(&mut rows);
        }
        rows.status()?;
        let behind = || rows.key().map_or(vec![u8::MAX], <[u8]>::to_vec);
        self.next = (chunk.len() > CHECKSUM_BYTES).then(behind);
        self.checksum = crc32c::crc32c_append(self.checksum, &chunk[CHECKSUM_BYTES..]);
        chunk[..CHECKSUM_BYTES].copy_from_slice(&self.checksum.to_be_bytes());
        Ok(chunk.freeze())
    }
}

/// Does nothing in a release build.
fn skip_leases(_rows: &mut Walker<'_>) {
    fail::fail_point!("leases-not-exported", |_| {
        while _rows
            .key()
            .is_some_and(|key| key.first() == Some(&(super::tables::Table::Leases as u8)))
        {
            _rows.step();
        }
    });
}

/// Adds the iterator's current row; `false` if there is none.
fn put_row(chunk: &mut BytesMut, rows: &Walker<'_>) -> bool {
    let Some((key, value)) = rows.row() else { return false };
    for part in [key, value] {
        chunk.put_u32(u32::try_from(part.len()).expect("RocksDB's own limit on a key or value"));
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
        Import { storage, generation, checksum: 0, last_key, complete: false, kept: false }
    }

    /// What the sender must know to continue from here: the checksum of the received rows, and the
    /// key of the last one.
    pub fn progress(&self) -> (u32, Bytes) {
        (self.checksum, self.last_key.clone())
    }

    /// Whether the last chunk has been received.
    pub fn is_complete(&self) -> bool {
        self.complete
    }

    /// Stores the next chunk. After an error the import can't be used any more.
    pub fn chunk(&mut self, chunk: Bytes) -> Result<(), Error> {
        if self.complete {
            return Err(Error::Import("a chunk behind the last one"));
        }
        let Some((checksum, rows)) = chunk.split_first_chunk() else {
            return Err(Error::Import("a chunk without a checksum"));
        };
        self.checksum = crc32c::crc32c_append(self.checksum, rows);
        if self.checksum != u32::from_be_bytes(*checksum) {
            return Err(Error::Import("a chunk is damaged or out of order"));
        }
        self.complete = rows.is_empty();
        let rows = parse_rows(rows)?;
        let kept = rows.iter().filter(|(key, _)| self.storage.scope.has(key));
        self.generation.write(kept.map(|(key, value)| (*key, Some(*value))))?;
        if let Some((last_key, _)) = rows.last() {
            self.last_key = Bytes::copy_from_slice(last_key);
        }
        Ok(())
    }

    /// Puts the snapshot in force: all reads and writes from now on use it. The component that
    /// applies entries must start again from its position. Readers of the old state keep it until
    /// they are done.
    ///
    /// # Errors
    /// With [`Error::Import`] the current state stays in force.
    pub fn finish(self, expected: &Position) -> Result<(), Error> {
        self.finish_observed(expected, &mut |_| ())
    }

    /// As `finish`; `step` is called after each step, since a crash could follow it.
    pub(super) fn finish_observed(
        mut self,
        expected: &Position,
        step: &mut dyn FnMut(&'static str),
    ) -> Result<(), Error> {
        if !self.complete {
            return Err(Error::Import("its end is missing"));
        }
        self.generation.flush()?;
        step("flushed");
        self.generation.check_format()?;
        let moment = Arc::new(Moment::of(self.generation.clone()));
        if Snapshot::of(moment, self.storage.scope, Weak::new()).position()? != *expected {
            return Err(Error::Import("it is not at the position that was announced"));
        }
        // From here on CURRENT may name this generation, even if the switch fails half-way.
        self.kept = true;
        self.storage.switch(self.generation.clone(), step)
    }
}

impl Drop for Import {
    fn drop(&mut self) {
        if !self.kept {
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
        let cut = Error::Import("a row is cut off");
        let length = rest.try_get_u32().map_err(|_| cut.clone())?;
        let (part, behind) = rest.split_at_checked(length as usize).ok_or(cut)?;
        rest = behind;
        Ok(Some(part))
    };
    let mut rows = Vec::new();
    while let Some(key) = part()? {
        let value = part()?.ok_or(Error::Import("a row is cut off"))?;
        if key.is_empty() {
            return Err(Error::Import("a row has no key"));
        }
        rows.push((key, value));
    }
    Ok(rows)
}
