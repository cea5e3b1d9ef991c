//! Tests of encrypting, rotating and decrypting an open store, with a crash after every step.

use std::{fs, path::Path};

use tempfile::TempDir;

use super::{crash_image, fill, open, position, rows, transfer};
use crate::{Location, Storage, key_usage};
use orrery_encryption::{DataKey, Keyring};

fn open_with(dir: &Path, keys: &Keyring) -> Storage {
    Storage::open(Location::WithKeys(dir, keys)).unwrap()
}

fn has_plaintext(dir: &Path) -> bool {
    fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).any(|path| {
        match fs::read(&path) {
            Ok(bytes) => bytes.windows(7).any(|part| part == b"planted"),
            Err(_) => path.is_dir() && has_plaintext(&path),
        }
    })
}

/// Rewrites all files, and checks that the store could be reopened after each step.
fn rekey(storage: &Storage, dir: &Path, keys: &Keyring) {
    for step in 0.. {
        assert!(step < 100, "{:?}", key_usage(dir));
        assert_eq!(rows(&open_with(crash_image(dir).path(), keys)), rows(storage));
        if !storage.rekey_step().unwrap() && key_usage(dir).unwrap().into_keys().eq([keys.active()])
        {
            break;
        }
    }
}

#[test]
fn open_store_is_encrypted_rotated_and_decrypted() {
    let (dir, keys) = (TempDir::new().unwrap(), Keyring::ephemeral());
    let dir = dir.path();
    for index in 1..4 {
        let storage = open(dir);
        fill(&storage, index, 10 * index as usize, "planted");
        storage.flush().unwrap();
    }
    assert!(has_plaintext(dir));
    let (storage, first) = (open_with(dir, &keys), keys.active().unwrap());
    assert_eq!(fs::read_to_string(dir.join("CURRENT")).unwrap(), "state-1 format 2 encrypted\n");
    rekey(&storage, dir, &keys);
    assert!(!has_plaintext(dir));
    keys.set_active(Some(keys.insert(DataKey::generate())));
    rekey(&storage, dir, &keys);
    assert_eq!(keys.idle(), [first]);
    keys.set_active(None);
    rekey(&storage, dir, &keys);
    storage.mark_decrypted().unwrap();
    drop(storage);
    assert_eq!(rows(&open(dir)).len(), 30);
}

#[test]
fn missing_key_is_not_corruption() {
    let (dir, keys, source) =
        (TempDir::new().unwrap(), Keyring::ephemeral(), Storage::open(Location::Memory).unwrap());
    fill(&source, 1, 10, "planted");
    transfer(&source, &open_with(dir.path(), &keys)).finish(&position(1)).unwrap();
    assert!(!has_plaintext(dir.path()));
    for wrong in [Keyring::default(), Keyring::ephemeral()] {
        let location = Location::WithKeys(dir.path(), &wrong);
        let error = Storage::open(location).unwrap_err();
        assert!(!error.is_corruption() && error.to_string().contains("encrypted"), "{error}");
        assert!(Storage::open_partial(location, |_| true).is_err());
    }
    let storage = Storage::open_partial(Location::WithKeys(dir.path(), &keys), |_| true).unwrap();
    assert_eq!((rows(&storage), storage.scrub(storage.snapshot())), (rows(&source), None));
}
