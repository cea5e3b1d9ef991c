//! Tests of the boundary between Rust and C++. The store's tests cover conversion and rotation.

use std::{fs, path::PathBuf};

use rocksdb::{ErrorKind, Options, WriteOptions};

use super::*;

const PLANTED: &[u8] = b"planted-0123456789";

fn open(dir: &Path, keys: &Keyring) -> Result<DB, rocksdb::Error> {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.set_env(&environment(keys.clone()));
    DB::open(&options, dir)
}

/// Creates a database with one row, and returns its table file.
fn populate(dir: &Path, keys: &Keyring) -> PathBuf {
    let (db, mut options) = (open(dir, keys).unwrap(), WriteOptions::default());
    options.disable_wal(true);
    db.put_opt(PLANTED, PLANTED, &options).unwrap();
    db.flush().unwrap();
    dir.join(&db.live_files().unwrap()[0].name[1..])
}

#[test]
fn only_the_key_opens_the_files() {
    let (dir, keys) = (tempfile::tempdir().unwrap(), Keyring::ephemeral());
    let table = populate(dir.path(), &keys);
    assert_eq!(inspect(&table).unwrap(), Content::Encrypted(keys.active().unwrap()));
    for file in fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().path()) {
        let bytes = fs::read(&file).unwrap();
        assert!(!bytes.windows(PLANTED.len()).any(|part| part == PLANTED), "{file:?}");
    }
    let error = open(dir.path(), &Keyring::ephemeral()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::IOError);
    assert!(error.to_string().contains(&format!("data key {}", keys.active().unwrap())), "{error}");
    assert_eq!(open(dir.path(), &keys).unwrap().get(PLANTED).unwrap().unwrap(), PLANTED);
}

#[test]
fn any_flipped_header_byte_is_corruption() {
    let (dir, keys) = (tempfile::tempdir().unwrap(), Keyring::ephemeral());
    let table = populate(dir.path(), &keys);
    let intact = fs::read(&table).unwrap();
    for position in 0..=HEADER_BYTES {
        let mut bytes = intact.clone();
        bytes[position] ^= 1;
        fs::write(&table, bytes).unwrap();
        let error = open(dir.path(), &keys).and_then(|db| db.get(PLANTED)).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Corruption, "{position}: {error}");
    }
}

#[test]
fn drop_frees_the_file_system() {
    let keys = Keyring::ephemeral();
    let env = environment(keys.clone());
    assert_eq!(keys.handles(), 2);
    drop(env);
    assert_eq!(keys.handles(), 1);
}

#[test]
fn unknown_option_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let db = open(dir.path(), &Keyring::default()).unwrap();
    assert_eq!(set_db_option(&db, c"max_manifest_file_size", c"1"), Ok(()));
    assert!(set_db_option(&db, c"absent", c"1").unwrap_err().contains("absent"));
}
