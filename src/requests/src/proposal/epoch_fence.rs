//! Fencing of forwarded proposals by connection epoch.
//!
//! A follower that loses its connection to the leader does not know which proposals arrived. It
//! starts a new connection epoch, and retries them once an entry from that epoch is applied. The
//! leader rejects older epochs as soon as it sees the new one, so a retried proposal cannot be
//! applied twice.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Mutex},
};

use orrery_types::MemberId;

/// Processes tracked per member. Only the latest is running. Messages from the others may still be
/// in flight, but an exited process never retries.
const PROCESSES_MAX: usize = 16;

/// The latest connection epoch of each follower process. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct EpochFence(Arc<Mutex<BTreeMap<MemberId, Processes>>>);

type Processes = VecDeque<(u64, ConnectionEpoch)>;

/// The latest connection epoch of one process. Hold the lock while submitting to Raft, so that
/// proposals of an older epoch precede those of a newer one in the log, or never enter it.
pub(crate) type ConnectionEpoch = Arc<tokio::sync::Mutex<u64>>;

impl EpochFence {
    /// Returns the connection epoch of the process of `member` identified by `process`.
    pub(super) fn get(&self, member: MemberId, process: u64) -> ConnectionEpoch {
        let mut members = self.0.lock().expect("lock is not poisoned");
        let processes = members.entry(member).or_default();
        if let Some((_, epoch)) = processes.iter().find(|(id, _)| *id == process) {
            return epoch.clone();
        }
        if processes.len() == PROCESSES_MAX {
            processes.pop_front();
        }
        let epoch = ConnectionEpoch::default();
        processes.push_back((process, epoch.clone()));
        epoch
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tracks_epoch_per_process() {
        let fence = EpochFence::default();
        *fence.get(MemberId(1), 5).try_lock().unwrap() = 3;
        assert_eq!(*fence.get(MemberId(1), 5).try_lock().unwrap(), 3);
        assert_eq!(*fence.get(MemberId(1), 6).try_lock().unwrap(), 0);
        assert_eq!(*fence.get(MemberId(2), 5).try_lock().unwrap(), 0);
        for process in 7..7 + PROCESSES_MAX as u64 {
            fence.get(MemberId(1), process);
        }
        assert_eq!(*fence.get(MemberId(1), 5).try_lock().unwrap(), 0);
    }
}
