//! The apply pipeline: applies committed entries to the state machine and publishes the results.
//!
//! openraft's worker task passes committed entries, in batches, to the [`Applier`]. The applier
//! runs on a dedicated thread, because a RocksDB write stall must not block the runtime that serves
//! heartbeats. Only small batches bypass that thread (`inline.rs`). For each batch the applier:
//!
//! - writes the changes to the store,
//! - records the term and timestamp of each revision,
//! - publishes the events to the watch hub,
//! - passes the outcomes to the [`ApplyListener`] (lease timers, pending proposals),
//! - advances the applied index, which wakes waiting readers.
//!
//! A snapshot install goes through the same queue and the same steps, but replaces the store,
//! resets the watch hub and reports [`ApplyEvent::SnapshotInstalled`].
//!
//! The pipeline maintains these invariants:
//!
//! 1. Entries are applied in log order, one batch at a time, and none is skipped. A gap in the
//!    indexes, or a command that this release does not support, stops the member: continuing would
//!    make it diverge.
//! 2. The changes of a batch and the id of its last entry are written atomically. The write is not
//!    synced, so after a crash the store is at some batch boundary, and the Raft log is replayed
//!    from there.
//! 3. A revision is in the store before it is published to watchers, so a watcher that falls behind
//!    can read it from there unless it has been compacted.
//! 4. The listener receives outcomes in log order, after the write and the watch events. A client
//!    that has a reply therefore finds its write on this member. Entries covered by a snapshot
//!    produce no outcomes.
//! 5. The applied index advances last. A caller that has waited for index N sees entry N in the
//!    store, the watch hub and all state that the listener maintains. The converse does not hold:
//!    the store may be ahead of the applied index.
//! 6. The applier never waits for a consumer. A slow watch stream loses its queue, and the
//!    listener must not block.
//! 7. A change of users or roles is applied only after the local log durably has it as committed,
//!    so the replay after a crash reaches it. Other entries may be applied sooner.

mod handle;
mod inline;

use std::{
    io,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use prost::Message;
use tokio::sync::{mpsc, oneshot};
use tracing::{debug, info, warn};

pub(crate) use handle::{ApplyHandle, SnapshotData, position_to_open};

use super::{
    applied::ApplyProgress, formats::Formats, metrics::ApplyTimer, time_index::EntryTime,
    traces::EntryTraces,
};
use orrery_proto::{
    Format,
    command::{Command, command::Operation},
};
use orrery_raft_log::Log;
use orrery_settings::Settings;
use orrery_state_machine::{AuthCache, Payload, StateMachine};
use orrery_storage::{Position, Storage};
use orrery_tables::membership;
use orrery_telemetry::METRICS;
use orrery_types::{LogId, MemberId, Revision};
use orrery_watch_hub::{Batch, WatchHub};

/// Maximum command bytes per write, which bounds the memory of a batch.
const BATCH_BYTES_MAX: usize = 8 << 20;

/// Time after which a batch is written without its remaining entries. The applied index must keep
/// advancing through costly entries, or the member would count as stalled and give up leadership.
const PART_TIME_MAX: Duration = Duration::from_millis(20);

/// An applied entry and its result.
#[derive(Debug)]
pub struct Outcome {
    pub id: LogId,
    pub kind: EntryType,
    pub applied: orrery_state_machine::ApplyResult,
}

/// The type of an applied entry.
#[derive(Debug)]
pub enum EntryType {
    /// The empty entry that a new leader appends.
    Blank,
    Membership,
    /// A command, with the identity of its proposal.
    Command(ProposalId),
}

/// Identifies a proposal: the proposing member, its process epoch, and a number within that epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProposalId {
    pub proposer: MemberId,
    pub epoch: u64,
    pub proposal: u64,
}

/// A notification to the layer above, delivered in log order.
#[derive(Debug)]
pub enum ApplyEvent {
    Applied(Vec<Outcome>),
    /// A snapshot at this entry replaced the state. The entries it covers produce no outcomes.
    SnapshotInstalled(LogId),
}

/// Receives events from the applier. Must not block.
pub type ApplyListener = Box<dyn FnMut(ApplyEvent) + Send>;

/// Owns the state machine and runs the apply pipeline.
pub(crate) struct Applier {
    pub(crate) machine: StateMachine,
    pub(crate) storage: Storage,
    pub(crate) hub: WatchHub,
    pub(crate) applied: ApplyProgress,
    pub(crate) listener: ApplyListener,
    pub(crate) auth_cache: AuthCache,
    pub(crate) gaps: GapPolicy,
    pub(crate) tracer: EntryTraces,
    pub(crate) formats: Formats,
    pub(crate) settings: Settings,
}

/// The handling of non-consecutive log indexes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GapPolicy {
    /// A gap is fatal.
    Reject,
    /// For openraft's test suite, which applies isolated entries.
    #[cfg(test)]
    Allow,
}

enum Job {
    Apply(Vec<orrery_state_machine::Entry>, oneshot::Sender<io::Result<()>>),
    Install(orrery_storage::Import, Position, oneshot::Sender<io::Result<()>>),
    Position(oneshot::Sender<Position>),
}

impl Applier {
    /// Replays committed but unapplied entries before Raft starts. Uses large batches, whereas
    /// openraft would apply 64 entries at a time.
    ///
    /// # Errors
    /// Fails if the entries cannot be read, decoded or applied.
    pub(crate) fn replay(&mut self, log: &Log) -> io::Result<()> {
        self.machine.position().applied.inspect(|id| self.applied.advance(id.index));
        self.load_terms().map_err(io::Error::other)?;
        let Some(committed) = log.state().committed else { return Ok(()) };
        let mut next = self.machine.position().applied.map_or(0, |id| id.index + 1);
        while next <= committed.index {
            let entries = log.entries(next..committed.index + 1, BATCH_BYTES_MAX)?;
            let Some(last) = entries.last() else { break };
            next = last.id.index + 1;
            let entries = entries.into_iter().map(|entry| decode_entry(entry, &self.formats));
            let entries = entries.collect::<io::Result<_>>()?;
            self.apply(entries)?;
        }
        Ok(())
    }

    /// Initializes the terms from a newly opened or installed state.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    fn load_terms(&self) -> Result<(), orrery_storage::Error> {
        let terms = self.applied.terms();
        terms.raise_min(membership::table::min_term(&self.storage.snapshot())?);
        let term = self.machine.position().applied.map_or(0, |id| id.term);
        terms.record(term, self.machine.revision());
        Ok(())
    }

    async fn run(applier: Arc<Mutex<Applier>>, mut jobs: mpsc::Receiver<Job>) {
        let lock = || applier.lock().expect("applier lock poisoned");
        while let Some(job) = jobs.recv().await {
            // Send errors only mean that the caller is gone.
            match job {
                Job::Apply(entries, done) => {
                    let result = lock().apply(entries);
                    let _ = done.send(result);
                }
                Job::Install(import, position, done) => {
                    let _ = done.send(lock().install(import, &position));
                }
                Job::Position(tx) => {
                    let _ = tx.send(lock().machine.position().clone());
                }
            }
        }
        lock().applied.close();
    }

    fn apply(&mut self, entries: Vec<orrery_state_machine::Entry>) -> io::Result<()> {
        if self.gaps == GapPolicy::Reject && !entries.is_empty() {
            check_contiguous(self.machine.position().applied, &entries)?;
        }
        fail::fail_point!("apply-stalled", simulates_stall(&entries), |_| Ok(()));
        let mut entries = entries.into_iter();
        while entries.len() > 0 {
            self.apply_part(&mut entries)?;
        }
        Ok(())
    }

    /// Applies and publishes as many of `rest` as the state machine takes at once.
    fn apply_part(
        &mut self,
        rest: &mut std::vec::IntoIter<orrery_state_machine::Entry>,
    ) -> io::Result<()> {
        let entries = rest.as_slice();
        let spans = self.tracer.apply(entries.iter().map(|entry| entry.id));
        let kinds = entries.iter().map(|entry| (entry.id, entry_type(entry)));
        let mut kinds: Vec<(LogId, EntryType)> = kinds.collect();
        let times: Vec<EntryTime> = entries.iter().map(entry_time).collect();
        let start = Instant::now();
        let is_idle = entries.iter().all(is_closed_timestamp);
        let timer = ApplyTimer::begin(entries);
        // tokio's clock, which a simulation controls.
        let end = tokio::time::Instant::now() + PART_TIME_MAX;
        let is_late = || tokio::time::Instant::now() >= end;
        let mut applied = self.machine.apply_part(rest, &is_late).map_err(io::Error::other)?;
        kinds.truncate(kinds.len() - rest.len());
        let last = kinds[kinds.len() - 1].0;
        debug_assert_eq!(self.machine.position().applied, Some(last), "invariant 2");
        timer.end(&applied, self.settings.warning_apply_duration);
        self.warn_if_slow(start.elapsed(), &kinds);
        for ((id, _), applied) in kinds.iter().zip(&applied) {
            self.applied.terms().record(id.term, applied.revision);
        }
        let timed = kinds.iter().zip(times).zip(&applied);
        let timed = timed.map(|(((id, _), time), result)| (*id, time, result.revision));
        self.applied.time_index().extend(timed);
        self.publish_events(&mut applied);
        debug_assert!(self.hub.head() <= self.machine.revision(), "invariant 3");
        debug_assert_eq!(applied.len(), kinds.len(), "invariant 4: one outcome per entry");
        drop(spans);
        let outcome = |((id, kind), applied)| Outcome { id, kind, applied };
        let outcomes = kinds.into_iter().zip(applied).map(outcome).collect();
        (self.listener)(ApplyEvent::Applied(outcomes));
        debug_assert!(
            self.gaps != GapPolicy::Reject || self.applied.index() < last.index.max(1),
            "invariant 5: the applied index advances last"
        );
        if is_idle {
            self.applied.advance_unchanged(last.index)
        } else {
            self.applied.advance(last.index)
        }
        Ok(())
    }

    /// Publishes the events of each revision. If the revision advanced without events, as in a
    /// forced recovery, resets the hub so that watchers consult the store and detect any
    /// compaction.
    fn publish_events(&self, applied: &mut [orrery_state_machine::ApplyResult]) {
        let mut batches = Vec::new();
        let mut head = self.hub.head();
        for applied in applied {
            match watch_batch(applied) {
                Some(batch) => {
                    let revision = applied.revision.get();
                    let events = batch.events.len();
                    debug!(revision, events, "watch events");
                    batches.push(batch);
                }
                None if applied.revision > head => {
                    self.hub.publish(std::mem::take(&mut batches));
                    self.hub.reset(applied.revision);
                }
                None => (),
            }
            head = head.max(applied.revision);
        }
        self.hub.publish(batches);
    }

    /// Logs etcd's slow apply warning, for a whole batch since its entries are written together.
    fn warn_if_slow(&self, took: Duration, kinds: &[(LogId, EntryType)]) {
        let (Some((first, _)), Some((last, _))) = (kinds.first(), kinds.last()) else {
            return;
        };
        let threshold = self.settings.warning_apply_duration;
        if took > threshold {
            let request = format!("entries {} to {}", first.index, last.index);
            let expected_duration = threshold;
            let prefix = "";
            let response = "";
            warn!(
                ?took,
                ?expected_duration,
                prefix,
                request,
                response,
                "apply request took too long"
            );
        }
    }

    fn install(&mut self, import: orrery_storage::Import, position: &Position) -> io::Result<()> {
        let Some(id) = position.applied else {
            return Err(io::Error::other("snapshot has no last log id"));
        };
        METRICS.snapshots.applying.inc();
        self.auth_cache.invalidate();
        let start = Instant::now();
        import.finish(position).map_err(io::Error::other)?;
        METRICS.snapshots.sync_time.observe(start.elapsed());
        let storage = self.storage.clone();
        let auth_cache = self.auth_cache.clone();
        let machine = StateMachine::open_with_cache(storage, auth_cache);
        self.machine = machine.map_err(io::Error::other)?.read_by(self.machine.reader);
        self.load_terms().map_err(io::Error::other)?;
        self.hub.reset(self.machine.revision());
        self.applied.time_index().extend([(id, EntryTime::Unknown, self.machine.revision())]);
        (self.listener)(ApplyEvent::SnapshotInstalled(id));
        self.applied.advance(id.index);
        METRICS.snapshots.applying.dec();
        info!(
            incoming_leader_snapshot_index = id.index,
            incoming_leader_snapshot_term = id.term,
            "applied snapshot"
        );
        Ok(())
    }
}

/// Failpoint predicate. In test builds, `FAILPOINTS=apply-stalled=sleep(MS)` simulates a RocksDB
/// write stall in each batch that puts the key `stall-apply`.
fn simulates_stall(entries: &[orrery_state_machine::Entry]) -> bool {
    fail::has_failpoints()
        && entries.iter().any(|entry| {
            use orrery_proto::command::command::Operation::Put;
            matches!(&entry.payload, Payload::Command(Command { operation: Some(Put(put)), .. })
                if put.key == "stall-apply")
        })
}

/// Fails unless `entries` are consecutive and directly follow `applied` (invariant 1).
fn check_contiguous(
    applied: Option<LogId>,
    entries: &[orrery_state_machine::Entry],
) -> io::Result<()> {
    let mut prev = applied.map(|id| id.index);
    for entry in entries {
        if prev.is_some_and(|prev| entry.id.index != prev + 1) {
            let message = format!("log gap: entry {} follows {prev:?}", entry.id.index);
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
        prev = Some(entry.id.index);
    }
    Ok(())
}

fn is_closed_timestamp(entry: &orrery_state_machine::Entry) -> bool {
    matches!(
        entry.payload,
        Payload::Command(Command { operation: Some(Operation::ClosedTimestamp(_)), .. })
    )
}

fn entry_time(entry: &orrery_state_machine::Entry) -> EntryTime {
    match &entry.payload {
        Payload::Command(command) if is_closed_timestamp(entry) => {
            EntryTime::Idle(command.stamp.clone())
        }
        Payload::Command(command) => EntryTime::Command(command.stamp.clone()),
        Payload::Blank | Payload::Membership(_) => EntryTime::Internal,
    }
}

fn entry_type(entry: &orrery_state_machine::Entry) -> EntryType {
    match &entry.payload {
        Payload::Blank => EntryType::Blank,
        Payload::Membership(_) => EntryType::Membership,
        Payload::Command(command) => EntryType::Command(ProposalId {
            proposer: MemberId(command.proposer),
            epoch: command.proposer_epoch,
            proposal: command.proposal,
        }),
    }
}

/// Moves the events of an applied entry into a watch batch, if there are any.
fn watch_batch(applied: &mut orrery_state_machine::ApplyResult) -> Option<Batch> {
    if applied.events.is_empty() {
        return None;
    }
    let events = std::mem::take(&mut applied.events);
    let revision: Revision = applied.revision;
    Some(Batch { revision, events })
}

/// Returns whether applying `entry` may change users, roles or whether authentication is enabled.
pub fn changes_access(entry: &orrery_state_machine::Entry) -> bool {
    fail::fail_point!("access-change-not-synced", |_| false);
    let Payload::Command(command) = &entry.payload else { return false };
    let operation = command.operation.as_ref();
    operation.is_some_and(|operation| orrery_state_machine::command_info(operation).changes_access)
}

pub fn decode_entry(
    entry: orrery_raft_log::Entry,
    formats: &Formats,
) -> io::Result<orrery_state_machine::Entry> {
    use orrery_raft_log::EntryKind;
    let payload = match entry.kind {
        EntryKind::Blank => Payload::Blank,
        EntryKind::Membership => Payload::Membership(entry.payload),
        EntryKind::Command => Payload::Command(decode_command(entry.payload, formats)?),
    };
    Ok(orrery_state_machine::Entry { id: entry.id, payload })
}

/// Decodes a command. An unknown operation or format is an error: other members apply the command,
/// so it must not be skipped.
fn decode_command(encoded: bytes::Bytes, formats: &Formats) -> io::Result<Command> {
    let invalid = |error: String| {
        io::Error::new(io::ErrorKind::InvalidData, format!("cannot decode command: {error}"))
    };
    let command = Command::decode(encoded).map_err(|error| invalid(error.to_string()))?;
    formats.check(Format::from_wire(command.format)).map_err(|error| invalid(error.to_string()))?;
    match command.operation {
        Some(_) => Ok(command),
        None => Err(invalid("unknown to this release; start the newer one again".into())),
    }
}

#[cfg(test)]
mod tests;
