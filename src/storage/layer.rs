//! Immutable sets of changes that readers see on top of RocksDB. See `backlog.rs`.

use std::{
    ops::Bound::{Included, Unbounded},
    sync::Arc,
};

use bytes::Bytes;

use super::{BulkDeletion, cursor::Overlay};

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
