//! Forced recovery after the loss of a quorum, and of the writes that only the lost members had.
//!
//! Clients may have seen revisions that no longer exist, so the recovered cluster must not look
//! like a continuation. It gets a new id and epoch, its revision jumps past any used before, and
//! all earlier revisions are marked compacted, which cancels watches and forces clients to list
//! again.

use super::{ApplyError, Compaction, Rejection, region};
use orrery_proto::region::Recovery;
use orrery_storage::Batch;
use orrery_tables::{
    membership::{Members, table},
    mvcc::Head,
};
use orrery_types::{ClusterId, MemberId, Revision};

/// The id and starting revision of the recovered cluster.
pub(super) struct NewEpoch {
    cluster: ClusterId,
    revision: Revision,
}

impl NewEpoch {
    pub(super) fn from_wire(recovery: &Recovery) -> Result<NewEpoch, Rejection> {
        let cluster = recovery.cluster_id;
        let revision = Revision::from_wire(recovery.revision);
        match revision.filter(|_| cluster != 0) {
            Some(revision) => Ok(NewEpoch { cluster: ClusterId(cluster), revision }),
            None => Err(Rejection::Malformed("recovery has no id or revision")),
        }
    }

    /// Starts the new epoch with `survivor`; `members` is the previous membership. Returns `None`
    /// and changes nothing if the epoch has already started.
    pub(super) fn begin(
        &self,
        batch: &mut Batch<'_>,
        head: &mut Head,
        members: &Members,
        survivor: MemberId,
    ) -> Result<Option<Compaction>, ApplyError> {
        if members.cluster == Some(self.cluster) {
            return Ok(None);
        }
        table::replace_cluster_id(batch, members, self.cluster);
        region::force_write_region(batch, &members.labels(survivor).region)?;
        let to = self.revision.max(head.revision);
        let compaction = Compaction { from: head.compact_rev, to };
        *head = Head { revision: to, compact_rev: Some(to) };
        head.put(batch);
        Ok(Some(compaction))
    }
}
