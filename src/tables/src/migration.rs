//! Replicated migration state: the connection settings of each source cluster, and this cluster's
//! standby state.

pub mod prefix;

use prost::Message;

pub use prefix::{KeyedRequest, Side};

use orrery_proto::connect::{Connection, Standby};
use orrery_storage::{
    Batch, Error, Rows,
    tables::{MetaKey, Table},
};

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Connections {
    /// Sorted by name.
    pub list: Vec<Connection>,
    pub standby: Standby,
}

/// The reason a standby rejected a request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    #[error("this cluster is a standby; writes go to its source")]
    Standby,
    #[error("this standby is still copying its source")]
    Copying,
    #[error("this standby is read-only; write at its source")]
    ReadOnly,
    #[error("users and roles must be changed at the source; the standby copies them")]
    AuthChange,
    #[error("this standby no longer follows its source: {0}")]
    Diverged(String),
    #[error("this cluster has data of its own; only an empty cluster can become a standby")]
    NotEmpty,
    #[error("this cluster already holds the data of {0}")]
    OtherSource(String),
    #[error("this cluster already migrates {0} with another prefix, or without one")]
    PrefixMismatch(String),
    #[error(
        "keys with prefix {0} are in this cluster and all others in its source; a request cannot name both"
    )]
    CrossesPrefix(String),
    #[error(
        "only supported for keys that begin with {0}; all other keys are in the source cluster"
    )]
    OutsidePrefix(String),
    #[error("the migration stage changed concurrently")]
    StageChanged,
    /// The change is a duplicate, or its predecessor has not been applied.
    #[error("a change from the source arrived out of order")]
    OutOfOrder,
    #[error("revision {0} of the source does not follow from the local history")]
    RevisionMismatch(i64),
}

impl Connections {
    /// Returns whether only a prefix is being migrated.
    pub fn has_prefix(&self) -> bool {
        !self.standby.prefix.is_empty()
    }

    pub fn read(rows: &dyn Rows) -> Result<Connections, Error> {
        let mut cursor = rows.cursor(Table::Connections);
        cursor.seek(&[])?;
        let mut list = Vec::new();
        while let Some((_, row)) = cursor.row() {
            let corrupt = |error: prost::DecodeError| Table::Connections.corrupt(error.to_string());
            list.push(Connection::decode(row).map_err(corrupt)?);
            cursor.step()?;
        }
        Ok(Connections { list, standby: standby(rows)? })
    }

    /// Returns the cluster ids accepted for the standby's source. After a prefix cutover, a new id
    /// can no longer be verified by comparing data, so the id from the last `connect` is accepted
    /// too.
    pub fn source_ids(&self) -> [u64; 2] {
        let Standby { name, prefix, cluster_id, .. } = &self.standby;
        let latest =
            self.get(name).filter(|_| !prefix.is_empty() && !self.standby.stage().is_following());
        [*cluster_id, latest.map_or(*cluster_id, |connection| connection.cluster_id)]
    }

    pub fn get(&self, name: &str) -> Option<&Connection> {
        self.list.iter().find(|connection| connection.name == name)
    }
}

pub fn standby(rows: &dyn Rows) -> Result<Standby, Error> {
    let row = rows.get(Table::Meta, &MetaKey::Standby.key())?.unwrap_or_default();
    Standby::decode(row).map_err(|_| Table::Meta.corrupt("standby"))
}

pub fn put_standby(batch: &mut Batch<'_>, standby: &Standby) {
    batch.put(Table::Meta, &MetaKey::Standby.key(), standby.encode_to_vec());
}

pub fn put(batch: &mut Batch<'_>, connection: &Connection) {
    batch.put(Table::Connections, connection.name.as_bytes(), connection.encode_to_vec());
}

pub fn remove(batch: &mut Batch<'_>, name: &str) {
    batch.delete(Table::Connections, name.as_bytes());
}
