//! Other clusters that this one watches over, and the one whose place it takes.
//!
//! ```text
//! Copying ─▶ Following ─▶ Fenced ─▶ Moved ─▶ FencedBack ─▶ Following …
//! ```
//!
//! The stage is replicated, and the leader does the work. While the source takes the writes, the
//! leader copies its revisions (`follow.rs`); afterwards it repeats ours there (`replay.rs`). Both
//! sides have the same revisions all the time, so watches and reads are always served from here,
//! and only writes change their way (`passage.rs`).
//!
//! **No acknowledged write is lost in a switch**, whoever dies: a write that the source has taken
//! is acknowledged only once it is in this cluster's log too, in the epoch in which it was passed
//! on. The fence (`switch.rs`) is there so that none has to fail, and the source stays in step.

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

/// Longer than a switch takes with its comparisons of a large store.
const ORDER_TIMEOUT: Duration = Duration::from_secs(600);

/// How long an order waits for a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(7);

/// Questions that wait, and that are answered at once.
const QUESTIONS_MAX: usize = 64;

/// What all of this works with.
pub(crate) struct Parts {
    pub(crate) identity: Identity,
    /// Tells this process from all others.
    pub(crate) run: u64,
    pub(crate) settings: Settings,
    /// Where snapshots are received; `None` when the state is in memory.
    pub(crate) dir: Option<PathBuf>,
    pub(crate) rebuild: Option<Rebuild>,
    /// Whether this member has `--auto-compaction-retention`.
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

/// Takes orders about connected clusters to the leader. Clones share the way.
#[derive(Clone)]
pub struct Clusters {
    pub(crate) raft: Raft,
    pub(crate) leader: Leader,
}

/// Where members' questions about connected clusters are handed in. It holds nothing else, since
/// the parts that answer them hold the way to it.
#[derive(Clone)]
pub(crate) struct Desk(mpsc::Sender<Question>);

/// What is handed in at a [`Desk`].
pub(crate) struct Inbox(mpsc::Receiver<Question>);

type Question = (Request, oneshot::Sender<Reply>);

impl Clusters {
    /// # Errors
    /// [`Error::Refused`] says why not; after any other error the outcome is unknown, and the order
    /// may be given again.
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
        // If nobody takes it, the sender is dropped with it.
        let _ = self.0.send((request, sender)).await;
        answer.await.unwrap_or(Reply::NotLeader(NotLeader {}))
    }
}

/// Does the work of the connections while this member leads, and answers what is handed in. An
/// order goes on when whoever gave it has gone.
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
    // Whoever has given up needs no answer.
    let _ = sender.send(reply.unwrap_or(Reply::NotLeader(NotLeader {})));
}
