//! A member's audit log: the replicated changes, and the events that only this member sees.
//!
//! Changes come from the store, so none is lost in a crash. Compaction waits until they are durable
//! in the log. Events pass a bounded queue, and a line says how many it has dropped.

mod events;
mod open_watches;
mod writer;

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::future::BoxFuture;
use tokio::{sync::mpsc, time::timeout};
use tokio_util::sync::CancellationToken;
use tracing::warn;

pub use self::open_watches::AuditedWatch;
use self::open_watches::OpenWatches;
use crate::{Client, Reader, compaction::Compactions};
use orrery_audit::chain::Destination;
use orrery_concurrency::watch;
use orrery_proto::{
    audit::{AuditStatus, Origin},
    mark::now_ms,
};
use orrery_storage::Storage;
use orrery_tables::membership::Members;
use orrery_telemetry::METRICS;
use orrery_types::{KeyRange, MemberId};

/// Events that may wait for the writer: over 30,000 per second.
const QUEUE_MAX: usize = 8192;

/// Time for the last lines when the member stops.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Something that is not a change of the replicated state.
#[derive(Clone, Debug, Default)]
pub struct AuditEvent {
    /// Such as `denied` or `read`.
    pub name: &'static str,
    /// The name of the gRPC method.
    pub method: Option<&'static str>,
    /// The keys that the request addresses.
    pub range: Option<KeyRange>,
    pub error: String,
}

/// Takes events for the audit log. Cheap to clone.
#[derive(Clone)]
pub struct Auditor(Arc<Inner>);

struct Inner {
    member: MemberId,
    members: watch::Receiver<Arc<Members>>,
    storage: Storage,
    /// `None` if this member writes no audit log.
    queue: Option<mpsc::Sender<QueuedEvent>>,
    dropped: AtomicU64,
    /// The value of `--audit-log-dir`.
    directory: String,
    progress: watch::Sender<Progress>,
    watches: OpenWatches,
    /// Asks the writer to finish, and tells that it has.
    closing: CancellationToken,
    closed: CancellationToken,
}

/// The writer's part of the status.
#[derive(Clone, Default)]
struct Progress {
    written: u64,
    hash: String,
    events_hash: String,
    /// The current error of each stream.
    errors: [Option<String>; 2],
}

struct QueuedEvent {
    unix_ms: i64,
    origin: Origin,
    event: AuditEvent,
}

/// Dependencies of [`Auditor`].
pub struct AuditDeps {
    pub member: MemberId,
    pub destination: Option<Destination>,
    pub members: watch::Receiver<Arc<Members>>,
    pub storage: Storage,
    pub reader: Reader,
    pub compactions: Compactions,
}

impl Auditor {
    /// Returns the handle, and the task that writes the log.
    pub fn new(deps: AuditDeps) -> (Auditor, BoxFuture<'static, ()>) {
        let (queue, events) = mpsc::channel(QUEUE_MAX);
        let directory = deps.destination.as_ref().map(|to| to.dir.display().to_string());
        if directory.is_some() {
            deps.compactions.hold_after(0);
        }
        let auditor = Auditor(Arc::new(Inner {
            member: deps.member,
            members: deps.members.clone(),
            storage: deps.storage.clone(),
            queue: deps.destination.as_ref().map(|_| queue),
            dropped: AtomicU64::new(0),
            directory: directory.unwrap_or_default(),
            progress: watch::Sender::new(Progress::default()),
            watches: OpenWatches::default(),
            closing: CancellationToken::new(),
            closed: CancellationToken::new(),
        }));
        (auditor.clone(), Box::pin(writer::run(auditor, deps, events)))
    }

    /// Returns whether auditing is enabled for the cluster.
    pub fn is_enabled(&self) -> bool {
        self.0.members.borrow().audit.enabled
    }

    /// Returns whether events are logged.
    pub fn takes_events(&self) -> bool {
        self.0.queue.is_some() && self.is_enabled()
    }

    /// Returns whether reads of `range` are logged.
    pub fn covers(&self, range: &KeyRange) -> bool {
        let prefixes = &self.0.members.borrow().audit.read_prefixes;
        prefixes.iter().any(|prefix| range.overlaps_prefix(prefix))
    }

    pub fn origin(&self, client: &Client, user: &str) -> Origin {
        client.origin(user, self.0.member)
    }

    /// Logs an event of `client`, if events are logged. Never waits.
    pub fn record(&self, client: &Client, user: &str, event: AuditEvent) {
        let Some(queue) = self.0.queue.as_ref().filter(|_| self.is_enabled()) else { return };
        let event = QueuedEvent { unix_ms: now_ms(), origin: self.origin(client, user), event };
        if queue.try_send(event).is_err() {
            self.count_dropped(1);
        }
    }

    fn count_dropped(&self, events: u64) {
        self.0.dropped.fetch_add(events, Ordering::Relaxed);
        METRICS.admin.audit_dropped.inc_by(events);
    }

    /// Writes the remaining lines, and ends the log. Gives up on a hung directory.
    pub async fn close(&self) {
        if self.0.queue.is_some() {
            self.0.closing.cancel();
            if timeout(CLOSE_TIMEOUT, self.0.closed.cancelled()).await.is_err() {
                warn!("failed to finish the audit log in time");
            }
        }
    }

    pub fn status(&self) -> AuditStatus {
        let sequence =
            orrery_audit::position(&self.0.storage.snapshot()).unwrap_or_default().sequence;
        let config = Some(self.0.members.borrow().audit.clone());
        let Progress { written, hash, events_hash, errors } =
            Progress::clone(&self.0.progress.borrow());
        let error = Vec::from_iter(errors.into_iter().flatten()).join("; ");
        AuditStatus {
            config,
            sequence,
            directory: self.0.directory.clone(),
            written,
            hash,
            events_hash,
            error,
        }
    }
}
