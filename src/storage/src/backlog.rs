//! The write backlog: batches that readers already see, but that are not in RocksDB yet.
//!
//! RocksDB takes seconds to insert the tombstones of a large deletion, and accepts no other write
//! meanwhile. Such a batch is therefore only queued here, as are all batches after it until a
//! background task has emptied the queue:
//!
//! ```text
//!                                  RocksDB     backlog
//! entry 8 deletes 300,000 keys     up to 7     8          the task starts to write 8
//! entries 9 and 10 are puts        up to 7     8 9 10     all three are acknowledged
//! the task has written 8           up to 8     9 10
//! the task has written 9 and 10    up to 10               batches go directly to RocksDB again
//! ```
//!
//! A [deferred](super::Batch::defer) batch is queued as well, so that its writer can prepare the
//! next one while RocksDB inserts it.
//!
//! Invariants:
//!
//! 1. RocksDB receives whole batches, atomically and in order. A crash loses the backlog as it
//!    loses the memtables, and the Raft log is replayed. The stored rows are the same either way.
//! 2. A layer leaves the backlog only after it is written. A reader takes its layers and its
//!    RocksDB snapshot under one lock, so it may see a change twice but never misses one.
//! 3. The latest-version cache learns of a bulk deletion just before the deletion leaves the
//!    backlog, and of any other change before it enters. Readers whose layers have a bulk deletion
//!    therefore do not use that cache.
//! 4. A flush writes the backlog first, so the Raft log is never purged past it.
//! 5. The backlog is bounded: beyond its limits, the writer of a batch empties it.

use std::{
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio::sync::Notify;

use super::{
    Error, Storage,
    generation::Generation,
    layer::{self, Layer},
    off_thread, tables,
    version_cache::Change,
};
use orrery_memory::limits;

/// Limit on the keys and values that are queued behind the write in progress.
const QUEUED_BYTES_MAX: usize = 16 << 20;

/// The same limit for a backlog without a bulk deletion. Its writes are short, unless RocksDB is
/// overloaded, and then a longer queue would only use memory.
const DEFERRED_BYTES_MAX: usize = 2 << 20;

/// Limit on the number of layers, since a read searches each one.
const LAYERS_MAX: usize = 32;

/// Larger layers are not merged, because copying them would take more than a few milliseconds.
const MERGE_ROWS_MAX: usize = 16 << 10;

/// Test builds keep each backlog this long, so that other requests and faults encounter it.
const TEST_DELAY: Duration = Duration::from_millis(100);

/// The backlog of one generation.
pub(super) struct Backlog {
    queue: Mutex<Queue>,
    /// Held while layers are written.
    write_lock: Mutex<()>,
    task: Arc<BacklogTask>,
}

/// Connects all generations of a store to [`Storage::backlog_task`].
#[derive(Default)]
pub(super) struct BacklogTask {
    exists: AtomicBool,
    wake: Notify,
}

#[derive(Default)]
struct Queue {
    /// Oldest first.
    layers: Vec<Arc<Layer>>,
    /// Number of layers that are being written.
    writing: usize,
    /// Size of the other layers, without bulk deletions.
    bytes: usize,
    /// Whether a bulk deletion was queued since the queue was last empty.
    had_deletion: bool,
    failure: Option<Error>,
}

impl Backlog {
    pub(super) fn new(task: Arc<BacklogTask>) -> Backlog {
        Backlog { queue: Mutex::default(), write_lock: Mutex::default(), task }
    }

    /// Returns whether a batch may go directly to RocksDB.
    pub(super) fn is_empty(&self) -> bool {
        fail::fail_point!("backlog-overtaken", |_| true);
        self.queue().layers.is_empty()
    }

    /// Returns whether [`Storage::backlog_task`] writes this backlog.
    pub(super) fn has_task(&self) -> bool {
        self.task.exists.load(Ordering::Relaxed)
    }

    /// Returns the layers, and the RocksDB snapshot that `snapshot` takes (invariant 2).
    pub(super) fn layers_with<T>(&self, snapshot: impl Fn() -> T) -> (Vec<Arc<Layer>>, T) {
        let queue = self.queue();
        fail::fail_point!("deferred-rows-hidden", !queue.had_deletion, |_| (vec![], snapshot()));
        (queue.layers.clone(), snapshot())
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().expect("lock poisoned")
    }
}

impl Queue {
    /// Appends a layer, and merges layers of similar size to keep their number logarithmic.
    fn push(&mut self, mut layer: Arc<Layer>) {
        if let Layer::Rows(rows) = &*layer {
            let sizes =
                rows.iter().map(|(key, row)| key.len() + row.as_deref().map_or(0, <[u8]>::len));
            self.bytes += sizes.sum::<usize>();
        }
        while let Layer::Rows(newer) = &*layer
            && let Some(Layer::Rows(older)) = self.layers[self.writing..].last().map(Arc::as_ref)
            && older.len() <= MERGE_ROWS_MAX.min(2 * newer.len())
        {
            let mut merged = older.clone();
            merged.append(&mut newer.clone());
            self.layers.pop();
            layer = Arc::new(Layer::Rows(merged));
        }
        self.layers.push(layer);
    }
}

impl Generation {
    /// Appends the layers of one batch to the backlog.
    ///
    /// # Errors
    /// Fails if this or an earlier batch could not be written.
    pub(super) fn enqueue(&self, layers: Vec<Arc<Layer>>) -> Result<(), Error> {
        // The whole backlog becomes one write batch, and each deletion was admitted on its own.
        if layer::has_deletion(&layers) {
            let queued = deletion_bytes(&self.backlog.queue().layers);
            if queued > 0 && queued + deletion_bytes(&layers) > limits::deletion_bytes() / 2 {
                self.write_backlog()?;
            }
        }
        let can_defer = {
            let mut queue = self.backlog.queue();
            debug_assert!(
                queue.failure.is_some() || queue.layers.len() <= LAYERS_MAX,
                "invariant 5: the previous batch has left {} layers",
                queue.layers.len()
            );
            queue.had_deletion |= layer::has_deletion(&layers);
            for layer in layers {
                queue.push(layer);
            }
            let bytes_max = if queue.had_deletion { QUEUED_BYTES_MAX } else { DEFERRED_BYTES_MAX };
            queue.failure.is_none() && queue.bytes <= bytes_max && queue.layers.len() <= LAYERS_MAX
        };
        if can_defer && self.backlog.has_task() {
            self.backlog.task.wake.notify_one();
            return Ok(());
        }
        self.write_backlog()
    }

    /// Blocks until all batches that were queued before the call are in RocksDB.
    pub(super) fn write_backlog(&self) -> Result<(), Error> {
        let _writing = self.backlog.write_lock.lock().expect("lock poisoned");
        let layers = {
            let mut queue = self.backlog.queue();
            if let Some(error) = &queue.failure {
                return Err(error.clone());
            }
            debug_assert_eq!(queue.writing, 0, "invariant 1: one write at a time");
            queue.writing = queue.layers.len();
            queue.bytes = 0;
            queue.layers.clone()
        };
        if layers.is_empty() {
            return Ok(());
        }
        let written = self.write_rows(0, layers.iter().flat_map(|layer| layer.rows_from(&[])));
        if let Err(error) = written {
            self.backlog.queue().failure = Some(error.clone());
            return Err(error);
        }
        for layer in &layers {
            let Layer::Deletion(deletion) = &**layer else { continue };
            for key in deletion.keys().iter() {
                let key = self.versions.fingerprint(&tables::escape(key));
                self.versions.update(key, Change::Deleted(deletion.first().main));
            }
        }
        let mut queue = self.backlog.queue();
        debug_assert!(
            layers.iter().zip(&queue.layers).all(|(written, queued)| Arc::ptr_eq(written, queued)),
            "invariant 2: only written layers leave"
        );
        queue.layers.drain(..layers.len());
        queue.writing = 0;
        queue.had_deletion &= !queue.layers.is_empty();
        Ok(())
    }
}

/// Returns the memory that writing the bulk deletions among `layers` takes.
fn deletion_bytes(layers: &[Arc<Layer>]) -> usize {
    let bytes = |layer: &Arc<Layer>| match &**layer {
        Layer::Deletion(deletion) => deletion.keys().deletion_bytes(),
        Layer::Rows(_) => 0,
    };
    layers.iter().map(bytes).sum()
}

impl Storage {
    /// Returns whether the next write may have to wait for the backlog, a flush or a compaction.
    pub fn may_stall_writes(&self) -> bool {
        self.inner.current.load().may_stall_writes()
    }

    /// Lets deferred batches and those with bulk deletions return before they are in RocksDB.
    /// Returns the task that writes them, which ends only after a failure. The next batch then
    /// reports that failure.
    pub fn backlog_task(&self) -> impl Future<Output = ()> + Send + use<> {
        let storage = self.clone();
        let task = self.inner.engine.backlog_task.clone();
        task.exists.store(true, Ordering::Relaxed);
        async move {
            loop {
                task.wake.notified().await;
                if fail::has_failpoints() {
                    tokio::time::sleep(TEST_DELAY).await;
                }
                let generation = storage.inner.current.load_full();
                while !generation.backlog.queue().layers.is_empty() {
                    let generation = generation.clone();
                    if off_thread(move || generation.write_backlog()).await.is_err() {
                        return;
                    }
                    // The cached read point would keep the written layers in memory.
                    storage.inner.latest.invalidate();
                }
            }
        }
    }
}
