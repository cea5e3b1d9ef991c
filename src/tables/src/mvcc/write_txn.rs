//! Write transactions on the MVCC store.

use std::sync::Arc;

use bytes::Bytes;

use super::{
    Events, Head, history,
    index::{self, Version},
};
use orrery_proto::mvccpb::KeyValue;
use orrery_storage::{
    Batch, BulkDeletion, Error, KeyChange, KeyList, Rows,
    metering::{self, Work},
    tables::{self, Table, VersionRow},
};
use orrery_types::{LeaseId, Revision, SubRevision};

/// Stages the changes of one revision in a write batch. The revision advances only if there is at
/// least one change.
pub struct WriteTxn<'a, 'batch> {
    batch: &'a mut Batch<'batch>,
    base: Head,
    events: Events,
}

impl<'a, 'batch> WriteTxn<'a, 'batch> {
    pub fn new(batch: &'a mut Batch<'batch>, base: Head) -> WriteTxn<'a, 'batch> {
        WriteTxn { batch, base, events: Events::default() }
    }

    /// Returns the head including the changes staged so far.
    pub fn head(&self) -> Head {
        let revision = if self.events.is_empty() { self.base.revision } else { self.revision() };
        Head { revision, ..self.base }
    }

    /// Returns the revision being written.
    pub fn revision(&self) -> Revision {
        self.base.revision.next()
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

    /// Writes a new version of `key`. `prev` must come from [`WriteTxn::live`].
    pub fn put(&mut self, key: Bytes, value: Bytes, lease: Option<LeaseId>, prev: Option<Version>) {
        let (create_revision, version) = match prev {
            Some(prev) => (prev.create_revision.get(), prev.version + 1),
            None => (self.revision().get(), 1),
        };
        let lease = lease.map_or(0, LeaseId::get);
        let kv = KeyValue { key, create_revision, mod_revision: 0, version, value, lease };
        self.put_kv(kv, prev);
    }

    /// Like [`WriteTxn::put`], but takes the create revision and version from `kv`.
    pub fn put_kv(&mut self, mut kv: KeyValue, prev: Option<Version>) {
        let rev = self.next_rev();
        kv.value = maybe_corrupt(kv.value);
        metering::record(&kv.key, Work { bytes_written: kv.value.len() as u64, ..Work::default() });
        if prev.is_none() {
            self.batch.count_key(KeyChange { revision: rev.main, key: kv.key.clone(), delta: 1 });
        }
        let create_revision = Revision::from_wire(kv.create_revision).unwrap_or(rev.main);
        debug_assert!(create_revision <= rev.main, "a key is created before it is changed");
        debug_assert!(prev.as_ref().is_none_or(|prev| prev.rev < rev), "a key's versions ascend");
        let version = kv.version;
        let lease = LeaseId::from_wire(kv.lease);
        let row = VersionRow::Put { sub: rev.sub, create_revision, version, lease };
        self.put_version(&kv.key, row);
        kv.mod_revision = rev.main.get();
        self.batch.put(Table::Revisions, &tables::revision_key(rev), history::encode_put(&kv));
        self.events.push(history::put_event(kv), prev.map(|prev| prev.rev));
    }

    /// Deletes a key, which must exist.
    pub fn delete(&mut self, key: Bytes) {
        let rev = self.next_rev();
        metering::record(&key, Work { keys_deleted: 1, ..Work::default() });
        self.batch.count_key(KeyChange { revision: rev.main, key: key.clone(), delta: -1 });
        self.put_version(&key, VersionRow::Tombstone { sub: rev.sub });
        let row = history::encode_tombstone(key.clone());
        self.batch.put(Table::Revisions, &tables::revision_key(rev), row);
        self.events.push(history::delete_event(key, rev.main), None);
    }

    /// Deletes many keys, which must exist, and detaches them from their leases. Their rows and
    /// events are built later, outside the applier.
    pub fn delete_bulk(&mut self, keys: KeyList) {
        for key in keys.iter() {
            metering::record(key, Work { keys_deleted: 1, ..Work::default() });
        }
        let deletion =
            Arc::new(BulkDeletion::new(keys, self.next_rev(), history::encode_tombstone));
        self.batch.delete_keys(deletion.clone());
        self.events.push_bulk(deletion);
    }

    /// Stages the new head and returns it with the events.
    pub fn finish(self) -> (Head, Events) {
        let head = self.head();
        if head != self.base {
            head.put(self.batch);
        }
        (head, self.events)
    }

    fn next_rev(&self) -> SubRevision {
        let sub = i64::try_from(self.events.len()).expect("event count fits in i64");
        SubRevision { main: self.revision(), sub }
    }

    fn put_version(&mut self, key: &[u8], row: VersionRow) {
        self.batch.put_newest(&tables::escape(key), self.revision(), row.encode().into());
    }
}

/// Failpoint hook; returns `value` unchanged in release builds.
fn maybe_corrupt(value: Bytes) -> Bytes {
    fail::fail_point!("value-changed", value == "to be changed", |_| Bytes::from("changed"));
    value
}
