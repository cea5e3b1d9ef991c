//! Making a filled store the first state of a cluster: its members, log position and term.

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

/// What a store has about its members, what they have agreed on, and whom they are connected to.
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

/// How far to raise the revision, so that clients never see it fall. Everything before it is then
/// compacted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bump(pub u64);

/// The cluster that a restored state belongs to.
#[derive(Clone, Debug)]
pub struct Restored {
    pub cluster: ClusterId,
    pub members: Vec<Member>,
    /// The same members, as the Raft layer writes them.
    pub membership: Bytes,
    pub origin: Origin,
}

/// How a cluster is related to the one whose data it gets.
#[derive(Clone, Debug)]
pub enum Origin {
    /// A new cluster, each member of which is restored by itself.
    Restore {
        /// The time of the restore, in milliseconds since 1970; the term starts there at least.
        /// The same flags give the same cluster id, under which the old cluster, or an earlier
        /// restore, may have had any number of elections, but less than one a millisecond.
        unix_ms: u64,
    },
    /// The same cluster goes on, with its term and its members' alarms. One member imports.
    Adoption {
        /// Ids of the members that it has removed.
        removed: Vec<u64>,
    },
}

/// What a restore has made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settled {
    pub revision: Revision,
    /// Alarms that were active in the source and are not here.
    pub dropped: Vec<Alarm>,
}

impl Settled {
    /// A sentence for each alarm that was dropped.
    pub fn warnings(&self) -> impl Iterator<Item = String> + '_ {
        self.dropped.iter().map(|alarm| {
            let (kind, member) = (alarm.kind.name(), alarm.member);
            format!("alarm {kind} of member {member} was active in the source, and is not restored")
        })
    }
}

/// Makes a store that another cluster has filled the first state of a new one. What clients have
/// stored stays, and so do users and budgets.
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

/// Adds the cluster to a store whose source had reached `term`, and makes all durable.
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
    // Every member of the new cluster starts there, and none has the entry, so one that is added
    // later is sent the state. Members with different data have different `node`s, by which they
    // refuse each other; 0 agrees with any. The term stays out of it, since theirs may differ.
    let position = LogId { term: 0, node, index: 1 };
    batch.put_applied(position);
    batch.put_membership(position, &restored.membership);
    batch.write()?;
    storage.flush()?;
    Ok(Settled { revision, dropped })
}

/// Raises the revision as etcd does, with an empty row, so that HashKV matches etcd's.
fn raise(batch: &mut Batch<'_>, latest: Revision, bump: Bump) -> Result<Revision, Error> {
    let raised = i64::try_from(bump.0).ok().and_then(|by| latest.get().checked_add(by));
    let raised = raised.filter(|raised| *raised < i64::MAX).and_then(Revision::from_wire);
    let raised = raised.ok_or_else(|| row(names::KEY, "the revision is too large".to_owned()))?;
    let at = SubRevision { main: raised, sub: 0 };
    transfer::put(batch, Stored { at, tombstone: false, message: &[] })
        .expect("a message without fields decodes");
    transfer::put_head(batch, Head { revision: raised, floor: Some(raised) }, false);
    Ok(raised)
}
