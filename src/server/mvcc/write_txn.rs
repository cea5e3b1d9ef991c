//! Write transactions on the MVCC store.

use bytes::Bytes;

use super::{
    Head, history,
    index::{self, Version},
};
use crate::storage::{
    Batch, Error, KeyChange, Rows,
    metering::{self, Work},
    tables::{self, Table, VersionRow},
};
use base::{
    proto::mvccpb::{Event, KeyValue},
    types::{LeaseId, Revision, SubRevision},
};

/// Stages the changes of one revision in a write batch. The revision advances only if there is at
/// least one change.
pub struct Edit<'edit, 'batch> {
    batch: &'edit mut Batch<'batch>,
    before: Head,
    events: Vec<Event>,
}

impl<'edit, 'batch> Edit<'edit, 'batch> {
    pub fn new(batch: &'edit mut Batch<'batch>, before: Head) -> Edit<'edit, 'batch> {
        Edit { batch, before, events: Vec::new() }
    }

    /// Returns the head including the changes staged so far.
    pub fn head(&self) -> Head {
        let revision = if self.events.is_empty() { self.before.revision } else { self.revision() };
        Head { revision, ..self.before }
    }

    /// Returns the revision being written.
    pub fn revision(&self) -> Revision {
        self.before.revision.next()
    }

    pub fn rows(&self) -> &dyn Rows {
        self.batch
    }

    /// Returns the batch, for updating other tables atomically with the keys.
    pub fn batch(&mut self) -> &mut Batch<'batch> {
        self.batch
    }

    /// Returns the live version of `key`.
    pub fn live(&self, key: &[u8]) -> Result<Option<Version>, Error> {
        index::live(self.rows(), key, self.head().revision)
    }

    /// Writes a new version of `key`. `previous` must come from [`WriteTxn::live`].
    pub fn put(
        &mut self,
        key: Bytes,
        value: Bytes,
        lease: Option<LeaseId>,
        previous: Option<Version>,
    ) {
        let (create_revision, version) = match previous {
            Some(previous) => (previous.create_revision.get(), previous.version + 1),
            None => (self.revision().get(), 1),
        };
        let lease = lease.map_or(0, LeaseId::get);
        self.put_as(
            KeyValue { key, create_revision, mod_revision: 0, version, value, lease },
            previous,
        );
    }

    /// Like [`WriteTxn::put`], but takes the create revision and version from `kv`.
    pub fn put_as(&mut self, mut kv: KeyValue, previous: Option<Version>) {
        let at = self.next();
        kv.value = stored(kv.value);
        metering::note(&kv.key, Work { bytes_written: kv.value.len() as u64, ..Work::default() });
        if previous.is_none() {
            self.batch.count(KeyChange { revision: at.main, key: kv.key.clone(), by: 1 });
        }
        let create_revision = Revision::from_wire(kv.create_revision).unwrap_or(at.main);
        let (version, lease) = (kv.version, LeaseId::from_wire(kv.lease));
        self.put_version(&kv.key, VersionRow::Put { sub: at.sub, create_revision, version, lease });
        kv.mod_revision = at.main.get();
        self.batch.put(Table::Revisions, &tables::revision_key(at), history::encode_put(&kv));
        self.events.push(history::put_event(kv));
    }

    /// Deletes a key, which must exist.
    pub fn delete(&mut self, key: Bytes) {
        let at = self.next();
        metering::note(&key, Work { keys_deleted: 1, ..Work::default() });
        self.batch.count(KeyChange { revision: at.main, key: key.clone(), by: -1 });
        self.put_version(&key, VersionRow::Tombstone { sub: at.sub });
        let row = history::encode_tombstone(key.clone());
        self.batch.put(Table::Revisions, &tables::revision_key(at), row);
        self.events.push(history::delete_event(key, at.main));
    }

    /// Stages the new head and returns it with the events.
    pub fn finish(self) -> (Head, Vec<Event>) {
        let head = self.head();
        if head != self.before {
            head.put(self.batch);
        }
        (head, self.events)
    }

    fn next(&self) -> SubRevision {
        let sub = i64::try_from(self.events.len()).expect("event count fits in i64");
        SubRevision { main: self.revision(), sub }
    }

    fn put_version(&mut self, key: &[u8], row: VersionRow) {
        self.batch.put_newest(&tables::escaped(key), self.revision(), row.encode().into());
    }
}

/// Failpoint hook; returns `value` unchanged in release builds.
fn stored(value: Bytes) -> Bytes {
    fail::fail_point!("value-changed", value == "to be changed", |_| Bytes::from("changed"));
    value
}
