//! Tests compaction rounds interrupted by a restart, a newer compaction or a snapshot install.

use std::collections::BTreeSet;

use super::{Store, revision};
use crate::mvcc::{
    compaction::{self, Compactor},
    history, index,
};
use orrery_storage::{
    Error, Rows,
    tables::{self, Table},
};
use orrery_types::SubRevision;

/// Returns a store with revisions 2 to 31 and compact revision 30. An earlier round up to 7 kept
/// `c` (since deleted) and `d`.
fn compacted_twice() -> Store {
    let mut store = Store::parse(&("c=0,d=0 ".to_owned() + &"a=1,b=1 -a a=2 b=2 -b ".repeat(5)));
    "e=1 -c f=1 -e".split(' ').for_each(|txn| store.write(txn));
    store.compact(7);
    store.purge();
    store.compact(30);
    store
}

/// Revisions of [`compacted_twice`] that survive compaction.
const KEPT: [i64; 5] = [2, 25, 28, 30, 31];

/// Checks the invariants that readers and older releases rely on: every index row has its revision
/// row, and every revision's key has an index row at that revision or at or below the compact
/// revision.
fn check_invariants(store: &Store) {
    let (snapshot, mut revisions) = (store.storage.snapshot(), BTreeSet::new());
    let mut cursor = snapshot.cursor(Table::Revisions);
    cursor.seek(&[]).unwrap();
    while let Some((rev, row)) = cursor.row() {
        let (rev, key) = (history::parse_key(rev).unwrap(), history::key(row).unwrap());
        let up_to = rev.main.max(revision(30));
        assert!(index::latest(&snapshot, &key, up_to).unwrap().is_some(), "{rev:?}");
        revisions.insert(rev);
        cursor.step().unwrap();
    }
    let mut cursor = snapshot.cursor(Table::Versions);
    cursor.seek(&[]).unwrap();
    while let Some((key, row)) = cursor.row() {
        let (_, main, row) = index::parse(key, row).unwrap();
        assert!(revisions.contains(&SubRevision { main, sub: row.sub() }), "{main}");
        cursor.step().unwrap();
    }
    assert_eq!(store.dump(30).unwrap(), "a=2 d=0 e=1 f=1");
}

/// Runs up to `steps` minimal steps. Returns `false` if the compaction has finished.
fn advance(compactor: &mut Compactor, store: &Store, steps: usize) -> bool {
    (0..steps).all(|_| {
        let step = compactor.step(&store.storage, revision(30), 1).unwrap();
        check_invariants(store);
        step.more
    })
}

#[test]
fn resumes_after_restart_at_any_step() {
    for steps in 0.. {
        let store = compacted_twice();
        let is_interrupted = advance(&mut Compactor::default(), &store, steps);
        assert!(!advance(&mut Compactor::default(), &store, 100));
        assert_eq!(store.revisions(), KEPT, "after {steps}");
        if !is_interrupted {
            return assert!(steps > 20);
        }
    }
}

#[test]
fn compact_revision_may_advance_at_any_step() {
    for steps in 0..40 {
        let (mut store, mut compactor) = (compacted_twice(), Compactor::default());
        advance(&mut compactor, &store, steps);
        store.write("d=1");
        store.compact(32);
        compactor.step(&store.storage, revision(32), usize::MAX).unwrap();
        assert_eq!(store.revisions(), [25, 30, 32], "after {steps}");
    }
}

#[test]
fn snapshot_install_restarts_sweep() {
    let (store, other, mut compactor) =
        (compacted_twice(), compacted_twice(), Compactor::default());
    assert!(advance(&mut compactor, &store, 10));
    let snapshot = other.storage.snapshot();
    store.storage.import_from(&snapshot).unwrap().finish(&snapshot.position().unwrap()).unwrap();
    assert!(!advance(&mut compactor, &store, 100));
    assert_eq!(store.revisions(), KEPT);
}

#[test]
fn missing_revision_aborts_round_without_data_loss() {
    let store = compacted_twice();
    let snapshot = store.storage.snapshot();
    let mut batch = snapshot.batch();
    let lost = SubRevision { main: revision(25), sub: 0 };
    batch.delete(Table::Revisions, &tables::revision_key(lost));
    batch.write().unwrap();
    assert!(matches!(compaction::finish(&store.storage), Err(Error::Corrupt { .. })));
    for main in [28, 30] {
        let key = tables::revision_key(SubRevision { main: revision(main), sub: 0 });
        assert!(store.storage.snapshot().get(Table::Revisions, &key).unwrap().is_some());
    }
}

#[test]
fn partial_round_continues_to_newer_target() {
    let mut store = Store::parse(&"a=1 b=1 -a ".repeat(1000));
    store.compact(1500);
    assert!(Compactor::default().step(&store.storage, revision(1500), 1000).unwrap().more);
    let expected = store.dump(2999).unwrap();
    store.compact(2999);
    store.purge();
    assert_eq!(store.dump(2999).unwrap(), expected);
    assert_eq!(store.revisions(), [2997, 2999, 3000, 3001]);
}
