//! Defragmentation: a full manual compaction that drops deleted rows.
//!
//! RocksDB deletes a compaction's input files only when no iterator uses them. During a long read,
//! a full compaction would therefore need as much free space as the store's size. If the disk lacks
//! that, it proceeds one key range at a time and waits for readers in between.

use std::{
    path::Path,
    thread,
    time::{Duration, Instant},
};

use rocksdb::{
    BottommostLevelCompaction, CompactOptions, DEFAULT_COLUMN_FAMILY_NAME, LiveFile, properties,
};

use super::{
    Error, SizeUnit, column_families, engine::engine_error, free_bytes, generation::Generation,
};

/// How long one step waits for readers to release obsolete files.
const READERS_TIMEOUT: Duration = Duration::from_secs(60);

const READERS_POLL: Duration = Duration::from_millis(20);

impl Generation {
    /// Compacts all files. Returns false if it stopped early because readers pin needed space.
    pub(super) fn reclaim(&self) -> Result<bool, Error> {
        self.flush()?;
        let mut options = CompactOptions::default();
        // Allow concurrent compactions, and include the bottommost level, which holds most of the
        // deleted rows.
        options.set_exclusive_manual_compaction(false);
        options.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
        let low_disk = self.path().filter(|dir| !has_space(dir, 2 * self.file_bytes()));
        for name in [DEFAULT_COLUMN_FAMILY_NAME].into_iter().chain(self.families.revisions()) {
            let ends = match low_disk {
                Some(dir) => {
                    let files = self.db.live_files().map_err(engine_error)?;
                    split_keys(files, name, SizeUnit::for_dir(dir).times(2))
                }
                None => Vec::new(),
            };
            let mut from = None;
            for to in ends.iter().map(Some).chain([None]) {
                if low_disk.is_some_and(|dir| !self.wait_for_readers(dir)) {
                    return Ok(false);
                }
                let family = column_families::handle(&self.db, name);
                self.db.compact_range_cf_opt(family, from, to, &options);
                self.check_background()?;
                from = to;
            }
        }
        Ok(true)
    }

    /// Waits until a step fits on the disk or no obsolete files remain. Returns false on timeout.
    fn wait_for_readers(&self, dir: &Path) -> bool {
        let deadline = Instant::now() + READERS_TIMEOUT;
        let live = || self.stats().sum(properties::LIVE_SST_FILES_SIZE);
        while !has_space(dir, 0) && self.file_bytes() > live() {
            if Instant::now() >= deadline {
                return false;
            }
            thread::sleep(READERS_POLL);
        }
        true
    }
}

/// Returns true if writing `bytes` still leaves enough free space for 2 compactions.
fn has_space(dir: &Path, bytes: u64) -> bool {
    let needed = bytes + 2 * SizeUnit::for_dir(dir).compaction_bytes();
    free_bytes(dir).ok().is_none_or(|free| free >= needed)
}

/// Returns keys that split a column family into ranges of about `step_bytes` each.
fn split_keys(mut files: Vec<LiveFile>, family: &str, step_bytes: u64) -> Vec<Vec<u8>> {
    files.retain(|file| file.column_family_name == family);
    files.sort_by(|a, b| a.end_key.cmp(&b.end_key));
    let mut ends = Vec::new();
    let mut bytes = 0;
    for file in files {
        bytes += file.size as u64;
        if bytes >= step_bytes {
            ends.extend(file.end_key);
            bytes = 0;
        }
    }
    ends.dedup();
    ends
}
