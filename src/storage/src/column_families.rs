//! Mapping of rows to RocksDB column families.
//!
//! In format 1 all rows are in the default family. Every flushed file then spans all tables, and
//! compacting it rewrites all values in between. Format 2 gives [`Table::Revisions`] its own
//! family. Its rows are written in key order, so its files do not overlap and move between levels
//! without being rewritten.
//!
//! Upgrading moves no rows. The revisions family starts after the last stored revision, and its
//! name encodes that start key; older revisions stay in the default family until they are
//! compacted. Both families are flushed atomically, so they are consistent after a crash.

use std::path::Path;

use rocksdb::{ColumnFamily, DB, DEFAULT_COLUMN_FAMILY_NAME, Options, ReadOptions};

use super::{
    Error,
    engine::{engine_error, open_error},
    tables::Table,
};

/// Name prefix of the revisions family. Its start key follows in hex.
const NAME_PREFIX: &str = "revisions-from-";

/// The key bounds of [`Table::Revisions`].
const REVISIONS: [u8; 1] = [Table::Revisions as u8];
const AFTER_REVISIONS: [u8; 1] = [Table::Revisions as u8 + 1];

/// The column family layout. Row encodings, and therefore snapshots, are the same in all formats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// One column family. It is converted when it is opened.
    One = 1,
    Two = 2,
}

/// The column families of one database.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Families(Option<RevisionsCf>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct RevisionsCf {
    name: String,
    from: Vec<u8>,
}

/// A contiguous key range within one column family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FamilyRange<'a> {
    pub(super) family: &'a str,
    /// Start of the next range; `None` for the last.
    pub(super) end: Option<&'a [u8]>,
}

impl Format {
    pub const NEWEST: Format = Format::Two;

    /// Returns `None` if this release does not support the format.
    pub fn from_number(number: u64) -> Option<Format> {
        [Format::One, Format::Two].into_iter().find(|format| *format as u64 == number)
    }
}

impl Families {
    /// Reads the families of an existing database.
    pub(super) fn list(options: &Options, path: &Path) -> Result<Families, Error> {
        let names = DB::list_cf(options, path).map_err(|error| open_error(path, &error))?;
        // RocksDB itself fails to open if an unknown family is omitted here.
        Ok(Families(names.into_iter().find_map(RevisionsCf::parse)))
    }

    /// Returns the families for a new database.
    pub(super) fn for_new() -> Families {
        Families(Some(RevisionsCf::new(REVISIONS.to_vec())))
    }

    /// Returns the families that upgrade `db` from format 1 to format 2.
    pub(super) fn for_upgrade(db: &DB) -> Result<Families, Error> {
        let mut options = ReadOptions::default();
        options.set_total_order_seek(true);
        options.set_iterate_range(REVISIONS..AFTER_REVISIONS);
        let mut rows = db.raw_iterator_opt(options);
        rows.seek_to_last();
        rows.status().map_err(engine_error)?;
        let from = rows.key().map_or(REVISIONS.to_vec(), |last| [last, &[0]].concat());
        Ok(Families(Some(RevisionsCf::new(from))))
    }

    pub(super) fn format(&self) -> Format {
        if self.0.is_some() { Format::Two } else { Format::One }
    }

    /// Returns the name of the revisions family, if any.
    pub(super) fn revisions(&self) -> Option<&str> {
        self.0.as_ref().map(|cf| cf.name.as_str())
    }

    /// Returns the range that contains a full key.
    pub(super) fn range_of(&self, key: &[u8]) -> FamilyRange<'_> {
        let (family, end) = match &self.0 {
            Some(RevisionsCf { from, .. }) if key < from.as_slice() => {
                (DEFAULT_COLUMN_FAMILY_NAME, Some(from.as_slice()))
            }
            Some(RevisionsCf { name, .. }) if key < AFTER_REVISIONS.as_slice() => {
                (name.as_str(), Some(AFTER_REVISIONS.as_slice()))
            }
            Some(_) | None => (DEFAULT_COLUMN_FAMILY_NAME, None),
        };
        FamilyRange { family, end }
    }

    /// Returns the handles of all families. `db` must have been opened with them.
    pub(super) fn all<'a>(&'a self, db: &'a DB) -> impl Iterator<Item = &'a ColumnFamily> {
        let names = [DEFAULT_COLUMN_FAMILY_NAME].into_iter().chain(self.revisions());
        names.map(|name| handle(db, name))
    }
}

/// Returns the handle of a family that `db` was opened with.
pub(super) fn handle<'a>(db: &'a DB, name: &str) -> &'a ColumnFamily {
    db.cf_handle(name).expect("column family is open")
}

impl RevisionsCf {
    fn new(from: Vec<u8>) -> RevisionsCf {
        let digits: String = from.iter().map(|byte| format!("{byte:02x}")).collect();
        RevisionsCf { name: format!("{NAME_PREFIX}{digits}"), from }
    }

    fn parse(name: String) -> Option<RevisionsCf> {
        let digits = name.strip_prefix(NAME_PREFIX)?;
        let byte = |i| u8::from_str_radix(digits.get(i..i + 2)?, 16).ok();
        let from: Vec<u8> = (0..digits.len()).step_by(2).map(byte).collect::<Option<_>>()?;
        from.starts_with(&REVISIONS).then_some(RevisionsCf { name, from })
    }
}
