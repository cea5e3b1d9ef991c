//! Atomic write batches with read-your-writes.

use std::{cell::RefCell, mem, sync::Arc};

use bytes::Bytes;
use rocksdb::DBRawIterator;

use super::{
    BulkDeletion, Caching, Cursor, Error, FoundVersion, KeyChange, KeyCountCache, Lookups, Rows,
    Scope, Snapshot, UpperBound,
    cursor::Overlay,
    layer::{self, Layer},
    snapshot,
    tables::{self, MetaKey, Table},
    version_cache::{Change, Fingerprint},
};
use orrery_types::{LogId, Revision};

/// Pending changes on top of a snapshot. Nothing is stored until [`Batch::write`].
pub struct Batch<'a> {
    snapshot: &'a Snapshot,
    /// The snapshot's layers, then this batch's changes up to its last bulk deletion.
    layers: Vec<Arc<Layer>>,
    changes: Overlay,
    key_changes: Vec<KeyChange>,
    uncounted_up_to: Option<Revision>,
    /// Size of the rows given to [`Batch::delete_stored`].
    removed_bytes: u64,
    /// Pending updates to the latest-version cache, in order.
    version_changes: Vec<(Fingerprint, Change)>,
    seek: RefCell<SeekState<'a>>,
    is_deferred: bool,
}

/// State reused across lookups of stored versions.
#[derive(Default)]
struct SeekState<'a> {
    /// Reused, because creating an iterator costs more than a seek.
    iter: Option<DBRawIterator<'a>>,
    /// The previous lookup. Most keys are looked up twice: for a compare and then for the write.
    last: Option<LastSeek>,
}

/// A user key's latest stored version as of `rev`. Also valid for any revision between the
/// version's own and `rev`.
struct LastSeek {
    key: Vec<u8>,
    rev: Revision,
    version: Option<FoundVersion>,
}

impl<'a> Batch<'a> {
    pub(super) fn new(snapshot: &'a Snapshot) -> Batch<'a> {
        let changes = Overlay::new();
        let key_changes = Vec::new();
        let version_changes = Vec::new();
        let layers = snapshot.layers().to_vec();
        Batch {
            snapshot,
            layers,
            changes,
            key_changes,
            uncounted_up_to: None,
            removed_bytes: 0,
            version_changes,
            seek: RefCell::default(),
            is_deferred: false,
        }
    }

    pub fn put(&mut self, table: Table, key: &[u8], value: impl Into<Bytes>) {
        self.changes.insert(table.key(key), Some(value.into()));
        self.track(table, key, |_| Change::Added);
    }

    /// Puts a user key's new latest version, and caches it for upcoming lookups. `key` must be
    /// encoded by [`tables::escape`].
    pub fn put_newest(&mut self, key: &[u8], rev: Revision, row: Bytes) {
        self.changes.insert(Table::Versions.key(&tables::version_key(key, rev)), Some(row.clone()));
        self.track_version(key, Change::Newest((rev, row)));
    }

    pub fn delete(&mut self, table: Table, key: &[u8]) {
        self.changes.insert(table.key(key), None);
        self.track(table, key, Change::Removed);
    }

    /// Deletes a row that is stored with `value`, and subtracts it from the size in use.
    pub fn delete_stored(&mut self, table: Table, key: &[u8], value: &[u8]) {
        self.delete(table, key);
        self.removed_bytes += (1 + key.len() + value.len()) as u64;
    }

    /// Adds all rows of a bulk deletion, in constant time.
    pub fn delete_keys(&mut self, deletion: Arc<BulkDeletion>) {
        self.reset_counts(deletion.first().main);
        self.freeze();
        self.layers.push(Arc::new(Layer::Deletion(deletion)));
    }

    /// Returns whether [`Batch::delete_keys`] was called.
    pub fn has_bulk_deletion(&self) -> bool {
        self.layers.len() > self.snapshot.layers().len()
    }

    /// Moves the pending changes into a layer.
    fn freeze(&mut self) {
        let mut rows = mem::take(&mut self.changes);
        rows.retain(|key, _| self.snapshot.scope().contains(key));
        self.layers.push(Arc::new(Layer::Rows(rows)));
    }

    /// Deletes a superseded row of [`Table::Versions`]. Cheaper, since it needs no cache update.
    pub fn delete_replaced(&mut self, key: &[u8]) {
        fail::fail_point!("replaced-versions-stay", |_| ());
        self.changes.insert(Table::Versions.key(key), None);
    }

    /// Queues a cache update if the row belongs to [`Table::Versions`].
    fn track(&mut self, table: Table, key: &[u8], change: impl FnOnce(Revision) -> Change) {
        if table == Table::Versions
            && let Some((key, main)) = tables::parse_version_key(key)
        {
            self.track_version(key, change(main));
        }
    }

    fn track_version(&mut self, key: &[u8], change: Change) {
        if self.snapshot.scope() != Scope::Cluster {
            let key = self.snapshot.generation().versions.fingerprint(key);
            self.version_changes.push((key, change));
        }
    }

    /// Records the creation or deletion of a user key for the [`KeyCountCache`].
    pub fn count_key(&mut self, change: KeyChange) {
        self.key_changes.push(change);
    }

    /// Resets the [`KeyCountCache`] on write, because keys changed untracked up to `up_to`.
    pub fn reset_counts(&mut self, up_to: Revision) {
        self.uncounted_up_to = self.uncounted_up_to.max(Some(up_to));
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

    /// Lets [`Batch::write`] return once readers see the changes, while another thread inserts them
    /// into RocksDB. Has no effect without a [`super::Storage::backlog_task`].
    pub fn defer(&mut self) {
        self.is_deferred = self.snapshot.generation().backlog.has_task();
    }

    /// Writes all changes atomically to the snapshot's generation. If a Raft snapshot was installed
    /// in the meantime, they are discarded with that generation.
    pub fn write(mut self) -> Result<(), Error> {
        let generation = self.snapshot.generation();
        if let Some(revision) = self.uncounted_up_to {
            generation.key_counts.reset(revision);
        }
        generation.key_counts.record(mem::take(&mut self.key_changes));
        for (key, change) in self.version_changes.drain(..) {
            generation.versions.update(key, change);
        }
        let inherited = self.snapshot.layers().len();
        let is_direct = !self.is_deferred && !self.has_bulk_deletion();
        let result = if is_direct && generation.backlog.is_empty() {
            // A witness discards the effects of cluster commands on client data.
            let rows = self.changes.iter().filter(|(key, _)| self.snapshot.scope().contains(key));
            generation.write(rows.map(|(key, value)| (key.as_slice(), value.as_deref())))
        } else {
            self.freeze();
            generation.enqueue(self.layers.split_off(inherited))
        };
        self.snapshot.invalidate();
        if self.removed_bytes > 0 && result.is_ok() {
            generation.accounting.live.record_removal(self.removed_bytes);
        }
        result
    }

    /// Like [`Rows::newest_version`], but reads only RocksDB.
    fn stored_version(&self, key: &[u8], rev: Revision) -> Result<Option<FoundVersion>, Error> {
        let SeekState { iter, last } = &mut *self.seek.borrow_mut();
        if let Some(last) = last
            && last.key == key
            && rev <= last.rev
            && last.version.as_ref().is_none_or(|(main, _)| *main <= rev)
        {
            return Ok(last.version.clone());
        }
        let iter = iter.get_or_insert_with(|| self.snapshot.version_iter());
        let version = snapshot::seek_version(iter, key, rev)?;
        *last = Some(LastSeek { key: key.to_vec(), rev, version: version.clone() });
        Ok(version)
    }
}

impl Rows for Batch<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, Error> {
        let full = table.key(key);
        let own = &self.layers[self.snapshot.layers().len()..];
        match self.changes.get(&full).cloned().or_else(|| layer::get(own, &full)) {
            Some(pending) => Ok(pending),
            None => self.snapshot.get(table, key),
        }
    }

    fn lookups(&self, table: Table, caching: Caching) -> Lookups<'_> {
        Lookups::new(self.snapshot, &self.layers, Some(&self.changes), table, caching)
    }

    fn newest_version(&self, key: &[u8], rev: Revision) -> Result<Option<FoundVersion>, Error> {
        let merge = || snapshot::first_version(self, key, rev);
        if layer::has_deletion(&self.layers) {
            return merge();
        }
        // The cache covers the backlog, but not this batch.
        let (found, layers) = match self.snapshot.generation().versions.at(key, rev) {
            Some(version) => (Some(version), &[][..]),
            None => (self.stored_version(key, rev)?, &self.layers[..]),
        };
        let overlays = layers.iter().filter_map(|layer| layer.overlay()).chain([&self.changes]);
        layer::newest_version(overlays, key, rev, found, merge)
    }

    fn cursor_to(&self, table: Table, end: UpperBound<'_>) -> Cursor<'_> {
        Cursor::new(self.snapshot, &self.layers, table, end, Some(&self.changes))
    }

    fn key_counts(&self) -> Option<&KeyCountCache> {
        None
    }
}
