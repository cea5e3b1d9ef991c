//! Tests conversion from storage format 1 to 2, including a crash at every step.

use std::{fs, path::Path};

use tempfile::TempDir;

use super::{crash_image, fill, open, position, rows};
use crate::{
    Error, Format, Location, Rows, Storage, column_families::Families, engine::Engine,
    tables::Table,
};

/// Creates an empty store of format 1, as release 0.1.0 did.
pub(super) fn create_format_1(path: &Path) -> Storage {
    let engine = Engine::new(Location::Directory(path)).unwrap();
    let generation = engine.create_with(1, Families::default()).unwrap();
    generation.flush().unwrap();
    fs::write(path.join("CURRENT"), "state-1\n").unwrap();
    Storage::new(engine, generation)
}

fn format_of(storage: &Storage) -> Format {
    storage.inner.current.load().families.format()
}

fn read_current(dir: &Path) -> String {
    fs::read_to_string(dir.join("CURRENT")).unwrap()
}

/// Creates and closes a store with rows before, in and after the revisions table. Returns its
/// directory and checksum.
fn create_store(format: Format) -> (TempDir, u32) {
    let dir = TempDir::new().unwrap();
    let storage =
        if format == Format::One { create_format_1(dir.path()) } else { open(dir.path()) };
    add_rows(&storage);
    (dir, storage.snapshot().checksum().unwrap())
}

fn add_rows(storage: &Storage) {
    fill(storage, 1, 10, "old");
    let snapshot = storage.snapshot();
    let mut batch = snapshot.batch();
    batch.put(Table::Leases, b"lease", "row");
    batch.write().unwrap();
}

#[test]
fn conversion_preserves_rows() {
    let (converted, _) = create_store(Format::One);
    let original = TempDir::new().unwrap();
    let one = create_format_1(original.path());
    add_rows(&one);
    let two = open(converted.path());
    assert_eq!(read_current(converted.path()), "state-1 format 2\n");
    // Overwrite the existing rows and append new ones.
    [&two, &one].into_iter().for_each(|storage| fill(storage, 2, 20, "new"));
    drop(two);
    let two = open(converted.path());
    assert_eq!((format_of(&two), format_of(&one)), (Format::Two, Format::One));
    assert_eq!((rows(&two).len(), rows(&two)), (20, rows(&one)));
    let export = |storage: &Storage| storage.snapshot().export().collect::<Vec<_>>();
    assert_eq!(export(&two), export(&one), "snapshots must not depend on the format");
}

#[test]
fn conversion_survives_crash_at_any_step() {
    let (dir, checksum) = create_store(Format::One);
    let mut steps = Vec::new();
    let mut crash = |step| steps.push((step, crash_image(dir.path())));
    let storage = Storage::open_observed(Location::Directory(dir.path()), &mut crash);
    assert_eq!(format_of(&storage.unwrap()), Format::Two);
    assert!(steps.len() > 5, "{steps:?}");
    for (step, image) in steps {
        let storage = open(image.path());
        assert_eq!(storage.snapshot().checksum().unwrap(), checksum, "{step}");
        assert_eq!(storage.durable(), position(1).applied, "{step}");
        assert_eq!(format_of(&storage), Format::Two, "{step}");
        assert_eq!(read_current(image.path()), "state-1 format 2\n", "{step}");
    }
}

#[test]
fn rejects_newer_format() {
    let (dir, _) = create_store(Format::Two);
    fs::write(dir.path().join("CURRENT"), "state-1 format 3\n").unwrap();
    let error = Storage::open(Location::Directory(dir.path())).unwrap_err().to_string();
    assert!(error.contains("has format 3; this release supports formats 1 to 2"), "{error}");
}

#[test]
fn column_families_stay_consistent_with_any_sst_missing() {
    let dir = TempDir::new().unwrap();
    let storage = open(dir.path());
    storage.set_auto_compaction(false).unwrap();
    // The third flush writes nothing to the revisions column family.
    let rows_at = [0, 10, 20, 20, 40];
    for (index, written) in (1..).zip([10, 20, 0, 40]) {
        fill(&storage, index, written, "row");
        storage.flush().unwrap();
    }
    let files = fs::read_dir(dir.path().join("state-1")).unwrap().map(|file| file.unwrap().path());
    let mut opened_at = Vec::new();
    for file in files.filter(|file| file.extension().is_some_and(|ext| ext == "sst")) {
        let copy = crash_image(dir.path());
        fs::remove_file(copy.path().join("state-1").join(file.file_name().unwrap())).unwrap();
        match Storage::open_partial(Location::Directory(copy.path()), |_| true) {
            Ok(earlier) => {
                let index = earlier.durable().unwrap().index as usize;
                assert_eq!(rows(&earlier).len(), rows_at[index], "without {}", file.display());
                opened_at.push(index);
            }
            Err(error) => {
                assert!(matches!(error, Error::Files { .. } | Error::CorruptFiles(_)), "{error}")
            }
        }
    }
    opened_at.sort_unstable();
    assert_eq!(opened_at, [1, 1, 2, 3, 3]);
}

#[test]
fn revision_ssts_move_between_levels_without_rewrite() {
    let dir = TempDir::new().unwrap();
    let storage = open(dir.path());
    let generation = storage.inner.current.load_full();
    let files = || {
        let mut files = generation.db.live_files().unwrap();
        files.retain(|file| Some(&*file.column_family_name) == generation.families.revisions());
        files
    };
    let mut flushed = Vec::new();
    for number in 0..8u64 {
        let snapshot = storage.snapshot();
        let mut batch = snapshot.batch();
        batch.put(Table::Revisions, &number.to_be_bytes(), "value");
        batch.put(Table::Leases, &number.to_be_bytes(), "row");
        batch.put_applied(position(number + 1).applied.unwrap());
        batch.write().unwrap();
        storage.flush().unwrap();
        flushed.extend(files().into_iter().map(|file| file.name).max());
    }
    generation.db.wait_for_compact(&rocksdb::WaitForCompactOptions::default()).unwrap();
    assert!(files().iter().any(|file| file.level > 0));
    let mut names: Vec<String> = files().into_iter().map(|file| file.name).collect();
    names.sort();
    assert_eq!(names, flushed);
    assert!(storage.snapshot().get(Table::Revisions, &[0; 8]).unwrap().is_some());
}
