//! The writes of an undo, held in bounded memory. A large plan spills to an encrypted, unlinked
//! file, which disappears however the process exits.

use std::{
    collections::BinaryHeap,
    io::{self, BufReader, Read, Seek, SeekFrom, Write as _},
};

use bytes::Bytes;
use prost::Message;

use crate::history::changes::KeyChange;
use orrery_encryption::ScratchFile;
use orrery_proto::mvccpb::KeyValue;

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
    pub(super) mod_rev: i64,
}

/// A write's sort rank, and the offset and length of its message. In the file, each message is
/// preceded by its rank and length.
type IndexEntry = (u64, u64, u64);

/// Yields puts in key creation order, then deletes. Kubernetes owners therefore precede their
/// dependents, which would otherwise be garbage collected.
pub(super) struct Plan {
    file: ScratchFile,
    count: u64,
    /// In reverse order: the next write is last.
    sorted: Vec<IndexEntry>,
    cursor: Option<IndexEntry>,
}

impl Plan {
    pub(super) fn new() -> Plan {
        let file = ScratchFile::new(&orrery_cli::temp_dir(), MEMORY_BYTES);
        Plan { file, count: 0, sorted: Vec::new(), cursor: None }
    }

    /// Returns the total number of writes added.
    pub(super) fn len(&self) -> u64 {
        self.count
    }

    /// Adds a write. Must not be called after [`Plan::take`].
    pub(super) fn add(&mut self, KeyChange { key, old, new }: KeyChange) -> io::Result<()> {
        let rank = old.as_ref().map_or(u64::MAX, |kv| kv.create_revision.unsigned_abs());
        let write = Write { key, old, mod_rev: new.map_or(0, |kv| kv.mod_revision) };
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
        let Some(entry @ (_, offset, length)) = self.sorted.pop() else { return Ok(None) };
        self.cursor = Some(entry);
        let mut message = vec![0; usize::try_from(length).map_err(io::Error::other)?];
        self.file.seek(SeekFrom::Start(offset))?;
        self.file.read_exact(&mut message)?;
        Ok(Some(Write::decode(Bytes::from(message))?))
    }

    fn sort_next(&mut self) -> io::Result<()> {
        self.file.rewind()?;
        let (mut file, mut heap, mut offset) =
            (BufReader::new(&mut self.file), BinaryHeap::new(), 0);
        for _ in 0..self.count {
            let mut header = [[0; 8]; 2];
            file.read_exact(header.as_flattened_mut())?;
            let [rank, length] = header.map(u64::from_le_bytes);
            offset += size_of_val(&header) as u64;
            heap.extend(Some((rank, offset, length)).filter(|entry| Some(*entry) > self.cursor));
            if heap.len() == SORTED_MAX {
                heap.pop();
            }
            file.seek_relative(length.cast_signed())?;
            offset += length;
        }
        self.sorted = heap.into_sorted_vec();
        self.sorted.reverse();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spilled_plan_keeps_creation_order() {
        let mut plan = Plan::new();
        for (key, create_revision) in (b'a'..).zip([9, 0, 4, 4, 4, 2, 7]) {
            let value = vec![key; MEMORY_BYTES / 4].into();
            let kv = KeyValue { create_revision, value, ..Default::default() };
            let old = (create_revision > 0).then_some(kv);
            plan.add(KeyChange { key: vec![key].into(), old, new: None }).unwrap();
        }
        assert!(plan.file.stream_position().unwrap() > MEMORY_BYTES as u64);
        let keys: Vec<u8> =
            std::iter::from_fn(|| plan.take().unwrap()).map(|write| write.key[0]).collect();
        assert_eq!(keys, b"fcdegab");
    }
}
