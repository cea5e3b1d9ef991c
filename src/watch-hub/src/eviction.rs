//! Closes stalled streams when undelivered events have used up their memory.
//!
//! At that point no queue takes another event, so every stream that needs more memory asks for a
//! history read. Such a stream closes the stalled ones, which are not polled and cannot do that
//! themselves.

use std::{
    sync::{Arc, Mutex, PoisonError, Weak},
    task::Poll,
    time::Duration,
};

use futures::{
    Stream, StreamExt,
    stream::{self, BoxStream},
};
use tokio::{
    sync::OwnedSemaphorePermit,
    task::JoinSet,
    time::{Instant, sleep},
};
use tracing::warn;

use super::WatchHub;
use orrery_memory::Pressure;

/// Time without a read after which a stream counts as stalled. It shrinks by a tenth of the time
/// that another stream has waited, so that slow clients cannot delay that one for long.
const STALL_TIME: Duration = Duration::from_secs(1);

const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// The streams of a hub that may be closed.
#[derive(Default)]
pub(super) struct Streams {
    all: Mutex<Vec<Weak<dyn Evictable>>>,
    /// Lets only one stream at a time search for stalled ones.
    search: tokio::sync::Mutex<()>,
}

trait Evictable: Send + Sync {
    /// Returns whether the stream waits for its client.
    fn is_unread(&self) -> bool;

    /// Drops the stream if its client has not read for `stall_time`. Returns whether it did.
    fn evict(&self, stall_time: Duration) -> bool;
}

struct Slot<T> {
    stream: Option<BoxStream<'static, T>>,
    /// When the stream returned an item, unless it has been polled since.
    unread_since: Option<Instant>,
}

impl<T> Evictable for Mutex<Slot<T>> {
    fn is_unread(&self) -> bool {
        self.try_lock().is_ok_and(|slot| slot.stream.is_some() && slot.unread_since.is_some())
    }

    fn evict(&self, stall_time: Duration) -> bool {
        let Ok(mut slot) = self.try_lock() else { return false };
        slot.unread_since.is_some_and(|since| since.elapsed() >= stall_time)
            && slot.stream.take().is_some()
    }
}

impl WatchHub {
    /// Returns `stream`, which ends with `last()` if it is closed to free memory.
    pub(super) fn evictable<T: 'static>(
        &self,
        stream: BoxStream<'static, T>,
        last: fn() -> T,
    ) -> impl Stream<Item = T> + Send + use<T> {
        let slot = Arc::new(Mutex::new(Slot { stream: Some(stream), unread_since: None }));
        let mut all = self.inner.evictable.all.lock().expect("lock is not poisoned");
        if all.len() == all.capacity() {
            all.retain(|stream| stream.strong_count() > 0);
            let live = all.len();
            all.reserve(live);
        }
        all.push(Arc::<Mutex<Slot<T>>>::downgrade(&slot));
        let mut last = Some(last);
        stream::poll_fn(move |context| {
            let mut slot = slot.lock().unwrap_or_else(PoisonError::into_inner);
            let Some(stream) = &mut slot.stream else {
                return Poll::Ready(last.take().map(|last| last()));
            };
            let polled = stream.poll_next_unpin(context);
            slot.unread_since = polled.is_ready().then(Instant::now);
            polled
        })
    }

    /// Waits for the turn of a history read, and for memory for its events.
    pub(super) async fn read_permit(self) -> OwnedSemaphorePermit {
        loop {
            let permit = Arc::clone(&self.inner.read_permits).acquire_owned().await;
            if orrery_memory::pressure() < Pressure::Full {
                return permit.expect("semaphore is never closed");
            }
            drop(permit);
            // A task, because this stream may stall too while the others wait for its search.
            JoinSet::from_iter([self.clone().free_memory()]).join_next().await;
        }
    }

    /// Waits for the turn of a read that completes a response. Sending frees memory, so this waits
    /// only while there are unread streams that may free some first.
    pub(super) async fn send_permit(self) -> OwnedSemaphorePermit {
        let permit = Arc::clone(&self.inner.send_permits).acquire_owned().await;
        let start = Instant::now();
        while orrery_memory::pressure() == Pressure::Full
            && start.elapsed() < 2 * STALL_TIME
            && self.streams().any(|stream| stream.is_unread())
        {
            sleep(POLL_INTERVAL).await;
            self.evict_stalled(STALL_TIME);
        }
        permit.expect("semaphore is never closed")
    }

    async fn free_memory(self) {
        let _turn = self.inner.evictable.search.lock().await;
        let start = Instant::now();
        let is_full = || orrery_memory::pressure() == Pressure::Full;
        while is_full() {
            sleep(POLL_INTERVAL).await;
            if is_full() {
                self.evict_stalled(STALL_TIME.saturating_sub(start.elapsed() / 10));
            }
        }
    }

    /// Closes all of them, since they share events and none frees memory alone.
    fn evict_stalled(&self, stall_time: Duration) {
        if let streams @ 1.. = self.streams().filter(|stream| stream.evict(stall_time)).count() {
            warn!(streams, "closed stalled watch streams to free memory");
        }
    }

    fn streams(&self) -> impl Iterator<Item = Arc<dyn Evictable>> + use<> {
        let all = self.inner.evictable.all.lock().expect("lock is not poisoned").clone();
        all.into_iter().filter_map(|stream| stream.upgrade())
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::memory::MemStore;

    #[tokio::test(start_paused = true)]
    async fn closes_only_streams_that_are_not_read() {
        let hub = MemStore::default().hub();
        let mut idle = hub.evictable(stream::pending().boxed(), || 0);
        let [mut busy, mut stalled] =
            [1, 2].map(|n| hub.evictable(stream::repeat(n).boxed(), || 0));
        assert_eq!((idle.next().now_or_never(), stalled.next().await), (None, Some(2)));
        sleep(STALL_TIME).await;
        busy.next().await;
        hub.evict_stalled(STALL_TIME);
        assert_eq!((idle.next().now_or_never(), busy.next().await), (None, Some(1)));
        assert_eq!(stalled.collect::<Vec<_>>().await, [0]);
    }
}
