//! openraft's state machine interface, implemented by forwarding entries and snapshots to the apply
//! thread.

use std::{
    io,
    sync::{Arc, Mutex},
};

use futures::{Stream, StreamExt};
use openraft::{
    EntryPayload, RaftSnapshotBuilder,
    storage::{EntryResponder, RaftStateMachine},
    type_config::alias::{LogIdOf, SnapshotMetaOf, SnapshotOf},
};
use tokio::sync::{mpsc, oneshot};
use tokio_util::task::{TaskTracker, task_tracker::TaskTrackerToken};
use tracing::info;

use super::{
    Applier, BATCH_BYTES_MAX, Job, changes_access, decode_command, inline::InlineApplier,
    is_closed_timestamp,
};
use crate::{
    LocalReads,
    formats::Formats,
    prefetch::Reloader,
    snapshot::outgoing::{OutgoingSnapshot, OutgoingSnapshots},
    type_config::{
        BadMembership, OpenEntry, OpenStoredMembership, TypeConfig, decode_membership,
        decode_stored_membership, encode_membership, encode_stored_membership, log_id_from_open,
        log_id_to_open,
    },
};
use orrery_raft_log::Log;
use orrery_state_machine::Payload;
use orrery_storage::{Position, Storage};

/// Maximum entries per write.
const BATCH_ENTRIES_MAX: usize = 4096;

/// Capacity of the apply queue. openraft submits one batch at a time, plus possibly a snapshot.
const JOBS_MAX: usize = 4;

/// openraft's handle to the apply thread.
#[derive(Clone)]
pub(crate) struct ApplyHandle {
    jobs: mpsc::Sender<Job>,
    inline: InlineApplier,
    storage: Storage,
    log: Log,
    snapshots: OutgoingSnapshots,
    formats: Formats,
    reads: Arc<LocalReads>,
    /// Held for as long as an openraft instance can use this handle.
    _token: Option<TaskTrackerToken>,
}

impl Applier {
    /// Returns the handle for openraft and the apply loop, which runs until all handles are
    /// dropped.
    pub(crate) fn split(
        self,
        log: Log,
        snapshots: OutgoingSnapshots,
        reads: Arc<LocalReads>,
    ) -> (ApplyHandle, impl Future<Output = ()> + Send + 'static) {
        let (jobs, rx) = mpsc::channel(JOBS_MAX);
        let storage = self.storage.clone();
        let formats = self.formats.clone();
        let applier = Arc::new(Mutex::new(self));
        let inline = InlineApplier::new(Arc::downgrade(&applier));
        let handle =
            ApplyHandle { jobs, inline, storage, log, snapshots, formats, reads, _token: None };
        (handle, Applier::run(applier, rx))
    }
}

impl ApplyHandle {
    /// Returns a handle for one openraft instance. `tracker` counts it for as long as that instance
    /// can modify the state.
    pub(crate) fn tracked(&self, tracker: &TaskTracker) -> ApplyHandle {
        ApplyHandle { _token: Some(tracker.token()), ..self.clone() }
    }

    async fn submit<T>(&self, job: impl FnOnce(oneshot::Sender<T>) -> Job) -> io::Result<T> {
        let (tx, rx) = oneshot::channel();
        self.jobs.send(job(tx)).await.map_err(|_| stopped())?;
        rx.await.map_err(|_| stopped())
    }
}

fn stopped() -> io::Error {
    io::Error::other("the apply thread has stopped")
}

/// An outgoing or incoming snapshot.
pub(crate) enum SnapshotData {
    /// A snapshot of the local store, read while it is sent. A witness's snapshot is unusable for
    /// other members.
    Outgoing(OutgoingSnapshot),
    /// A received snapshot that is not installed yet.
    Incoming(orrery_storage::Import),
}

impl RaftStateMachine<TypeConfig> for ApplyHandle {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Flusher;

    async fn applied_state(
        &mut self,
    ) -> io::Result<(Option<LogIdOf<TypeConfig>>, OpenStoredMembership)> {
        let position = self.submit(Job::Position).await?;
        position_to_open(position)
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + Send,
    {
        let mut reloader = Reloader::default();
        // A closed timestamp that is not due ends a batch, and starts the next.
        let mut delayed = None;
        loop {
            let mut batch = Vec::new();
            let mut responders = Vec::new();
            let mut bytes = 0;
            if let Some((entry @ orrery_state_machine::Entry { id, .. }, responder)) =
                delayed.take()
            {
                self.reads.wait_until_due(id).await;
                batch.push(entry);
                responders.extend(responder);
            }
            while batch.len() < BATCH_ENTRIES_MAX && bytes < BATCH_BYTES_MAX {
                let Some(next) = entries.next().await else { break };
                let (entry, responder) = next?;
                let following = entries.size_hint().0;
                let entry = reloader.load(&self.log, entry, following).await?;
                if let EntryPayload::Normal(command) = &entry.payload {
                    bytes += command.bytes.len();
                }
                let entry = decode_open(entry, &self.formats)?;
                if is_closed_timestamp(&entry) && !self.reads.is_due(entry.id) {
                    delayed = Some((entry, responder));
                    break;
                }
                batch.push(entry);
                responders.extend(responder);
            }
            let last = match batch.last() {
                Some(entry) => entry.id.index,
                None if delayed.is_some() => continue,
                None => return Ok(()),
            };
            // Diagnosis and recovery check their callers without a quorum, so a crash must not undo
            // a change of access that clients have seen. openraft has saved the commit position.
            if batch.iter().any(changes_access) {
                self.log.flush().await?;
            }
            self.inline.try_apply(&mut batch, bytes)?;
            if !batch.is_empty() {
                self.submit(|done| Job::Apply(batch, done)).await??;
            }
            for responder in responders {
                responder.send(());
            }
            self.log.evict_applied(last);
        }
    }

    async fn get_snapshot_builder(&mut self) -> Flusher {
        Flusher { storage: self.storage.clone(), snapshots: self.snapshots.clone() }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<TypeConfig>,
        snapshot: SnapshotData,
    ) -> io::Result<()> {
        let import = match snapshot {
            SnapshotData::Incoming(import) => import,
            SnapshotData::Outgoing(outgoing) => {
                self.storage.import_from(&outgoing.store).map_err(io::Error::other)?
            }
        };
        let position = Position {
            applied: meta.last_log_id.as_ref().map(log_id_from_open),
            membership: decode_stored_membership(encode_stored_membership(&meta.last_membership))
                .map_err(io::Error::other)?,
        };
        // openraft has just truncated the entries that conflict with the snapshot. Sync the
        // truncation first, or after a power loss they would appear to follow the snapshot.
        self.log.flush().await?;
        self.submit(|done| Job::Install(import, position, done)).await?
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> io::Result<Option<SnapshotOf<TypeConfig, SnapshotData>>> {
        let interrupted = self.snapshots.resumable(self.log.state().purged);
        let outgoing =
            interrupted.unwrap_or_else(|| self.snapshots.create(self.storage.snapshot()));
        let meta = snapshot_meta(&outgoing.store)?;
        Ok(meta.last_log_id.is_some().then(|| SnapshotOf::<TypeConfig, SnapshotData> {
            meta,
            snapshot: SnapshotData::Outgoing(outgoing),
        }))
    }
}

/// Builds an openraft snapshot by flushing the state to disk, so that the log can be purged. Data
/// is copied only when a member needs it.
pub(crate) struct Flusher {
    storage: Storage,
    snapshots: OutgoingSnapshots,
}

impl RaftSnapshotBuilder<TypeConfig> for Flusher {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<TypeConfig, SnapshotData>> {
        // Taken before the flush, so everything in it is durable once the flush is done.
        let snapshot = self.storage.snapshot();
        let meta = snapshot_meta(&snapshot)?;
        let storage = self.storage.clone();
        orrery_storage::off_thread(move || storage.flush()).await.map_err(io::Error::other)?;
        let snapshot_index = meta.last_log_id.as_ref().map(|id| id.index);
        info!(snapshot_index, "saved snapshot");
        Ok(SnapshotOf::<TypeConfig, SnapshotData> {
            meta,
            snapshot: SnapshotData::Outgoing(self.snapshots.create(snapshot)),
        })
    }
}

fn snapshot_meta(snapshot: &orrery_storage::Snapshot) -> io::Result<SnapshotMetaOf<TypeConfig>> {
    let position = snapshot.position().map_err(io::Error::other)?;
    let (last_log_id, last_membership) = position_to_open(position)?;
    Ok(SnapshotMetaOf::<TypeConfig> { last_log_id, last_membership })
}

pub(crate) fn position_to_open(
    position: Position,
) -> io::Result<(Option<LogIdOf<TypeConfig>>, OpenStoredMembership)> {
    let membership = match position.membership {
        None => OpenStoredMembership::default(),
        Some((id, encoded)) => OpenStoredMembership::new(
            Some(log_id_to_open(id)),
            decode_membership(encoded).map_err(|error: BadMembership| io::Error::other(error))?,
        ),
    };
    Ok((position.applied.map(log_id_to_open), membership))
}

fn decode_open(entry: OpenEntry, formats: &Formats) -> io::Result<orrery_state_machine::Entry> {
    let payload = match entry.payload {
        EntryPayload::Blank => Payload::Blank,
        EntryPayload::Membership(membership) => Payload::Membership(encode_membership(&membership)),
        EntryPayload::Normal(command) => Payload::Command(decode_command(command.bytes, formats)?),
    };
    Ok(orrery_state_machine::Entry { id: log_id_from_open(&entry.log_id), payload })
}
