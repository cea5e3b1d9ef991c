//! An unchanging view of the whole store.

use std::sync::{
    Arc, OnceLock, Weak,
    atomic::{AtomicBool, Ordering},
};

use bytes::Bytes;
use rocksdb::{DBRawIterator, ReadOptions};
use self_cell::self_cell;

use super::{
    Batch, Caching, Census, Cursor, End, Error, Export, Found, Lookups, Position, Rows, Scope,
    engine::engine_error,
    generation::Generation,
    read_point::Latest,
    tables::{self, MetaKey, Table},
    yield_cpu,
};
use base::types::Revision;

type Pinned<'a> = rocksdb::Snapshot<'a>;

// RocksDB's snapshot borrows the database; they share a box so that a snapshot can be passed on.
self_cell!(
    struct Owned {
        owner: Arc<Generation>,
        #[covariant]
        dependent: Pinned,
    }
);

/// One moment of a generation.
pub(super) struct Moment {
    owned: Owned,
    /// The row that every read begins with.
    head: OnceLock<Result<Option<Bytes>, Error>>,
}

/// An unchanging view of the whole store; keep it no longer than a request, since it keeps old rows
/// alive.
pub struct Snapshot {
    moment: Arc<Moment>,
    scope: Scope,
    /// Told when a batch has been written.
    latest: Weak<Latest>,
    /// Made for the few reads that somebody may give up.
    is_unwanted: OnceLock<Arc<AtomicBool>>,
}

/// Once this is dropped, reads of its snapshot fail: see [`Snapshot::while_wanted`].
#[must_use]
pub struct Wanted(Arc<AtomicBool>);

impl Drop for Wanted {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Moment {
    pub(super) fn of(generation: Arc<Generation>) -> Moment {
        let owned = Owned::new(generation, |generation| generation.db.snapshot());
        Moment { owned, head: OnceLock::new() }
    }
}

impl Snapshot {
    pub(super) fn of(moment: Arc<Moment>, scope: Scope, latest: Weak<Latest>) -> Snapshot {
        Snapshot { moment, scope, latest, is_unwanted: OnceLock::new() }
    }

    /// The store has changed: whoever asks it for a snapshot now gets a new one.
    pub(super) fn outdate(&self) {
        if let Some(latest) = self.latest.upgrade() {
            latest.outdate();
        }
    }

    /// The part of the replicated state that the store has.
    pub fn scope(&self) -> Scope {
        self.scope
    }

    /// Which store it is of: the number changes whenever another one is installed.
    pub fn store(&self) -> u64 {
        self.generation().number()
    }

    pub(super) fn generation(&self) -> &Generation {
        self.moment.owned.borrow_owner()
    }

    /// For a read on another thread, which would go on when nobody waits for it any more: keep the
    /// result for as long as somebody does.
    pub fn while_wanted(&self) -> Wanted {
        Wanted(self.is_unwanted.get_or_init(Arc::default).clone())
    }

    /// Called between two rows of a read, which may pause or end there.
    ///
    /// # Errors
    /// [`Error::Unwanted`].
    pub(super) fn between_rows(&self) -> Result<(), Error> {
        yield_cpu::step();
        match self.is_unwanted.get().is_some_and(|it| it.load(Ordering::Relaxed)) {
            true => Err(Error::Unwanted),
            false => Ok(()),
        }
    }

    /// A batch of changes on top of this snapshot.
    pub fn batch(&self) -> Batch<'_> {
        Batch::new(self)
    }

    /// The whole store as a stream of chunks, for [`super::Import`].
    pub fn export(&self) -> Export<'_> {
        self.export_of(Scope::Everything)
    }

    /// The same for a part of it.
    pub fn export_of(&self, scope: Scope) -> Export<'_> {
        Export::new(self, scope)
    }

    /// As [`Rows::cursor`], for a single pass over a whole table.
    pub fn cursor_over_all(&self, table: Table) -> Cursor<'_> {
        Cursor::aside(self, table)
    }

    /// CRC32C of all rows, with their lengths, in order.
    pub fn checksum(&self) -> Result<u32, Error> {
        let mut export = self.export();
        export.by_ref().try_for_each(|chunk| chunk.map(drop))?;
        Ok(export.checksum())
    }

    /// How far the state had got.
    pub fn position(&self) -> Result<Position, Error> {
        position(self)
    }

    /// Options for reading this snapshot.
    pub(super) fn options(&self) -> ReadOptions {
        let mut options = ReadOptions::default();
        options.set_snapshot(self.moment.owned.borrow_dependent());
        options
    }

    /// An iterator for [`seek_version`]. It looks only into files whose filter may have the key,
    /// and steps over no other key's removed rows.
    pub(super) fn version_seeker(&self) -> DBRawIterator<'_> {
        let mut options = self.options();
        options.set_prefix_same_as_start(true);
        self.generation().db.raw_iterator_opt(options)
    }

    fn read(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, Error> {
        let (generation, key) = (self.generation(), table.key(key));
        let row = generation.db.get_pinned_cf_opt(generation.family(&key), &key, &self.options());
        Ok(row.map_err(engine_error)?.map(|row| Bytes::copy_from_slice(&row)))
    }
}

/// [`Rows::newest_version`] of the stored rows, by a [`Snapshot::version_seeker`].
pub(super) fn seek_version(
    seeker: &mut DBRawIterator<'_>,
    key: &[u8],
    at: Revision,
) -> Result<Option<Found>, Error> {
    seeker.seek(Table::Versions.key(&tables::version_key(key, at)));
    let Some((row_key, row)) = seeker.item() else {
        return seeker.status().map(|()| None).map_err(engine_error);
    };
    Ok(version_of(key, row_key)?.map(|main| (main, Bytes::copy_from_slice(row))))
}

/// [`Rows::newest_version`] by a cursor that ends with the key.
pub(super) fn first_version(
    rows: &dyn Rows,
    key: &[u8],
    at: Revision,
) -> Result<Option<Found>, Error> {
    let mut cursor = rows.cursor_to(Table::Versions, End::OfPrefix(key));
    cursor.seek(&tables::version_key(key, at))?;
    let Some((row_key, row)) = cursor.row() else { return Ok(None) };
    let parsed = tables::parse_version_key(row_key);
    let (_, main) = parsed.ok_or_else(|| Table::Versions.corrupt("key"))?;
    Ok(Some((main, Bytes::copy_from_slice(row))))
}

/// Revision of the version in the row `row_key`; `None` if the row belongs to another key than
/// `key`.
pub(super) fn version_of(key: &[u8], row_key: &[u8]) -> Result<Option<Revision>, Error> {
    let Some(row_key) = row_key.strip_prefix(&[Table::Versions as u8]) else { return Ok(None) };
    let parsed = tables::parse_version_key(row_key);
    let (found, main) = parsed.ok_or_else(|| Table::Versions.corrupt("key"))?;
    Ok((found == key).then_some(main))
}

/// The position that a snapshot or a batch holds.
pub(super) fn position(rows: &dyn Rows) -> Result<Position, Error> {
    let corrupt = || Table::Meta.corrupt("log id");
    let row = rows.get(Table::Meta, &MetaKey::Applied.key())?;
    let applied = match row {
        Some(row) => Some(tables::decode_log_id(&row).ok_or_else(corrupt)?.0),
        None => None,
    };
    let row = rows.get(Table::Meta, &MetaKey::Membership.key())?;
    let membership = match row {
        Some(row) => {
            let (id, membership) = tables::decode_log_id(&row).ok_or_else(corrupt)?;
            Some((id, row.slice_ref(membership)))
        }
        None => None,
    };
    Ok(Position { applied, membership })
}

impl Rows for Snapshot {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, Error> {
        match table == Table::Meta && key == MetaKey::Head.key() {
            true => self.moment.head.get_or_init(|| self.read(table, key)).clone(),
            false => self.read(table, key),
        }
    }

    fn lookups(&self, table: Table, caching: Caching) -> Lookups<'_> {
        Lookups::new(self, None, table, caching)
    }

    fn newest_version(&self, key: &[u8], at: Revision) -> Result<Option<Found>, Error> {
        match self.generation().newest.at(key, at) {
            Some(found) => Ok(Some(found)),
            None => seek_version(&mut self.version_seeker(), key, at),
        }
    }

    fn cursor_to(&self, table: Table, end: End<'_>) -> Cursor<'_> {
        Cursor::over(self, (table, end), None)
    }

    fn census(&self) -> Option<&Census> {
        Some(&self.generation().census)
    }
}
