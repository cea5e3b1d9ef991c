//! openraft's log storage interface, implemented on the Raft log.

use std::{
    fmt::Debug,
    io,
    ops::RangeBounds,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use arc_swap::ArcSwapOption;
use futures::{Stream, StreamExt, stream};
use openraft::{
    EntryPayload, LogState, RaftLogReader,
    entry::RaftEntry,
    storage::{IOFlushed, RaftLogStorage},
    type_config::alias::{LogIdOf, VoteOf},
};
use tokio::{sync::Notify, time::Instant};
use tokio_util::task::{TaskTracker, task_tracker::TaskTrackerToken};

use super::{
    LocalReads,
    prefetch::prefetch,
    traces::EntryTraces,
    type_config::{
        OpenEntry, TypeConfig, entry_from_open, entry_to_open, log_id_from_open, log_id_to_open,
        vote_from_open, vote_to_open,
    },
};
use orrery_raft_log::Log;
use orrery_storage::off_thread;
use orrery_types::{LogId, Vote};

/// Maximum payload bytes per log read, for replication and apply.
///
/// This is etcd's message size limit: large enough for full throughput, small enough that one
/// follower's backlog does not delay the next heartbeat.
const READ_BYTES_MAX: usize = 1 << 20;

/// Returns the last entry whose effects are durable in the state machine.
type DurableFn = Arc<dyn Fn() -> Option<LogId> + Send + Sync>;

/// If set, the backup still needs all entries after this one. Index 0 retains the whole log.
pub(super) type BackupRetentionPoint = Arc<ArcSwapOption<LogId>>;

/// How long the latest append took to become durable. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct AppendTime(Arc<AtomicU64>);

impl AppendTime {
    pub(super) fn get(&self) -> Duration {
        Duration::from_micros(self.0.load(Ordering::Relaxed))
    }

    fn set(&self, time: Duration) {
        self.0.store(u64::try_from(time.as_micros()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }
}

/// The Raft log store. Never purges entries that are not yet durable in the state machine.
#[derive(Clone)]
pub(crate) struct LogStore {
    log: Log,
    durable: DurableFn,
    pub(super) retention: BackupRetentionPoint,
    pub(super) append_time: AppendTime,
    /// Notified when a membership entry is appended, or a snapshot is about to be installed.
    pub(super) reconfigured: Arc<Notify>,
    tracer: EntryTraces,
    pub(super) reads: Arc<LocalReads>,
    /// See [`LogStore::without_leader_lease`].
    is_starting: Arc<AtomicBool>,
    /// Held for as long as an openraft instance can use this store.
    _token: Option<TaskTrackerToken>,
}

impl LogStore {
    pub(crate) fn new(
        log: Log,
        durable: DurableFn,
        tracer: EntryTraces,
        reads: Arc<LocalReads>,
    ) -> LogStore {
        let (retention, append_time, reconfigured, is_starting) = Default::default();
        LogStore {
            log,
            durable,
            retention,
            append_time,
            reconfigured,
            tracer,
            reads,
            is_starting,
            _token: None,
        }
    }

    /// Returns a store for one openraft instance. `tracker` counts it for as long as any task of
    /// that instance can read the log.
    pub(crate) fn tracked(&self, tracker: &TaskTracker) -> LogStore {
        LogStore { _token: Some(tracker.token()), ..self.clone() }
    }

    /// Waits until all earlier writes are durable.
    pub(crate) async fn flushed(&self) -> io::Result<()> {
        self.log.flush().await
    }

    /// Runs `startup` with the saved vote reported as uncommitted. openraft would otherwise honor
    /// the last leader's lease, which delays the first election when all members restart. No read
    /// depends on that lease, and the member still cannot grant a lower vote.
    pub(super) async fn without_leader_lease<T>(&self, startup: impl Future<Output = T>) -> T {
        self.is_starting.store(true, Ordering::Relaxed);
        let output = startup.await;
        self.is_starting.store(false, Ordering::Relaxed);
        output
    }
}

/// Reads the first entries of `[start, end)`, up to [`READ_BYTES_MAX`].
pub(super) async fn read(log: &Log, start: u64, end: u64) -> io::Result<Vec<OpenEntry>> {
    let entries = if log.is_in_memory(start) {
        log.entries(start..end, READ_BYTES_MAX)?
    } else {
        let log = log.clone();
        off_thread(move || log.entries(start..end, READ_BYTES_MAX)).await?
    };
    entries.into_iter().map(|entry| entry_to_open(entry).map_err(io::Error::other)).collect()
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> io::Result<Vec<OpenEntry>>
    where
        RB: RangeBounds<u64> + Clone + Debug + Send,
    {
        let (mut start, end) = bounds(&range);
        let mut entries = Vec::new();
        while start < end {
            let chunk = read(&self.log, start, end).await?;
            let Some(last) = chunk.last() else { break };
            start = last.index() + 1;
            entries.extend(chunk);
        }
        Ok(entries)
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<TypeConfig>>> {
        fail::fail_point!("vote-not-read", |_| Ok(None));
        let is_starting = self.is_starting.load(Ordering::Relaxed);
        let reported = |vote: Vote| Vote { committed: vote.committed && !is_starting, ..vote };
        Ok(self.log.state().vote.map(reported).map(vote_to_open))
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> io::Result<Vec<OpenEntry>> {
        read(&self.log, start, end).await
    }

    /// Used only for apply. Yields placeholders, as described in `prefetch.rs`.
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = io::Result<OpenEntry>> + Send
    where
        RB: RangeBounds<u64> + Clone + Debug + Send,
    {
        let (start, end) = bounds(&range);
        match prefetch(&self.log, start, end).await {
            Ok(entries) => stream::iter(entries).map(Ok).left_stream(),
            Err(error) => stream::iter([Err(error)]).right_stream(),
        }
    }
}

/// Converts `range` to `[start, end)`.
fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    use std::ops::Bound::{Excluded, Included, Unbounded};
    let start = match range.start_bound() {
        Included(start) => *start,
        Excluded(before) => before + 1,
        Unbounded => 0,
    };
    let end = match range.end_bound() {
        Included(last) => last + 1,
        Excluded(end) => *end,
        Unbounded => u64::MAX,
    };
    (start, end)
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let state = self.log.state();
        Ok(LogState {
            last_purged_log_id: state.purged.map(log_id_to_open),
            last_log_id: state.last.map(log_id_to_open),
        })
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<TypeConfig>) -> io::Result<()> {
        fail::fail_point!("vote-not-saved", |_| Ok(()));
        self.log.save_vote(vote_from_open(vote)).await
    }

    async fn save_committed(&mut self, committed: Option<LogIdOf<TypeConfig>>) -> io::Result<()> {
        let committed = committed.as_ref().map(log_id_from_open);
        self.log.save_committed(committed);
        self.reads.on_commit(committed);
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogIdOf<TypeConfig>>> {
        Ok(self.log.state().committed.map(log_id_to_open))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = OpenEntry> + Send,
        I::IntoIter: Send,
    {
        let mut spans = Vec::new();
        let convert = |mut entry: OpenEntry| {
            if let EntryPayload::Normal(command) = &mut entry.payload
                && let Some(trace) = command.trace.take()
            {
                spans.push(self.tracer.append(log_id_from_open(&entry.log_id), *trace));
            }
            if matches!(entry.payload, EntryPayload::Membership(_)) {
                self.reconfigured.notify_one();
            }
            entry_from_open(entry)
        };
        let entries: Vec<_> = entries.into_iter().map(convert).collect();
        entries.iter().for_each(|entry| self.reads.on_append(entry));
        let _stalls = fail::has_failpoints() && entries.iter().any(stalls_sync);
        let start = Instant::now();
        let append_time = self.append_time.clone();
        let flushed = move |result| {
            fail::fail_point!("sync-stalled", _stalls, |_| ());
            drop(spans);
            append_time.set(start.elapsed());
            callback.io_completed(result);
        };
        self.log.append(entries, Box::new(flushed));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogIdOf<TypeConfig>>) -> io::Result<()> {
        self.log.truncate_after(last.as_ref().map(log_id_from_open));
        Ok(())
    }

    /// Purges less than requested if the state machine is not durable that far, because crash
    /// recovery replays those entries. openraft retries after the next snapshot.
    async fn purge(&mut self, upto: LogIdOf<TypeConfig>) -> io::Result<()> {
        let mut upto = log_id_from_open(&upto);
        // A purge past the end means that a snapshot replaced the log. Retaining entries would then
        // leave a gap.
        let is_within = self.log.state().last.is_some_and(|last| upto.index <= last.index);
        match self.retention.load().as_deref().filter(|_| is_within) {
            Some(LogId { index: 0, .. }) => return Ok(()),
            Some(point) => upto = oldest(upto, *point),
            None => {}
        }
        let allowed = (self.durable)().map(|durable| oldest(upto, durable));
        if let Some(allowed) = allowed
            && self.log.state().purged.is_none_or(|purged| purged.index < allowed.index)
        {
            self.log.purge(allowed);
        }
        Ok(())
    }
}

/// Failpoint predicate. In test builds, `FAILPOINTS=sync-stalled=pause` stops the log writer at a
/// small entry that contains `stall-sync`.
fn stalls_sync(entry: &orrery_raft_log::Entry) -> bool {
    entry.payload.len() < 128 && String::from_utf8_lossy(&entry.payload).contains("stall-sync")
}

fn oldest(a: LogId, b: LogId) -> LogId {
    if a.index <= b.index { a } else { b }
}

#[cfg(test)]
mod tests;
