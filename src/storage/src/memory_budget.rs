//! The memory budget: one size from which the caches and write buffers are derived.

use super::{Error, Storage};

const MIB: u64 = 1 << 20;

/// The automatic budget of an empty store.
const BASE_BYTES: u64 = 64 * MIB;

/// The store counts half towards the automatic budget up to this size, and a quarter beyond it.
const SMALL_STORE_BYTES: u64 = 1 << 30;

/// Memory, in bytes, for a member's caches and write buffers. They fill only as they are used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryBudget(u64);

impl MemoryBudget {
    /// The smallest budget. Below it, flushes are too frequent for RocksDB to keep up.
    pub const MIN_BYTES: u64 = 32 * MIB;

    /// Returns a budget of `bytes`, but at least [`MemoryBudget::MIN_BYTES`].
    pub fn fixed(bytes: u64) -> MemoryBudget {
        MemoryBudget(bytes.max(MemoryBudget::MIN_BYTES))
    }

    /// Returns the budget for a store size. It takes at most a third of the memory limit; the rest
    /// is for requests, compactions, the allocator and the page cache.
    pub fn automatic(store_bytes: u64, limit_bytes: Option<u64>) -> MemoryBudget {
        let wanted = BASE_BYTES + store_bytes / 4 + store_bytes.min(SMALL_STORE_BYTES) / 4;
        MemoryBudget::fixed(limit_bytes.map_or(wanted, |limit| wanted.min(limit / 3)))
    }

    pub fn bytes(self) -> u64 {
        self.0
    }

    /// Returns the size of the Raft log's entry cache.
    pub fn log_cache_bytes(self) -> u64 {
        (self.0 / 16).min(16 * MIB)
    }

    /// Returns the size of one memtable. It changes in steps, because each change writes a file.
    fn write_buffer_bytes(self) -> u64 {
        const STEP: u64 = 4 * MIB;
        (self.0 / 8 / STEP * STEP).min(32 * MIB)
    }

    /// Returns the size of the block cache plus the latest-version cache. Allows for 3 memtables:
    /// one per column family, and one being flushed.
    fn read_cache_bytes(self) -> u64 {
        self.0 - self.log_cache_bytes() - 3 * self.write_buffer_bytes()
    }
}

impl Storage {
    /// Resizes the caches and memtables. The block cache gets what the latest-version cache does
    /// not use, so this should be repeated as keys are written. May block on disk I/O.
    ///
    /// # Errors
    /// Fails if RocksDB cannot save its options. The caches are resized regardless.
    pub fn set_memory_budget(&self, budget: MemoryBudget) -> Result<(), Error> {
        let generation = self.inner.current.load_full();
        let tuning = &self.inner.engine.tuning;
        let caches = usize::try_from(budget.read_cache_bytes()).unwrap_or(usize::MAX);
        let used = generation.versions.resize(caches / 3 * 2);
        tuning.resize_block_cache(caches.saturating_sub(used));
        generation.resize_write_buffer(tuning.resize_write_buffer(budget.write_buffer_bytes()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn follows_store_size_up_to_a_third_of_the_limit() {
        let budget = |store, limit: Option<u64>| {
            MemoryBudget::automatic(store * MIB, limit.map(|limit| limit * MIB)).bytes() / MIB
        };
        assert_eq!([0, 512, 4096].map(|store| budget(store, None)), [64, 320, 1344]);
        assert_eq!([48, 256, 8192].map(|limit| budget(4096, Some(limit))), [32, 85, 1344]);
    }

    #[test]
    fn every_budget_has_memtables_and_leaves_half_for_reads() {
        for budget in (0..600).map(|mib| mib * MIB).chain([u64::MAX]).map(MemoryBudget::fixed) {
            assert!(budget.write_buffer_bytes() >= 4 * MIB, "{budget:?}");
            assert!(budget.read_cache_bytes() >= budget.bytes() / 2, "{budget:?}");
        }
    }
}
