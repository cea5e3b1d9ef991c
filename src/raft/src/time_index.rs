//! In-memory index of the revisions and timestamps of entries applied by this process.

use std::{
    collections::VecDeque,
    sync::{Mutex, MutexGuard},
};

use orrery_proto::care::{Mark, Stamp};
use orrery_types::{LogId, Revision};

/// Number of recent marks kept at full resolution.
const RECENT_MAX: usize = 4096;

/// Older marks are downsampled to one per this interval.
const SPACING_MS: i64 = 250;

/// Covers about 4 hours of continuous writes in 4 MiB.
const OLDER_MAX: usize = 1 << 16;

/// Holds a mark for the last entry of each timestamp, in log order.
#[derive(Default)]
pub struct RevisionTimeIndex(Mutex<Marks>);

#[derive(Default)]
struct Marks {
    older: VecDeque<Mark>,
    recent: VecDeque<Mark>,
    /// How many of the last marks have the same clock, and stand only for closed timestamps.
    idle: usize,
}

/// The time information that an entry carries.
pub(super) enum EntryTime {
    /// Not a command; does not change client data.
    Internal,
    Command(Option<Box<Stamp>>),
    /// A closed timestamp, which changes no data.
    Idle(Option<Box<Stamp>>),
    /// Stands for all entries replaced by a snapshot.
    Unknown,
}

impl RevisionTimeIndex {
    pub(super) fn extend(&self, entries: impl IntoIterator<Item = (LogId, EntryTime, Revision)>) {
        let mut marks = self.lock();
        for (id, time, revision) in entries {
            let last = marks.recent.back().copied().unwrap_or_else(|| Mark::default().untimed());
            let next = Mark { revision: revision.get(), ..last.with_id(id) };
            match time {
                EntryTime::Internal => marks.push(next),
                EntryTime::Command(stamp) => marks.push(next.with_stamp(stamp.as_deref())),
                EntryTime::Idle(stamp) => marks.push_idle(next.with_stamp(stamp.as_deref())),
                EntryTime::Unknown => marks.push(next.untimed()),
            }
        }
    }

    /// Returns all marks, oldest first.
    pub fn marks(&self) -> Vec<Mark> {
        self.lock().iter().copied().collect()
    }

    /// Returns the last mark at or before `index`.
    pub fn up_to(&self, index: u64) -> Option<Mark> {
        self.lock().iter().rfind(|mark| mark.index <= index).copied()
    }

    /// Returns the first mark at or after `index`, whose time is not before that entry's.
    pub fn at_or_after(&self, index: u64) -> Option<Mark> {
        let marks = self.lock();
        let search = |part: &VecDeque<Mark>| {
            part.get(part.partition_point(|mark| mark.index < index)).copied()
        };
        search(&marks.older).or_else(|| search(&marks.recent))
    }

    /// Returns an upper bound on the time at which `revision` was written, in Unix ms, if known.
    pub fn time_of(&self, revision: i64) -> Option<i64> {
        let marks = self.lock();
        let search = |part: &VecDeque<Mark>| {
            part.get(part.partition_point(|mark| mark.revision < revision)).copied()
        };
        let mark = search(&marks.older).or_else(|| search(&marks.recent))?;
        let is_covered = marks.iter().next()?.revision < revision;
        (is_covered && mark.clock?.process != 0).then_some(mark.unix_ms)
    }

    fn lock(&self) -> MutexGuard<'_, Marks> {
        self.0.lock().expect("time index lock poisoned")
    }
}

impl Marks {
    fn iter(&self) -> impl DoubleEndedIterator<Item = &Mark> {
        self.older.iter().chain(&self.recent)
    }

    /// Keeps only the first and the last mark of an idle period, so that it displaces no writes.
    fn push_idle(&mut self, mark: Mark) {
        let last = self.recent.back().filter(|last| last.clock == mark.clock);
        let idle = match last.map(|last| last.unix_ms == mark.unix_ms) {
            None => 1,
            // It takes the place of the last mark, which may be that of a write.
            Some(true) => self.idle,
            Some(false) if self.idle == 2 => {
                self.recent.pop_back();
                2
            }
            Some(false) => self.idle + 1,
        };
        self.push(mark);
        self.idle = idle;
    }

    fn push(&mut self, mark: Mark) {
        self.idle = 0;
        self.recent.pop_back_if(|last| (last.unix_ms, last.clock) == (mark.unix_ms, mark.clock));
        if self.recent.len() == RECENT_MAX
            && let Some(oldest) = self.recent.pop_front()
        {
            let is_near =
                |m: &&Mark| m.clock == oldest.clock && oldest.unix_ms - m.unix_ms <= SPACING_MS;
            if self.older.iter().rev().take(2).filter(is_near).count() == 2 {
                self.older.pop_back();
            } else if self.older.len() == OLDER_MAX {
                self.older.pop_front();
            }
            self.older.push_back(oldest);
        }
        self.recent.push_back(mark);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use orrery_proto::care::{Clock, Coverage};

    fn apply(times: &RevisionTimeIndex, (term, index): (u64, u64), unix_ms: Option<i64>) {
        let clock = Some(Clock { process: 1, is_confirmed: true, ..Clock::default() });
        let time = EntryTime::Command(unix_ms.map(|unix_ms| Box::new(Stamp { unix_ms, clock })));
        let revision = Revision::from_wire(index.cast_signed()).unwrap();
        times.extend([(LogId { term, node: 1, index }, time, revision)]);
    }

    fn revision_at(times: &RevisionTimeIndex, unix_ms: i64) -> Option<i64> {
        Coverage::resolve(&times.marks(), unix_ms).state(false, "").ok().map(|mark| mark.revision)
    }

    #[test]
    fn unstamped_command_inherits_time_only_within_term() {
        let times = RevisionTimeIndex::default();
        let log = [(1, Some(10)), (1, None), (1, Some(20)), (2, None), (3, Some(30))];
        for ((term, unix_ms), index) in log.into_iter().zip(1..) {
            apply(&times, (term, index), unix_ms);
        }
        assert_eq!([15, 25].map(|time| revision_at(&times, time)), [Some(2), None]);
        assert_eq!([3, 4].map(|revision| times.time_of(revision)), [Some(20), None]);
    }

    #[test]
    fn closed_timestamps_displace_no_writes() {
        let times = RevisionTimeIndex::default();
        let clock = Some(Clock { process: 1, is_confirmed: true, ..Clock::default() });
        let (mut index, mut revision) = (0, 1);
        // Six hours, with a write in each, in the same millisecond as a closed timestamp.
        for unix_ms in (0..6 * 3_600_000).step_by(50).map(|ms| ms + 1) {
            let stamp = Some(Box::new(Stamp { unix_ms, clock }));
            let write = (unix_ms % 3_600_000 == 1001).then(|| EntryTime::Command(stamp.clone()));
            revision += i64::from(write.is_some());
            for time in write.into_iter().chain([EntryTime::Idle(stamp)]) {
                index += 1;
                let id = LogId { term: 1, node: 1, index };
                times.extend([(id, time, Revision::from_wire(revision).unwrap())]);
            }
        }
        let revisions = [1000, 1001, 3_601_000, 3_601_001].map(|time| revision_at(&times, time));
        assert_eq!(revisions, [1, 2, 2, 3].map(Some));
        assert_eq!(times.time_of(3), Some(3_601_001));
    }

    #[test]
    fn downsampling_is_bounded_and_keeps_last_write_before_pause() {
        let times = RevisionTimeIndex::default();
        for index in 1..=10_000_u64 {
            let pause = if index > 1010 { 100_000 } else { 0 };
            apply(&times, (1, index), Some(index.cast_signed() + pause));
        }
        assert!(times.marks().len() < RECENT_MAX + 50);
        assert!((450..=700).contains(&revision_at(&times, 700).unwrap()));
        assert_eq!(revision_at(&times, 50_000), Some(1010));
        assert_eq!(revision_at(&times, 109_001), Some(9001));
    }
}
