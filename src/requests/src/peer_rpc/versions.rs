//! Peer version queries: each member's etcd-compatible version and supported command format.

use std::{sync::Arc, time::Duration};

use tracing::warn;

use crate::peer_rpc::request;
use orrery_proto::{
    Format,
    peer::{Versions, VersionsRequest},
};
use orrery_raft::{Formats, Raft};
use orrery_tables::membership::Members;
use orrery_types::MemberId;

/// Timeout for a response, which may involve a disk write.
const RPC_TIMEOUT: Duration = Duration::from_secs(2);

/// Queries the members' versions and reports the local ones. Cheap to clone.
#[derive(Clone)]
pub struct PeerVersions {
    raft: Raft,
    server: Arc<str>,
    formats: Formats,
    run_id: u64,
}

impl PeerVersions {
    /// `server` is the etcd version that this binary is compatible with, including the patch
    /// number. `run_id` distinguishes this process from any other that has run as this member.
    pub fn new(raft: &Raft, server: &str, formats: &Formats, run_id: u64) -> PeerVersions {
        PeerVersions { raft: raft.clone(), server: server.into(), formats: formats.clone(), run_id }
    }

    /// Persists the expected format in `req`, if any, and returns the local versions.
    pub async fn handle(&self, req: VersionsRequest) -> Versions {
        let result = self.formats.prepare(Format::from_wire(req.expect_format)).await;
        if let Err(error) = result {
            let format = req.expect_format;
            warn!(%error, format, "failed to persist expected command format");
        }
        Versions {
            server: self.server.to_string(),
            format: self.formats.newest().to_wire(),
            expected_format: self.formats.persisted().to_wire(),
            run: self.run_id,
        }
    }

    /// Returns each member's versions in list order; `None` if it does not respond.
    pub(crate) async fn query_all(
        &self,
        members: &Members,
        req: VersionsRequest,
    ) -> Vec<Option<Versions>> {
        let ids = members.rows.iter().map(|row| MemberId(row.member.id));
        futures::future::join_all(ids.map(|id| self.query(id, req))).await
    }

    /// Returns the run ID of the process at `member`'s address, or `None` if it is unreachable.
    pub async fn run_id_of(&self, member: MemberId) -> Option<u64> {
        Some(self.query(member, VersionsRequest::default()).await?.run)
    }

    async fn query(&self, member: MemberId, req: VersionsRequest) -> Option<Versions> {
        if member == self.raft.id() {
            return Some(self.handle(req).await);
        }
        request::call(self.raft.peers(), member, req, RPC_TIMEOUT).await.ok()
    }
}
