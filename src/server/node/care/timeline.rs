//! When this member had which revision. The log has no times, so it looks at the clock itself, and
//! forgets what it has seen when it ends.

use std::{collections::VecDeque, time::Duration};

use tokio::{sync::watch, time::sleep};

use crate::{backup::mark, raft::Raft, storage::Storage};
use base::proto::{care::Mark, mark::now_ms};

/// Time between two marks, while entries are applied.
pub(super) const TICK: Duration = Duration::from_millis(250);

/// Four and a half hours of a cluster that is never idle, in 2.6 MB.
const MARKS_MAX: usize = 1 << 16;

/// The oldest mark first.
#[derive(Default)]
pub(super) struct Timeline(watch::Sender<VecDeque<Mark>>);

impl Timeline {
    /// Runs until Raft has ended.
    pub(super) async fn keep(&self, raft: &Raft, storage: &Storage) {
        while !raft.is_stopped() {
            // A store that can't be read ends the member elsewhere.
            if self.newest().is_none_or(|newest| newest.index < raft.applied().index())
                && let Ok(Some(mark)) = mark(&storage.snapshot())
            {
                self.add(mark);
            }
            sleep(TICK).await;
        }
    }

    fn add(&self, mut mark: Mark) {
        self.0.send_modify(|marks| {
            // The clock may have been set back.
            mark.unix_ms = mark.unix_ms.max(marks.back().map_or(0, |last| last.unix_ms));
            if marks.len() == MARKS_MAX {
                marks.pop_front();
            }
            marks.push_back(mark);
        });
    }

    pub(super) fn newest(&self) -> Option<Mark> {
        self.0.borrow().back().copied()
    }

    /// The newest mark, once it is beyond an entry.
    pub(super) async fn beyond(&self, index: u64) -> Mark {
        let is_beyond = |marks: &VecDeque<Mark>| marks.back().is_some_and(|it| it.index > index);
        // The sender is here.
        drop(self.0.subscribe().wait_for(is_beyond).await);
        self.newest().unwrap_or_default()
    }

    /// The last mark up to a time.
    pub(super) fn at(&self, unix_ms: i64) -> Option<Mark> {
        let marks = self.0.borrow();
        marks.get(marks.partition_point(|mark| mark.unix_ms <= unix_ms).checked_sub(1)?).copied()
    }

    /// The marks after one entry, up to another.
    pub(super) fn between(&self, after: u64, last: u64) -> Vec<Mark> {
        let marks = self.0.borrow();
        let later = marks.range(marks.partition_point(|mark| mark.index <= after)..);
        later.take_while(|mark| mark.index <= last).copied().collect()
    }

    /// The first mark after an entry.
    pub(super) fn after(&self, index: u64) -> Option<Mark> {
        let marks = self.0.borrow();
        marks.get(marks.partition_point(|mark| mark.index <= index)).copied()
    }

    /// By when a revision was made; `None` if it was there when this member first looked.
    pub(super) fn time_of(&self, revision: i64) -> Option<i64> {
        let marks = self.0.borrow();
        match marks.partition_point(|mark| mark.revision < revision) {
            0 => None,
            at => Some(marks.get(at).map_or_else(now_ms, |mark| mark.unix_ms)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_has_nothing_that_came_after_it_and_before_the_first_mark_nothing_is_known() {
        let timeline = Timeline::default();
        for (index, unix_ms) in [(10, 1000), (20, 2000), (30, 1500), (40, 3000)] {
            timeline.add(Mark { index, revision: index.cast_signed(), unix_ms, ..Mark::default() });
        }
        let at = [999, 1999, 2000, 9000].map(|time| timeline.at(time).map(|mark| mark.index));
        assert_eq!(at, [None, Some(10), Some(30), Some(40)]);
        assert_eq!([10, 11, 31].map(|it| timeline.time_of(it)), [None, Some(2000), Some(3000)]);
        assert_eq!(timeline.between(10, 39).len(), 2);
    }
}
