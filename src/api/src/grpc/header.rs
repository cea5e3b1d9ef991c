//! Response headers: cluster and member id, the term of the applied state, and the revision.

use orrery_member::{Node, StatusHandle};
use orrery_proto::etcdserverpb::ResponseHeader;
use orrery_requests::{Error, Freshness, Reader};
use orrery_types::{Identity, Revision};

/// Builds response headers. The state machine sets only the revision; the gRPC layer adds the rest.
#[derive(Clone)]
pub(crate) struct Header {
    identity: Identity,
    status: StatusHandle,
    reader: Reader,
}

impl Header {
    pub(crate) fn new(node: &Node) -> Header {
        Header { identity: node.identity, status: node.status.clone(), reader: node.reader.clone() }
    }

    /// Completes `header`, keeping its revision.
    pub(crate) fn fill(&self, header: &mut Option<ResponseHeader>) {
        let revision = header.as_ref().map_or(0, |header| header.revision);
        *header = Some(build(self.identity, self.status.terms().latest(), revision));
    }

    /// Like [`Self::fill`], but uses the term of the view that served a local read. The member may
    /// have applied later terms since the view was opened.
    pub(crate) fn fill_read(&self, header: &mut Option<ResponseHeader>) {
        let revision = header.as_ref().map_or(0, |header| header.revision);
        *header = Some(build(self.identity, self.status.terms().at(revision), revision));
    }

    pub(crate) fn at(&self, revision: Revision) -> Option<ResponseHeader> {
        Some(build(self.identity, self.status.terms().latest(), revision.get()))
    }

    /// Returns a header with the latest locally applied revision.
    pub(crate) async fn latest(&self) -> Result<Option<ResponseHeader>, Error> {
        let view = self.reader.view(Freshness::Any).await?;
        Ok(self.at(view.keys().revision()))
    }

    /// Returns a header for a response that does not concern the key space.
    pub(crate) fn without_revision(&self) -> Option<ResponseHeader> {
        Some(build(self.identity, self.status.terms().latest(), 0))
    }
}

fn build(identity: Identity, raft_term: u64, revision: i64) -> ResponseHeader {
    let Identity { cluster, member } = identity;
    ResponseHeader { cluster_id: cluster.0, member_id: member.0, revision, raft_term }
}
