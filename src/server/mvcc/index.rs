//! The key index: maps a key and a revision to the version live at that revision. The lookup method
//! is private to this module.
//!
//! The versions of a key are adjacent, newest first, so a lookup is a single seek. Writers
//! guarantee that a key changes at most once per main revision.

use bytes::Bytes;

use super::history;
use crate::storage::{
    Caching, Cursor, End, Error, Neighbours, Rows, Snapshot,
    metering::{self, Work},
    tables::{self, Table, VersionRow},
};
use base::{
    proto::mvccpb::KeyValue,
    types::{KeyRange, LeaseId, Revision, SubRevision},
};

/// Iterator steps to try before falling back to a seek, which costs about this many steps.
const NEAR: usize = 8;

/// Maximum distance at which two rows of the revisions table count as neighbours.
const NEAR_CHANGES: i64 = 6;

/// Metadata of a non-tombstone version of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Version {
    pub at: SubRevision,
    pub create_revision: Revision,
    /// 1 for the first version since the key was created.
    pub version: i64,
    pub lease: Option<LeaseId>,
}

impl Version {
    pub(super) fn new(main: Revision, row: VersionRow) -> Option<Version> {
        match row {
            VersionRow::Put { sub, create_revision, version, lease } => {
                Some(Version { at: SubRevision { main, sub }, create_revision, version, lease })
            }
            VersionRow::Tombstone { .. } => None,
        }
    }

    /// Reads the full key-value pair.
    pub fn read(&self, rows: &dyn Rows) -> Result<KeyValue, Error> {
        decode_change(self.at, rows.get(Table::Revisions, &tables::revision_key(self.at))?)
    }

    /// Builds the result for a keys-only Range from the index alone.
    pub fn key_only(&self, key: Bytes) -> KeyValue {
        KeyValue {
            key,
            create_revision: self.create_revision.get(),
            mod_revision: self.at.main.get(),
            version: self.version,
            value: Bytes::new(),
            lease: self.lease.map_or(0, LeaseId::get),
        }
    }
}

/// Reads the key-value pairs written at `revs`, in the order given.
pub fn read_all(
    changes: &[SubRevision],
    rows: &dyn Rows,
    caching: Caching,
) -> Result<Vec<KeyValue>, Error> {
    Ok(read_within(changes, rows, caching, usize::MAX)?.expect("size limit is unreachable"))
}

/// Like [`read_all`], but returns `None` once more than `max_bytes` have been read and rows remain.
/// A single revision always succeeds.
pub(super) fn read_within(
    changes: &[SubRevision],
    rows: &dyn Rows,
    caching: Caching,
    bytes_max: usize,
) -> Result<Option<Vec<KeyValue>>, Error> {
    let mut order: Vec<(SubRevision, usize)> = changes.iter().copied().zip(0..).collect();
    order.sort_unstable();
    let mut kvs = vec![KeyValue::default(); changes.len()];
    let mut lookups = rows.lookups(Table::Revisions, caching);
    let (mut bytes, mut is_preceded) = (0, false);
    for (place, (at, number)) in order.iter().enumerate() {
        if bytes > bytes_max {
            return Ok(None);
        }
        let next = order.get(place + 1).map(|(next, _)| rows_apart(*at, *next));
        let is_followed = next.is_some_and(|rows| rows <= NEAR_CHANGES);
        let neighbours = match (is_preceded, is_followed) {
            (true, _) => Neighbours::Precede,
            (false, true) => Neighbours::Follow,
            (false, false) => Neighbours::None,
        };
        is_preceded = is_followed;
        let row = lookups.get(&tables::revision_key(*at), neighbours)?;
        bytes += row.as_ref().map_or(0, Bytes::len);
        kvs[*number] = decode_change(*at, row)?;
    }
    Ok(Some(kvs))
}

/// Lazily reads sorted revisions without filling the block cache. Uses one iterator, so each block
/// is read once.
pub(super) fn read_sorted(
    changes: &[SubRevision],
    rows: &dyn Rows,
) -> impl Iterator<Item = Result<KeyValue, Error>> {
    let (mut lookups, mut last) = (rows.lookups(Table::Revisions, Caching::Spare), None);
    changes.iter().map(move |&at| {
        let is_near = last.replace(at).is_some_and(|last| rows_apart(last, at) <= NEAR_CHANGES);
        let neighbours = if is_near { Neighbours::Precede } else { Neighbours::Follow };
        decode_change(at, lookups.get(&tables::revision_key(at), neighbours)?)
    })
}

/// Estimates the number of rows between two revisions. A transaction has one row per key.
fn rows_apart(earlier: SubRevision, later: SubRevision) -> i64 {
    match later.main.get() - earlier.main.get() {
        0 => later.sub - earlier.sub,
        revisions => revisions.saturating_add(later.sub),
    }
}

fn decode_change(at: SubRevision, row: Option<Bytes>) -> Result<KeyValue, Error> {
    let missing = || Table::Revisions.corrupt(format!("{at:?} is missing"));
    let kv = history::decode(row.ok_or_else(missing)?)?.kv;
    metering::note(&kv.key, Work::seek(kv.key.len() + kv.value.len()));
    Ok(kv)
}

/// Returns the version of `key` live at `rev`, or `None` if the key did not exist.
pub fn live(rows: &dyn Rows, key: &[u8], at: Revision) -> Result<Option<Version>, Error> {
    Ok(newest(rows, key, at)?.and_then(|(main, row)| Version::new(main, row)))
}

/// Returns the latest version of `key` at or before `rev`, including tombstones.
pub(super) fn newest(
    rows: &dyn Rows,
    key: &[u8],
    at: Revision,
) -> Result<Option<(Revision, VersionRow)>, Error> {
    metering::note(key, Work::seek(key.len()));
    let key = tables::escaped(key);
    let Some((main, row)) = rows.newest_version(&key, at)? else { return Ok(None) };
    Ok(Some((main, decode(&row)?)))
}

/// Iterates in key order over the keys of a range that are live at one revision.
pub struct Live<'a>(Source<'a>);

enum Source<'a> {
    One { key: Bytes, version: Option<Version> },
    Many(Box<Walk<'a>>),
}

struct Walk<'a> {
    /// Bounded by the end of the range.
    cursor: Cursor<'a>,
    at: Revision,
    /// The last key found, escaped.
    key: Vec<u8>,
}

impl<'a> Live<'a> {
    pub fn over(rows: &'a dyn Rows, range: &KeyRange, at: Revision) -> Result<Live<'a>, Error> {
        let (start, mut cursor) = match range {
            KeyRange::One(key) => {
                let version = live(rows, key, at)?;
                return Ok(Live(Source::One { key: key.clone(), version }));
            }
            KeyRange::Between(start, end) => {
                (start, rows.cursor_to(Table::Versions, End::Before(&tables::escaped(end))))
            }
            KeyRange::From(start) => (start, rows.cursor(Table::Versions)),
        };
        metering::note(start, Work { scans: 1, ..Work::default() });
        cursor.seek(&tables::escaped(start))?;
        Ok(Live(Source::Many(Box::new(Walk { cursor, at, key: Vec::new() }))))
    }

    /// Iterates over all keys without filling the block cache, so that a full scan does not evict
    /// hot blocks.
    pub fn over_all(snapshot: &'a Snapshot, at: Revision) -> Result<Live<'a>, Error> {
        let mut cursor = snapshot.cursor_over_all(Table::Versions);
        cursor.seek(&[])?;
        Ok(Live(Source::Many(Box::new(Walk { cursor, at, key: Vec::new() }))))
    }

    /// Advances to the next key and returns its version. See also [`LiveKeys::key`].
    pub fn step(&mut self) -> Result<Option<Version>, Error> {
        match &mut self.0 {
            Source::One { version, .. } => Ok(version.take()),
            Source::Many(walk) => walk.step(),
        }
    }

    /// Returns the key of the version last returned by [`LiveKeys::step`].
    pub fn key(&self) -> Result<Bytes, Error> {
        match &self.0 {
            Source::One { key, .. } => Ok(key.clone()),
            Source::Many(walk) => tables::unescaped(&walk.key)
                .map(Bytes::from)
                .ok_or_else(|| Table::Versions.corrupt("key")),
        }
    }
}

impl Walk<'_> {
    fn step(&mut self) -> Result<Option<Version>, Error> {
        while let Some((row_key, row)) = self.cursor.row() {
            let (key, main, row) = parse(row_key, row)?;
            self.key.clear();
            self.key.extend_from_slice(key);
            if main > self.at {
                self.skip_to(&tables::version_key(&self.key, self.at))?;
                continue;
            }
            let version = Version::new(main, row);
            self.skip_key()?;
            if version.is_some() {
                return Ok(version);
            }
        }
        Ok(None)
    }

    /// Advances to the first row at or after `target`.
    fn skip_to(&mut self, target: &[u8]) -> Result<(), Error> {
        if !step_past(&mut self.cursor, &self.key, |row| row < target)? {
            self.cursor.seek(target)?;
        }
        Ok(())
    }

    /// Advances to the first row of the next key.
    fn skip_key(&mut self) -> Result<(), Error> {
        // No escaped key is the prefix of another.
        if !step_past(&mut self.cursor, &self.key, |row| row.starts_with(&self.key))? {
            self.cursor.seek(&tables::behind(&self.key))?;
        }
        Ok(())
    }
}

/// Steps past the current row and all following rows that match `should_skip`. Returns `false` if
/// there are too many and the caller should seek. `key` is their escaped key.
fn step_past(
    cursor: &mut Cursor<'_>,
    key: &[u8],
    is_unwanted: impl Fn(&[u8]) -> bool,
) -> Result<bool, Error> {
    for _ in 0..NEAR {
        cursor.step()?;
        metering::note_escaped(key, Work::row(key.len()));
        if !cursor.key().is_some_and(&is_unwanted) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Parses an index row into its escaped key, main revision and version.
pub(super) fn parse<'a>(
    key: &'a [u8],
    row: &[u8],
) -> Result<(&'a [u8], Revision, VersionRow), Error> {
    let (key, main) =
        tables::parse_version_key(key).ok_or_else(|| Table::Versions.corrupt("key"))?;
    Ok((key, main, decode(row)?))
}

fn decode(row: &[u8]) -> Result<VersionRow, Error> {
    VersionRow::decode(row).ok_or_else(|| Table::Versions.corrupt("version"))
}
