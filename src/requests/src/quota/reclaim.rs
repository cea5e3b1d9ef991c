//! Defragmentation: reclaims the space of compacted revisions, on request or to avoid an alarm.

use std::{sync::atomic::Ordering, time::Duration};

use tokio::time::Instant;
use tracing::{info, warn};

use super::{POISONED, Quota};
use crate::{Error, uncancelled};
use orrery_storage::{SizeUnit, Storage, free_bytes, off_thread};
use orrery_tables::mvcc::Head;
use orrery_types::Revision;

/// The file size divided by this is the allowance for RocksDB tombstones that are rewritten.
const TOMBSTONE_DIVISOR: u64 = 16;

impl Quota {
    /// Reclaims the space of deleted data and waits for completion. Does not block other requests,
    /// and continues if the caller is cancelled.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the disk has too little space to rewrite the files. Fails with
    /// [`Error::Refused`] while a failing audit log blocks compaction.
    pub async fn defragment(&self) -> Result<(), Error> {
        let quota = self.clone();
        uncancelled(async move {
            // A compaction is acknowledged before this member has removed its revisions.
            if let Some(rev) = quota.compact_revision() {
                quota.0.reader.wait_compacted(rev).await?;
            }
            quota.rewrite_files().await
        })
        .await
    }

    async fn rewrite_files(&self) -> Result<(), Error> {
        let _permit = self.0.defrag_lock.acquire().await.map_err(|_| Error::Stopped)?;
        let before = self.0.storage.sizes();
        let path = self.0.disk_paths.first().cloned().unwrap_or_default();
        info!(
            path = %path.display(),
            "current-db-size-bytes" = before.on_disk,
            "current-db-size-in-use-bytes" = before.in_use,
            "defragmenting"
        );
        self.check_defrag_space().await?;
        let started = Instant::now();
        self.0.defragmentations.fetch_add(1, Ordering::Relaxed);
        let storage = self.0.storage.clone();
        let done = off_thread(move || storage.reclaim()).await;
        self.0.defragmentations.fetch_sub(1, Ordering::Relaxed);
        if !done? {
            warn!("cannot defragment: disk space is low and long-running reads pin obsolete files");
            return Err(Error::NoSpaceToDefragment);
        }
        let rows = self.0.storage.row_count();
        self.disks().iter_mut().for_each(|disk| disk.set_rows(rows));
        self.estimate().admitted = u64::MAX;
        let after = self.0.storage.sizes();
        let took = started.elapsed();
        if let Some(observer) = &*self.0.defrag_observer.lock().expect(POISONED) {
            observer(took);
        }
        info!(
            path = %path.display(),
            "current-db-size-bytes-diff" = difference(after.on_disk, before.on_disk),
            "current-db-size-bytes" = after.on_disk,
            "current-db-size-in-use-bytes-diff" = difference(after.in_use, before.in_use),
            "current-db-size-in-use-bytes" = after.in_use,
            took = ?took,
            "finished defragmenting directory"
        );
        Ok(())
    }

    /// Defragments if that would free at least `threshold_bytes`.
    pub async fn defragment_at_start(&self, threshold_bytes: u64) {
        let snapshot = self.0.storage.snapshot();
        let _guard = snapshot.cancel_on_drop();
        if let Err(error) = off_thread(move || snapshot.measure_live_size()).await {
            warn!(%error, "failed to measure the size in use");
        }
        let sizes = self.0.storage.sizes();
        if sizes.on_disk.saturating_sub(sizes.in_use) < threshold_bytes {
            info!(
                "current-db-size-bytes" = sizes.on_disk,
                "current-db-size-in-use-bytes" = sizes.in_use,
                "bootstrap-defrag-threshold-bytes" = threshold_bytes,
                "Skipping defragmentation"
            );
        } else if let Err(error) = self.defragment().await {
            warn!(%error, "failed to defragment at startup");
        }
    }

    /// Returns the number of defragmentations in progress.
    pub fn defragmentations(&self) -> i64 {
        self.0.defragmentations.load(Ordering::Relaxed)
    }

    /// Registers a callback that receives the duration of each defragmentation.
    pub fn observe_defrags(&self, observer: impl Fn(Duration) + Send + Sync + 'static) {
        *self.0.defrag_observer.lock().expect(POISONED) = Some(Box::new(observer));
    }

    /// Waits until the space of any compacted revisions is reclaimed. Rewrites files at most once
    /// per compaction.
    ///
    /// # Errors
    /// Fails like [`Quota::defragment`].
    pub(super) async fn reclaim_compacted(&self) -> Result<(), Error> {
        let Some(rev) = self.compact_revision() else { return Ok(()) };
        let quota = self.clone();
        let task = uncancelled(async move {
            let _permit = quota.0.reclaim_lock.acquire().await.map_err(|_| Error::Stopped)?;
            if *quota.0.reclaimed_rev.lock().expect(POISONED) >= Some(rev) {
                return Ok(());
            }
            quota.0.reader.wait_compacted(rev).await?;
            *quota.0.reclaimed_rev.lock().expect(POISONED) = Some(rev);
            let result = quota.rewrite_files().await;
            result.inspect_err(|error| warn!(%error, "failed to reclaim compacted revisions"))
        });
        task.await
    }

    fn compact_revision(&self) -> Option<Revision> {
        Head::read(&self.0.storage.snapshot()).ok()?.compact_rev
    }

    /// Checks that there is space for one compaction step, or for all live rows if that is less.
    async fn check_defrag_space(&self) -> Result<(), Error> {
        let Some(dir) = self.0.disk_paths.first() else { return Ok(()) };
        let files = self.0.storage.file_bytes();
        let step = SizeUnit::for_dir(dir).compaction_bytes().min(files);
        let Some(free) = free_bytes(dir).ok().filter(|free| *free < step) else { return Ok(()) };
        let storage = self.0.storage.clone();
        let tombstones = files / TOMBSTONE_DIVISOR;
        if !off_thread(move || rows_fit(&storage, free.saturating_sub(tombstones))).await? {
            warn!(free, needed = step, "not enough disk space to defragment");
            return Err(Error::NoSpaceToDefragment);
        }
        Ok(())
    }
}

/// Returns whether the live rows take at most `capacity` bytes uncompressed.
fn rows_fit(storage: &Storage, mut capacity: u64) -> Result<bool, orrery_storage::Error> {
    let snapshot = storage.snapshot();
    for chunk in snapshot.export() {
        let Some(rest) = capacity.checked_sub(chunk?.len() as u64) else { return Ok(false) };
        capacity = rest;
    }
    Ok(true)
}

fn difference(after: u64, before: u64) -> i64 {
    after.cast_signed().wrapping_sub(before.cast_signed())
}
