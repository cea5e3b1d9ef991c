//! A store for tests, whose history is written in a compact text notation.

#![expect(clippy::unwrap_used, reason = "only tests use this")]

use bytes::Bytes;

use super::{Head, WriteTxn};
use orrery_storage::{Location, Rows, Storage, tables::Table};

/// A store written directly, without a Raft log.
pub struct Store {
    pub storage: Storage,
    pub head: Head,
}

impl Store {
    pub(crate) fn new() -> Store {
        Store { storage: Storage::open(Location::Memory).unwrap(), head: Head::EMPTY_STORE }
    }

    /// Writes one revision per word: `a=1` puts, `a=` puts an empty value, `-a` deletes, and
    /// `a=1,-b` does both in one revision.
    pub fn parse(history: &str) -> Store {
        let mut store = Store::new();
        for txn in history.split_whitespace() {
            store.write(txn);
        }
        store
    }

    pub fn write(&mut self, changes: &str) {
        let snapshot = self.storage.snapshot();
        let mut batch = snapshot.batch();
        let mut txn = WriteTxn::new(&mut batch, self.head);
        for change in changes.split(',') {
            match (change.strip_prefix('-'), change.split_once('=')) {
                (Some(key), _) => txn.delete(Bytes::copy_from_slice(key.as_bytes())),
                (None, Some((key, value))) => {
                    let previous = txn.live(key.as_bytes()).unwrap();
                    txn.put(key.to_owned().into(), value.to_owned().into(), None, previous);
                }
                (None, None) => panic!("invalid change: {change}"),
            }
        }
        (self.head, _) = txn.finish();
        batch.write().unwrap();
    }

    pub fn compact(&mut self, compact_rev: i64) {
        self.head.compact_rev = Some(self.head.check_compact(compact_rev).unwrap());
        let snapshot = self.storage.snapshot();
        let mut batch = snapshot.batch();
        self.head.put(&mut batch);
        batch.write().unwrap();
    }

    /// Returns all stored revisions. Asserts that the index has the same number of rows.
    pub fn revisions(&self) -> Vec<i64> {
        let snapshot = self.storage.snapshot();
        let keys = |table| {
            let mut cursor = snapshot.cursor(table);
            cursor.seek(&[]).unwrap();
            let mut rows = Vec::new();
            while let Some((key, _)) = cursor.row() {
                rows.push(key.to_vec());
                cursor.step().unwrap();
            }
            rows
        };
        let revisions = keys(Table::Revisions);
        assert_eq!(revisions.len(), keys(Table::Versions).len());
        let main = |key: &Vec<u8>| i64::from_be_bytes(key[..8].try_into().unwrap());
        revisions.iter().map(main).collect()
    }
}
