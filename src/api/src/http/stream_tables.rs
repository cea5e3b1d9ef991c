//! Charges h2's tables of streams and frames. They grow to the most that a connection has had at
//! once, including refused and reset calls, and shrink only when it closes.
//!
//! | All tables take, of the account | A connection whose admitted calls leave unused | Then |
//! | --- | --- | --- |
//! | 1/8 during a shortage, or 1/4 | half of its streams, and 50 more | gets a GOAWAY |
//! | 1/4 | 1/96 of the account | is closed |
//! | 3/8 | 64 KiB | is closed |

use std::{
    sync::{Arc, Mutex, MutexGuard},
    task::Poll,
    time::Duration,
};

use tokio::time::sleep;

use orrery_memory::{Charge, Class, Share, limits};

/// The entries of a stream and of its queued headers, in bytes.
const STREAM_BYTES: usize = 1280;

/// The entry of a received DATA frame, in bytes.
const FRAME_BYTES: usize = 256;

/// What the charge of the connection includes.
const INCLUDED_BYTES: usize = 16 << 10;

/// Closing a connection is not worth this many bytes.
const SMALL_BYTES: usize = 64 << 10;

/// A write of this many bytes is taken to end one queued response without a body.
const RESPONSE_BYTES: usize = 128;

/// Minimum time between the checks of a connection for which others wake it.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// The tables of one connection. Cheap to clone.
#[derive(Clone)]
pub(super) struct StreamTables(Arc<Inner>);

struct Inner {
    share: Share,
    state: Mutex<State>,
}

struct State {
    charge: Charge,
    /// Calls that have begun since the socket last took all that h2 had to write. A response stays
    /// queued after its call has ended. `None` while writes succeed.
    blocked_calls: Option<usize>,
    /// DATA frames since the socket last had nothing to read. Handlers take them only then.
    frames: usize,
    peak_streams: usize,
    peak_frames: usize,
}

impl StreamTables {
    pub(super) fn new(share: Share) -> StreamTables {
        let charge = share.empty(Class::Retained);
        let state =
            State { charge, blocked_calls: None, frames: 0, peak_streams: 0, peak_frames: 0 };
        StreamTables(Arc::new(Inner { share, state: Mutex::new(state) }))
    }

    /// Records a call whose memory has been opened.
    pub(super) fn record_call(&self) {
        let state = &mut *self.state();
        if let Some(calls) = &mut state.blocked_calls {
            *calls = limits::calls_per_connection().min(*calls + 1);
        }
        let streams = self.0.share.calls().all.max(state.blocked_calls.unwrap_or(0));
        state.peak_streams = state.peak_streams.max(streams);
        state.update_charge();
    }

    /// Records a read of `frames` DATA frames, or that there is nothing to read.
    pub(super) fn record_read(&self, frames: Poll<usize>) {
        let state = &mut *self.state();
        state.frames = match frames {
            Poll::Ready(frames) => state.frames + frames,
            Poll::Pending => 0,
        };
        state.peak_frames = state.peak_frames.max(state.frames);
        state.update_charge();
    }

    /// Records the `bytes` that have been written since the last such record, and whether the
    /// socket then took no more. h2 writes until it has nothing left or that happens.
    pub(super) fn record_writes(&self, bytes: usize, is_blocked: bool) {
        let calls = &mut self.state().blocked_calls;
        *calls = is_blocked.then(|| calls.unwrap_or(0).saturating_sub(bytes / RESPONSE_BYTES));
    }

    /// Returns whether the connection must close at once.
    pub(super) fn has_overflowed(&self) -> bool {
        let share = &self.0.share;
        let (retained, size) = (share.account().retained_bytes(), share.account().size());
        let unused_max = if retained > size / 8 * 3 { SMALL_BYTES } else { size / 96 };
        retained > size / 4
            && self.state().charge.bytes() > share.calls().admitted * STREAM_BYTES + unused_max
    }

    /// Resolves when other connections have made [`StreamTables::has_overflowed`] true.
    pub(super) async fn overflowed(&self) {
        self.wait_until(StreamTables::has_overflowed).await;
    }

    /// Resolves when the client should reconnect, because others need what its tables do not use.
    pub(super) async fn oversized(&self) {
        self.wait_until(|tables| {
            let used = tables.0.share.calls().admitted;
            tables.state().peak_streams > 2 * used + SMALL_BYTES / STREAM_BYTES
        })
        .await;
    }

    async fn wait_until(&self, is_due: fn(&StreamTables) -> bool) {
        loop {
            self.0.share.account().retention_is_high().await;
            if is_due(self) {
                return;
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().expect("lock is not poisoned")
    }
}

impl State {
    fn update_charge(&mut self) {
        let bytes = self.peak_streams * STREAM_BYTES + self.peak_frames * FRAME_BYTES;
        let bytes = bytes.saturating_sub(INCLUDED_BYTES);
        if self.charge.resize(bytes).is_err() {
            self.charge.force(bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::poll;
    use orrery_memory::OpenCall;

    use super::*;
    use crate::memory::tests::share;

    const MIB: usize = 1 << 20;

    fn begin(tables: &StreamTables) -> OpenCall {
        let call = tables.0.share.open_call(true);
        tables.record_call();
        call
    }

    fn burst(tables: &StreamTables, calls: usize) -> Vec<OpenCall> {
        (0..calls).map(|_| begin(tables)).collect()
    }

    #[test]
    fn counts_the_most_streams_at_once_including_unwritten_responses() {
        let tables = StreamTables::new(share());
        let one_at_a_time = || {
            (0..1000).for_each(|_| drop(begin(&tables)));
            tables.state().peak_streams
        };
        assert_eq!(one_at_a_time(), 1);
        drop(burst(&tables, 100));
        assert_eq!(tables.state().charge.bytes(), 100 * STREAM_BYTES - INCLUDED_BYTES);
        tables.record_writes(0, true);
        assert_eq!(one_at_a_time(), 1000);
        tables.record_writes(600 * RESPONSE_BYTES, true);
        assert_eq!(one_at_a_time(), 1400);
        tables.record_writes(0, false);
        assert_eq!(one_at_a_time(), 1400);
    }

    #[tokio::test]
    async fn idle_connection_is_asked_to_leave_only_when_others_need_its_memory() {
        let idle = StreamTables::new(share());
        let account = idle.0.share.account();
        let busy = StreamTables::new(Share::new(account));
        drop(burst(&idle, 1000));
        let _half = burst(&busy, 1000).split_off(500);
        let (mut idle_ends, mut busy_ends) = (pin!(idle.oversized()), pin!(busy.oversized()));
        assert!(poll!(&mut idle_ends).is_pending() && poll!(&mut busy_ends).is_pending());
        account.note_shortage();
        let _others = Share::new(account).charge(Class::Retained, 12 * MIB).unwrap();
        assert!(poll!(&mut idle_ends).is_pending());
        account.note_shortage();
        assert!(poll!(&mut idle_ends).is_ready() && poll!(&mut busy_ends).is_pending());
    }

    #[test]
    fn connections_with_the_most_unused_streams_are_closed_first() {
        let account = share().account();
        let [large, small, busy] = [(); 3].map(|()| StreamTables::new(Share::new(account)));
        drop((burst(&large, 1000), burst(&small, 100)));
        let _calls = burst(&busy, 1000);
        let mut others = Share::new(account).empty(Class::Retained);
        for (mib, closed) in [(20, 0), (24, 1), (36, 2)] {
            others.force(mib * MIB);
            let has_overflowed = [&large, &small, &busy].map(StreamTables::has_overflowed);
            assert_eq!(has_overflowed, [closed > 0, closed > 1, false]);
        }
    }
}
