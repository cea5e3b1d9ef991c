//! The identity of a cluster's history. Cluster ids come from flags, so a cluster that is restored
//! or bootstrapped again may have its predecessor's.

use prost::Message;

use super::Members;
use crate::storage::{
    Batch, Error, Rows,
    tables::{MetaKey, Table},
};
use base::proto::care::{BackupOwner, HistoryIdentity, history_identity::Origin};

/// All fields are 0 if none is recorded.
pub fn read(rows: &dyn Rows) -> Result<HistoryIdentity, Error> {
    let row = rows.get(Table::Meta, &MetaKey::History.key())?.unwrap_or_default();
    HistoryIdentity::decode(row).map_err(|_| Table::Meta.corrupt("the identity of the history"))
}

/// Replaces the identity.
pub fn put(batch: &mut Batch<'_>, history: &HistoryIdentity) {
    batch.put(Table::Meta, &MetaKey::History.key(), history.encode_to_vec());
}

/// Begins a history whose parent is the current one, unless that has the same id.
pub fn branch(batch: &mut Batch<'_>, child: HistoryIdentity) -> Result<(), Error> {
    let parent = read(batch)?.id;
    if child.id == 0 || child.id != parent {
        put(batch, &HistoryIdentity { parent, ..child });
    }
    Ok(())
}

/// Gives the history its id when the first member starts after a bootstrap or a restore. That
/// member's incarnation is the first random number that all members agree on.
pub fn member_started(
    batch: &mut Batch<'_>,
    before: &Members,
    incarnation: u64,
) -> Result<(), Error> {
    if incarnations(before).next().is_none() {
        let history = match read(batch)? {
            none if none == HistoryIdentity::default() => {
                HistoryIdentity { origin: Origin::Bootstrap.into(), ..none }
            }
            pending @ HistoryIdentity { id: 0, .. } => pending,
            // An earlier release has restored it, or it was forced before its first start.
            HistoryIdentity { id: parent, .. } => {
                HistoryIdentity { origin: Origin::Restore.into(), parent, ..Default::default() }
            }
        };
        put(batch, &HistoryIdentity { id: incarnation, ..history });
    }
    Ok(())
}

/// By what this cluster's lines in a backup are recognised.
pub fn owner(rows: &dyn Rows) -> Result<BackupOwner, Error> {
    let incarnations = incarnations(&Members::read(rows)?).collect();
    Ok(BackupOwner { history: Some(read(rows)?), incarnations })
}

fn incarnations(members: &Members) -> impl Iterator<Item = u64> {
    members.rows.iter().chain(&members.removed).filter_map(|row| row.incarnation)
}
