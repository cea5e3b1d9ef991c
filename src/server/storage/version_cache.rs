//! The newest version of the keys that were written last, so that most comparisons, puts and gets
//! need no search in RocksDB.
//!
//! It is told of each change before that can be read, so it is never behind a reader. It has only
//! what the store has too, and may forget anything: then readers search. It starts empty, so no
//! start waits for it.

use std::{
    collections::HashMap,
    hash::{BuildHasher, BuildHasherDefault, Hash, Hasher, RandomState},
    sync::{Mutex, MutexGuard},
};

use bytes::Bytes;

use super::Found;
use base::types::Revision;

/// Parts with locks of their own. One grows or is thinned out in a fraction of a millisecond.
const SHARDS: usize = 256;

/// Keys in a part: what a hash table of 8,192 places holds. All parts have up to 1.8 million keys
/// in 100 MB, which is more than the largest Kubernetes clusters have objects.
const SHARD_KEYS_MAX: usize = 7168;

/// Longer rows are not kept: those of leased keys that were written billions of times.
const ROW_BYTES_MAX: usize = 23;

/// What is known of one generation of the store.
pub(super) struct Newest {
    /// Secret, so that clients can't choose keys with the same fingerprint.
    hasher: RandomState,
    shards: Vec<Mutex<Shard>>,
}

/// What a batch does to the versions of a key.
pub(super) enum Change {
    /// It has a version that is newer than all others.
    Newest(Found),
    /// It has another version, of any age.
    Added,
    Removed(Revision),
}

/// Stands for a key, however long that is. Two of a billion keys have the same with a chance of one
/// in 10^20, far below that of a damaged row passing its checksum.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Fingerprint([u64; 2]);

#[derive(Default)]
struct Shard(HashMap<Fingerprint, Version, BuildHasherDefault<AsItIs>>);

#[derive(Clone, Copy)]
struct Version {
    main: Revision,
    bytes: u8,
    row: [u8; ROW_BYTES_MAX],
}

/// Hashes what is a hash already.
#[derive(Default)]
struct AsItIs(u64);

impl Default for Newest {
    fn default() -> Newest {
        let shards = (0..SHARDS).map(|_| Mutex::default()).collect();
        Newest { hasher: RandomState::new(), shards }
    }
}

impl Newest {
    pub(super) fn fingerprint(&self, key: &[u8]) -> Fingerprint {
        Fingerprint([0u8, 1].map(|half| self.hasher.hash_one((half, key))))
    }

    /// The version of a key at a revision, if it is known to be the newest of all.
    pub(super) fn at(&self, key: &[u8], at: Revision) -> Option<Found> {
        let key = self.fingerprint(key);
        let Version { main, bytes, row } = *self.shard(key).0.get(&key)?;
        (main <= at).then(|| (main, Bytes::copy_from_slice(&row[..bytes.into()])))
    }

    /// Must be called before the change can be read.
    pub(super) fn note(&self, key: Fingerprint, change: Change) {
        let mut shard = self.shard(key);
        let known = match change {
            Change::Newest(found) => {
                fail::fail_point!("newest-not-replaced", shard.0.contains_key(&key), |_| ());
                Version::of(&found)
            }
            Change::Added => None,
            Change::Removed(main) => shard.0.get(&key).copied().filter(|it| it.main != main),
        };
        match known {
            Some(version) => shard.insert(key, version),
            None => drop(shard.0.remove(&key)),
        }
    }

    fn shard(&self, key: Fingerprint) -> MutexGuard<'_, Shard> {
        let shard = &self.shards[key.0[1] as usize % SHARDS];
        shard.lock().expect("no code panics while it holds this lock")
    }
}

impl Shard {
    fn insert(&mut self, key: Fingerprint, version: Version) {
        if let Some(known) = self.0.get_mut(&key) {
            *known = version;
            return;
        }
        // Asked of the table, whose removed keys take up places too: it must not grow once more.
        if self.0.len() == self.0.capacity() && self.0.len() >= SHARD_KEYS_MAX / 2 {
            let mut all: Vec<_> = self.0.drain().collect();
            let older = all.len() - SHARD_KEYS_MAX / 2;
            all.select_nth_unstable_by_key(older, |(_, version)| version.main);
            self.0.reserve(SHARD_KEYS_MAX);
            self.0.extend(all.drain(older..));
        }
        self.0.insert(key, version);
    }
}

impl Version {
    fn of((main, found): &Found) -> Option<Version> {
        let mut row = [0; ROW_BYTES_MAX];
        row.get_mut(..found.len())?.copy_from_slice(found);
        Some(Version { main: *main, bytes: u8::try_from(found.len()).ok()?, row })
    }
}

impl Hash for Fingerprint {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        hasher.write_u64(self.0[0]);
    }
}

impl Hasher for AsItIs {
    fn write(&mut self, _: &[u8]) {
        unreachable!("a fingerprint is written as a number");
    }

    fn write_u64(&mut self, hash: u64) {
        self.0 = hash;
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn revision(number: i64) -> Revision {
        Revision::from_wire(number).unwrap()
    }

    fn found(main: i64, bytes: usize) -> Found {
        (revision(main), vec![7; bytes].into())
    }

    #[test]
    fn a_key_is_known_from_its_newest_version_on_while_that_is_certain() {
        let newest = Newest::default();
        let note = |change| newest.note(newest.fingerprint(b"key"), change);
        let at = |number| newest.at(b"key", revision(number));
        note(Change::Newest(found(5, 3)));
        assert_eq!([at(4), at(5), at(9)], [None, Some(found(5, 3)), Some(found(5, 3))]);
        assert_eq!(newest.at(b"other", revision(9)), None);
        note(Change::Removed(revision(4)));
        assert_eq!(at(9), Some(found(5, 3)));
        let too_long = Change::Newest(found(6, ROW_BYTES_MAX + 1));
        for doubt in [Change::Removed(revision(5)), Change::Added, too_long] {
            note(Change::Newest(found(5, ROW_BYTES_MAX)));
            assert_eq!(at(9), Some(found(5, ROW_BYTES_MAX)));
            note(doubt);
            assert_eq!(at(9), None);
        }
    }

    #[test]
    fn memory_is_bounded_and_the_keys_written_last_stay() {
        let (newest, mut shard) = (Newest::default(), Shard::default());
        let key = |number: i64| newest.fingerprint(&number.to_be_bytes());
        for number in 1..=50_000 {
            shard.insert(key(number), Version::of(&found(number, 1)).unwrap());
            if number % 3 == 0 {
                shard.0.remove(&key(number - 1));
            }
            assert!(shard.0.capacity() <= SHARD_KEYS_MAX, "{}", shard.0.capacity());
        }
        assert!((45_000..50_000).step_by(3).all(|number| shard.0.contains_key(&key(number))));
    }
}
