//! The bounded queue between the apply loop and one stream.

use std::{
    collections::VecDeque,
    mem,
    sync::{Arc, Mutex, MutexGuard},
};

use tokio::sync::Notify;

use crate::event_batch::SharedBatch;
use orrery_memory::Pressure;
use orrery_types::Revision;

/// Size at which a queue stops growing under high memory pressure.
const HIGH_PRESSURE_BYTES_MAX: usize = 512 << 10;

/// Queue limits beyond which a stream must catch up from the store.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FeedLimits {
    pub(crate) batches: usize,
    pub(crate) bytes: usize,
}

/// The pending revisions of one stream.
///
/// Invariant: every published revision with an event for the stream has been taken, is queued, or
/// lies within `gap`. The gap is later than all queued revisions.
#[derive(Debug, Default)]
pub(crate) struct Feed {
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Debug, Default)]
struct State {
    queue: VecDeque<Arc<SharedBatch>>,
    /// Total size of the queued events.
    bytes: usize,
    /// Number of queued events.
    events: usize,
    gap: Option<Gap>,
}

/// An inclusive range of revisions that bypassed the queue and must be read from the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Gap {
    pub(crate) from: Revision,
    pub(crate) through: Revision,
}

impl Feed {
    /// Enqueues a revision without blocking. A full queue is replaced by a gap, since the store has
    /// the same events: a stalled stream then holds no memory, and an active one catches up.
    pub(crate) fn push(&self, batch: &Arc<SharedBatch>, limits: FeedLimits, pressure: Pressure) {
        let mut state = self.state();
        let revision = batch.revision;
        let size = batch.size;
        let full = state.queue.len() >= limits.batches || state.bytes + size > limits.bytes;
        let is_over_budget = match pressure {
            // All streams share one batch, whereas several may each read their own.
            _ if batch.len > 2 * orrery_memory::limits::revision_events() => true,
            Pressure::Low => false,
            Pressure::High => state.bytes > HIGH_PRESSURE_BYTES_MAX,
            Pressure::Full => true,
        };
        if let Some(gap) = &mut state.gap {
            gap.through = revision;
        } else if is_over_budget {
            // The queue stays, because it is shared and a history read is not.
            state.gap = Some(Gap { from: revision, through: revision });
        } else if state.queue.is_empty() || !full {
            state.bytes += size;
            state.events += batch.len;
            state.queue.push_back(Arc::clone(batch));
        } else {
            let from = state.queue.front().map_or(revision, |first| first.revision);
            let gap = Some(Gap { from, through: revision });
            *state = State { gap, ..State::default() };
        }
        drop(state);
        self.changed.notify_one();
    }

    /// Records revisions that reached the store without being published.
    pub(crate) fn add_gap(&self, gap: Gap) {
        let mut state = self.state();
        let from = state.gap.map_or(gap.from, |earlier| earlier.from);
        state.gap = Some(Gap { from, through: gap.through });
        drop(state);
        self.changed.notify_one();
    }

    /// Drains the feed. Returns the queued revisions and the gap that follows them.
    pub(crate) fn take(&self) -> (VecDeque<Arc<SharedBatch>>, Option<Gap>) {
        let state = mem::take(&mut *self.state());
        (state.queue, state.gap)
    }

    /// Returns the number of queued events, including those that match only other streams.
    pub(crate) fn pending_events(&self) -> usize {
        self.state().events
    }

    /// Waits until the feed may be non-empty.
    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("feed lock poisoned")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use orrery_proto::mvccpb::{Event, KeyValue};

    const LIMITS: FeedLimits = FeedLimits { batches: 3, bytes: 100 };

    fn revision(raw: i64) -> Revision {
        Revision::from_wire(raw).unwrap()
    }

    fn batch(raw: i64, value_bytes: usize) -> Arc<SharedBatch> {
        let kv = KeyValue { value: vec![b'v'; value_bytes].into(), ..KeyValue::default() };
        let event = Event { kv: Some(kv), ..Event::default() };
        Arc::new(SharedBatch::new(revision(raw), vec![event].into(), |_, _| false))
    }

    /// Pushes `(revision, bytes)` pairs and checks the result of `take`.
    #[track_caller]
    fn check(pushes: &[(i64, usize)], queued: &[i64], gap: Option<(i64, i64)>) {
        let feed = Feed::default();
        for (revision, bytes) in pushes {
            feed.push(&batch(*revision, *bytes), LIMITS, Pressure::Low);
        }
        let (queue, actual_gap) = feed.take();
        let queue: Vec<i64> = queue.iter().map(|batch| batch.revision.get()).collect();
        assert_eq!(queue, queued);
        assert_eq!(actual_gap.map(|gap| (gap.from.get(), gap.through.get())), gap);
    }

    #[test]
    fn overflow_replaces_queue_with_gap() {
        check(&[], &[], None);
        check(&[(5, 1), (7, 1), (8, 1)], &[5, 7, 8], None);
        check(&[(5, 1), (7, 1), (8, 1), (9, 1)], &[], Some((5, 9)));
        check(&[(5, 1), (7, 1), (8, 1), (9, 1), (12, 1)], &[], Some((5, 12)));
        check(&[(5, 40), (6, 90)], &[], Some((5, 6)));
        check(&[(5, 1000)], &[5], None); // one batch always fits, or it would never be sent
        check(&[(5, 1000), (6, 1)], &[], Some((5, 6)));
    }

    #[test]
    fn gap_follows_queued_revisions() {
        let feed = Feed::default();
        feed.push(&batch(5, 1), LIMITS, Pressure::Low);
        feed.add_gap(Gap { from: revision(6), through: revision(20) });
        feed.push(&batch(21, 1), LIMITS, Pressure::Low);
        feed.add_gap(Gap { from: revision(22), through: revision(30) });
        let (queue, gap) = feed.take();
        assert_eq!(queue.len(), 1);
        assert_eq!(gap, Some(Gap { from: revision(6), through: revision(30) }));
        feed.push(&batch(31, 1), LIMITS, Pressure::Low);
        assert_eq!(feed.pending_events(), 1);
        assert_eq!(feed.take().0.len(), 1, "take must reset the feed");
        assert_eq!(feed.pending_events(), 0);
    }
}
