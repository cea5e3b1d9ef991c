//! A compact form of the deletion of many keys, from which its rows are computed on demand.

use bytes::Bytes;

use super::{
    layer::Row,
    tables::{self, Table, VersionRow},
};
use orrery_types::{LeaseId, SubRevision};

/// User keys in ascending order with their leases, without an allocation per key.
#[derive(Debug, Default)]
pub struct KeyList {
    bytes: Vec<u8>,
    /// The end offset of each key in `bytes`.
    ends: Vec<usize>,
    /// The lease and position of each key that has a lease.
    leases: Vec<(LeaseId, usize)>,
}

impl KeyList {
    /// Returns the memory that deleting `key` takes, in bytes. Besides this list, both RocksDB's
    /// write batch and its memtable hold two rows, and a third if the key has a `lease`.
    pub fn bytes_for(key: &[u8], lease: Option<LeaseId>) -> usize {
        KeyList::bytes_for_len(key.len(), lease.is_some())
    }

    fn bytes_for_len(len: usize, has_lease: bool) -> usize {
        if has_lease { 256 + 7 * len } else { 160 + 5 * len }
    }

    /// Returns about the sum of [`KeyList::bytes_for`] over all keys.
    pub(super) fn deletion_bytes(&self) -> usize {
        let average = self.bytes.len().checked_div(self.len()).unwrap_or(0);
        (self.len() - self.leases.len()) * KeyList::bytes_for_len(average, false)
            + self.leases.len() * KeyList::bytes_for_len(average, true)
    }

    /// Appends a key, which must be greater than the previous one.
    pub fn push(&mut self, key: &[u8], lease: Option<LeaseId>) {
        debug_assert!(self.is_empty() || self.key(self.len() - 1) < key);
        self.leases.extend(lease.map(|lease| (lease, self.ends.len())));
        self.bytes.extend_from_slice(key);
        self.ends.push(self.bytes.len());
    }

    pub fn len(&self) -> usize {
        self.ends.len()
    }

    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// Iterates over the keys in order.
    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        (0..self.len()).map(|i| self.key(i))
    }

    /// Iterates over the keys that have a lease.
    pub fn attached(&self) -> impl Iterator<Item = (LeaseId, &[u8])> {
        self.leases.iter().map(|(lease, i)| (*lease, self.key(*i)))
    }

    fn key(&self, i: usize) -> &[u8] {
        let start = i.checked_sub(1).map_or(0, |previous| self.ends[previous]);
        &self.bytes[start..self.ends[i]]
    }
}

/// Keys that are deleted at consecutive sub-revisions. In key order, its rows are a tombstone per
/// key in [`Table::Revisions`], one in [`Table::Versions`], and the removals from
/// [`Table::LeaseKeys`].
#[derive(Debug)]
pub struct BulkDeletion {
    keys: KeyList,
    first: SubRevision,
    encode_tombstone: fn(Bytes) -> Vec<u8>,
}

impl BulkDeletion {
    /// `encode_tombstone` returns a key's row in [`Table::Revisions`].
    pub fn new(
        mut keys: KeyList,
        first: SubRevision,
        encode_tombstone: fn(Bytes) -> Vec<u8>,
    ) -> Self {
        keys.leases.sort_unstable_by_key(|(lease, i)| (lease.get(), *i));
        BulkDeletion { keys, first, encode_tombstone }
    }

    pub fn keys(&self) -> &KeyList {
        &self.keys
    }

    /// Returns the revision of the first key's deletion.
    pub fn first(&self) -> SubRevision {
        self.first
    }

    /// Returns the rows at or after the full key `from`.
    pub(super) fn rows_from(&self, from: &[u8]) -> impl Iterator<Item = Row> + use<'_> {
        let count = 2 * self.keys.len() + self.keys.leases.len();
        let mut low = 0;
        let mut high = count;
        while low < high {
            let middle = low.midpoint(high);
            if self.row(middle).0.as_slice() < from { low = middle + 1 } else { high = middle }
        }
        (low..count).map(|position| self.row(position))
    }

    fn row(&self, position: usize) -> Row {
        let count = self.keys.len();
        if let Some(attached) = position.checked_sub(2 * count) {
            let (lease, i) = self.keys.leases[attached];
            return (Table::LeaseKeys.key(&tables::attachment_key(lease, self.keys.key(i))), None);
        }
        let i = position % count;
        let main = self.first.main;
        let key = self.keys.key(i);
        let sub = self.first.sub + i as i64;
        if position < count {
            let row = (self.encode_tombstone)(Bytes::copy_from_slice(key));
            (
                Table::Revisions.key(&tables::revision_key(SubRevision { main, sub })),
                Some(row.into()),
            )
        } else {
            let row = VersionRow::Tombstone { sub }.encode();
            (
                Table::Versions.key(&tables::version_key(&tables::escape(key), main)),
                Some(row.into()),
            )
        }
    }
}
