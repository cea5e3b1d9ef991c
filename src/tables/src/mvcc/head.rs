//! The range of readable revisions.

use super::Error;
use orrery_storage::{
    Batch, Rows,
    tables::{HeadRow, MetaKey, Table},
};
use orrery_types::Revision;

/// The current revision and the compact revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Head {
    pub revision: Revision,
    /// The oldest readable revision; `None` if never compacted.
    pub compact_rev: Option<Revision>,
}

impl Head {
    pub const EMPTY_STORE: Head = Head { revision: Revision::EMPTY_STORE, compact_rev: None };

    pub fn read(rows: &dyn Rows) -> Result<Head, orrery_storage::Error> {
        let Some(row) = rows.get(Table::Meta, &MetaKey::Head.key())? else {
            return Ok(Head::EMPTY_STORE);
        };
        let HeadRow { revision, compact_rev } =
            HeadRow::decode(&row).ok_or_else(|| Table::Meta.corrupt("head"))?;
        Ok(Head { revision, compact_rev })
    }

    pub fn put(&self, batch: &mut Batch<'_>) {
        debug_assert!(
            self.compact_rev <= Some(self.revision),
            "{self:?} is compacted past its end"
        );
        let row = HeadRow { revision: self.revision, compact_rev: self.compact_rev };
        batch.put(Table::Meta, &MetaKey::Head.key(), row.encode());
    }

    /// Resolves and validates a requested revision. Zero or negative means the current revision.
    pub fn resolve(&self, revision: i64) -> Result<Revision, Error> {
        let Some(revision) = Revision::from_wire(revision) else { return Ok(self.revision) };
        if revision > self.revision {
            return Err(Error::FutureRevision(self.revision));
        }
        match self.compact_rev {
            Some(compact_rev) if revision < compact_rev => Err(Error::Compacted(compact_rev)),
            Some(_) | None => Ok(revision),
        }
    }

    /// Validates a compaction request and returns the new compact revision.
    pub fn check_compact(&self, revision: i64) -> Result<Revision, Error> {
        // etcd represents "never compacted" as -1, so a fresh store can be compacted at 0.
        let compact_rev = self.compact_rev.map_or(-1, Revision::get);
        if revision <= compact_rev {
            return Err(Error::Compacted(self.compact_rev.unwrap_or(Revision::EMPTY_STORE)));
        }
        let revision = Revision::from_wire(revision).unwrap_or(Revision::ZERO);
        if revision > self.revision {
            Err(Error::FutureRevision(self.revision))
        } else {
            Ok(revision)
        }
    }
}
