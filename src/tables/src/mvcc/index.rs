//! The key index: maps a key and a revision to the version live at that revision. The lookup method
//! is private to this module.
//!
//! The versions of a key are adjacent, newest first, so a lookup is a single seek. Writers
//! guarantee that a key changes at most once per main revision.

use std::borrow::Cow;

use bytes::Bytes;

use super::history;
use orrery_proto::mvccpb::KeyValue;
use orrery_storage::{
    Caching, Cursor, Error, Locality, Rows, Snapshot, UpperBound,
    metering::{self, Work},
    tables::{self, Table, VersionRow},
};
use orrery_types::{KeyRange, LeaseId, Revision, SubRevision};

/// Iterator steps to try before falling back to a seek, which costs about this many steps.
const STEPS_BEFORE_SEEK: usize = 8;

/// Maximum distance at which two rows of the revisions table count as neighbours.
const NEAR_ROWS: i64 = 6;

/// Metadata of a non-tombstone version of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Version {
    pub rev: SubRevision,
    pub create_revision: Revision,
    /// 1 for the first version since the key was created.
    pub version: i64,
    pub lease: Option<LeaseId>,
}

impl Version {
    pub(super) fn new(main: Revision, row: VersionRow) -> Option<Version> {
        match row {
            VersionRow::Put { sub, create_revision, version, lease } => {
                Some(Version { rev: SubRevision { main, sub }, create_revision, version, lease })
            }
            VersionRow::Tombstone { .. } => None,
        }
    }

    /// Reads the full key-value pair.
    pub fn read(&self, rows: &dyn Rows) -> Result<KeyValue, Error> {
        decode_kv(self.rev, rows.get(Table::Revisions, &tables::revision_key(self.rev))?)
    }

    /// Builds the result for a keys-only Range from the index alone.
    pub fn key_only(&self, key: Bytes) -> KeyValue {
        KeyValue {
            key,
            create_revision: self.create_revision.get(),
            mod_revision: self.rev.main.get(),
            version: self.version,
            value: Bytes::new(),
            lease: self.lease.map_or(0, LeaseId::get),
        }
    }
}

/// Reads the key-value pairs written at `revs`, in the order given.
pub fn read_all(
    revs: &[SubRevision],
    rows: &dyn Rows,
    caching: Caching,
) -> Result<Vec<KeyValue>, Error> {
    Ok(read_bounded(revs, rows, caching, usize::MAX)?.expect("size limit is unreachable"))
}

/// Like [`read_all`], but returns `None` once more than `max_bytes` have been read and rows remain.
/// If `revs` has only one element, it is read regardless of its size.
pub(super) fn read_bounded(
    revs: &[SubRevision],
    rows: &dyn Rows,
    caching: Caching,
    max_bytes: usize,
) -> Result<Option<Vec<KeyValue>>, Error> {
    let mut order: Vec<(SubRevision, usize)> = revs.iter().copied().zip(0..).collect();
    order.sort_unstable();
    let mut kvs = vec![KeyValue::default(); revs.len()];
    let mut lookups = rows.lookups(Table::Revisions, caching);
    let mut bytes = 0;
    let mut is_preceded = false;
    for (i, (rev, slot)) in order.iter().enumerate() {
        if bytes > max_bytes {
            return Ok(None);
        }
        let next = order.get(i + 1).map(|(next, _)| rows_apart(*rev, *next));
        let is_followed = next.is_some_and(|rows| rows <= NEAR_ROWS);
        let locality = match (is_preceded, is_followed) {
            (true, _) => Locality::NearPrevious,
            (false, true) => Locality::NearNext,
            (false, false) => Locality::None,
        };
        is_preceded = is_followed;
        let row = lookups.get(&tables::revision_key(*rev), locality)?;
        bytes += row.as_ref().map_or(0, Bytes::len);
        kvs[*slot] = decode_kv(*rev, row)?;
    }
    Ok(Some(kvs))
}

/// Lazily reads sorted revisions without filling the block cache. Uses one iterator, so each block
/// is read once.
pub(super) fn read_sorted(
    revs: &[SubRevision],
    rows: &dyn Rows,
) -> impl Iterator<Item = Result<KeyValue, Error>> {
    let mut lookups = rows.lookups(Table::Revisions, Caching::Bypass);
    let mut last = None;
    revs.iter().map(move |&rev| {
        let is_near = last.replace(rev).is_some_and(|last| rows_apart(last, rev) <= NEAR_ROWS);
        let locality = if is_near { Locality::NearPrevious } else { Locality::NearNext };
        decode_kv(rev, lookups.get(&tables::revision_key(rev), locality)?)
    })
}

/// Estimates the number of rows between two revisions. A transaction has one row per key.
fn rows_apart(earlier: SubRevision, later: SubRevision) -> i64 {
    match later.main.get() - earlier.main.get() {
        0 => later.sub - earlier.sub,
        revisions => revisions.saturating_add(later.sub),
    }
}

fn decode_kv(rev: SubRevision, row: Option<Bytes>) -> Result<KeyValue, Error> {
    let missing = || Table::Revisions.corrupt(format!("{rev:?} is missing"));
    let kv = history::decode(row.ok_or_else(missing)?)?.kv;
    metering::record(&kv.key, Work::seek(kv.key.len() + kv.value.len()));
    Ok(kv)
}

/// Reads the key-value pair written at `rev`, provided that it is stored and has this key.
pub(super) fn read_put(
    rows: &dyn Rows,
    key: &[u8],
    rev: SubRevision,
) -> Result<Option<KeyValue>, Error> {
    let row = rows.get(Table::Revisions, &tables::revision_key(rev))?;
    let kv = row.map(|row| decode_kv(rev, Some(row))).transpose()?;
    // A tombstone has no version.
    Ok(kv.filter(|kv| kv.key == key && kv.version > 0))
}

/// Returns the version of `key` live at `rev`, or `None` if the key did not exist.
pub fn live(rows: &dyn Rows, key: &[u8], rev: Revision) -> Result<Option<Version>, Error> {
    Ok(latest(rows, key, rev)?.and_then(|(main, row)| Version::new(main, row)))
}

/// Returns the latest version of `key` at or before `rev`, including tombstones.
pub(super) fn latest(
    rows: &dyn Rows,
    key: &[u8],
    rev: Revision,
) -> Result<Option<(Revision, VersionRow)>, Error> {
    metering::record(key, Work::seek(key.len()));
    let key = tables::escape(key);
    let Some((main, row)) = rows.newest_version(&key, rev)? else { return Ok(None) };
    Ok(Some((main, decode(&row)?)))
}

/// Iterates in key order over the keys of a range that are live at one revision.
pub struct LiveKeys<'a>(Source<'a>);

enum Source<'a> {
    One { key: Bytes, version: Option<Version> },
    Many(Box<Scan<'a>>),
}

struct Scan<'a> {
    /// Bounded by the end of the range.
    cursor: Cursor<'a>,
    rev: Revision,
    /// The last key found, escaped.
    key: Vec<u8>,
}

impl<'a> LiveKeys<'a> {
    pub fn new(rows: &'a dyn Rows, range: &KeyRange, rev: Revision) -> Result<LiveKeys<'a>, Error> {
        let (start, mut cursor) = match range {
            KeyRange::One(key) => {
                let version = live(rows, key, rev)?;
                return Ok(LiveKeys(Source::One { key: key.clone(), version }));
            }
            KeyRange::Between(start, end) => {
                (start, rows.cursor_to(Table::Versions, UpperBound::Before(&tables::escape(end))))
            }
            KeyRange::From(start) => (start, rows.cursor(Table::Versions)),
        };
        metering::record(start, Work { scans: 1, ..Work::default() });
        cursor.seek(&tables::escape(start))?;
        Ok(LiveKeys(Source::Many(Box::new(Scan { cursor, rev, key: Vec::new() }))))
    }

    /// Iterates over all keys without filling the block cache, so that a full scan does not evict
    /// hot blocks.
    pub fn full_scan(snapshot: &'a Snapshot, rev: Revision) -> Result<LiveKeys<'a>, Error> {
        let mut cursor = snapshot.uncached_cursor(Table::Versions);
        cursor.seek(&[])?;
        Ok(LiveKeys(Source::Many(Box::new(Scan { cursor, rev, key: Vec::new() }))))
    }

    /// Advances to the next key and returns its version. See also [`LiveKeys::key`].
    pub fn step(&mut self) -> Result<Option<Version>, Error> {
        match &mut self.0 {
            Source::One { version, .. } => Ok(version.take()),
            Source::Many(scan) => scan.step(),
        }
    }

    /// Like [`LiveKeys::key`], but allocates only for a key with a zero byte.
    pub fn borrow_key(&self) -> Result<Cow<'_, [u8]>, Error> {
        let plain = match &self.0 {
            Source::One { key, .. } => Some(key.as_ref()),
            Source::Many(scan) => tables::unescape_borrowed(&scan.key),
        };
        plain.map_or_else(|| Ok(Vec::from(self.key()?).into()), |key| Ok(key.into()))
    }

    /// Returns the key of the version last returned by [`LiveKeys::step`].
    pub fn key(&self) -> Result<Bytes, Error> {
        match &self.0 {
            Source::One { key, .. } => Ok(key.clone()),
            Source::Many(scan) => tables::unescape(&scan.key)
                .map(Bytes::from)
                .ok_or_else(|| Table::Versions.corrupt("key")),
        }
    }
}

impl Scan<'_> {
    fn step(&mut self) -> Result<Option<Version>, Error> {
        while let Some((row_key, row)) = self.cursor.row() {
            let (key, main, row) = parse(row_key, row)?;
            self.key.clear();
            self.key.extend_from_slice(key);
            if main > self.rev {
                self.skip_to(&tables::version_key(&self.key, self.rev))?;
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
            self.cursor.seek(&tables::versions_end(&self.key))?;
        }
        Ok(())
    }
}

/// Steps past the current row and all following rows that match `should_skip`. Returns `false` if
/// there are too many and the caller should seek. `key` is their escaped key.
fn step_past(
    cursor: &mut Cursor<'_>,
    key: &[u8],
    should_skip: impl Fn(&[u8]) -> bool,
) -> Result<bool, Error> {
    for _ in 0..STEPS_BEFORE_SEEK {
        cursor.step()?;
        metering::record_escaped(key, Work::row(key.len()));
        if !cursor.key().is_some_and(&should_skip) {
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
