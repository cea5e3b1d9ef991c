//! By which way the proposals of other members come to the leader.
//!
//! A member that has lost its connection to the leader does not know which of its proposals arrived
//! before. It proposes them again once it is certain that they can't turn up any more: once an
//! entry is applied that it has proposed by a newer way. So what comes by an older way from then on
//! must be refused.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Mutex},
};

use base::types::MemberId;

/// Processes of one member that are remembered. Only the newest runs; messages of the others may
/// still be under way, and of no process is anything proposed again after its end.
const PROCESSES_MAX: usize = 16;

/// The newest way of each process. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct Ways(Arc<Mutex<BTreeMap<MemberId, Processes>>>);

type Processes = VecDeque<(u64, Way)>;

/// The newest way of one process. Hold it while proposals are handed to Raft, so that those of an
/// older way are in the log before those of a newer one, or never.
pub(crate) type Way = Arc<tokio::sync::Mutex<u64>>;

impl Ways {
    /// That of the process of `member` which started with `epoch`.
    pub(crate) fn of(&self, member: MemberId, epoch: u64) -> Way {
        let mut members = self.0.lock().expect("no code panics while it holds this lock");
        let processes = members.entry(member).or_default();
        if let Some((_, way)) = processes.iter().find(|(known, _)| *known == epoch) {
            return way.clone();
        }
        if processes.len() == PROCESSES_MAX {
            processes.pop_front();
        }
        let way = Way::default();
        processes.push_back((epoch, way.clone()));
        way
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_process_has_its_own_way() {
        let ways = Ways::default();
        *ways.of(MemberId(1), 5).try_lock().unwrap() = 3;
        assert_eq!(*ways.of(MemberId(1), 5).try_lock().unwrap(), 3);
        assert_eq!(*ways.of(MemberId(1), 6).try_lock().unwrap(), 0);
        assert_eq!(*ways.of(MemberId(2), 5).try_lock().unwrap(), 0);
        for epoch in 7..7 + PROCESSES_MAX as u64 {
            ways.of(MemberId(1), epoch);
        }
        assert_eq!(*ways.of(MemberId(1), 5).try_lock().unwrap(), 0);
    }
}
