//! Finalizes a restored store as the initial state of a cluster: sets its members, log position and
//! term.

use bytes::Bytes;

use super::{Error, digest::digest, load::row, names};
use crate::{
    alarm::{Alarm, Alarms},
    membership::{Row, history, table},
    mvcc::{
        Head,
        transfer::{self, Stored},
    },
    storage::{
        Batch, Rows, Storage,
        tables::{MetaKey, Table},
    },
};
use base::{
    proto::{
        care::{HistoryIdentity, history_identity},
        etcdserverpb::Member,
    },
    types::{ClusterId, LogId, Revision, SubRevision},
};

/// Tables and meta keys that belong to the old cluster: its members, cluster-wide settings and
/// migrations.
const OF_OLD_CLUSTER: ([Table; 4], [MetaKey; 7]) = (
    [Table::Members, Table::RemovedMembers, Table::MemberLabels, Table::Connections],
    [
        MetaKey::ClusterVersion,
        MetaKey::Downgrade,
        MetaKey::Account,
        MetaKey::Timing,
        MetaKey::CommandFormat,
        MetaKey::FormerClusters,
        MetaKey::Standby,
    ],
);

/// Amount to add to the revision, so that clients never see it decrease. All earlier revisions are
/// marked compacted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bump(pub u64);

/// The cluster that a restored state belongs to.
#[derive(Clone, Debug)]
pub struct Restored {
    pub cluster: ClusterId,
    pub members: Vec<Member>,
    /// The same members, encoded by the Raft layer.
    pub membership: Bytes,
    pub origin: Origin,
}

/// The relation of the cluster to the one that its data comes from.
#[derive(Clone, Debug)]
pub enum Origin {
    /// A new cluster whose members are restored independently.
    Restore {
        /// Unix time of the restore in milliseconds, used as the minimum term. The same flags
        /// produce the same cluster ID, under which the old cluster or an earlier restore may have
        /// held any number of elections, but fewer than one per millisecond.
        unix_ms: u64,
    },
    /// The same cluster continues, with its term and alarms. Only one member imports the data.
    Adoption {
        /// IDs of removed members.
        removed: Vec<u64>,
    },
}

/// The result of a restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settled {
    pub revision: Revision,
    /// Alarms that were active in the source and were not restored.
    pub dropped: Vec<Alarm>,
}

impl Settled {
    /// Returns a warning for each dropped alarm.
    pub fn warnings(&self) -> impl Iterator<Item = String> + '_ {
        self.dropped.iter().map(|alarm| {
            let (kind, member) = (alarm.kind.name(), alarm.member);
            format!("alarm {kind} of member {member} was active in the source, and is not restored")
        })
    }
}

/// Turns another cluster's store into the initial state of a new cluster. Client data, users and
/// rate limits are kept.
pub fn rehouse(
    storage: &Storage,
    bump: Option<Bump>,
    restored: &Restored,
) -> Result<Settled, Error> {
    let snapshot = storage.snapshot();
    let mut batch = snapshot.batch();
    for table in OF_OLD_CLUSTER.0 {
        let mut rows = snapshot.cursor(table);
        rows.seek(&[])?;
        while let Some((key, _)) = rows.row() {
            batch.delete(table, key);
            rows.step()?;
        }
    }
    OF_OLD_CLUSTER.1.iter().for_each(|row| batch.delete(Table::Meta, &row.key()));
    batch.write()?;
    let term = snapshot.position()?.applied.map_or(0, |id| id.term);
    settle(storage, term.max(table::least_term(&snapshot)?), bump, restored)
}

/// Writes the cluster metadata to a store whose source had reached `term`, and flushes it.
pub(super) fn settle(
    storage: &Storage,
    term: u64,
    bump: Option<Bump>,
    restored: &Restored,
) -> Result<Settled, Error> {
    let snapshot = storage.snapshot();
    let (mut batch, mut revision) = (snapshot.batch(), Head::read(&snapshot)?.revision);
    let mut begun = HistoryIdentity { revision: revision.get(), ..Default::default() };
    begun.set_origin(match restored.origin {
        Origin::Restore { .. } => history_identity::Origin::Restore,
        Origin::Adoption { .. } => history_identity::Origin::Adoption,
    });
    history::branch(&mut batch, begun)?;
    if let Some(bump) = bump {
        revision = raise(&mut batch, revision, bump)?;
    }
    table::put_cluster(&mut batch, restored.cluster);
    for member in &restored.members {
        table::put(&mut batch, &Row { member: member.clone(), incarnation: None });
    }
    let mut alarms = Alarms::read(&snapshot)?;
    let mut dropped: Vec<Alarm> = alarms.iter().collect();
    let (node, term) = match &restored.origin {
        Origin::Restore { unix_ms } => (digest(&snapshot, revision)?, term.max(*unix_ms)),
        Origin::Adoption { removed } => {
            for id in removed {
                let member = Member { id: *id, ..Member::default() };
                table::remove(&mut batch, &Row { member, incarnation: None });
            }
            dropped.clear();
            (0, term)
        }
    };
    for alarm in &dropped {
        alarms.deactivate(&mut batch, *alarm);
    }
    table::put_least_term(&mut batch, term);
    // All members start at this position and no log holds the entry, so a member added later
    // receives a snapshot. `node` is the state digest, so members with different data reject each
    // other; 0 matches any. The term is excluded because it may differ between members.
    let position = LogId { term: 0, node, index: 1 };
    batch.put_applied(position);
    batch.put_membership(position, &restored.membership);
    batch.write()?;
    storage.flush()?;
    Ok(Settled { revision, dropped })
}

/// Bumps the revision by writing an empty row, as etcd does, so that HashKV matches.
fn raise(batch: &mut Batch<'_>, latest: Revision, bump: Bump) -> Result<Revision, Error> {
    let raised = i64::try_from(bump.0).ok().and_then(|by| latest.get().checked_add(by));
    let raised = raised.filter(|raised| *raised < i64::MAX).and_then(Revision::from_wire);
    let raised = raised.ok_or_else(|| row(names::KEY, "the revision is too large".to_owned()))?;
    let at = SubRevision { main: raised, sub: 0 };
    transfer::put(batch, Stored { at, tombstone: false, message: &[] })
        .expect("an empty message decodes");
    transfer::put_head(batch, Head { revision: raised, floor: Some(raised) }, false);
    Ok(raised)
}
