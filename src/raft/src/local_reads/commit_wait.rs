//! Commit wait: entries become visible only after every region has had time to learn of them.
//!
//! The leader regularly appends a closed timestamp, a time in the near future. No member applies
//! that entry before its time, and apply is in order. So while a committed timestamp is in the
//! future, no later entry is visible anywhere, and the index before it is a read index.
//!
//! ```text
//! index   40            41     42            43     44
//! entry   closed 1000   put    closed 1050   put    closed 1100
//!
//! A read at 1020 ± 2 needs index 41, which was applied at 1002.
//! A read at 1049 ± 2 needs index 43, and waits until 1052.
//! ```
//!
//! Replies, watches and snapshots all follow from apply. Timestamps are in the log, so changes of
//! leader or membership need no rule of their own, and timestamps need not increase.

use std::{collections::VecDeque, time::Duration};

use orrery_clocks::Micros;
use prost::Message;

use super::{DURATION_MAX, LocalReads, MILLISECOND, lock, micros, sleep, with_drift};
use crate::Reads;
use orrery_proto::{
    Format,
    command::{Command, command::Operation},
    read_mode::{ClosedTimestamp, ClosedTimestampHeader, ReadMode},
};
use orrery_raft_log::{Entry, EntryKind};
use orrery_telemetry::METRICS;
use orrery_types::LogId;

/// Interval between closed timestamps.
const INTERVAL: Duration = Duration::from_millis(50);

/// Allows for an fsync and for jitter. A timestamp that is later delays reads by the excess.
const MARGIN: Micros = 60 * MILLISECOND;

/// No command with a closed timestamp is longer, so others need not be decoded.
const COMMAND_BYTES_MAX: usize = 64;

/// The leader stops appending timestamps while this many of its own are not applied.
const UNAPPLIED_MAX: usize = 100;

/// The closed timestamps that this process has received and not applied.
#[derive(Default)]
pub(super) struct Schedule {
    /// By index. Truncated entries may remain, so their IDs must be compared.
    pending: VecDeque<Pending>,
    committed: Option<LogId>,
    /// The largest error bound of another voter.
    pub(super) peer_error: Micros,
    /// When the monitor last found that reads could be local, on the monotonic clock.
    pub(super) covered_at: Option<Micros>,
}

#[derive(Clone, Copy)]
struct Pending {
    id: LogId,
    time: Micros,
    delay: Micros,
    /// When `time` has passed whatever the local wall clock says, on the monotonic clock.
    deadline: Micros,
}

fn closed_timestamp(entry: &Entry) -> Option<ClosedTimestamp> {
    let may_be = entry.kind == EntryKind::Command && entry.payload.len() <= COMMAND_BYTES_MAX;
    ClosedTimestampHeader::decode(may_be.then_some(&entry.payload[..])?).ok()?.closed_timestamp
}

/// The mode can only have been set once all members supported the format.
fn command(timestamp: ClosedTimestamp) -> Command {
    Command {
        operation: Some(Operation::ClosedTimestamp(timestamp)),
        format: Format::READ_MODES.to_wire(),
        by_member: true,
        ..Command::default()
    }
}

impl LocalReads {
    /// Must be called before `entry` can be read from the log.
    pub(crate) fn on_append(&self, entry: &Entry) {
        let Some(timestamp) = closed_timestamp(entry) else { return };
        let delay = DURATION_MAX.min(timestamp.delay_us.into());
        let deadline = self.clock.monotonic() + with_drift(delay);
        let pending = &mut lock(&self.schedule).pending;
        pending.truncate(pending.partition_point(|it| it.id.index < entry.id.index));
        pending.push_back(Pending { id: entry.id, time: timestamp.unix_us, delay, deadline });
    }

    /// Records the last committed entry.
    pub(crate) fn on_commit(&self, id: Option<LogId>) {
        let mut schedule = lock(&self.schedule);
        schedule.committed = id;
        if !schedule.pending.is_empty() {
            self.changed.notify_waiters();
        }
    }

    /// Returns whether the committed closed timestamp `id` may be applied.
    pub(crate) fn is_due(&self, id: LogId) -> bool {
        self.time_until(id) <= 0
    }

    /// Waits until [`LocalReads::is_due`].
    pub(crate) async fn wait_until_due(&self, id: LogId) {
        while let left @ 1.. = self.time_until(id) {
            sleep(left).await;
        }
    }

    /// Forgets the entries that have been waited for.
    fn time_until(&self, id: LogId) -> Micros {
        fail::fail_point!("commit-wait-skipped", |_| 0);
        let pending = &mut lock(&self.schedule).pending;
        pending.drain(..pending.partition_point(|it| it.id.index < id.index));
        // Otherwise an earlier process received it, and this one has waited at startup.
        let left = pending.front().filter(|it| it.id == id).map_or(0, |it| self.time_left(it));
        pending.pop_front_if(|it| it.id == id && left <= 0);
        left
    }

    fn time_left(&self, pending: &Pending) -> Micros {
        let at_most = pending.deadline - self.clock.monotonic();
        let by_wall = self.clock.interval().map(|(now, _)| pending.time.saturating_sub(now));
        by_wall.map_or(at_most, |left| left.min(at_most))
    }

    /// Returns an index that covers everything that was visible anywhere by the time `latest`.
    pub(super) fn closed_index(&self, latest: Micros) -> Option<u64> {
        let schedule = lock(&self.schedule);
        let LogId { term, node, index } = schedule.committed?;
        let is_committed = |id: LogId| (id.term, id.node) == (term, node) && id.index <= index;
        // A time more than its delay ahead shows a wrong clock, before a probe does.
        let is_ahead = |it: &Pending| (1..=it.delay).contains(&it.time.saturating_sub(latest));
        let mut near = schedule.pending.iter().take(UNAPPLIED_MAX);
        near.find(|it| is_committed(it.id) && is_ahead(it))?.id.index.checked_sub(1)
    }
}

impl<'a> Reads<'a> {
    /// Returns the read index for a read that has already arrived, if commit wait can be used. The
    /// future is normally ready. It never completes if closed timestamps have stopped.
    pub fn local_read_index(self) -> Option<impl Future<Output = u64> + Send + use<'a>> {
        let reads = self.local;
        let is_enabled = *reads.mode.borrow() == ReadMode::CommitWait;
        let (_, latest) = is_enabled.then(|| reads.clock.interval())??;
        Some(async move {
            loop {
                let changed = reads.changed.notified();
                if let Some(index) = reads.closed_index(latest) {
                    METRICS.reads.local_indexes.inc();
                    return index;
                }
                changed.await;
            }
        })
    }

    /// Waits for as long as commit wait delays the entry at `index`, which is not a stall.
    pub async fn wait_until_visible(self, index: u64) {
        let reads = self.local;
        let last = lock(&reads.schedule).pending.iter().rfind(|it| it.id.index <= index).copied();
        if let Some(left @ 1..) = last.map(|last| reads.time_left(&last)) {
            sleep(left).await;
        }
    }

    /// Appends closed timestamps whenever this member leads, until Raft stops.
    pub(super) async fn close_timestamps(self) {
        let mut leadership = self.raft.leadership();
        while let Ok(state) =
            leadership.wait_for(|state| state.leader == Some(self.raft.id())).await
        {
            if let Some(timestamp) = self.next_timestamp(state.term) {
                let commands = vec![command(timestamp).encode_to_vec().into()];
                // The next one replaces one that fails.
                drop(self.raft.proposals().submit(state.term, commands, Vec::new()).await);
            }
            self.raft.ticks().sleep(INTERVAL).await;
        }
    }

    /// Returns a time that lasts until the next timestamp is known to be committed everywhere.
    fn next_timestamp(self, term: u64) -> Option<ClosedTimestamp> {
        // By the lowest round trips, so that a degraded member does not delay all writes.
        let readers = self.raft.0.peers.connected_members().into_iter();
        let readers = readers.filter(|id| !self.raft.membership().is_witness(*id));
        let farthest = readers.filter_map(|id| self.raft.0.peers.lowest_round_trip(id)).max();
        let farthest = farthest.unwrap_or_default();
        let travel =
            micros(self.raft.links().quorum_rtt().unwrap_or(farthest) + farthest / 2 + INTERVAL);
        let schedule = lock(&self.local.schedule);
        if schedule.pending.iter().rev().nth(UNAPPLIED_MAX).is_some_and(|it| it.id.term == term) {
            return None;
        }
        let (earliest, latest) = self.local.clock.interval()?;
        let uncertainty = (latest - earliest) / 2 + schedule.peer_error;
        let delay = (travel + uncertainty + MARGIN).min(DURATION_MAX);
        Some(ClosedTimestamp { unix_us: earliest + delay, delay_us: delay.try_into().ok()? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use orrery_proto::care::{Clock, Stamp};

    fn id(term: u64, index: u64) -> LogId {
        LogId { term, node: 1, index }
    }

    /// Has the longest encoding of the leader's stamp.
    fn entry(id: LogId, unix_us: Micros, delay_us: u32) -> Entry {
        let clock = Some(Clock { process: u32::MAX, steps: u32::MAX, is_confirmed: true, term: 0 });
        let stamp = Some(Box::new(Stamp { unix_ms: -1, clock }));
        let command = Command { stamp, ..command(ClosedTimestamp { unix_us, delay_us }) };
        Entry { id, kind: EntryKind::Command, payload: command.encode_to_vec().into() }
    }

    #[test]
    fn longest_command_is_recognized() {
        assert!(closed_timestamp(&entry(id(1, 1), -1, u32::MAX)).is_some());
    }

    #[test]
    fn read_needs_a_committed_timestamp_in_the_near_future() {
        let reads = LocalReads::for_test();
        for (index, time) in [(40, 1000), (42, 1050), (44, 1100)] {
            reads.on_append(&entry(id(1, index), time, 200));
        }
        reads.on_commit(Some(id(1, 43)));
        let indexes = [799, 999, 1000, 1050].map(|latest| reads.closed_index(latest));
        assert_eq!(indexes, [None, Some(39), Some(41), None]);
        // Another leader's log or snapshot may have replaced entry 44.
        reads.on_commit(Some(id(2, 50)));
        assert_eq!(reads.closed_index(1050), None);
    }
}
