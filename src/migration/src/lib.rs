//! Monitoring of source clusters, and live migration from one of them.
//!
//! ```text
//! Copying ─▶ Following ─▶ Fenced ─▶ Moved ─▶ FencedBack ─▶ Following …
//! ```
//!
//! The stage is replicated, and the leader does the work. While the source accepts the writes, the
//! leader mirrors its revisions (`follow.rs`); after cutover it syncs local revisions back
//! (`reverse_sync.rs`). Revision numbers always match on both sides, so reads and watches are
//! always served locally and only writes are rerouted (`router.rs`).
//!
//! **A cutover loses no acknowledged write**, whichever process crashes: a write accepted by the
//! source is acknowledged only once it is also in the local log, in the migration epoch in which it
//! was forwarded. The write fence (`cutover.rs`) exists so that no write has to fail and the source
//! stays in sync.

mod admin;
mod cutover;
mod error;
mod monitor;
mod prefix;
mod progress;
mod rebuild;
mod reverse_sync;
mod router;
mod supervisor;
mod sync;

use std::{path::PathBuf, sync::Arc, time::Duration};

use futures::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};

pub use rebuild::RebuildConfig;
pub use router::MigrationRouter;
pub use router::RouterDeps;

use self::supervisor::MigrationSupervisor;
use orrery_concurrency::watch;
use orrery_proto::{
    connect::{ClustersResponse, MigrationRequest, migration_request::Action},
    peer::{NotLeader, reply::Reply, request::Request},
};
use orrery_raft::Raft;
use orrery_requests::{
    Error,
    peer_rpc::leader_client::{LeaderClient, LeaderError, LeaderRetry},
    proposal::Proposer,
    quota::Quota,
    read::Reader,
    snapshot::SnapshotExporter,
    version::format_upgrade::FormatUpgrader,
};
use orrery_settings::Settings;
use orrery_tables::{membership::Members, migration::Connections};
use orrery_types::Identity;
use orrery_watch_hub::WatchHub;

/// Long enough for a cutover of a large store, including its comparisons.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(600);

/// Time that an admin request waits for a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(7);

/// Maximum number of queued requests, and of requests handled concurrently.
const REQUESTS_MAX: usize = 64;

/// Dependencies of the migration tasks.
pub struct MigrationDeps {
    pub identity: Identity,
    /// Uniquely identifies this process.
    pub run_id: u64,
    pub settings: Settings,
    /// Directory for downloaded snapshots; `None` if the state is in memory.
    pub dir: Option<PathBuf>,
    pub rebuild: Option<RebuildConfig>,
    /// This member's `--auto-compaction-retention`.
    pub retention: orrery_proto::capacity::CompactionRetention,
    pub exporter: SnapshotExporter,
    pub raft: Raft,
    pub proposer: Proposer,
    pub reader: Reader,
    pub hub: WatchHub,
    pub quota: Quota,
    pub formats: FormatUpgrader,
    pub router: MigrationRouter,
    pub members: watch::Receiver<Arc<Members>>,
    pub connections: watch::Receiver<Arc<Connections>>,
}

/// Forwards migration admin requests to the leader. Cheap to clone.
#[derive(Clone)]
pub struct Migrations {
    pub raft: Raft,
    pub leader: LeaderClient,
}

/// Queues migration requests from peers. Holds only a channel, because the components that handle
/// the requests own this sender and would otherwise form a cycle.
#[derive(Clone)]
pub struct MigrationSender(mpsc::Sender<QueuedRequest>);

/// Receiving end of a [`MigrationSender`].
pub struct MigrationReceiver(mpsc::Receiver<QueuedRequest>);

type QueuedRequest = (Request, oneshot::Sender<Reply>);

impl Migrations {
    /// Executes an admin request on the leader.
    ///
    /// # Errors
    /// Fails with [`Error::Refused`] if the request was rejected. After any other error the outcome
    /// is unknown, and the request may be retried.
    pub async fn request(&self, action: Action) -> Result<ClustersResponse, Error> {
        let req = Box::new(MigrationRequest { action: Some(action) });
        let mut retry = LeaderRetry::until(Instant::now() + LEADER_TIMEOUT, &self.raft);
        let resp = loop {
            match self.leader.call_idempotent(req.clone(), ADMIN_TIMEOUT).await {
                Err(LeaderError::NoLeader | LeaderError::ConnectionLost) => retry.wait().await?,
                resp => break resp?,
            }
        };
        resp.response.ok_or(Error::Refused(resp.refusal))
    }
}

impl MigrationSender {
    pub fn new() -> (MigrationSender, MigrationReceiver) {
        let (tx, rx) = mpsc::channel(REQUESTS_MAX);
        (MigrationSender(tx), MigrationReceiver(rx))
    }

    pub async fn call(&self, request: Request) -> Reply {
        let (tx, rx) = oneshot::channel();
        // On failure the reply sender is dropped, which is handled below.
        let _ = self.0.send((request, tx)).await;
        rx.await.unwrap_or(Reply::NotLeader(NotLeader {}))
    }
}

/// Runs the migration tasks while this member is the leader, and handles queued requests. An admin
/// request runs to completion even if its caller disconnects.
pub fn run(deps: MigrationDeps, requests: MigrationReceiver) -> BoxFuture<'static, ()> {
    // Boxed, because a future is otherwise compiled in each crate that polls it.
    Box::pin(supervise(deps, requests))
}

async fn supervise(deps: MigrationDeps, MigrationReceiver(mut rx): MigrationReceiver) {
    let supervisor = MigrationSupervisor::new(deps);
    let serve = async {
        let mut handlers = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                Some(()) = handlers.next() => {}
                req = rx.recv(), if handlers.len() < REQUESTS_MAX => match req {
                    Some(req) => handlers.push(handle(&supervisor, req)),
                    None => return,
                },
            }
        }
    };
    tokio::join!(serve, supervisor.run());
}

async fn handle(supervisor: &MigrationSupervisor, (request, tx): QueuedRequest) {
    let reply = match request {
        Request::Clusters(req) => Box::pin(supervisor.handle(*req)).await.map(Reply::Clusters),
        Request::Forwarded(req) => supervisor.deps.router.drain(req).await.map(Reply::Forwarded),
        _ => None,
    };
    // The caller may be gone.
    let _ = tx.send(reply.unwrap_or(Reply::NotLeader(NotLeader {})));
}
