//! Hung and slow disks. A member's log writer and apply loop block on their disks, so a disk fault
//! is modelled by not running them.

use std::{
    future::poll_fn,
    sync::{Arc, Mutex},
    task::{Poll, Waker},
};

use orrery_raft::Workers;

/// The disks that a fault affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Disks {
    Log,
    /// Small batches are still applied inline until a large one blocks, much as RocksDB accepts
    /// writes until its memtables are full.
    Data,
    Both,
}

/// The disk faults of one machine.
#[derive(Default)]
pub(crate) struct DiskDelays {
    log: Arc<Mutex<Delay>>,
    data: Arc<Mutex<Delay>>,
}

#[derive(Default)]
struct Delay {
    now: u64,
    /// The end of the fault.
    until: u64,
    latency_ms: u64,
    /// The start of the pending operation, and the worker that waits for it.
    pending: Option<(u64, Waker)>,
}

impl Delay {
    fn is_complete(&self, start: u64) -> bool {
        self.now >= self.until.min(start + self.latency_ms)
    }

    fn poll(&mut self, waker: &Waker) -> Poll<()> {
        let start = self.pending.take().map_or(self.now, |(start, _)| start);
        if self.is_complete(start) {
            return Poll::Ready(());
        }
        self.pending = Some((start, waker.clone()));
        Poll::Pending
    }
}

impl DiskDelays {
    /// Makes each operation take `latency_ms`, until step `until`.
    pub(crate) fn set(&self, disks: Disks, latency_ms: u64, until: u64) {
        for (delay, kind) in [(&self.log, Disks::Log), (&self.data, Disks::Data)] {
            if disks == kind || disks == Disks::Both {
                let mut delay = delay.lock().unwrap();
                delay.latency_ms = latency_ms;
                delay.until = until;
            }
        }
    }

    /// Wakes the workers whose operations complete at step `now`.
    pub(super) fn step(&self, now: u64) {
        for delay in [&self.log, &self.data] {
            let mut delay = delay.lock().unwrap();
            delay.now = now;
            if let Some((start, waker)) = &delay.pending
                && delay.is_complete(*start)
            {
                waker.wake_by_ref();
            }
        }
    }

    /// Returns the executor for a member's workers.
    pub(super) fn workers(&self) -> Workers {
        let log = self.log.clone();
        let data = self.data.clone();
        Workers::Tasks(Arc::new(move |name, mut work| {
            let delay = if name == "log" { log.clone() } else { data.clone() };
            tokio::spawn(poll_fn(move |cx| {
                std::task::ready!(delay.lock().unwrap().poll(cx.waker()));
                work.as_mut().poll(cx)
            }));
        }))
    }
}
