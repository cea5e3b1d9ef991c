//! Which version of a key was current at a revision. No other module knows how that is found.
//!
//! A key's versions are next to each other, newest first, so the version at a revision is one seek
//! away. A key changes at most once per main revision: writers have checked that.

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

/// Rows to step over before trying a seek: a seek costs about as much as this many steps.
const NEAR: usize = 8;

/// Rows that two changes may be apart to count as neighbours in the table of revisions.
const NEAR_CHANGES: i64 = 6;

/// A version of a key that is not a tombstone, without its value.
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

    /// The version with its key and value.
    pub fn read(&self, rows: &dyn Rows) -> Result<KeyValue, Error> {
        decode_change(self.at, rows.get(Table::Revisions, &tables::revision_key(self.at))?)
    }

    /// The version as a keys-only range shows it, from the index alone: without its value.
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

/// The keys and values that these changes have put, in the same order.
pub fn read_all(
    changes: &[SubRevision],
    rows: &dyn Rows,
    caching: Caching,
) -> Result<Vec<KeyValue>, Error> {
    Ok(read_within(changes, rows, caching, usize::MAX)?.expect("no memory holds more"))
}

/// The same, or `None` as soon as more than `bytes_max` have been read and more is to come. A
/// single change is always read.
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

/// Reads changes that are sorted by revision, one at a time and without filling the cache. One
/// iterator serves them all, so each file block is read once.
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

/// A guess at how far two changes are apart: a transaction has a row for each of its keys.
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

/// The version of a key that was current at a revision; `None` if the key did not exist.
pub fn live(rows: &dyn Rows, key: &[u8], at: Revision) -> Result<Option<Version>, Error> {
    Ok(newest(rows, key, at)?.and_then(|(main, row)| Version::new(main, row)))
}

/// The newest version of a key at or before a revision, tombstones included.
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

/// Keys of a range that exist at one revision, in order.
pub struct Live<'a>(Source<'a>);

enum Source<'a> {
    One { key: Bytes, version: Option<Version> },
    Many(Box<Walk<'a>>),
}

struct Walk<'a> {
    /// Ends with the range.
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

    /// All keys, for a single pass that must not push out of the cache what requests need.
    pub fn over_all(snapshot: &'a Snapshot, at: Revision) -> Result<Live<'a>, Error> {
        let mut cursor = snapshot.cursor_over_all(Table::Versions);
        cursor.seek(&[])?;
        Ok(Live(Source::Many(Box::new(Walk { cursor, at, key: Vec::new() }))))
    }

    /// The next key's version; [`Live::key`] says which key it is.
    pub fn step(&mut self) -> Result<Option<Version>, Error> {
        match &mut self.0 {
            Source::One { version, .. } => Ok(version.take()),
            Source::Many(walk) => walk.step(),
        }
    }

    /// The key whose version [`Live::step`] returned last.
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

    /// Goes to the first row at or after `target`.
    fn skip_to(&mut self, target: &[u8]) -> Result<(), Error> {
        if !step_past(&mut self.cursor, &self.key, |row| row < target)? {
            self.cursor.seek(target)?;
        }
        Ok(())
    }

    /// Goes to the first row of the next key.
    fn skip_key(&mut self) -> Result<(), Error> {
        // No escaped key is the prefix of another.
        if !step_past(&mut self.cursor, &self.key, |row| row.starts_with(&self.key))? {
            self.cursor.seek(&tables::behind(&self.key))?;
        }
        Ok(())
    }
}

/// Leaves the current row and the unwanted ones after it; false if there are too many to step over.
/// `key` is the escaped key of those rows.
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

/// A row of the index: its key, still escaped, and the version.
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
