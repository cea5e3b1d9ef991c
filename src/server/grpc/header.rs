//! Response headers: the member that answered, the term of its applied state, and the revision.

use crate::node::{Error, Freshness, Node, Reader, StatusHandle};
use base::{
    proto::etcdserverpb::ResponseHeader,
    types::{Identity, Revision},
};

/// Fills in headers. The state machine sets the revision; only the edge knows the rest.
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

    /// Keeps the revision if there is one.
    pub(crate) fn fill(&self, header: &mut Option<ResponseHeader>) {
        let revision = header.as_ref().map_or(0, |header| header.revision);
        *header = Some(filled(self.identity, self.status.terms().newest(), revision));
    }

    /// The same for a read of this member's store, with the term of the view that answered. The
    /// member may have applied later terms since it opened the view.
    pub(crate) fn fill_read(&self, header: &mut Option<ResponseHeader>) {
        let revision = header.as_ref().map_or(0, |header| header.revision);
        *header = Some(filled(self.identity, self.status.terms().at(revision), revision));
    }

    pub(crate) fn at(&self, revision: Revision) -> Option<ResponseHeader> {
        Some(filled(self.identity, self.status.terms().newest(), revision.get()))
    }

    /// At the newest revision that this member has applied.
    pub(crate) async fn now(&self) -> Result<Option<ResponseHeader>, Error> {
        let view = self.reader.view(Freshness::Any).await?;
        Ok(self.at(view.keys().revision()))
    }

    /// For answers that are not about the key space.
    pub(crate) fn without_revision(&self) -> Option<ResponseHeader> {
        Some(filled(self.identity, self.status.terms().newest(), 0))
    }
}

fn filled(identity: Identity, raft_term: u64, revision: i64) -> ResponseHeader {
    ResponseHeader {
        cluster_id: identity.cluster.0,
        member_id: identity.member.0,
        revision,
        raft_term,
    }
}
