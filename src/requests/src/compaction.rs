//! Background compaction and the compaction hash cache.
//!
//! As in etcd, a member computes HashKV for each compact revision before removing anything, and
//! serves the hashes of its last several compactions until it restarts.
//!
//! Compaction normally yields to requests. If the next compaction arrives before it finishes, it
//! stops yielding and sleeping, because history would otherwise grow without bound.

pub mod hashes;

use std::{
    collections::VecDeque,
    mem,
    sync::{Arc, Mutex, MutexGuard},
    time::{Duration, SystemTime},
};

use tokio::{sync::Notify, time::Instant};
use tracing::{info, warn};

use crate::Error;
use orrery_concurrency::watch;
use orrery_raft::Raft;
use orrery_settings::Settings;
use orrery_state_machine::Compaction;
use orrery_storage::{Storage, no_yield_if, off_thread};
use orrery_tables::mvcc::{self, HashKv, compaction::Compactor};
use orrery_telemetry::METRICS;
use orrery_types::Revision;

/// Revisions per batch if `--compaction-batch-limit` is not positive, as in etcd.
const DEFAULT_BATCH: usize = 1000;

/// Batches per step when compaction is behind. The task yields to the runtime after each step.
const CATCH_UP_BATCHES: usize = 64;

/// Least time between checks whether the size in use must be measured.
const MEASURE_INTERVAL: Duration = Duration::from_secs(2);

/// Number of cached compaction hashes, as in etcd.
const HASHES_MAX: usize = 10;

/// Schedules the physical work of applied compactions and tracks its progress. Cheap to clone.
#[derive(Clone)]
pub struct Compactions(Arc<Inner>);

struct Inner {
    wake: Notify,
    state: Mutex<State>,
    /// The revision up to which physical compaction is complete.
    done: watch::Sender<Option<Revision>>,
    hold: watch::Sender<Hold>,
    /// Signalled when a compaction waits for `hold`.
    held: Notify,
    settings: Settings,
}

/// The limit that the audit log puts on compaction.
#[derive(Clone)]
struct Hold {
    /// Later revisions must not be removed yet, because the audit log lacks them.
    removable: i64,
    /// Why `removable` does not advance.
    error: Option<String>,
}

#[derive(Default)]
struct State {
    /// The compact revision being removed up to, if any. No compaction up to it awaits hashing.
    target: Option<Revision>,
    /// Compactions not yet hashed, oldest first. At most [`HASHES_MAX`].
    unhashed: VecDeque<Compaction>,
    hashes: VecDeque<HashKv>,
    /// The revision and start time of the latest unfinished compaction.
    start: Option<(Revision, Instant)>,
}

impl Compactions {
    /// `target` is the store's compact revision at startup.
    pub fn new(target: Option<Revision>, settings: Settings) -> Compactions {
        let (done, _) = watch::channel(None);
        let state = Mutex::new(State { target, ..State::default() });
        let wake = Notify::new();
        let held = Notify::new();
        let hold = watch::Sender::new(Hold { removable: i64::MAX, error: None });
        Compactions(Arc::new(Inner { wake, state, done, hold, held, settings }))
    }

    /// Schedules a compaction that has been applied.
    pub fn add(&self, compacted: Compaction) {
        let mut state = self.lock();
        state.start = Some((compacted.to, Instant::now()));
        push_bounded(&mut state.unhashed, compacted);
        self.0.wake.notify_one();
    }

    /// Resets the state after the store was replaced by one with compact revision `target`.
    pub fn reset(&self, target: Option<Revision>) {
        *self.lock() = State { target, ..State::default() };
        self.0.wake.notify_one();
    }

    /// Keeps the rows of revisions after `revision`, until a later call releases them.
    pub(crate) fn hold_after(&self, revision: i64) {
        self.0
            .hold
            .send_if_modified(|hold| mem::replace(&mut hold.removable, revision) != revision);
    }

    /// Records why the audit log releases no revisions, or that it does again.
    pub(crate) fn set_hold_error(&self, error: Option<String>) {
        self.0.hold.send_if_modified(|hold| mem::replace(&mut hold.error, error) != hold.error);
    }

    /// Waits until a failing audit log blocks a compaction at `revision`, and returns the cause.
    pub(crate) async fn blocked(&self, revision: Revision) -> Error {
        let mut holds = self.0.hold.subscribe();
        loop {
            let hold = holds.borrow_and_update();
            if let Some(error) = hold.error.as_ref().filter(|_| hold.removable < revision.get()) {
                return Error::Refused(format!("compaction waits for the audit log: {error}"));
            }
            // Cannot fail: `self` has the sender.
            let _ = holds.changed().await;
        }
    }

    /// Waits until a compaction is held up by [`Compactions::hold_after`].
    pub async fn held(&self) {
        self.0.held.notified().await;
    }

    /// Returns the cached hash of the compaction at `revision`, if any.
    pub(crate) fn hash_at(&self, revision: i64) -> Option<HashKv> {
        self.lock().hashes.iter().find(|hash| hash.hash_revision == revision).copied()
    }

    /// Returns the cached hashes, oldest first.
    pub fn hashes(&self) -> Vec<HashKv> {
        self.lock().hashes.iter().copied().collect()
    }

    /// Subscribes to the revision up to which physical compaction is complete.
    pub(crate) fn done(&self) -> watch::Receiver<Option<Revision>> {
        self.0.done.subscribe()
    }

    /// Removes compacted versions until Raft stops.
    pub async fn run(self, storage: Storage, raft: Raft) {
        let mut compactor = Compactor::default();
        while !raft.is_stopped() {
            match self.step(&storage, &mut compactor).await {
                Ok(true) => tokio::task::yield_now().await,
                Ok(false) => self.0.wake.notified().await,
                // The same error will stop the applier, and with it the member.
                Err(error) => {
                    warn!(%error, "failed to compact");
                    self.0.wake.notified().await;
                }
            }
        }
    }

    /// Keeps the size in use up to date between compactions, until Raft stops.
    pub async fn measure_sizes(self, storage: Storage, raft: Raft) {
        while !raft.is_stopped() {
            let next = raft.applied().index() + 1;
            if self.pending_work() == (None, None) {
                let snapshot = storage.snapshot();
                let _guard = snapshot.cancel_on_drop();
                if off_thread(move || snapshot.measure_live_size()).await != Ok(false) {
                    // An error means that Raft has stopped.
                    let _ = raft.applied().wait(next).await;
                }
            }
            tokio::time::sleep(MEASURE_INTERVAL).await;
        }
    }

    /// Runs one step and returns whether work remains. Removal takes priority over hashing, because
    /// each hash scans all remaining rows and a hash might always be pending.
    async fn step(
        &self,
        storage: &Storage,
        compactor: &mut Compactor,
    ) -> Result<bool, mvcc::Error> {
        match self.pending_work() {
            (Some(target), _) => self.remove(storage.clone(), compactor, target).await?,
            (None, Some(compacted)) => self.hash(storage.clone(), compacted).await?,
            (None, None) => {}
        }
        Ok(self.pending_work() != (None, None))
    }

    fn pending_work(&self) -> (Option<Revision>, Option<Compaction>) {
        let state = self.lock();
        (state.target, state.unhashed.front().copied())
    }

    /// Returns whether more than one compaction is queued or in progress.
    fn is_behind(&self) -> bool {
        let state = self.lock();
        usize::from(state.target.is_some()) + state.unhashed.len() > 1
    }

    async fn hash(&self, storage: Storage, compacted: Compaction) -> Result<(), mvcc::Error> {
        let Compaction { from, to } = compacted;
        let is_behind = self.is_behind();
        let hash = move || mvcc::View::new(storage.snapshot())?.compaction_hash(from, to);
        let hash = off_thread(move || no_yield_if(is_behind, hash)).await?;
        let mut state = self.lock();
        state.target = state.target.max(Some(to));
        // The entry is gone if the store was replaced or the queue overflowed meanwhile.
        if state.unhashed.front() == Some(&compacted) {
            state.unhashed.pop_front();
            push_bounded(&mut state.hashes, hash);
        }
        Ok(())
    }

    async fn remove(
        &self,
        storage: Storage,
        compactor: &mut Compactor,
        target: Revision,
    ) -> Result<(), mvcc::Error> {
        if self.0.hold.borrow().removable < target.get() {
            self.0.held.notify_one();
            // Cannot fail: `self` has the sender.
            let _ = self.0.hold.subscribe().wait_for(|hold| hold.removable >= target.get()).await;
        }
        let start = Instant::now();
        let is_behind = self.is_behind();
        let mut owned = mem::take(compactor);
        let limit = self.0.settings.compaction_batch_limit;
        let revisions = usize::try_from(limit).ok().filter(|n| *n > 0).unwrap_or(DEFAULT_BATCH);
        let revisions = revisions.saturating_mul(if is_behind { CATCH_UP_BATCHES } else { 1 });
        let work = move || {
            let step = no_yield_if(is_behind, || owned.step(&storage, target, revisions));
            // Clients read the size in use right after a physical compaction.
            if !is_behind && step.as_ref().is_ok_and(|step| !step.more) {
                // A failed scan is repeated in the background.
                let _ = storage.snapshot().measure_live_size();
            }
            (step, owned)
        };
        let step;
        (step, *compactor) = off_thread(work).await;
        let step = step?;
        METRICS.compaction.step.add(start.elapsed().as_secs_f64() * 1e3);
        METRICS.compaction.keys.inc_by(step.removed);
        if !step.more {
            self.lock().target.take_if(|rev| *rev == target);
            self.0.done.send_replace(Some(target));
            self.report_finished(target);
        } else if !self.is_behind() {
            let interval = self.0.settings.compaction_sleep_interval;
            let least = least_duration(step.removed, revisions, interval);
            if let Some(rest) = least.checked_sub(start.elapsed()) {
                tokio::time::sleep(rest).await;
            }
        }
        Ok(())
    }

    /// Updates the metrics and emits etcd's log line, once per compaction.
    fn report_finished(&self, target: Revision) {
        let (start, hash) = {
            let mut state = self.lock();
            let hash = state.hashes.back().map(|hash| hash.hash);
            (state.start.take_if(|(to, _)| *to == target), hash)
        };
        if let Some((_, start)) = start {
            let compact_revision = target.get();
            let took = start.elapsed();
            let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
            METRICS.compaction.total.add(took.as_secs_f64() * 1e3);
            METRICS.compaction.last.set(i64::try_from(now.as_secs()).unwrap_or(i64::MAX));
            info!(compact_revision, ?took, hash, "finished scheduled compaction");
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().expect("lock poisoned")
    }
}

/// Returns how long a step must last, so that at most `limit` revisions are removed per `interval`.
/// A step that only scans counts as a tenth of a batch.
fn least_duration(removed: u64, limit: usize, interval: Duration) -> Duration {
    let batches = (removed as f64 / limit as f64).max(0.1);
    Duration::try_from_secs_f64(interval.as_secs_f64() * batches).unwrap_or(Duration::MAX)
}

fn push_bounded<T>(queue: &mut VecDeque<T>, item: T) {
    if queue.len() == HASHES_MAX {
        queue.pop_front();
    }
    queue.push_back(item);
}

#[cfg(test)]
mod tests {
    use super::*;
    use orrery_tables::mvcc::test_store::Store;

    #[test]
    fn step_lasts_in_proportion_to_the_revisions_removed() {
        let millis = |removed| least_duration(removed, 1000, Duration::from_secs(1)).as_millis();
        assert_eq!([0, 100, 500, 1000].map(millis), [100, 100, 500, 1000]);
        assert_eq!(least_duration(200, 1, Duration::MAX), Duration::MAX);
    }

    /// Under full write load a hash is always due. If removal waits for all due hashes, or keeps
    /// yielding to requests, compacted history is removed more slowly than it is written.
    #[tokio::test]
    async fn hashing_does_not_starve_removal() {
        let (mut store, mut compactor) = (Store::parse("a=1"), Compactor::default());
        let compactions = Compactions::new(None, Settings::default());
        for round in 0..100 {
            store.write("a=1");
            let (from, to) = (store.head.compact_rev, store.head.revision);
            store.compact(to.get());
            compactions.add(Compaction { from, to });
            assert_eq!(compactions.is_behind(), round > 0);
            compactions.step(&store.storage, &mut compactor).await.unwrap();
            assert!(store.revisions().len() <= HASHES_MAX + 3, "in round {round}");
        }
        while compactions.step(&store.storage, &mut compactor).await.unwrap() {}
        assert_eq!(store.revisions(), [102]);
        assert_eq!(*compactions.done().borrow(), store.head.compact_rev);
        assert!(compactions.hash_at(102).is_some() && !compactions.is_behind());
    }
}
