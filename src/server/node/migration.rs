//! Monitoring of source clusters, and live migration from one of them.
//!
//! ```text
//! Copying ─▶ Following ─▶ Fenced ─▶ Moved ─▶ FencedBack ─▶ Following …
//! ```
//!
//! The stage is replicated, and the leader does the work. While the source accepts the writes, the
//! leader mirrors its revisions (`follow.rs`); after cutover it syncs local revisions back
//! (`replay.rs`). Revision numbers always match on both sides, so reads and watches are always
//! served locally and only writes are rerouted (`passage.rs`).
//!
//! **A cutover loses no acknowledged write**, whichever process crashes: a write accepted by the
//! source is acknowledged only once it is also in the local log, in the migration epoch in which it
//! was forwarded. The write fence (`switch.rs`) exists so that no write has to fail and the source
//! stays in sync.

mod admin;
mod cutover;
mod error;
mod monitor;
mod prefix;
mod rebuild;
mod reverse_sync;
mod router;
mod supervisor;
mod sync;

use std::{path::PathBuf, sync::Arc, time::Duration};

use futures::{StreamExt, stream::FuturesUnordered};
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};

pub(crate) use rebuild::Rebuild;
pub(crate) use router::Parts as PassageParts;
pub use router::Passage;

use self::supervisor::Posts;
use crate::{
    membership::Members,
    migration::Connections,
    node::{
        Error,
        peer_rpc::leader_client::{Again, AskError, Leader},
        proposal::Proposer,
        quota::Space,
        read::Reader,
        snapshot::Saver,
        version::format_upgrade::FormatKeeper,
    },
    raft::Raft,
    settings::Settings,
    watch::WatchHub,
};
use base::{
    proto::{
        connect::{ClustersAsked, ClustersResponse, clusters_asked::Order},
        peer::{NotLeader, reply::Reply, request::Request},
    },
    sync::watch,
    types::Identity,
};

/// Long enough for a cutover of a large store, including its comparisons.
const ORDER_TIMEOUT: Duration = Duration::from_secs(600);

/// Time that an admin request waits for a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(7);

/// Maximum number of queued requests, and of requests handled concurrently.
const QUESTIONS_MAX: usize = 64;

/// Dependencies of the migration tasks.
pub(crate) struct Parts {
    pub(crate) identity: Identity,
    /// Uniquely identifies this process.
    pub(crate) run: u64,
    pub(crate) settings: Settings,
    /// Directory for downloaded snapshots; `None` if the state is in memory.
    pub(crate) dir: Option<PathBuf>,
    pub(crate) rebuild: Option<Rebuild>,
    /// Whether `--auto-compaction-retention` is set on this member.
    pub(crate) compacts: bool,
    pub(crate) saver: Saver,
    pub(crate) raft: Raft,
    pub(crate) proposer: Proposer,
    pub(crate) reader: Reader,
    pub(crate) hub: WatchHub,
    pub(crate) space: Space,
    pub(crate) formats: FormatKeeper,
    pub(crate) passage: Passage,
    pub(crate) members: watch::Receiver<Arc<Members>>,
    pub(crate) connections: watch::Receiver<Arc<Connections>>,
}

/// Forwards migration admin requests to the leader. Cheap to clone.
#[derive(Clone)]
pub struct Clusters {
    pub(crate) raft: Raft,
    pub(crate) leader: Leader,
}

/// Queues migration requests from peers. Holds only a channel, because the components that handle
/// the requests own this sender and would otherwise form a cycle.
#[derive(Clone)]
pub(crate) struct Desk(mpsc::Sender<Question>);

/// Receiving end of a [`MigrationSender`].
pub(crate) struct Inbox(mpsc::Receiver<Question>);

type Question = (Request, oneshot::Sender<Reply>);

impl Clusters {
    /// Executes an admin request on the leader.
    ///
    /// # Errors
    /// Fails with [`Error::Refused`] if the request was rejected. After any other error the outcome
    /// is unknown, and the request may be retried.
    pub async fn order(&self, order: Order) -> Result<ClustersResponse, Error> {
        let asked = Box::new(ClustersAsked { order: Some(order) });
        let mut again = Again::until(Instant::now() + LEADER_TIMEOUT, &self.raft);
        let answer = loop {
            match self.leader.ask_while_it_leads(asked.clone(), ORDER_TIMEOUT).await {
                Err(AskError::NoLeader | AskError::ConnectionLost) => again.wait().await?,
                answer => break answer?.ok_or(Error::UnknownToSome)?,
            }
        };
        answer.response.ok_or(Error::Refused(answer.refusal))
    }
}

impl Desk {
    pub(crate) fn new() -> (Desk, Inbox) {
        let (desk, inbox) = mpsc::channel(QUESTIONS_MAX);
        (Desk(desk), Inbox(inbox))
    }

    pub(crate) async fn answer(&self, request: Request) -> Reply {
        let (sender, answer) = oneshot::channel();
        // On failure the reply sender is dropped, which is handled below.
        let _ = self.0.send((request, sender)).await;
        answer.await.unwrap_or(Reply::NotLeader(NotLeader {}))
    }
}

/// Runs the migration tasks while this member is the leader, and handles queued requests. An admin
/// request runs to completion even if its caller disconnects.
pub(crate) async fn run(parts: Parts, Inbox(mut inbox): Inbox) {
    let posts = Posts::new(parts);
    let answering = async {
        let mut answers = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                Some(()) = answers.next() => {}
                question = inbox.recv(), if answers.len() < QUESTIONS_MAX => match question {
                    Some(question) => answers.push(answer(&posts, question)),
                    None => return,
                },
            }
        }
    };
    tokio::join!(answering, posts.keep());
}

async fn answer(posts: &Posts, (request, sender): Question) {
    let reply = match request {
        Request::Clusters(asked) => Box::pin(posts.answer(*asked)).await.map(Reply::Clusters),
        Request::Passed(asked) => posts.parts.passage.passed(asked).await.map(Reply::Passed),
        _ => None,
    };
    // The caller may be gone.
    let _ = sender.send(reply.unwrap_or(Reply::NotLeader(NotLeader {})));
}
