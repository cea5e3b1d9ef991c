//! The history id. The cluster id is not unique enough: it is derived from flags, so a restored or
//! re-bootstrapped cluster may reuse its predecessor's.

use prost::Message;

use super::Members;
use orrery_proto::care::{BackupOwner, HistoryIdentity, history_identity::Origin};
use orrery_storage::{
    Batch, Error, Rows,
    tables::{MetaKey, Table},
};

/// Reads the history identity. All fields are 0 if none is recorded.
pub fn read(rows: &dyn Rows) -> Result<HistoryIdentity, Error> {
    let row = rows.get(Table::Meta, &MetaKey::History.key())?.unwrap_or_default();
    HistoryIdentity::decode(row).map_err(|_| Table::Meta.corrupt("history identity"))
}

/// Replaces the identity.
pub fn put(batch: &mut Batch<'_>, history: &HistoryIdentity) {
    batch.put(Table::Meta, &MetaKey::History.key(), history.encode_to_vec());
}

/// Starts `child` as a branch of the current history, unless both have the same non-zero id.
pub fn branch(batch: &mut Batch<'_>, child: HistoryIdentity) -> Result<(), Error> {
    let parent = read(batch)?.id;
    if child.id == 0 || child.id != parent {
        put(batch, &HistoryIdentity { parent, ..child });
    }
    Ok(())
}

/// Assigns the history id when the first member starts after a bootstrap or restore. That member's
/// incarnation is the first random number that all members agree on.
pub fn on_member_start(
    batch: &mut Batch<'_>,
    before: &Members,
    incarnation: u64,
) -> Result<(), Error> {
    if incarnations(before).next().is_none() {
        let history = match read(batch)? {
            empty if empty == HistoryIdentity::default() => {
                HistoryIdentity { origin: Origin::Bootstrap.into(), ..empty }
            }
            pending @ HistoryIdentity { id: 0, .. } => pending,
            // Restored by an older release, or force-recovered before its first start.
            HistoryIdentity { id: parent, .. } => {
                HistoryIdentity { origin: Origin::Restore.into(), parent, ..Default::default() }
            }
        };
        put(batch, &HistoryIdentity { id: incarnation, ..history });
    }
    Ok(())
}

/// Returns the identity that marks this cluster's timelines in a backup.
pub fn owner(rows: &dyn Rows) -> Result<BackupOwner, Error> {
    let incarnations = incarnations(&Members::read(rows)?).collect();
    Ok(BackupOwner { history: Some(read(rows)?), incarnations })
}

fn incarnations(members: &Members) -> impl Iterator<Item = u64> {
    members.rows.iter().chain(&members.removed).filter_map(|row| row.incarnation)
}
