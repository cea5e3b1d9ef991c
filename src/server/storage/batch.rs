//! Atomic write batches with read-your-writes.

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

/// Pending changes on top of a snapshot. Nothing is stored until [`Batch::write`].
pub struct Batch<'a> {
    snapshot: &'a Snapshot,
    changes: Overlay,
    key_changes: Vec<KeyChange>,
    uncounted_up_to: Option<Revision>,
    /// Pending updates to the latest-version cache, in order.
    version_changes: Vec<(Fingerprint, Change)>,
    searches: RefCell<Searches<'a>>,
}

/// State reused across lookups of stored versions.
#[derive(Default)]
struct Searches<'a> {
    /// Reused, because creating an iterator costs more than a seek.
    seeker: Option<DBRawIterator<'a>>,
    /// The previous lookup. Most keys are looked up twice: for a compare and then for the write.
    latest: Option<Search>,
}

/// A user key's latest stored version as of `rev`. Also valid for any revision between the
/// version's own and `rev`.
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

    /// Puts a user key's new latest version, and caches it for upcoming lookups. `key` must be
    /// encoded by [`tables::escape`].
    pub fn put_newest(&mut self, key: &[u8], at: Revision, row: Bytes) {
        self.changes.insert(Table::Versions.key(&tables::version_key(key, at)), Some(row.clone()));
        self.note_version(key, Change::Newest((at, row)));
    }

    pub fn delete(&mut self, table: Table, key: &[u8]) {
        self.changes.insert(table.key(key), None);
        self.note(table, key, Change::Removed);
    }

    /// Deletes a superseded row of [`Table::Versions`]. Cheaper, since it needs no cache update.
    pub fn delete_replaced(&mut self, key: &[u8]) {
        fail::fail_point!("replaced-versions-stay", |_| ());
        self.changes.insert(Table::Versions.key(key), None);
    }

    /// Queues a cache update if the row belongs to [`Table::Versions`].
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

    /// Records the creation or deletion of a user key for the [`KeyCountCache`].
    pub fn count(&mut self, change: KeyChange) {
        self.key_changes.push(change);
    }

    /// Resets the [`KeyCountCache`] on write, because keys changed untracked up to `up_to`.
    pub fn forget_counts(&mut self, up_to: Revision) {
        self.uncounted_up_to = Some(up_to);
    }

    /// Records the last entry that this batch applies.
    pub fn put_applied(&mut self, id: LogId) {
        self.put(Table::Meta, &MetaKey::Applied.key(), tables::encode_log_id(id).to_vec());
    }

    /// Records the latest Raft membership and the id of its entry.
    pub fn put_membership(&mut self, id: LogId, membership: &[u8]) {
        let row = [&tables::encode_log_id(id), membership].concat();
        self.put(Table::Meta, &MetaKey::Membership.key(), row);
    }

    /// Writes all changes atomically to the snapshot's generation. If a Raft snapshot was installed
    /// in the meantime, they are discarded with that generation.
    pub fn write(self) -> Result<(), Error> {
        // A witness discards the effects of cluster commands on client data.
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

    /// Like [`Rows::newest_version`], but ignores this batch's changes.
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
        // This batch deleted the candidate, so fall back to a merged cursor.
        snapshot::first_version(self, key, at)
    }

    fn cursor_to(&self, table: Table, end: End<'_>) -> Cursor<'_> {
        Cursor::over(self.snapshot, (table, end), Some(&self.changes))
    }

    fn census(&self) -> Option<&Census> {
        None
    }
}
