//! Checks row lookups against a `BTreeMap` model: through a batch, in the backlog, in the
//! memtable, in SSTs on several levels and after reopening.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use proptest::prelude::*;
use tempfile::TempDir;

use super::open;
use crate::{
    BulkDeletion, Caching, KeyList, Locality, Location, Rows, Storage,
    tables::{self, Table},
};
use orrery_types::{Revision, SubRevision};

/// Keys that are prefixes of each other, are adjacent, or contain bytes that need escaping.
const KEYS: [&[u8]; 12] = [
    b"",
    b"\0",
    b"\0\0",
    b"\0\x01",
    b"\0\xff",
    b"a",
    b"a\0",
    b"a\0\x01",
    b"a\x01",
    b"ab",
    b"\xff",
    b"\xff\xff",
];

const REVISIONS: i64 = 6;

/// Rows of all tables by table and key.
type Model = BTreeMap<(u8, Vec<u8>), Bytes>;

/// A row put or delete.
#[derive(Clone, Debug)]
struct Change {
    table: Table,
    key: Vec<u8>,
    value: Option<Bytes>,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Continue,
    Flush,
    /// Compacts everything into the bottommost level.
    Compact,
    Reopen,
}

fn revision(number: i64) -> Revision {
    Revision::from_wire(number).unwrap()
}

fn version_key(key: &[u8], rev: i64) -> Vec<u8> {
    tables::version_key(&tables::escape(key), revision(rev))
}

fn change() -> impl Strategy<Value = Change> {
    let key = || prop::sample::select(&KEYS[..]);
    let version = (key(), 1..=REVISIONS).prop_map(|(key, rev)| version_key(key, rev));
    let row = prop_oneof![
        4 => version.prop_map(|key| (Table::Versions, key)),
        3 => key().prop_map(|key| (Table::Revisions, key.to_vec())),
        1 => key().prop_map(|key| (Table::Leases, key.to_vec())),
    ];
    let value = prop_oneof![
        1 => Just(None),
        3 => any::<[u8; 4]>().prop_map(|value| Some(Bytes::copy_from_slice(&value))),
    ];
    (row, value).prop_map(|((table, key), value)| Change { table, key, value })
}

fn step() -> impl Strategy<Value = (Vec<Change>, Action)> {
    let action = prop_oneof![
        2 => Just(Action::Continue),
        3 => Just(Action::Flush),
        1 => Just(Action::Compact),
        2 => Just(Action::Reopen),
    ];
    (prop::collection::vec(change(), 0..8), action)
}

/// Checks latest-version lookups, point lookups and scans against the model.
fn check(rows: &dyn Rows, model: &Model) -> Result<(), TestCaseError> {
    let table = |table: Table| {
        let entries = model.range((table as u8, Vec::new())..(table as u8 + 1, Vec::new()));
        entries.map(|((_, key), value)| (key.clone(), value.clone())).collect::<Vec<_>>()
    };
    let versions = table(Table::Versions);
    for key in KEYS {
        // Ascending and descending, since a lookup may be served from the previous result.
        for rev in (1..=REVISIONS).chain((1..=REVISIONS).rev()) {
            let expected = (1..=rev).rev().find_map(|main| {
                let row = model.get(&(Table::Versions as u8, version_key(key, main)))?;
                Some((revision(main), row.clone()))
            });
            let actual = rows.newest_version(&tables::escape(key), revision(rev)).unwrap();
            prop_assert_eq!(actual, expected, "{:?} at {}", key, rev);
        }
    }
    for id in [Table::Versions, Table::Revisions, Table::Leases] {
        let mut cursor = rows.cursor(id);
        cursor.seek(&[]).unwrap();
        let mut scanned = Vec::new();
        while let Some((key, value)) = cursor.row() {
            scanned.push((key.to_vec(), Bytes::copy_from_slice(value)));
            cursor.step().unwrap();
        }
        prop_assert_eq!(scanned, table(id));
    }
    let prefixes = KEYS.iter().map(|key| tables::escape(key));
    for from in prefixes.chain(KEYS.iter().map(|key| version_key(key, REVISIONS / 2))) {
        let mut cursor = rows.cursor(Table::Versions);
        cursor.seek(&from).unwrap();
        let expected = versions.iter().find(|(key, _)| *key >= from);
        let expected = expected.map(|(key, value)| (key.as_slice(), value.as_ref()));
        prop_assert_eq!(cursor.row(), expected, "from {:?}", from);
    }
    for locality in [Locality::None, Locality::NearNext, Locality::NearPrevious] {
        let mut lookups = rows.lookups(Table::Revisions, Caching::Fill);
        // Both directions, so that the locality hint is sometimes right and sometimes wrong.
        for key in KEYS.iter().chain(KEYS.iter().rev()) {
            let expected = model.get(&(Table::Revisions as u8, key.to_vec())).cloned();
            prop_assert_eq!(&lookups.get(key, locality).unwrap(), &expected);
            prop_assert_eq!(rows.get(Table::Revisions, key).unwrap(), expected);
        }
    }
    Ok(())
}

fn update_model(model: &mut Model, change: &Change) {
    let row = (change.table as u8, change.key.clone());
    match &change.value {
        Some(value) => model.insert(row, value.clone()),
        None => model.remove(&row),
    };
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn lookups_match_model(
        steps in prop::collection::vec(step(), 1..12),
    ) {
        let dir = TempDir::new().unwrap();
        // The first reopen converts the store, with all rows written so far.
        let mut storage = super::formats::create_format_1(dir.path());
        let mut model = Model::new();
        check(&storage.snapshot(), &model)?;
        for (changes, action) in steps {
            write(&storage, &mut model, &changes, false)?;
            match action {
                Action::Continue => (),
                Action::Flush => storage.flush().unwrap(),
                Action::Compact => assert!(storage.reclaim().unwrap()),
                Action::Reopen => {
                    drop(storage);
                    storage = open(dir.path());
                }
            }
            check(&storage.snapshot(), &model)?;
        }
    }

    #[test]
    fn lookups_match_model_with_deferred_batches(
        steps in prop::collection::vec((step(), any::<bool>()), 1..16),
    ) {
        let (storage, mut model) = (Storage::open(Location::Memory).unwrap(), Model::new());
        // The task never runs, so only flushes write the backlog.
        let _task = storage.backlog_task();
        for ((changes, action), is_deferred) in steps {
            write(&storage, &mut model, &changes, is_deferred)?;
            prop_assert!(storage.may_stall_writes() || !is_deferred);
            if let Action::Flush = action {
                storage.flush().unwrap();
            }
            check(&storage.snapshot(), &model)?;
        }
    }
}

#[test]
fn deferred_batches_are_written_once_they_exceed_the_limit() {
    let storage = Storage::open(Location::Memory).unwrap();
    let _task = storage.backlog_task();
    let is_queued = [0u8, 1, 2, 3].map(|key| {
        let snapshot = storage.snapshot();
        let mut batch = snapshot.batch();
        batch.put(Table::Revisions, &[key], vec![0; 900 << 10]);
        batch.defer();
        batch.write().unwrap();
        storage.may_stall_writes()
    });
    assert_eq!(is_queued, [true, true, false, true]);
}

#[test]
fn bulk_deletions_are_written_once_they_have_too_many_layers() {
    let storage = Storage::open(Location::Memory).unwrap();
    let _task = storage.backlog_task();
    let is_queued = Vec::from_iter((2..100).map(|revision| {
        let mut keys = KeyList::default();
        keys.push(b"key", None);
        let first = SubRevision { main: Revision::from_wire(revision).unwrap(), sub: 0 };
        let snapshot = storage.snapshot();
        let mut batch = snapshot.batch();
        batch.delete_keys(Arc::new(BulkDeletion::new(keys, first, Vec::from)));
        batch.write().unwrap();
        storage.may_stall_writes()
    }));
    assert!(is_queued[0] && is_queued.contains(&false), "{is_queued:?}");
}

/// Writes one batch and checks it after each of its changes.
fn write(
    storage: &Storage,
    model: &mut Model,
    changes: &[Change],
    is_deferred: bool,
) -> Result<(), TestCaseError> {
    let snapshot = storage.snapshot();
    let mut batch = snapshot.batch();
    let before = model.clone();
    for change in changes {
        match &change.value {
            Some(value) => batch.put(change.table, &change.key, value.clone()),
            None => batch.delete(change.table, &change.key),
        }
        update_model(model, change);
        check(&batch, model)?;
    }
    if is_deferred {
        batch.defer();
    }
    batch.write().unwrap();
    check(&snapshot, &before)
}
