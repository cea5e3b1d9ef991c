//! Compaction in the background, and the hashes that it leaves.
//!
//! As in etcd, a member remembers HashKV for the revisions that it last compacted at, made from all
//! that was there before, and answers with it until it restarts.
//!
//! The work gives way to requests until the next compaction comes before it is done. From then on
//! it takes its full share of the processor and makes no pauses, or history would grow without
//! bound.

pub(crate) mod hashes;

use std::{
    collections::VecDeque,
    mem,
    sync::{Arc, Mutex, MutexGuard},
    time::SystemTime,
};

use tokio::{sync::Notify, time::Instant};
use tracing::{info, warn};

use crate::{
    mvcc::{self, HashKv, compaction::Compactor},
    raft::Raft,
    settings::Settings,
    state_machine::Compacted,
    storage::{Storage, ahead_if, off_thread},
};
use base::{sync::watch, telemetry::METERS, types::Revision};

/// Revisions in one batch where `--compaction-batch-limit` is not positive, as in etcd.
const BATCH: usize = 1000;

/// Batches in one step of a compaction that is behind: after each step it waits its turn among the
/// requests.
const BATCHES_BEHIND: usize = 64;

/// Hashes that are remembered, as in etcd.
const HASHES_MAX: usize = 10;

/// What the apply thread tells about compactions, and what became of them. Clones share it.
#[derive(Clone)]
pub(crate) struct Compactions(Arc<Shared>);

struct Shared {
    wake: Notify,
    state: Mutex<State>,
    /// The floor below which nothing is left.
    done: watch::Sender<Option<Revision>>,
    settings: Settings,
}

#[derive(Default)]
struct State {
    /// The floor to work towards, until it is reached. No compaction up to it is due to be hashed.
    floor: Option<Revision>,
    /// Not hashed yet, oldest first; no more than are remembered.
    due: VecDeque<Compacted>,
    hashes: VecDeque<HashKv>,
    /// What is being worked towards, and since when.
    begun: Option<(Revision, Instant)>,
}

impl Compactions {
    /// `floor` is the one that the store begins with.
    pub(crate) fn new(floor: Option<Revision>, settings: Settings) -> Compactions {
        let (done, _) = watch::channel(None);
        let state = Mutex::new(State { floor, ..State::default() });
        Compactions(Arc::new(Shared { wake: Notify::new(), state, done, settings }))
    }

    /// A compaction was applied.
    pub(crate) fn add(&self, compacted: Compacted) {
        let mut state = self.lock();
        state.begun = Some((compacted.to, Instant::now()));
        push(&mut state.due, compacted);
        self.0.wake.notify_one();
    }

    /// The store was replaced by one with this floor.
    pub(crate) fn replaced(&self, floor: Option<Revision>) {
        *self.lock() = State { floor, ..State::default() };
        self.0.wake.notify_one();
    }

    /// HashKV as it was when the store was compacted at this revision, if that is remembered.
    pub(crate) fn hash_at(&self, revision: i64) -> Option<HashKv> {
        self.lock().hashes.iter().find(|hash| hash.hash_revision == revision).copied()
    }

    /// What is remembered, oldest first.
    pub(crate) fn hashes(&self) -> Vec<HashKv> {
        self.lock().hashes.iter().copied().collect()
    }

    /// How far compaction has physically come, and its changes.
    pub(crate) fn done(&self) -> watch::Receiver<Option<Revision>> {
        self.0.done.subscribe()
    }

    /// Removes compacted versions until Raft has ended.
    pub(crate) async fn run(self, storage: Storage, raft: Raft) {
        let mut compactor = Compactor::default();
        while !raft.is_stopped() {
            match self.step(&storage, &mut compactor).await {
                Ok(true) if self.is_behind() => tokio::task::yield_now().await,
                Ok(true) => tokio::time::sleep(self.0.settings.compaction_sleep_interval).await,
                Ok(false) => self.0.wake.notified().await,
                // The same trouble stops the apply thread, and with it the member.
                Err(error) => {
                    warn!(%error, "a compaction could not go on");
                    self.0.wake.notified().await;
                }
            }
        }
    }

    /// Whether there is more to do at once. What has been hashed is removed before the next hash is
    /// made: each reads all that is still there, and one might always be due.
    async fn step(
        &self,
        storage: &Storage,
        compactor: &mut Compactor,
    ) -> Result<bool, mvcc::Error> {
        match self.work() {
            (Some(floor), _) => self.remove(storage.clone(), compactor, floor).await?,
            (None, Some(compacted)) => self.hash(storage.clone(), compacted).await?,
            (None, None) => {}
        }
        Ok(self.work() != (None, None))
    }

    fn work(&self) -> (Option<Revision>, Option<Compacted>) {
        let state = self.lock();
        (state.floor, state.due.front().copied())
    }

    /// Whether more than one compaction is waiting or being worked on.
    fn is_behind(&self) -> bool {
        let state = self.lock();
        usize::from(state.floor.is_some()) + state.due.len() > 1
    }

    async fn hash(&self, storage: Storage, compacted: Compacted) -> Result<(), mvcc::Error> {
        let (Compacted { from, to }, is_behind) = (compacted, self.is_behind());
        let hash = move || mvcc::View::new(storage.snapshot())?.hash_before(from, to);
        let hash = off_thread(move || ahead_if(is_behind, hash)).await?;
        let mut state = self.lock();
        state.floor = state.floor.max(Some(to));
        // The store may have been replaced meanwhile, or too many compactions may have followed.
        if state.due.front() == Some(&compacted) {
            state.due.pop_front();
            push(&mut state.hashes, hash);
        }
        Ok(())
    }

    async fn remove(
        &self,
        storage: Storage,
        compactor: &mut Compactor,
        floor: Revision,
    ) -> Result<(), mvcc::Error> {
        let (begun, is_behind, mut lent) = (Instant::now(), self.is_behind(), mem::take(compactor));
        let limit = self.0.settings.compaction_batch_limit;
        let revisions = usize::try_from(limit).ok().filter(|it| *it > 0).unwrap_or(BATCH);
        let revisions = revisions.saturating_mul(if is_behind { BATCHES_BEHIND } else { 1 });
        let work = move || (ahead_if(is_behind, || lent.step(&storage, floor, revisions)), lent);
        let step;
        (step, *compactor) = off_thread(work).await;
        let step = step?;
        METERS.compaction.step.add(begun.elapsed().as_secs_f64() * 1e3);
        METERS.compaction.keys.inc_by(step.removed);
        if !step.more {
            self.lock().floor.take_if(|it| *it == floor);
            self.0.done.send_replace(Some(floor));
            self.tell_finished(floor);
        }
        Ok(())
    }

    /// Logged in etcd's words and counted, once for each compaction.
    fn tell_finished(&self, floor: Revision) {
        let (begun, hash) = {
            let mut state = self.lock();
            let hash = state.hashes.back().map(|hash| hash.hash);
            (state.begun.take_if(|(to, _)| *to == floor), hash)
        };
        if let Some((_, begun)) = begun {
            let (compact_revision, took) = (floor.get(), begun.elapsed());
            let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
            METERS.compaction.total.add(took.as_secs_f64() * 1e3);
            METERS.compaction.last.set(i64::try_from(now.as_secs()).unwrap_or(i64::MAX));
            info!(compact_revision, ?took, hash, "finished scheduled compaction");
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().expect("no code panics while it holds this lock")
    }
}

fn push<T>(queue: &mut VecDeque<T>, item: T) {
    if queue.len() == HASHES_MAX {
        queue.pop_front();
    }
    queue.push_back(item);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::tests::Store;

    #[tokio::test]
    async fn history_shrinks_although_a_hash_is_always_due() {
        let (mut store, mut compactor) = (Store::of("a=1"), Compactor::default());
        let compactions = Compactions::new(None, Settings::default());
        for round in 0..100 {
            store.write("a=1");
            let (from, to) = (store.head.floor, store.head.revision);
            store.compact(to.get());
            compactions.add(Compacted { from, to });
            assert_eq!(compactions.is_behind(), round > 0);
            compactions.step(&store.storage, &mut compactor).await.unwrap();
            assert!(store.stored().len() <= HASHES_MAX + 3, "in round {round}");
        }
        while compactions.step(&store.storage, &mut compactor).await.unwrap() {}
        assert_eq!(store.stored(), [102]);
        assert_eq!(*compactions.done().borrow(), store.head.floor);
        assert!(compactions.hash_at(102).is_some() && !compactions.is_behind());
    }
}
