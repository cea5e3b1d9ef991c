//! Cache of the latest version of recently written keys, which saves most compares, puts and gets a
//! RocksDB seek.
//!
//! The cache is updated before a change becomes visible, so it is never behind a reader. It only
//! duplicates the store and may evict anything; a miss falls back to a seek. It starts empty, so it
//! does not delay startup.

use std::{
    collections::HashMap,
    hash::{BuildHasher, BuildHasherDefault, Hash, Hasher, RandomState},
    sync::{Mutex, MutexGuard},
};

use bytes::Bytes;

use super::FoundVersion;
use orrery_types::Revision;

/// Number of independently locked shards, so that resizing or evicting one is brief.
const SHARDS: usize = 256;

/// Maximum keys per shard until the cache is resized: 1.8 million keys in 100 MB in total.
const SHARD_KEYS_MAX: usize = 7168;

/// A hash table has a power of two of groups. Each has 8 buckets and holds up to 7 keys.
const GROUP_KEYS: usize = 7;
const GROUP_BYTES: usize = 8 * (size_of::<(Fingerprint, Version)>() + 1);

/// Maximum cached row size. Only leased keys written billions of times exceed it.
const ROW_BYTES_MAX: usize = 23;

/// The cached latest versions of one generation.
pub(super) struct LatestVersionCache {
    /// Randomly keyed, so that clients cannot construct fingerprint collisions.
    hasher: RandomState,
    shards: Vec<Mutex<Shard>>,
}

/// A change to a key's versions.
pub(super) enum Change {
    /// A new latest version was added.
    Newest(FoundVersion),
    /// A version was added that may or may not be the latest.
    Added,
    Removed(Revision),
    /// A bulk deletion added a tombstone, which later versions may already have superseded.
    Deleted(Revision),
}

/// A 128-bit hash used in place of the key. The collision probability among 1 billion keys is 1 in
/// 10^20, far below that of a corrupt row passing its checksum.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Fingerprint([u64; 2]);

struct Shard {
    versions: HashMap<Fingerprint, Version, BuildHasherDefault<IdentityHasher>>,
    keys_max: usize,
}

impl Default for Shard {
    fn default() -> Shard {
        Shard { versions: HashMap::default(), keys_max: SHARD_KEYS_MAX }
    }
}

#[derive(Clone, Copy)]
struct Version {
    main: Revision,
    len: u8,
    row: [u8; ROW_BYTES_MAX],
}

/// A pass-through hasher for values that are already hashes.
#[derive(Default)]
struct IdentityHasher(u64);

impl Default for LatestVersionCache {
    fn default() -> LatestVersionCache {
        let shards = (0..SHARDS).map(|_| Mutex::default()).collect();
        LatestVersionCache { hasher: RandomState::new(), shards }
    }
}

impl LatestVersionCache {
    pub(super) fn fingerprint(&self, key: &[u8]) -> Fingerprint {
        Fingerprint([0u8, 1].map(|half| self.hasher.hash_one((half, key))))
    }

    /// Returns the key's latest version if it is cached and not newer than the given revision.
    pub(super) fn at(&self, key: &[u8], at: Revision) -> Option<FoundVersion> {
        let key = self.fingerprint(key);
        let Version { main, len, row } = *self.shard(key).versions.get(&key)?;
        (main <= at).then(|| (main, Bytes::copy_from_slice(&row[..len.into()])))
    }

    /// Applies a change. Must be called before a user of the cache can see the change.
    pub(super) fn update(&self, key: Fingerprint, change: Change) {
        let mut shard = self.shard(key);
        let cached = match change {
            Change::Newest(latest) => {
                fail::fail_point!("newest-not-replaced", shard.versions.contains_key(&key), |_| ());
                Version::new(&latest)
            }
            Change::Added => None,
            Change::Removed(main) => shard.versions.get(&key).copied().filter(|v| v.main != main),
            Change::Deleted(main) => shard.versions.get(&key).copied().filter(|v| v.main > main),
        };
        match cached {
            Some(version) => shard.insert(key, version),
            None => drop(shard.versions.remove(&key)),
        }
    }

    /// Limits the cache to `bytes`, and returns the bytes that it uses now.
    pub(super) fn resize(&self, bytes: usize) -> usize {
        let groups = (bytes / GROUP_BYTES).max(SHARDS);
        let groups_each = 1 << (groups / SHARDS).ilog2();
        // The remainder doubles the limit of the shards that have the most keys.
        let doubled = groups / groups_each - SHARDS;
        let resize = |(rank, shard): (usize, &Mutex<Shard>)| {
            let keys_max = GROUP_KEYS * groups_each * if rank < doubled { 2 } else { 1 };
            let mut shard = shard.lock().expect("lock poisoned");
            shard.keys_max = keys_max;
            if shard.versions.capacity() > keys_max {
                shard.evict();
            }
            shard.versions.capacity() / GROUP_KEYS * GROUP_BYTES
        };
        self.shards.iter().rev().enumerate().map(resize).sum()
    }

    /// Locks the key's shard. The last shard gets twice as many keys as the first, so that their
    /// tables double one after another and the cache grows in small steps.
    fn shard(&self, key: Fingerprint) -> MutexGuard<'_, Shard> {
        let uniform = 1.0 + f32::from(key.0[1] as u16) / 65536.0;
        let shard = &self.shards[(uniform.log2() * SHARDS as f32) as usize];
        shard.lock().expect("lock poisoned")
    }
}

impl Shard {
    fn insert(&mut self, key: Fingerprint, version: Version) {
        if let Some(cached) = self.versions.get_mut(&key) {
            *cached = version;
            return;
        }
        // Check the real capacity, which deleted slots reduce: the table must not grow again.
        if self.versions.len() == self.versions.capacity()
            && self.versions.len() >= self.keys_max / 2
        {
            self.evict();
        }
        self.versions.insert(key, version);
    }

    /// Rebuilds the table at its maximum size, at most half full with the newest versions.
    fn evict(&mut self) {
        let mut all: Vec<_> = self.versions.drain().collect();
        let older = all.len().saturating_sub(self.keys_max / 2);
        if older > 0 {
            all.select_nth_unstable_by_key(older, |(_, version)| version.main);
        }
        self.versions.shrink_to(self.keys_max);
        self.versions.reserve(self.keys_max);
        self.versions.extend(all.drain(older..));
    }
}

impl Version {
    fn new((main, data): &FoundVersion) -> Option<Version> {
        let mut row = [0; ROW_BYTES_MAX];
        row.get_mut(..data.len())?.copy_from_slice(data);
        Some(Version { main: *main, len: u8::try_from(data.len()).ok()?, row })
    }
}

impl Hash for Fingerprint {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        hasher.write_u64(self.0[0]);
    }
}

impl Hasher for IdentityHasher {
    fn write(&mut self, _: &[u8]) {
        unreachable!("fingerprints use write_u64");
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

    fn entry(main: i64, len: usize) -> FoundVersion {
        (revision(main), vec![7; len].into())
    }

    #[test]
    fn serves_latest_version_until_invalidated() {
        let cache = LatestVersionCache::default();
        let update = |change| cache.update(cache.fingerprint(b"key"), change);
        let at = |number| cache.at(b"key", revision(number));
        update(Change::Newest(entry(5, 3)));
        assert_eq!([at(4), at(5), at(9)], [None, Some(entry(5, 3)), Some(entry(5, 3))]);
        assert_eq!(cache.at(b"other", revision(9)), None);
        update(Change::Removed(revision(4)));
        assert_eq!(at(9), Some(entry(5, 3)));
        let too_long = Change::Newest(entry(6, ROW_BYTES_MAX + 1));
        for change in [Change::Removed(revision(5)), Change::Added, too_long] {
            update(Change::Newest(entry(5, ROW_BYTES_MAX)));
            assert_eq!(at(9), Some(entry(5, ROW_BYTES_MAX)));
            update(change);
            assert_eq!(at(9), None);
        }
    }

    #[test]
    fn resize_frees_memory_and_keeps_recent_keys() {
        let cache = LatestVersionCache::default();
        for number in 1..=50_000i64 {
            cache
                .update(cache.fingerprint(&number.to_be_bytes()), Change::Newest(entry(number, 1)));
        }
        assert!(cache.resize(64 << 20) > 2 << 20);
        assert!(cache.resize(1 << 20) <= 1 << 20);
        let is_cached = |number: i64| cache.at(&number.to_be_bytes(), revision(50_000)).is_some();
        assert_eq!((is_cached(1), is_cached(50_000)), (false, true));
    }

    #[test]
    fn retains_keys_while_limit_grows_with_them() {
        const KEYS: i64 = 120_000;
        let cache = LatestVersionCache::default();
        for number in 1..=KEYS {
            if number % 1000 == 1 {
                let limit = (90 * number as usize).max(4 << 20);
                assert!(cache.resize(limit) <= limit);
            }
            let key = cache.fingerprint(&number.to_be_bytes());
            cache.update(key, Change::Newest(entry(number, 1)));
        }
        let is_evicted = |number: &i64| cache.at(&number.to_be_bytes(), revision(KEYS)).is_none();
        let evicted = (1..=KEYS).filter(is_evicted).count();
        assert!(evicted < 6000, "{evicted}");
    }

    #[test]
    fn every_fingerprint_has_a_shard() {
        let cache = LatestVersionCache::default();
        for hash in [0, u64::MAX] {
            assert!(cache.shard(Fingerprint([hash; 2])).versions.is_empty());
        }
    }

    #[test]
    fn evicts_oldest_keys_to_bound_memory() {
        let (cache, mut shard) = (LatestVersionCache::default(), Shard::default());
        let key = |number: i64| cache.fingerprint(&number.to_be_bytes());
        for number in 1..=50_000 {
            shard.insert(key(number), Version::new(&entry(number, 1)).unwrap());
            if number % 3 == 0 {
                shard.versions.remove(&key(number - 1));
            }
            assert!(shard.versions.capacity() <= SHARD_KEYS_MAX, "{}", shard.versions.capacity());
        }
        assert!(
            (45_000..50_000).step_by(3).all(|number| shard.versions.contains_key(&key(number)))
        );
    }
}
