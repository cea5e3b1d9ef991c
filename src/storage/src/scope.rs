//! Scopes, which restrict a store or an export to a subset of the replicated state.

use super::{
    raw_iterator::RawIterator,
    tables::{MetaKey, Subject, Table},
};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Scope {
    #[default]
    Everything,
    /// Members, versions, alarms and regions only. Excludes client data: keys, leases and users.
    Cluster,
    /// Everything except source cluster connections, which hold credentials.
    Backup,
}

impl Scope {
    /// Returns true if the row with this full key is in scope.
    pub(super) fn contains(self, key: &[u8]) -> bool {
        match self {
            Scope::Everything => true,
            Scope::Backup => key.first() != Some(&(Table::Connections as u8)),
            Scope::Cluster => is_cluster_row(key),
        }
    }

    /// Advances to the first in-scope row at or after the current position.
    pub(super) fn seek_next(self, rows: &mut RawIterator<'_>) {
        while let Some(key) = rows.key().filter(|key| !self.contains(key)) {
            match key.first().copied().unwrap_or_default() {
                table if table == Table::Meta as u8 => rows.step(),
                // The whole table is out of scope.
                table => rows.seek(&[table + 1]),
            }
        }
    }
}

fn is_cluster_row(key: &[u8]) -> bool {
    let Some((id, row)) = key.split_first() else { return false };
    let table = Table::ALL.iter().find(|(table, _)| *table as u8 == *id);
    match table {
        Some((Table::Meta, _)) => !MetaKey::ALL
            .iter()
            .any(|(key, subject, _)| key.key() == *row && *subject == Subject::Clients),
        Some((Table::Members | Table::RemovedMembers | Table::Alarms | Table::MemberLabels, _)) => {
            true
        }
        Some((
            Table::Revisions
            | Table::Versions
            | Table::Leases
            | Table::LeaseKeys
            | Table::Users
            | Table::Roles
            | Table::Connections
            | Table::Origins
            | Table::AuditRecords,
            _,
        ))
        | None => false,
    }
}
