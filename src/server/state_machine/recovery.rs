//! Continuing after a majority of the members was lost, and with them the data that only they had.
//!
//! Clients may have seen more than is left. So nothing may look to them like a continuation of what
//! they saw: the cluster gets a new id and epoch, its revision jumps beyond any that was ever used,
//! and everything before that counts as compacted, so that watches end and lists are read again.

use super::{Compacted, Failure, Rejection, region};
use crate::{
    membership::{Members, table},
    mvcc::Head,
    storage::Batch,
};
use base::{
    proto::region::Recovery,
    types::{ClusterId, MemberId, Revision},
};

/// The new identity of the cluster, and the revision at which it begins.
pub(super) struct Next {
    cluster: ClusterId,
    revision: Revision,
}

impl Next {
    pub(super) fn read(recovery: &Recovery) -> Result<Next, Rejection> {
        let (cluster, revision) = (recovery.cluster_id, Revision::from_wire(recovery.revision));
        match revision.filter(|_| cluster != 0) {
            Some(revision) => Ok(Next { cluster: ClusterId(cluster), revision }),
            None => Err(Rejection::Malformed("a recovery without an id or a revision")),
        }
    }

    /// Begins the next epoch; `members` are those of the previous one, and `survivor` is the one
    /// that continues. `None` if that has been done already, and nothing changes.
    pub(super) fn begin(
        &self,
        batch: &mut Batch<'_>,
        head: &mut Head,
        (members, survivor): (&Members, MemberId),
    ) -> Result<Option<Compacted>, Failure> {
        if members.cluster == Some(self.cluster) {
            return Ok(None);
        }
        table::replace_cluster(batch, members, self.cluster);
        region::lead_from(batch, &members.labels(survivor).region)?;
        let to = self.revision.max(head.revision);
        let compacted = Compacted { from: head.floor, to };
        *head = Head { revision: to, floor: Some(to) };
        head.put(batch);
        Ok(Some(compacted))
    }
}
