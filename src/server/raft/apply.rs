//! Applying committed entries, on a thread of its own.
//!
//! openraft's worker task hands over whatever has been committed; one thread of ours applies it,
//! since a stalled write to RocksDB must not hold up the runtime that serves heartbeats. Per batch:
//! one write to the store, then the watch hub, the outlet, and the callers that wait for the index.

mod handle;

use std::{
    io,
    time::{Duration, Instant},
};

use prost::Message;
use tokio::sync::{mpsc, oneshot};
use tracing::{debug, info, warn};

pub(crate) use handle::{ApplyHandle, SnapshotData, open_position};

use super::{
    applied::Applied, formats::Formats, metrics::Metered, time_index::Timed, traces::Traced,
};
use crate::{
    membership,
    settings::Settings,
    state_machine::{self, InForce, Payload, StateMachine},
    storage::{self, Position, Storage},
    watch::{Batch, WatchHub},
};
use base::{
    log::Log,
    proto::{SharedEvent, command::Command},
    telemetry::METERS,
    types::{Format, LogId, MemberId, Revision},
};

/// Bytes of commands applied with one write, at most; bounds the memory of one batch.
const BATCH_BYTES_MAX: usize = 8 << 20;

/// An entry that has been applied, with what came of it.
#[derive(Debug)]
pub struct Outcome {
    pub id: LogId,
    pub content: Content,
    pub applied: state_machine::Applied,
}

/// What an applied entry carried.
#[derive(Debug)]
pub enum Content {
    /// Nothing: the first entry of the leader that wrote it.
    Blank,
    Membership,
    /// A command, with the process that proposed it.
    Command(Origin),
}

/// The process that proposed a command, and its name for the proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    pub proposer: MemberId,
    pub epoch: u64,
    pub proposal: u64,
}

/// What the layer above is told, in the order of the log.
#[derive(Debug)]
pub enum Notice {
    Applied(Vec<Outcome>),
    /// The state was replaced by a snapshot at this entry: outcomes up to it will never be told.
    Replaced(LogId),
}

/// Takes notices on the apply thread; must not wait.
pub type Outlet = Box<dyn FnMut(Notice) + Send>;

/// The parts that applying touches.
pub(crate) struct Applier {
    pub(crate) machine: StateMachine,
    pub(crate) storage: Storage,
    pub(crate) hub: WatchHub,
    pub(crate) applied: Applied,
    pub(crate) outlet: Outlet,
    pub(crate) in_force: InForce,
    pub(crate) gaps: Gaps,
    pub(crate) traced: Traced,
    pub(crate) formats: Formats,
    pub(crate) settings: Settings,
}

/// What to do with entries that do not follow each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Gaps {
    /// The log has a hole: the member stops.
    Refused,
    /// openraft's own suite applies single entries.
    #[cfg(test)]
    Allowed,
}

enum Job {
    Apply(Vec<state_machine::Entry>, oneshot::Sender<io::Result<()>>),
    Install(storage::Import, Position, oneshot::Sender<io::Result<()>>),
    Position(oneshot::Sender<Position>),
}

impl Applier {
    /// Applies what the log holds as committed beyond the state, before Raft starts: in large
    /// batches, where openraft would take 64 entries at a time.
    ///
    /// # Errors
    /// The entries can't be read, decoded or written.
    pub(crate) fn catch_up(&mut self, log: &Log) -> io::Result<()> {
        let Some(committed) = log.state().committed else { return Ok(()) };
        let mut next = self.machine.position().applied.map_or(0, |id| id.index + 1);
        while next <= committed.index {
            let entries = log.entries(next..committed.index + 1, BATCH_BYTES_MAX)?;
            let Some(last) = entries.last() else { break };
            next = last.id.index + 1;
            let entries = entries.into_iter().map(|entry| decode_logged(entry, &self.formats));
            let entries = entries.collect::<io::Result<_>>()?;
            self.apply(entries)?;
        }
        Ok(())
    }

    /// Takes the terms from a state that was opened or replaced.
    ///
    /// # Errors
    /// The store can't be read.
    pub(crate) fn read_terms(&self) -> Result<(), storage::Error> {
        let terms = self.applied.terms();
        terms.raise_least(membership::table::least_term(&self.storage.snapshot())?);
        let term = self.machine.position().applied.map_or(0, |id| id.term);
        terms.applied(term, self.machine.revision());
        Ok(())
    }

    async fn run(mut self, mut inbox: mpsc::Receiver<Job>) {
        while let Some(job) = inbox.recv().await {
            // A caller that is gone needs no answer.
            match job {
                Job::Apply(entries, done) => {
                    let _ = done.send(self.apply(entries));
                }
                Job::Install(import, position, done) => {
                    let _ = done.send(self.install(import, &position));
                }
                Job::Position(answer) => {
                    let _ = answer.send(self.machine.position().clone());
                }
            }
        }
        self.applied.close();
    }

    fn apply(&mut self, mut entries: Vec<state_machine::Entry>) -> io::Result<()> {
        let Some(last) = entries.last().map(|entry| entry.id) else { return Ok(()) };
        if self.gaps == Gaps::Refused {
            check_continues(self.machine.position().applied, &entries)?;
        }
        stall_on_purpose(&entries);
        let spans = self.traced.apply(entries.iter().map(|entry| entry.id));
        let contents = entries.iter().map(|entry| (entry.id, content(entry)));
        let contents: Vec<(LogId, Content)> = contents.collect();
        let times: Vec<Timed> = entries.iter_mut().map(take_time).collect();
        let (start, metered) = (Instant::now(), Metered::begin(&entries));
        let mut applied = self.machine.apply(entries).map_err(io::Error::other)?;
        metered.end(&applied, self.settings.warning_apply_duration);
        self.tell_slow(start.elapsed(), &contents);
        for ((id, _), applied) in contents.iter().zip(&applied) {
            self.applied.terms().applied(id.term, applied.revision);
        }
        let timed = contents.iter().zip(times).zip(&applied);
        self.applied.timeline().extend(timed.map(|(((id, _), time), it)| (*id, time, it.revision)));
        self.tell_watchers(&mut applied);
        drop(spans);
        let outcomes = contents
            .into_iter()
            .zip(applied)
            .map(|((id, content), applied)| Outcome { id, content, applied })
            .collect();
        (self.outlet)(Notice::Applied(outcomes));
        // Last, so that callers that wait for this index find the timers of leases and all else up
        // to date.
        self.applied.advance(last.index);
        Ok(())
    }

    /// Gives watchers the events of each revision. Where it has moved without any, the cluster was
    /// recovered by force: they learn from the store that what they wait for is gone.
    fn tell_watchers(&self, applied: &mut [state_machine::Applied]) {
        let mut batches = Vec::new();
        let mut head = self.hub.head();
        for applied in applied {
            match watch_batch(applied) {
                Some(batch) => {
                    let (revision, events) = (applied.revision.get(), batch.events.len());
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

    /// In etcd's words, but for a batch: its entries are written together.
    fn tell_slow(&self, took: Duration, contents: &[(LogId, Content)]) {
        let (Some((first, _)), Some((last, _))) = (contents.first(), contents.last()) else {
            return;
        };
        let slow = self.settings.warning_apply_duration;
        if took > slow {
            let request = format!("entries {} to {}", first.index, last.index);
            let (expected_duration, prefix, response) = (slow, "", "");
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

    fn install(&mut self, import: storage::Import, position: &Position) -> io::Result<()> {
        let Some(id) = position.applied else {
            return Err(io::Error::other("a snapshot of an empty log"));
        };
        METERS.snapshots.applying.inc();
        self.in_force.withdraw();
        let begun = Instant::now();
        import.finish(position).map_err(io::Error::other)?;
        METERS.snapshots.synced.observe(begun.elapsed());
        let (storage, in_force) = (self.storage.clone(), self.in_force.clone());
        self.machine = StateMachine::open_telling(storage, in_force).map_err(io::Error::other)?;
        self.read_terms().map_err(io::Error::other)?;
        self.hub.reset(self.machine.revision());
        self.applied.timeline().extend([(id, Timed::Unknown, self.machine.revision())]);
        (self.outlet)(Notice::Replaced(id));
        self.applied.advance(id.index);
        METERS.snapshots.applying.dec();
        info!(
            incoming_leader_snapshot_index = id.index,
            incoming_leader_snapshot_term = id.term,
            "applied snapshot"
        );
        Ok(())
    }
}

/// In a build for tests, `FAILPOINTS=apply-stalled=sleep(MS)` delays each batch that puts the key
/// `stall-apply`.
fn stall_on_purpose(_entries: &[state_machine::Entry]) {
    fail::fail_point!(
        "apply-stalled",
        _entries.iter().any(|entry| {
            use base::proto::command::command::Operation::Put;
            matches!(&entry.payload, Payload::Command(Command { operation: Some(Put(put)), .. })
                if put.key == "stall-apply")
        }),
        |_| ()
    );
}

/// A log with a hole must not be applied in silence.
fn check_continues(applied: Option<LogId>, entries: &[state_machine::Entry]) -> io::Result<()> {
    let mut before = applied.map(|id| id.index);
    for entry in entries {
        if before.is_some_and(|before| entry.id.index != before + 1) {
            let text = format!("entry {} is to be applied after {before:?}", entry.id.index);
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        before = Some(entry.id.index);
    }
    Ok(())
}

fn take_time(entry: &mut state_machine::Entry) -> Timed {
    match &mut entry.payload {
        Payload::Command(command) => Timed::Command(command.stamp.take()),
        Payload::Blank | Payload::Membership(_) => Timed::Internal,
    }
}

fn content(entry: &state_machine::Entry) -> Content {
    match &entry.payload {
        Payload::Blank => Content::Blank,
        Payload::Membership(_) => Content::Membership,
        Payload::Command(command) => Content::Command(Origin {
            proposer: MemberId(command.proposer),
            epoch: command.proposer_epoch,
            proposal: command.proposal,
        }),
    }
}

/// The events of one applied entry for the watchers, taken out of it; `None` when there are none.
fn watch_batch(applied: &mut state_machine::Applied) -> Option<Batch> {
    if applied.events.is_empty() {
        return None;
    }
    let events = std::mem::take(&mut applied.events);
    let revision: Revision = applied.revision;
    Some(Batch { revision, events: events.into_iter().map(SharedEvent::new).collect() })
}

pub(crate) fn decode_logged(
    entry: base::log::Entry,
    formats: &Formats,
) -> io::Result<state_machine::Entry> {
    use base::log::EntryKind;
    let payload = match entry.kind {
        EntryKind::Blank => Payload::Blank,
        EntryKind::Membership => Payload::Membership(entry.payload),
        EntryKind::Command => Payload::Command(decode_command(entry.payload, formats)?),
    };
    Ok(state_machine::Entry { id: entry.id, payload })
}

/// A command that this program does not know, or not in this meaning, must not be skipped: all
/// other members carry it out.
fn decode_command(encoded: bytes::Bytes, formats: &Formats) -> io::Result<Command> {
    let failed = |error: String| {
        io::Error::new(io::ErrorKind::InvalidData, format!("a logged command: {error}"))
    };
    let command = Command::decode(encoded).map_err(|error| failed(error.to_string()))?;
    formats.check(Format::from_wire(command.format)).map_err(|error| failed(error.to_string()))?;
    match command.operation {
        Some(_) => Ok(command),
        None => Err(failed("this release does not know it; start the newer one again".into())),
    }
}

#[cfg(test)]
mod tests;
