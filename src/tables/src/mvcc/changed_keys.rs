//! Which keys changed at which revision, for auditing.

use bytes::Bytes;

use super::{Error, Version, View, history, index};
use orrery_proto::mvccpb::KeyValue;
use orrery_storage::{
    Cursor, Rows, UpperBound,
    tables::{self, Table},
};
use orrery_types::{KeyRange, Revision, SubRevision};

/// A key that a revision has put or deleted.
pub struct ChangedKey {
    pub key: Bytes,
    pub is_deleted: bool,
}

/// Lists the keys of revisions. Cheapest for consecutive ones.
pub struct ChangedKeys<'a>(Cursor<'a>);

impl ChangedKeys<'_> {
    /// Returns up to `limit` stored keys of a revision from `from` on, and where the others begin.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub fn read(
        &mut self,
        from: SubRevision,
        limit: usize,
    ) -> Result<(Vec<ChangedKey>, Option<i64>), orrery_storage::Error> {
        let start = tables::revision_key(from);
        let mut keys = Vec::new();
        if self.0.key() != Some(&start) {
            self.0.seek(&start)?;
        }
        while let Some((rev, row)) = self.0.row() {
            let rev = history::parse_key(rev)?;
            if rev.main != from.main {
                break;
            } else if keys.len() == limit {
                return Ok((keys, Some(rev.sub)));
            }
            keys.push(ChangedKey { key: history::key(row)?, is_deleted: history::split(row)?.0 });
            self.0.step()?;
        }
        Ok((keys, None))
    }
}

impl View {
    pub fn changed_keys(&self) -> ChangedKeys<'_> {
        ChangedKeys(self.snapshot.uncached_cursor(Table::Revisions))
    }

    /// Calls `visit` with the latest change up to `revision` of each key in `range`, in key order.
    /// A deletion has only its key and revision. Looks at up to `limit` keys, and returns the
    /// revision and the key from which to continue.
    ///
    /// # Errors
    /// Fails if the revision is not readable.
    pub fn latest_changes(
        &self,
        range: &KeyRange,
        revision: i64,
        limit: usize,
        mut visit: impl FnMut(KeyValue) -> Result<(), orrery_storage::Error>,
    ) -> Result<(Revision, Option<Bytes>), Error> {
        let rows = &self.snapshot;
        let revision = self.head.resolve(revision)?;
        let mut from = tables::escape(range.start());
        let end = match range {
            KeyRange::One(_) => Some(tables::versions_end(&from)),
            KeyRange::Between(start, end) if end <= start => return Ok((revision, None)),
            KeyRange::Between(_, end) => Some(tables::escape(end)),
            KeyRange::From(_) => None,
        };
        let end = end.as_deref().map_or(UpperBound::Table, UpperBound::Before);
        let mut cursor = rows.cursor_to(Table::Versions, end);
        for count in 0.. {
            cursor.seek(&from)?;
            let Some((row_key, row)) = cursor.row() else { break };
            let escaped = index::parse(row_key, row)?.0;
            let key = tables::unescape(escaped).ok_or_else(|| Table::Versions.corrupt("key"))?;
            if count == limit {
                return Ok((revision, Some(key.into())));
            }
            from = tables::versions_end(escaped);
            let Some((main, row)) = index::latest(rows, &key, revision)? else { continue };
            visit(match Version::new(main, row) {
                Some(version) => version.read(rows)?,
                // Other members may already have compacted this tombstone.
                None if Some(main) < self.head.compact_rev => continue,
                None => {
                    KeyValue { key: key.into(), mod_revision: main.get(), ..Default::default() }
                }
            })?;
        }
        Ok((revision, None))
    }
}
