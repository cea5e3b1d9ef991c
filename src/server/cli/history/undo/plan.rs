//! The writes of an undo, held in bounded memory. A large plan spills to an unlinked temporary
//! file, which disappears however the process exits.

use std::{
    collections::BinaryHeap,
    io::{self, BufReader, Read, Seek, SeekFrom, Write as _},
};

use bytes::Bytes;
use prost::Message;
use tempfile::SpooledTempFile;

use crate::cli::history::changes::Changed;
use base::proto::mvccpb::KeyValue;

/// Size above which the plan spills to disk.
const MEMORY_BYTES: usize = 8 << 20;

/// Writes sorted per pass over the file (24 MiB of index entries).
const SORTED_MAX: usize = if cfg!(test) { 3 } else { 1 << 20 };

/// The planned write to one key.
#[derive(Clone, Message)]
pub(super) struct Write {
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) key: Bytes,
    /// The version to restore; `None` deletes the key.
    #[prost(message, optional, tag = "2")]
    pub(super) old: Option<KeyValue>,
    /// The key's mod revision at planning time; 0 if it did not exist.
    #[prost(int64, tag = "3")]
    pub(super) seen: i64,
}

/// A write's sort rank, and the offset and length of its message. In the file, each message is
/// preceded by its rank and length.
type Place = (u64, u64, u64);

/// Yields puts in key creation order, then deletes. Kubernetes owners therefore precede their
/// dependents, which would otherwise be garbage collected.
pub(super) struct Plan {
    file: SpooledTempFile,
    count: u64,
    /// In reverse order: the next write is last.
    sorted: Vec<Place>,
    taken: Option<Place>,
}

impl Plan {
    pub(super) fn new() -> Plan {
        Plan { file: SpooledTempFile::new(MEMORY_BYTES), count: 0, sorted: Vec::new(), taken: None }
    }

    /// Returns the total number of writes added.
    pub(super) fn len(&self) -> u64 {
        self.count
    }

    /// Adds a write. Must not be called after [`Plan::take`].
    pub(super) fn add(&mut self, Changed { key, then, later }: Changed) -> io::Result<()> {
        let rank = then.as_ref().map_or(u64::MAX, |kv| kv.create_revision.unsigned_abs());
        let write = Write { key, old: then, seen: later.map_or(0, |kv| kv.mod_revision) };
        let mut record = [rank, write.encoded_len() as u64].map(u64::to_le_bytes).concat();
        write.encode_raw(&mut record);
        self.count += 1;
        self.file.write_all(&record)
    }

    /// Returns the next write, or `None` at the end.
    pub(super) fn take(&mut self) -> io::Result<Option<Write>> {
        if self.sorted.is_empty() {
            self.sort_next()?;
        }
        let Some(place @ (_, offset, length)) = self.sorted.pop() else { return Ok(None) };
        self.taken = Some(place);
        let mut message = vec![0; usize::try_from(length).map_err(io::Error::other)?];
        self.file.seek(SeekFrom::Start(offset))?;
        self.file.read_exact(&mut message)?;
        Ok(Some(Write::decode(Bytes::from(message))?))
    }

    fn sort_next(&mut self) -> io::Result<()> {
        self.file.rewind()?;
        let (mut file, mut first, mut offset) =
            (BufReader::new(&mut self.file), BinaryHeap::new(), 0);
        for _ in 0..self.count {
            let mut header = [[0; 8]; 2];
            file.read_exact(header.as_flattened_mut())?;
            let [rank, length] = header.map(u64::from_le_bytes);
            offset += size_of_val(&header) as u64;
            first.extend(Some((rank, offset, length)).filter(|place| Some(*place) > self.taken));
            if first.len() == SORTED_MAX {
                first.pop();
            }
            file.seek_relative(length.cast_signed())?;
            offset += length;
        }
        self.sorted = first.into_sorted_vec();
        self.sorted.reverse();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plan_larger_than_memory_is_in_the_order_of_creation() {
        let mut plan = Plan::new();
        for (key, create_revision) in (b'a'..).zip([9, 0, 4, 4, 4, 2, 7]) {
            let value = vec![key; MEMORY_BYTES / 4].into();
            let then = (create_revision > 0).then(|| KeyValue {
                create_revision,
                value,
                ..Default::default()
            });
            plan.add(Changed { key: vec![key].into(), then, later: None }).unwrap();
        }
        assert!(plan.file.is_rolled());
        let keys: Vec<u8> =
            std::iter::from_fn(|| plan.take().unwrap()).map(|it| it.key[0]).collect();
        assert_eq!(keys, b"fcdegab");
    }
}
