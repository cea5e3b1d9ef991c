//! Registry of streams and their watched ranges. Routes each revision to the matching streams.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use crate::{
    Batch,
    event_batch::SharedBatch,
    feed::{Feed, FeedLimits, Gap},
    key_index::KeyIndex,
};
use orrery_types::KeyRange;

/// Member-local stream id; never reused.
pub(crate) type StreamId = u64;

/// Bounds the time that apply spends on routing. A member whose clients all watch the same keys
/// would otherwise fall behind the others.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RoutingLimits {
    /// Matches of each key that are not counted.
    pub(crate) per_key: usize,
    /// Further matches, for all revisions that are published together.
    pub(crate) extra: usize,
}

#[derive(Default)]
pub(crate) struct Registry {
    next_id: StreamId,
    /// Ordered, so that streams wake in a deterministic order in simulation.
    subscribers: BTreeMap<StreamId, Subscriber>,
    interests: KeyIndex<Interest>,
    watchers: usize,
}

/// A stream's interest in a range, with or without `prev_kv`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Interest {
    stream: StreamId,
    prev_kv: bool,
}

struct Subscriber {
    feed: Arc<Feed>,
    /// Number of watchers beyond the first, per range and `prev_kv` flag.
    extra: HashMap<(KeyRange, bool), usize>,
}

impl Registry {
    pub(crate) fn subscribe(&mut self, feed: Arc<Feed>) -> StreamId {
        let id = self.next_id;
        self.next_id += 1;
        self.subscribers.insert(id, Subscriber { feed, extra: HashMap::new() });
        id
    }

    /// Removes a stream, which must have no watchers left.
    pub(crate) fn unsubscribe(&mut self, id: StreamId) {
        self.subscribers.remove(&id);
    }

    /// Adds one watcher of a stream.
    pub(crate) fn add(&mut self, id: StreamId, range: &KeyRange, prev_kv: bool) {
        let Some(subscriber) = self.subscribers.get_mut(&id) else { return };
        self.watchers += 1;
        if !self.interests.add(range, Interest { stream: id, prev_kv }) {
            *subscriber.extra.entry((range.clone(), prev_kv)).or_default() += 1;
        }
    }

    /// Undoes one [`Registry::add`].
    pub(crate) fn remove(&mut self, id: StreamId, range: &KeyRange, prev_kv: bool) {
        let Some(subscriber) = self.subscribers.get_mut(&id) else { return };
        self.watchers -= 1;
        let watched = (range.clone(), prev_kv);
        match subscriber.extra.get_mut(&watched) {
            Some(count) if *count > 1 => *count -= 1,
            Some(_) => {
                subscriber.extra.remove(&watched);
            }
            None => self.interests.remove(range, Interest { stream: id, prev_kv }),
        }
    }

    /// Pushes a revision to every stream that watches one of its keys, and takes that from
    /// `routing`. Returns false, and pushes nothing, if too little is left.
    #[must_use]
    pub(crate) fn publish(
        &mut self,
        batch: Batch,
        limits: FeedLimits,
        routing: &mut RoutingLimits,
    ) -> bool {
        fail::fail_point!("event-dropped", |_| true);
        let mut receivers = BTreeSet::new();
        let mut prev_kv = Vec::with_capacity(batch.events.len());
        let mut extra = Some(routing.extra);
        batch.events.for_each_key(|key, _| {
            let Some(left) = extra else { return };
            let (mut is_wanted, mut matches) = (false, 0_usize);
            self.interests.for_each_match(key, |interest| {
                receivers.insert(interest.stream);
                is_wanted |= interest.prev_kv;
                matches += 1;
            });
            extra = left.checked_sub(matches.saturating_sub(routing.per_key));
            prev_kv.push(is_wanted);
        });
        let Some(extra) = extra else { return false };
        routing.extra = extra;
        if receivers.is_empty() {
            return true;
        }
        // A revision must not be kept from its watchers by its own size.
        let pressure = orrery_memory::pressure();
        let shared = SharedBatch::new(batch.revision, batch.events, |i, _| prev_kv[i]);
        let shared = Arc::new(shared);
        for id in receivers {
            if let Some(subscriber) = self.subscribers.get(&id) {
                subscriber.feed.push(&shared, limits, pressure);
            }
        }
        true
    }

    /// Notifies all streams of revisions that bypassed their queues.
    pub(crate) fn add_gap(&self, gap: Gap) {
        for subscriber in self.subscribers.values() {
            subscriber.feed.add_gap(gap);
        }
    }

    /// Returns the feeds of all streams.
    pub(crate) fn feeds(&self) -> Vec<Arc<Feed>> {
        self.subscribers.values().map(|subscriber| Arc::clone(&subscriber.feed)).collect()
    }

    pub(crate) fn watchers(&self) -> usize {
        self.watchers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removal_frees_all_state() {
        let (mut registry, range) = (Registry::default(), KeyRange::One("k".into()));
        let [one, other] = [(); 2].map(|()| registry.subscribe(Arc::default()));
        for (stream, prev_kv) in [(one, false), (one, true), (one, true), (other, true)] {
            registry.add(stream, &range, prev_kv);
        }
        assert_eq!((registry.feeds().len(), registry.watchers()), (2, 4));

        let mut check = |stream: StreamId, prev_kv, expected: &[(StreamId, bool)]| {
            registry.remove(stream, &range, prev_kv);
            let mut interests = Vec::new();
            let mut push = |interest: Interest| interests.push((interest.stream, interest.prev_kv));
            registry.interests.for_each_match(b"k", &mut push);
            assert_eq!(interests, expected);
        };
        check(one, true, &[(one, false), (one, true), (other, true)]);
        check(one, true, &[(one, false), (other, true)]);
        check(other, true, &[(one, false)]);
        check(one, false, &[]);
        assert!(registry.subscribers.values().all(|subscriber| subscriber.extra.is_empty()));

        registry.unsubscribe(other);
        assert_eq!((registry.feeds().len(), registry.watchers()), (1, 0));
    }
}
