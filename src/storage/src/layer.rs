//! Immutable sets of changes that readers see on top of RocksDB. See `backlog.rs`.

use std::{
    ops::Bound::{Included, Unbounded},
    sync::Arc,
};

use bytes::Bytes;

use super::{
    BulkDeletion, Error, FoundVersion,
    cursor::Overlay,
    snapshot::version_of,
    tables::{self, Table},
};
use orrery_types::Revision;

/// A full key and its value; `None` deletes the row.
pub(super) type Row = (Vec<u8>, Option<Bytes>);

/// The rows of a layer in key order.
pub(super) type LayerRows<'a> = Box<dyn Iterator<Item = Row> + Send + Sync + 'a>;

/// Changes that shadow those of older layers and the stored rows.
pub(super) enum Layer {
    Rows(Overlay),
    Deletion(Arc<BulkDeletion>),
}

impl Layer {
    /// Returns the changes, unless this is a bulk deletion.
    pub(super) fn overlay(&self) -> Option<&Overlay> {
        match self {
            Layer::Rows(rows) => Some(rows),
            Layer::Deletion(_) => None,
        }
    }

    /// Returns the rows at or after the full key `from`.
    pub(super) fn rows_from(&self, from: &[u8]) -> LayerRows<'_> {
        match self {
            Layer::Rows(rows) => {
                let rows = rows.range::<[u8], _>((Included(from), Unbounded));
                Box::new(rows.map(|(key, value)| (key.clone(), value.clone())))
            }
            Layer::Deletion(deletion) => Box::new(deletion.rows_from(from)),
        }
    }
}

/// Returns the newest change to a full key in `layers`, which are ordered oldest first.
pub(super) fn get(layers: &[Arc<Layer>], key: &[u8]) -> Option<Option<Bytes>> {
    layers.iter().rev().find_map(|layer| match &**layer {
        Layer::Rows(rows) => rows.get(key).cloned(),
        Layer::Deletion(deletion) => {
            deletion.rows_from(key).next().filter(|row| row.0 == key).map(|row| row.1)
        }
    })
}

/// Returns whether `layers` have a bulk deletion, of which the latest-version cache may not know.
pub(super) fn has_deletion(layers: &[Arc<Layer>]) -> bool {
    fail::fail_point!("queued-deletion-ignored", |_| false);
    layers.iter().any(|layer| layer.overlay().is_none())
}

/// Returns the latest version of `key` at or before `rev` in `overlays`, oldest first, and in the
/// rows below them, where it is `found`. Returns the result of `merge` instead if an overlay
/// deletes that version, because only a merged cursor finds the one before it.
///
/// # Errors
/// Fails if a row key is corrupt, or if `merge` fails.
pub(super) fn newest_version<'a>(
    overlays: impl Iterator<Item = &'a Overlay>,
    key: &[u8],
    rev: Revision,
    mut found: Option<FoundVersion>,
    merge: impl FnOnce() -> Result<Option<FoundVersion>, Error>,
) -> Result<Option<FoundVersion>, Error> {
    for overlay in overlays {
        let from = Table::Versions.key(&tables::version_key(key, rev));
        let Some((row_key, row)) = overlay.range(from..).next() else { continue };
        let Some(main) = version_of(key, row_key)? else { continue };
        if found.as_ref().is_none_or(|(below, _)| *below <= main) {
            let Some(row) = row else { return merge() };
            found = Some((main, row.clone()));
        }
    }
    Ok(found)
}
