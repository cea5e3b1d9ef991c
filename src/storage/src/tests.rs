//! Storage API and crash tests. A crash image is a copy of the directory taken while the store is
//! open, because closing RocksDB would flush the data that a crash loses.

mod encryption;
mod formats;
pub(crate) mod tombstones;
mod versions;

use std::{fs, path::Path};

use bytes::Bytes;
use tempfile::TempDir;

use super::{Error, Import, Location, Position, Rows, Storage, tables::Table};
use orrery_types::LogId;

fn position(index: u64) -> Position {
    let membership = Bytes::from(format!("members at {index}"));
    let id = LogId { term: 1, node: 2, index };
    Position { applied: Some(id), membership: Some((id, membership)) }
}

/// Writes `rows` rows with `value`, and sets the applied index to `index`.
fn fill(storage: &Storage, index: u64, rows: usize, value: &str) {
    let snapshot = storage.snapshot();
    let mut batch = snapshot.batch();
    for row in 0..rows {
        batch.put(Table::Revisions, &(row as u64).to_be_bytes(), value.to_owned());
    }
    let (id, membership) = position(index).membership.unwrap();
    batch.put_applied(id);
    batch.put_membership(id, &membership);
    batch.write().unwrap();
}

fn rows(storage: &Storage) -> Vec<(Bytes, Bytes)> {
    let snapshot = storage.snapshot();
    let mut cursor = snapshot.cursor(Table::Revisions);
    cursor.seek(&[]).unwrap();
    let mut rows = Vec::new();
    while let Some((key, value)) = cursor.row() {
        rows.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        cursor.step().unwrap();
    }
    rows
}

fn open(path: &Path) -> Storage {
    Storage::open(Location::Directory(path)).unwrap()
}

fn crash_image(dir: &Path) -> TempDir {
    let image = TempDir::new().unwrap();
    orrery_testkit::directory::crash_copy(dir, image.path());
    image
}

fn transfer(from: &Storage, to: &Storage) -> Import {
    to.import_from(&from.snapshot()).unwrap()
}

#[test]
fn batch_reads_own_writes() {
    let storage = Storage::open(Location::Memory).unwrap();
    fill(&storage, 1, 4, "old");
    let snapshot = storage.snapshot();
    let mut batch = snapshot.batch();
    let key = |row: u64| row.to_be_bytes();
    batch.delete(Table::Revisions, &key(0));
    batch.delete(Table::Revisions, &key(1));
    batch.put(Table::Revisions, &key(2), "new");
    batch.put(Table::Revisions, &key(9), "new");
    batch.delete(Table::Revisions, &key(9));
    batch.put(Table::Revisions, &key(7), "new");
    batch.put(Table::Leases, &key(0), "of another table");

    let mut actual = Vec::new();
    let mut cursor = batch.cursor(Table::Revisions);
    cursor.seek(&[]).unwrap();
    while let Some((key, value)) = cursor.row() {
        actual.push((key[7], String::from_utf8(value.to_vec()).unwrap()));
        cursor.step().unwrap();
    }
    drop(cursor);
    assert_eq!(actual, [(2, "new".into()), (3, "old".into()), (7, "new".into())]);

    assert_eq!(batch.get(Table::Revisions, &key(0)).unwrap(), None);
    assert_eq!(batch.get(Table::Revisions, &key(3)).unwrap().unwrap(), "old");

    let expected: Vec<_> = [(2, "new"), (3, "old"), (7, "new")]
        .map(|(row, value)| (Bytes::from(key(row).to_vec()), Bytes::from(value)))
        .into();
    batch.write().unwrap();
    assert_eq!(rows(&storage), expected);
}

#[test]
fn snapshot_is_immutable() {
    let storage = Storage::open(Location::Memory).unwrap();
    fill(&storage, 1, 1, "old");
    let snapshot = storage.snapshot();
    fill(&storage, 2, 2, "new");
    assert_eq!(snapshot.get(Table::Revisions, &0u64.to_be_bytes()).unwrap().unwrap(), "old");
    assert_eq!(snapshot.get(Table::Revisions, &1u64.to_be_bytes()).unwrap(), None);
    assert_eq!(snapshot.position().unwrap(), position(1));
    assert_eq!(storage.snapshot().position().unwrap(), position(2));
}

#[test]
fn crash_loses_only_unflushed_writes() {
    let dir = TempDir::new().unwrap();
    let storage = open(dir.path());
    assert_eq!(storage.durable(), None);
    fill(&storage, 1, 10, "flushed");
    storage.flush().unwrap();
    assert_eq!(storage.durable(), position(1).applied);
    fill(&storage, 2, 10, "lost");
    assert_eq!(storage.durable(), position(1).applied);

    let image = crash_image(dir.path());
    let reopened = open(image.path());
    assert_eq!(reopened.snapshot().position().unwrap(), position(1));
    assert_eq!(reopened.durable(), position(1).applied);
    assert!(rows(&reopened).iter().all(|(_, value)| value == "flushed"));

    storage.flush().unwrap();
    let image = crash_image(dir.path());
    assert_eq!(open(image.path()).snapshot().position().unwrap(), position(2));
}

/// Simulates a non-atomic copy of a live store: the files from before `meanwhile`, with the
/// MANIFEST from after it.
fn slow_copy(dir: &Path, meanwhile: impl FnOnce()) -> TempDir {
    let copied = crash_image(dir);
    meanwhile();
    let end = crash_image(dir);
    let is_manifest = |file: &fs::DirEntry| {
        file.file_name().to_str().is_some_and(|name| name.starts_with("MANIFEST-"))
    };
    for file in fs::read_dir(end.path().join("state-1")).unwrap().map(Result::unwrap) {
        if is_manifest(&file) {
            fs::copy(file.path(), copied.path().join("state-1").join(file.file_name())).unwrap();
        }
    }
    copied
}

/// `cp -r` of a live data directory, which kubeadm runs before an upgrade, can copy the MANIFEST
/// later than the SST files. Under load, about 1 in 30 such copies lists files that it lacks, and
/// fails a normal open.
#[test]
fn partial_copy_opens_at_last_complete_state() {
    let dir = TempDir::new().unwrap();
    let storage = open(dir.path());
    for index in 1..=3 {
        fill(&storage, index, 10 * index as usize, &format!("flush {index}"));
        storage.flush().unwrap();
    }
    let expected = rows(&storage);
    let copy = slow_copy(dir.path(), || {
        for index in 4..=9 {
            fill(&storage, index, 100, &format!("flush {index}"));
            storage.flush().unwrap();
        }
        storage.reclaim().unwrap();
    });
    let before = crash_image(copy.path());
    let err = Storage::open(Location::Directory(copy.path())).err().unwrap();
    assert!(matches!(err, Error::CorruptFiles(_)), "{err}");

    let mut last_applied = None;
    let result = Storage::open_partial(Location::Directory(copy.path()), |applied| {
        last_applied = Some(applied);
        false
    });
    assert!(matches!(result.err().unwrap(), Error::Files { .. }));
    assert_eq!(last_applied, position(3).applied);
    assert_eq!(files(copy.path()), files(before.path()), "files must be unchanged");

    let recovered = Storage::open_partial(Location::Directory(copy.path()), |_| true).unwrap();
    assert_eq!(recovered.snapshot().position().unwrap(), position(3));
    assert_eq!(recovered.durable(), position(3).applied);
    assert_eq!(rows(&recovered), expected);
    fill(&recovered, 4, 50, "written after");
    recovered.flush().unwrap();
    let expected = rows(&recovered);
    drop(recovered);
    assert_eq!(rows(&open(copy.path())), expected);
}

/// Returns the names and contents of the SST, MANIFEST and CURRENT files.
fn files(dir: &Path) -> Vec<(String, Vec<u8>)> {
    let mut files = Vec::new();
    for file in fs::read_dir(dir.join("state-1")).unwrap().map(Result::unwrap) {
        let name = file.file_name().into_string().unwrap();
        if name.ends_with(".sst") || name.starts_with("MANIFEST") || name == "CURRENT" {
            files.push((name, fs::read(file.path()).unwrap()));
        }
    }
    files.sort();
    files
}

#[test]
fn import_replaces_state_and_keeps_old_readers() {
    let big = "x".repeat(300 << 10);
    let from = Storage::open(Location::Memory).unwrap();
    fill(&from, 7, 20, &big);
    let dir = TempDir::new().unwrap();
    let to = open(dir.path());
    fill(&to, 3, 30, "old");
    let old = to.snapshot();

    transfer(&from, &to).finish(&position(7)).unwrap();

    assert_eq!(rows(&to), rows(&from));
    assert_eq!(to.snapshot().position().unwrap(), position(7));
    assert_eq!(to.durable(), position(7).applied);
    assert_eq!(old.get(Table::Revisions, &29u64.to_be_bytes()).unwrap().unwrap(), "old");
    assert!(dir.path().join("state-1").exists());
    drop(old);
    assert!(!dir.path().join("state-1").exists());

    fill(&to, 8, 1, "written after");
    to.flush().unwrap();
    let image = crash_image(dir.path());
    assert_eq!(open(image.path()).snapshot().position().unwrap(), position(8));
}

#[test]
fn import_is_atomic_at_every_crash_point() {
    let from = Storage::open(Location::Memory).unwrap();
    fill(&from, 7, 20, "new");
    let dir = TempDir::new().unwrap();
    let to = open(dir.path());
    fill(&to, 3, 30, "old");
    to.flush().unwrap();
    let (old, new) = (rows(&to), rows(&from));

    let mut images = Vec::new();
    let mut import = to.begin_import().unwrap();
    images.push(("begun", crash_image(dir.path())));
    for chunk in from.snapshot().export() {
        import.chunk(chunk.unwrap()).unwrap();
        images.push(("chunk", crash_image(dir.path())));
    }
    import
        .finish_observed(&position(7), &mut |step| images.push((step, crash_image(dir.path()))))
        .unwrap();

    let mut renamed = false;
    for (step, image) in images {
        renamed |= step == "renamed";
        let reopened = open(image.path());
        let expected = if renamed { (&new, position(7)) } else { (&old, position(3)) };
        assert_eq!(rows(&reopened), *expected.0, "{step}");
        assert_eq!(reopened.snapshot().position().unwrap(), expected.1, "{step}");
        let entries = fs::read_dir(image.path()).unwrap().count();
        assert!(entries <= 4, "{step}: expected at most a generation and 3 files, got {entries}");
    }
    assert!(renamed);
}

#[test]
fn transfer_resumes_after_last_chunk() {
    let (from, to) =
        (Storage::open(Location::Memory).unwrap(), Storage::open(Location::Memory).unwrap());
    fill(&from, 7, 30, &"x".repeat(100 << 10));
    let snapshot = from.snapshot();
    let count = snapshot.export().count();
    assert!(count > 3, "{count} chunks");
    for received in 0..count {
        let mut import = to.begin_import().unwrap();
        for chunk in snapshot.export().take(received) {
            import.chunk(chunk.unwrap()).unwrap();
        }
        assert!(!import.is_complete());
        let (checksum, last_key) = import.progress();
        let mut rest = 0;
        for chunk in snapshot.export().resume(checksum, &last_key) {
            import.chunk(chunk.unwrap()).unwrap();
            rest += 1;
        }
        assert_eq!(received + rest, count);
        import.finish(&position(7)).unwrap();
        assert_eq!(rows(&to), rows(&from));
    }
}

#[test]
fn rejects_invalid_import_and_cleans_up() {
    let from = Storage::open(Location::Memory).unwrap();
    fill(&from, 7, 20, &"x".repeat(100 << 10));
    let chunks: Vec<Bytes> = from.snapshot().export().map(Result::unwrap).collect();
    assert!(chunks.len() >= 3);
    let dir = TempDir::new().unwrap();
    let to = open(dir.path());
    fill(&to, 3, 30, "old");
    let before = rows(&to);

    let check = |chunks: Vec<Bytes>, expected: Position| {
        let mut import = to.begin_import().unwrap();
        let imported = chunks.into_iter().try_for_each(|chunk| import.chunk(chunk));
        let result = imported.and_then(|()| import.finish(&expected));
        assert!(matches!(result, Err(Error::Import(_))), "{result:?}");
        assert_eq!(rows(&to), before);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 3, "state-1, CURRENT, LOCK");
    };
    check(chunks.clone(), position(8));
    check(chunks[..chunks.len() - 1].to_vec(), position(7));
    check([&chunks[..1], &chunks[2..]].concat(), position(7));
    check([&chunks[1..2], &chunks[..]].concat(), position(7));
    check([&chunks[..], &chunks[..1]].concat(), position(7));
    let mut flipped = chunks.clone();
    let mut bytes = flipped[1].to_vec();
    bytes[1000] ^= 1;
    flipped[1] = bytes.into();
    check(flipped, position(7));
    check(vec![Bytes::new()], position(7));
}

#[test]
fn rejects_invalid_or_unsupported_store() {
    let dir = TempDir::new().unwrap();
    fs::write(dir.path().join("CURRENT"), "something else").unwrap();
    assert!(matches!(Storage::open(Location::Directory(dir.path())), Err(Error::CorruptFiles(_))));

    let dir = TempDir::new().unwrap();
    let storage = open(dir.path());
    fill(&storage, 1, 1, "kept");
    drop(storage);
    fs::remove_file(dir.path().join("CURRENT")).unwrap();
    assert!(matches!(Storage::open(Location::Directory(dir.path())), Err(Error::CorruptFiles(_))));

    let dir = TempDir::new().unwrap();
    let storage = open(dir.path());
    let snapshot = storage.snapshot();
    let mut batch = snapshot.batch();
    batch.put(Table::Meta, &[0], 99u64.to_be_bytes().to_vec());
    batch.write().unwrap();
    drop((snapshot, storage));
    let error = Storage::open(Location::Directory(dir.path())).err().unwrap().to_string();
    assert!(error.contains("format 99"), "{error}");
}

#[test]
fn checksum_is_independent_of_write_history() {
    // Enough for more than one chunk of an export.
    let value = "v".repeat(1000);
    let (a, b) =
        (Storage::open(Location::Memory).unwrap(), Storage::open(Location::Memory).unwrap());
    let checksum = |storage: &Storage| storage.snapshot().checksum().unwrap();
    let empty = checksum(&a);
    assert_eq!(checksum(&b), empty);
    fill(&a, 1, 3000, &value);
    fill(&b, 9, 2000, "early");
    fill(&b, 1, 3000, &value);
    b.flush().unwrap();
    assert_ne!(checksum(&a), empty);
    assert_eq!(checksum(&a), checksum(&b));
    fill(&b, 2, 1, &value);
    assert_ne!(checksum(&a), checksum(&b));
}

#[test]
fn recovers_from_interrupted_first_start() {
    let dir = TempDir::new().unwrap();
    fs::create_dir_all(dir.path().join("state-1")).unwrap();
    fs::write(dir.path().join("state-1/LOCK"), "").unwrap();
    let storage = open(dir.path());
    fill(&storage, 1, 1, "first");
    assert_eq!(rows(&storage).len(), 1);
}

#[test]
fn store_stays_with_a_directory_that_is_replaced() {
    let tmp = TempDir::new().unwrap();
    let [path, moved, other] = ["state", "moved", "other"].map(|name| tmp.path().join(name));
    fill(&open(&other), 1, 3, "other");
    let storage = open(&path);
    fs::rename(&path, &moved).unwrap();
    fs::rename(&other, &path).unwrap();
    for index in 1..=3 {
        fill(&storage, index, 5, "own");
        storage.flush().unwrap();
    }
    drop(storage);
    assert_eq!((rows(&open(&moved)).len(), rows(&open(&path)).len()), (5, 3));
}

#[test]
fn rejects_locked_directory() {
    let dir = TempDir::new().unwrap();
    let _first = open(dir.path());
    assert!(matches!(Storage::open(Location::Directory(dir.path())), Err(Error::Files { .. })));
}

#[test]
fn reports_write_stall_before_writes_stop() {
    let dir = TempDir::new().unwrap();
    let storage = open(dir.path());
    let generation = storage.inner.current.load_full();
    generation.set_option("level0_file_num_compaction_trigger", "100").unwrap();
    generation.set_option("level0_slowdown_writes_trigger", "3").unwrap();
    // A new store already has one file.
    for (index, may_stall) in [(1, false), (2, true)] {
        fill(&storage, index, 1, "value");
        storage.flush().unwrap();
        assert_eq!(storage.may_stall_writes(), may_stall, "flush {index}");
    }
}

/// `--adopt-etcd-data` opens such a store, and a service does not run as root.
#[test]
fn store_in_memory_needs_no_writable_directory() {
    let unprivileged = std::thread::spawn(|| {
        // This affects only this thread, and has no effect unless the test runs as root.
        nix::unistd::setfsuid(65534.into());
        Storage::open(Location::Memory).map(drop)
    });
    unprivileged.join().unwrap().unwrap();
}
