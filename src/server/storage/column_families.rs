//! Which of RocksDB's column families holds a row.
//!
//! In format 1 all rows are in the default one. Each file that is flushed then reaches from the
//! first table to the last, and merging it rewrites all values in between. In format 2 the rows of
//! [`Table::Revisions`] have a family of their own: they come in the order of their keys, so its
//! files don't overlap, and change levels without being written again.
//!
//! Converting moves no row. The second family begins after the last revision that is stored, and
//! its name says where; older revisions stay where they are until they are compacted. Both families
//! are flushed together, so a crash leaves them at the same moment.

use std::path::Path;

use rocksdb::{ColumnFamily, DB, DEFAULT_COLUMN_FAMILY_NAME, Options, ReadOptions};

use super::{Error, engine::engine_error, tables::Table};

/// Followed by the first key of the second family, in hexadecimal.
const NAME_PREFIX: &str = "revisions-from-";

/// Where the rows of [`Table::Revisions`] begin and end.
const REVISIONS: [u8; 1] = [Table::Revisions as u8];
const AFTER_REVISIONS: [u8; 1] = [Table::Revisions as u8 + 1];

/// How a store arranges its rows. The rows themselves, and so snapshots, are the same in all.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// The only one that release 0.1.0 opens.
    One = 1,
    Two = 2,
}

/// The families of one RocksDB.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Families(Option<Second>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Second {
    name: String,
    from: Vec<u8>,
}

/// Consecutive keys that are in one family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Stretch<'a> {
    pub(super) family: &'a str,
    /// Where the next one begins; `None` for the last.
    pub(super) end: Option<&'a [u8]>,
}

impl Format {
    pub const NEWEST: Format = Format::Two;

    /// `None` if this program does not know it.
    pub fn of(number: u64) -> Option<Format> {
        [Format::One, Format::Two].into_iter().find(|format| *format as u64 == number)
    }
}

impl Families {
    /// Those of an existing RocksDB.
    pub(super) fn list(options: &Options, path: &Path) -> Result<Families, Error> {
        let refused = |what: String| Error::Files { path: path.into(), what };
        let names = DB::list_cf(options, path).map_err(|error| refused(error.to_string()))?;
        // RocksDB refuses to open if that leaves any out.
        Ok(Families(names.into_iter().find_map(Second::named)))
    }

    /// Those of a RocksDB without rows.
    pub(super) fn of_empty(format: Format) -> Families {
        Families((format == Format::Two).then(|| Second::from(REVISIONS.to_vec())))
    }

    /// Those by which a RocksDB of format 1 becomes one of format 2.
    pub(super) fn after(db: &DB) -> Result<Families, Error> {
        let mut options = ReadOptions::default();
        options.set_total_order_seek(true);
        options.set_iterate_range(REVISIONS..AFTER_REVISIONS);
        let mut rows = db.raw_iterator_opt(options);
        rows.seek_to_last();
        rows.status().map_err(engine_error)?;
        let from = rows.key().map_or(REVISIONS.to_vec(), |last| [last, &[0]].concat());
        Ok(Families(Some(Second::from(from))))
    }

    pub(super) fn format(&self) -> Format {
        if self.0.is_some() { Format::Two } else { Format::One }
    }

    /// The name of the family of revisions, if there is one.
    pub(super) fn second(&self) -> Option<&str> {
        self.0.as_ref().map(|second| second.name.as_str())
    }

    /// The one that a stored key belongs to.
    pub(super) fn stretch(&self, key: &[u8]) -> Stretch<'_> {
        let (family, end) = match &self.0 {
            Some(Second { from, .. }) if key < from.as_slice() => {
                (DEFAULT_COLUMN_FAMILY_NAME, Some(from.as_slice()))
            }
            Some(Second { name, .. }) if key < AFTER_REVISIONS.as_slice() => {
                (name.as_str(), Some(AFTER_REVISIONS.as_slice()))
            }
            Some(_) | None => (DEFAULT_COLUMN_FAMILY_NAME, None),
        };
        Stretch { family, end }
    }

    /// All families of the RocksDB that was opened with these.
    pub(super) fn all<'a>(&'a self, db: &'a DB) -> impl Iterator<Item = &'a ColumnFamily> {
        [DEFAULT_COLUMN_FAMILY_NAME].into_iter().chain(self.second()).map(|name| named(db, name))
    }
}

/// One of the families that a RocksDB was opened with.
pub(super) fn named<'a>(db: &'a DB, name: &str) -> &'a ColumnFamily {
    db.cf_handle(name).expect("it was opened with its families")
}

impl Second {
    fn from(from: Vec<u8>) -> Second {
        let digits: String = from.iter().map(|byte| format!("{byte:02x}")).collect();
        Second { name: format!("{NAME_PREFIX}{digits}"), from }
    }

    fn named(name: String) -> Option<Second> {
        let digits = name.strip_prefix(NAME_PREFIX)?;
        let byte = |at| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok();
        let from: Vec<u8> = (0..digits.len()).step_by(2).map(byte).collect::<Option<_>>()?;
        from.starts_with(&REVISIONS).then_some(Second { name, from })
    }
}
