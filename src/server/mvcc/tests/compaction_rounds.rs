//! Tests compaction rounds interrupted by a restart, a newer compaction or a snapshot install.

use std::collections::BTreeSet;

use super::{Store, revision};
use crate::{
    mvcc::{
        compaction::{self, Compactor},
        history, index,
    },
    storage::{
        Error, Rows,
        tables::{self, Table},
    },
};
use base::types::SubRevision;

/// Returns a store with revisions 2 to 31 and compact revision 30. An earlier round up to 7 kept
/// `c` (since deleted) and `d`.
fn compacted_twice() -> Store {
    let mut store = Store::of(&("c=0,d=0 ".to_owned() + &"a=1,b=1 -a a=2 b=2 -b ".repeat(5)));
    "e=1 -c f=1 -e".split(' ').for_each(|word| store.write(word));
    store.compact(7);
    store.clean();
    store.compact(30);
    store
}

/// Revisions of [`compacted_twice`] that survive compaction.
const LEFT: [i64; 5] = [2, 25, 28, 30, 31];

/// Checks the invariants that readers and older releases rely on: every index row has its revision
/// row, and every revision's key has an index row at that revision or at or below the compact
/// revision.
fn check_usable(store: &Store) {
    let (snapshot, mut revisions) = (store.storage.snapshot(), BTreeSet::new());
    let mut cursor = snapshot.cursor(Table::Revisions);
    cursor.seek(&[]).unwrap();
    while let Some((at, row)) = cursor.row() {
        let (at, key) = (history::parse_key(at).unwrap(), history::key(row).unwrap());
        let up_to = at.main.max(revision(30));
        assert!(index::newest(&snapshot, &key, up_to).unwrap().is_some(), "{at:?}");
        revisions.insert(at);
        cursor.step().unwrap();
    }
    let mut cursor = snapshot.cursor(Table::Versions);
    cursor.seek(&[]).unwrap();
    while let Some((key, row)) = cursor.row() {
        let (_, main, row) = index::parse(key, row).unwrap();
        assert!(revisions.contains(&SubRevision { main, sub: row.sub() }), "{main}");
        cursor.step().unwrap();
    }
    assert_eq!(store.all(30).unwrap(), "a=2 d=0 e=1 f=1");
}

/// Runs up to `steps` minimal steps. Returns `false` if the compaction has finished.
fn advance(compactor: &mut Compactor, store: &Store, steps: usize) -> bool {
    (0..steps).all(|_| {
        let step = compactor.step(&store.storage, revision(30), 1).unwrap();
        check_usable(store);
        step.more
    })
}

#[test]
fn a_restart_after_any_step_changes_nothing() {
    for steps in 0.. {
        let store = compacted_twice();
        let is_interrupted = advance(&mut Compactor::default(), &store, steps);
        assert!(!advance(&mut Compactor::default(), &store, 100));
        assert_eq!(store.stored(), LEFT, "after {steps}");
        if !is_interrupted {
            return assert!(steps > 20);
        }
    }
}

#[test]
fn the_floor_may_move_after_any_step() {
    for steps in 0..40 {
        let (mut store, mut compactor) = (compacted_twice(), Compactor::default());
        advance(&mut compactor, &store, steps);
        store.write("d=1");
        store.compact(32);
        compactor.step(&store.storage, revision(32), usize::MAX).unwrap();
        assert_eq!(store.stored(), [25, 30, 32], "after {steps}");
    }
}

#[test]
fn a_store_that_is_installed_meanwhile_is_swept_again() {
    let (store, other, mut compactor) =
        (compacted_twice(), compacted_twice(), Compactor::default());
    assert!(advance(&mut compactor, &store, 10));
    let snapshot = other.storage.snapshot();
    store.storage.copy_of(&snapshot).unwrap().finish(&snapshot.position().unwrap()).unwrap();
    assert!(!advance(&mut compactor, &store, 100));
    assert_eq!(store.stored(), LEFT);
}

#[test]
fn a_missing_revision_ends_the_round_before_it_takes_others_along() {
    let store = compacted_twice();
    let snapshot = store.storage.snapshot();
    let mut batch = snapshot.batch();
    let lost = SubRevision { main: revision(25), sub: 0 };
    batch.delete(Table::Revisions, &tables::revision_key(lost));
    batch.write().unwrap();
    assert!(matches!(compaction::finish(&store.storage), Err(Error::Corrupt { .. })));
    let Store { storage, .. } = store;
    for main in [28, 30] {
        let key = tables::revision_key(SubRevision { main: revision(main), sub: 0 });
        assert!(storage.snapshot().get(Table::Revisions, &key).unwrap().is_some());
    }
}

#[test]
fn compaction_goes_on_in_steps_while_the_floor_moves() {
    let mut store = Store::of(&"a=1 b=1 -a ".repeat(1000));
    store.compact(1500);
    assert!(Compactor::default().step(&store.storage, revision(1500), 1000).unwrap().more);
    let expected = store.all(2999).unwrap();
    store.compact(2999);
    store.clean();
    assert_eq!(store.all(2999).unwrap(), expected);
    assert_eq!(store.stored(), [2997, 2999, 3000, 3001]);
}
