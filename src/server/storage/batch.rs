//! Changes that are written together, and can be read before that.

use std::cell::RefCell;

use bytes::Bytes;
use rocksdb::DBRawIterator;

use super::{
    Caching, Census, Cursor, End, Error, Found, KeyChange, Lookups, Rows, Scope, Snapshot,
    cursor::Overlay,
    snapshot,
    tables::{self, MetaKey, Table},
    version_cache::{Change, Fingerprint},
};
use base::types::{LogId, Revision};

/// Changes on top of a snapshot. Nothing is stored until [`Batch::write`].
pub struct Batch<'a> {
    snapshot: &'a Snapshot,
    changes: Overlay,
    key_changes: Vec<KeyChange>,
    uncounted_up_to: Option<Revision>,
    /// What `changes` does to the versions of keys, in order.
    version_changes: Vec<(Fingerprint, Change)>,
    searches: RefCell<Searches<'a>>,
}

/// Searches for stored versions.
#[derive(Default)]
struct Searches<'a> {
    /// Kept between searches: making an iterator costs more than a seek.
    seeker: Option<DBRawIterator<'a>>,
    /// The previous search, since most keys are looked up twice: to compare them and then to write.
    latest: Option<Search>,
}

/// The newest stored version of a user key up to a revision, which is also the one for the
/// revisions in between.
struct Search {
    key: Vec<u8>,
    at: Revision,
    found: Option<Found>,
}

impl<'a> Batch<'a> {
    pub(super) fn new(snapshot: &'a Snapshot) -> Batch<'a> {
        let (changes, key_changes, version_changes) = (Overlay::new(), Vec::new(), Vec::new());
        let (uncounted_up_to, searches) = Default::default();
        Batch { snapshot, changes, key_changes, uncounted_up_to, version_changes, searches }
    }

    pub fn put(&mut self, table: Table, key: &[u8], value: impl Into<Bytes>) {
        self.changes.insert(table.key(key), Some(value.into()));
        self.note(table, key, |_| Change::Added);
    }

    /// Puts a version of a user key that is newer than all its others, and is soon looked for.
    /// `key` is [`tables::escaped`].
    pub fn put_newest(&mut self, key: &[u8], at: Revision, row: Bytes) {
        self.changes.insert(Table::Versions.key(&tables::version_key(key, at)), Some(row.clone()));
        self.note_version(key, Change::Newest((at, row)));
    }

    pub fn delete(&mut self, table: Table, key: &[u8]) {
        self.changes.insert(table.key(key), None);
        self.note(table, key, Change::Removed);
    }

    /// Deletes a row of [`Table::Versions`] whose user key has a newer one, which costs less.
    pub fn delete_replaced(&mut self, key: &[u8]) {
        fail::fail_point!("replaced-versions-stay", |_| ());
        self.changes.insert(Table::Versions.key(key), None);
    }

    /// Keeps what has been done to a row if it is a version.
    fn note(&mut self, table: Table, key: &[u8], change: impl FnOnce(Revision) -> Change) {
        if table == Table::Versions
            && let Some((key, main)) = tables::parse_version_key(key)
        {
            self.note_version(key, change(main));
        }
    }

    fn note_version(&mut self, key: &[u8], change: Change) {
        if self.snapshot.scope() != Scope::Cluster {
            let key = self.snapshot.generation().newest.fingerprint(key);
            self.version_changes.push((key, change));
        }
    }

    /// Records for the [`Census`] that this batch creates or deletes a user key.
    pub fn count(&mut self, change: KeyChange) {
        self.key_changes.push(change);
    }

    /// Tells the [`Census`] that keys up to a revision were created and deleted without a record.
    pub fn forget_counts(&mut self, up_to: Revision) {
        self.uncounted_up_to = Some(up_to);
    }

    /// Records the newest entry that is applied once this batch is written.
    pub fn put_applied(&mut self, id: LogId) {
        self.put(Table::Meta, &MetaKey::Applied.key(), tables::encode_log_id(id).to_vec());
    }

    /// Records the newest Raft membership, with the entry that it came from.
    pub fn put_membership(&mut self, id: LogId, membership: &[u8]) {
        let row = [&tables::encode_log_id(id), membership].concat();
        self.put(Table::Meta, &MetaKey::Membership.key(), row);
    }

    /// Stores all changes or none, in the store that the snapshot was taken from: if another
    /// snapshot was installed meanwhile, they are lost with that store.
    pub fn write(self) -> Result<(), Error> {
        // A witness drops what a change of the cluster did to the keys.
        let scope = self.snapshot.scope();
        let rows = self.changes.iter().filter(|(key, _)| scope.has(key));
        let generation = self.snapshot.generation();
        if let Some(revision) = self.uncounted_up_to {
            generation.census.forget(revision);
        }
        generation.census.note(self.key_changes);
        for (key, change) in self.version_changes {
            generation.newest.note(key, change);
        }
        let written = generation.write(rows.map(|(key, value)| (key.as_slice(), value.as_deref())));
        self.snapshot.outdate();
        written
    }

    /// [`Rows::newest_version`] of the stored rows, without this batch's changes.
    fn stored_version(&self, key: &[u8], at: Revision) -> Result<Option<Found>, Error> {
        if let Some(found) = self.snapshot.generation().newest.at(key, at) {
            return Ok(Some(found));
        }
        let Searches { seeker, latest } = &mut *self.searches.borrow_mut();
        if let Some(latest) = latest
            && latest.key == key
            && at <= latest.at
            && latest.found.as_ref().is_none_or(|(main, _)| *main <= at)
        {
            return Ok(latest.found.clone());
        }
        let seeker = seeker.get_or_insert_with(|| self.snapshot.version_seeker());
        let found = snapshot::seek_version(seeker, key, at)?;
        *latest = Some(Search { key: key.to_vec(), at, found: found.clone() });
        Ok(found)
    }
}

impl Rows for Batch<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, Error> {
        match self.changes.get(&table.key(key)) {
            Some(changed) => Ok(changed.clone()),
            None => self.snapshot.get(table, key),
        }
    }

    fn lookups(&self, table: Table, caching: Caching) -> Lookups<'_> {
        Lookups::new(self.snapshot, Some(&self.changes), table, caching)
    }

    fn newest_version(&self, key: &[u8], at: Revision) -> Result<Option<Found>, Error> {
        let stored = self.stored_version(key, at)?;
        let from = tables::version_key(key, at);
        let changed = self.changes.range(Table::Versions.key(&from)..).next();
        let Some((row_key, row)) = changed else { return Ok(stored) };
        let Some(main) = snapshot::version_of(key, row_key)? else { return Ok(stored) };
        if stored.as_ref().is_some_and(|(stored, _)| *stored > main) {
            return Ok(stored);
        }
        if let Some(row) = row {
            return Ok(Some((main, row.clone())));
        }
        // Rows that this batch has removed are in the way.
        snapshot::first_version(self, key, at)
    }

    fn cursor_to(&self, table: Table, end: End<'_>) -> Cursor<'_> {
        Cursor::over(self.snapshot, (table, end), Some(&self.changes))
    }

    fn census(&self) -> Option<&Census> {
        None
    }
}
