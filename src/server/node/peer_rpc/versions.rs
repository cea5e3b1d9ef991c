//! What programs the members run: which version of etcd each stands in for, and which commands it
//! knows.

use std::{sync::Arc, time::Duration};

use tracing::warn;

use crate::{
    membership::Members,
    node::peer_rpc::request,
    raft::{Formats, Raft},
};
use base::{
    proto::peer::{Versions, VersionsAsked},
    types::{Format, MemberId},
};

/// How long a member may take to write to its disk and answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// Asks the members, and answers for this one. Clones share what is noted.
#[derive(Clone)]
pub(crate) struct Programs {
    raft: Raft,
    server: Arc<str>,
    formats: Formats,
    run: u64,
}

impl Programs {
    /// `server` is the version of etcd that this program stands in for, with its patch number, and
    /// `run` tells this process from all others that are or were this member.
    pub(crate) fn new(raft: &Raft, server: &str, formats: &Formats, run: u64) -> Programs {
        Programs { raft: raft.clone(), server: server.into(), formats: formats.clone(), run }
    }

    /// What this program answers.
    pub(crate) async fn own(&self, asked: VersionsAsked) -> Versions {
        let expected = self.formats.expect(Format::from_wire(asked.expect_format)).await;
        if let Err(error) = expected {
            let format = asked.expect_format;
            warn!(%error, format, "cannot note that newer commands may come");
        }
        Versions {
            server: self.server.to_string(),
            format: self.formats.newest().to_wire(),
            expected_format: self.formats.noted().to_wire(),
            run: self.run,
        }
    }

    /// What each member answers, in the order of the list; `None` for one that does not.
    pub(crate) async fn ask_all(
        &self,
        members: &Members,
        asked: VersionsAsked,
    ) -> Vec<Option<Versions>> {
        let ids = members.rows.iter().map(|row| MemberId(row.member.id));
        futures::future::join_all(ids.map(|id| self.ask(id, asked))).await
    }

    /// Which process is reached where the member is known to be; `None` if none is, or if it runs
    /// an older release.
    pub(crate) async fn run_of(&self, member: MemberId) -> Option<u64> {
        let answer = self.ask(member, VersionsAsked::default()).await?;
        Some(answer.run).filter(|run| *run != 0)
    }

    async fn ask(&self, member: MemberId, asked: VersionsAsked) -> Option<Versions> {
        if member == self.raft.id() {
            return Some(self.own(asked).await);
        }
        request::ask(self.raft.peers(), member, asked, ANSWER_TIMEOUT).await.ok()
    }
}
