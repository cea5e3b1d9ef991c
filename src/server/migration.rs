//! Connected clusters as they are replicated: how each is reached, and what this cluster is to the
//! one whose data it holds.

pub mod prefix;

use prost::Message;

pub use prefix::{NamesKeys, Side};

use crate::storage::{
    Batch, Error, Rows,
    tables::{MetaKey, Table},
};
use base::proto::connect::{Connection, Standby};

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Connections {
    /// By name.
    pub list: Vec<Connection>,
    pub standby: Standby,
}

/// Why a standby does not do something.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    #[error("this cluster is a standby, and its source takes the writes")]
    Standby,
    #[error("this standby is still copying its source")]
    Copying,
    #[error("this standby is read-only; write at its source")]
    ReadOnly,
    #[error("users and roles are changed at the source of a standby, which then copies them")]
    Users,
    #[error("this standby no longer follows its source: {0}")]
    Apart(String),
    #[error("this Orrery has data of its own, and only an empty one can become a standby")]
    OwnData,
    #[error("this Orrery already holds the data of {0}")]
    OtherStandby(String),
    #[error("this Orrery holds the keys of {0} with another prefix, or with none")]
    OtherPrefix(String),
    #[error(
        "this cluster keeps the keys that begin with {0}, and its source all others; a request cannot name both"
    )]
    BothSides(String),
    #[error(
        "this cluster does that only for keys that begin with {0}; its source keeps all others"
    )]
    Outside(String),
    #[error("the stage of the move has changed meanwhile")]
    Changed,
    /// What comes before it has not been applied, or it has been already.
    #[error("a change of the source has come out of turn")]
    OutOfTurn,
    #[error("revision {0} of the source does not follow from the revisions here")]
    Differs(i64),
}

impl Connections {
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

    /// The cluster ids under which the standby's source may be sent requests. After a prefix has
    /// moved, no comparison can recognise a new id, so that of the last `connect` counts too.
    pub fn source_ids(&self) -> [u64; 2] {
        let Standby { name, prefix, cluster_id, .. } = &self.standby;
        let given =
            self.named(name).filter(|_| !prefix.is_empty() && !self.standby.stage().follows());
        [*cluster_id, given.map_or(*cluster_id, |connection| connection.cluster_id)]
    }

    pub fn named(&self, name: &str) -> Option<&Connection> {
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
