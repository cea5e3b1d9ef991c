//! Finalizes a restored store as the initial state of a cluster: sets its members, log position and
//! term.

use bytes::Bytes;

use super::{Error, digest::digest, load::row_error, names};
use orrery_proto::{
    care::{HistoryIdentity, history_identity},
    etcdserverpb::Member,
};
use orrery_storage::{
    Batch, Rows, Storage,
    tables::{AtRestore, MetaKey, Table},
};
use orrery_tables::{
    alarm::{Alarm, Alarms},
    membership::{MemberRow, history, table},
    mvcc::{
        Head,
        transfer::{self, RawVersion},
    },
};
use orrery_types::{ClusterId, LogId, Revision, SubRevision};

/// Tables that belong to the old cluster: its members and migrations.
const CLUSTER_TABLES: [Table; 4] =
    [Table::Members, Table::RemovedMembers, Table::MemberLabels, Table::Connections];

/// Amount to add to the revision, so that clients never see it decrease. All earlier revisions are
/// marked compacted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bump(pub u64);

/// The cluster that a restored state belongs to.
#[derive(Clone, Debug)]
pub struct ClusterSpec {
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
pub struct RestoreResult {
    pub revision: Revision,
    /// Alarms that were active in the source and were not restored.
    pub dropped: Vec<Alarm>,
}

impl RestoreResult {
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
pub fn reset_cluster(
    storage: &Storage,
    bump: Option<Bump>,
    spec: &ClusterSpec,
) -> Result<RestoreResult, Error> {
    let snapshot = storage.snapshot();
    let mut batch = snapshot.batch();
    for table in CLUSTER_TABLES {
        let mut rows = snapshot.cursor(table);
        rows.seek(&[])?;
        while let Some((key, _)) = rows.row() {
            batch.delete(table, key);
            rows.step()?;
        }
    }
    for (row, _, at_restore) in MetaKey::ALL {
        if *at_restore == AtRestore::Drop {
            batch.delete(Table::Meta, &row.key());
        }
    }
    batch.write()?;
    let term = snapshot.position()?.applied.map_or(0, |id| id.term);
    finalize(storage, term.max(table::min_term(&snapshot)?), bump, spec)
}

/// Writes the cluster metadata to a store whose source had reached `term`, and flushes it.
pub(super) fn finalize(
    storage: &Storage,
    term: u64,
    bump: Option<Bump>,
    spec: &ClusterSpec,
) -> Result<RestoreResult, Error> {
    let snapshot = storage.snapshot();
    let (mut batch, mut revision) = (snapshot.batch(), Head::read(&snapshot)?.revision);
    let mut identity = HistoryIdentity { revision: revision.get(), ..Default::default() };
    identity.set_origin(match spec.origin {
        Origin::Restore { .. } => history_identity::Origin::Restore,
        Origin::Adoption { .. } => history_identity::Origin::Adoption,
    });
    history::branch(&mut batch, identity)?;
    if let Some(bump) = bump {
        revision = bump_revision(&mut batch, revision, bump)?;
    }
    table::put_cluster_id(&mut batch, spec.cluster);
    for member in &spec.members {
        table::put(&mut batch, &MemberRow { member: member.clone(), incarnation: None });
    }
    let mut alarms = Alarms::read(&snapshot)?;
    let mut dropped: Vec<Alarm> = alarms.iter().collect();
    let (node, term) = match &spec.origin {
        Origin::Restore { unix_ms } => (digest(&snapshot, revision)?, term.max(*unix_ms)),
        Origin::Adoption { removed } => {
            for id in removed {
                let member = Member { id: *id, ..Member::default() };
                table::remove(&mut batch, &MemberRow { member, incarnation: None });
            }
            dropped.clear();
            (0, term)
        }
    };
    for alarm in &dropped {
        alarms.deactivate(&mut batch, *alarm);
    }
    table::put_min_term(&mut batch, term);
    // All members start at this position and no log holds the entry, so a member added later
    // receives a snapshot. `node` is the state digest, so members with different data reject each
    // other; 0 matches any. The term is excluded because it may differ between members.
    let position = LogId { term: 0, node, index: 1 };
    batch.put_applied(position);
    batch.put_membership(position, &spec.membership);
    batch.write()?;
    storage.flush()?;
    Ok(RestoreResult { revision, dropped })
}

/// Bumps the revision by writing an empty row, as etcd does, so that HashKV matches.
fn bump_revision(batch: &mut Batch<'_>, latest: Revision, bump: Bump) -> Result<Revision, Error> {
    let bumped = i64::try_from(bump.0).ok().and_then(|by| latest.get().checked_add(by));
    let bumped = bumped.filter(|bumped| *bumped < i64::MAX).and_then(Revision::from_wire);
    let bumped =
        bumped.ok_or_else(|| row_error(names::KEY, "the revision is too large".to_owned()))?;
    let rev = SubRevision { main: bumped, sub: 0 };
    transfer::put(batch, RawVersion { rev, tombstone: false, message: &[] })
        .expect("an empty message decodes");
    transfer::put_head(batch, Head { revision: bumped, compact_rev: Some(bumped) }, false);
    Ok(bumped)
}
