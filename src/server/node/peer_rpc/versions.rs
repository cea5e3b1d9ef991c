//! Peer version queries: each member's etcd-compatible version and supported command format.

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

/// Timeout for a response, which may involve a disk write.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// Queries the members' versions and reports the local ones. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Programs {
    raft: Raft,
    server: Arc<str>,
    formats: Formats,
    run: u64,
}

impl Programs {
    /// `server` is the etcd version that this binary is compatible with, including the patch
    /// number. `run_id` distinguishes this process from any other that has run as this member.
    pub(crate) fn new(raft: &Raft, server: &str, formats: &Formats, run: u64) -> Programs {
        Programs { raft: raft.clone(), server: server.into(), formats: formats.clone(), run }
    }

    /// Persists the expected format in `req`, if any, and returns the local versions.
    pub(crate) async fn own(&self, asked: VersionsAsked) -> Versions {
        let expected = self.formats.expect(Format::from_wire(asked.expect_format)).await;
        if let Err(error) = expected {
            let format = asked.expect_format;
            warn!(%error, format, "failed to persist expected command format");
        }
        Versions {
            server: self.server.to_string(),
            format: self.formats.newest().to_wire(),
            expected_format: self.formats.noted().to_wire(),
            run: self.run,
        }
    }

    /// Returns each member's versions in list order; `None` if it does not respond.
    pub(crate) async fn ask_all(
        &self,
        members: &Members,
        asked: VersionsAsked,
    ) -> Vec<Option<Versions>> {
        let ids = members.rows.iter().map(|row| MemberId(row.member.id));
        futures::future::join_all(ids.map(|id| self.ask(id, asked))).await
    }

    /// Returns the run ID of the process at `member`'s address, or `None` if it is unreachable or
    /// runs an older release.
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
