//! Bounds the memory of committed entries that wait to be applied.
//!
//! openraft loads a whole committed range before it applies any of it, and up to 1,024 further
//! entries, regardless of their size. Unless a range is small, it therefore gets placeholders
//! without commands, and [`Reloader`] reads the commands again just before they are applied. They
//! are still in the log then, because only applied entries are purged.

use std::{io, vec};

use bytes::Bytes;
use openraft::{EntryPayload, entry::RaftEntry};

use super::{log_store::read, type_config::OpenEntry};
use orrery_raft_log::Log;

/// Largest average command size that is prefetched: 8 MiB for 1,024 entries.
const COMMAND_BYTES_MAX: usize = 8 << 10;

/// Reads the entries in `[start, end)`, of which some or all may be placeholders.
pub(super) async fn prefetch(log: &Log, mut start: u64, end: u64) -> io::Result<Vec<OpenEntry>> {
    let mut entries = Vec::new();
    while start < end {
        let mut chunk = read(log, start, end).await?;
        let Some(last) = chunk.last() else { break };
        start = last.index() + 1;
        let bytes: usize = chunk.iter_mut().filter_map(command).map(|bytes| bytes.len()).sum();
        if !entries.is_empty() || bytes > chunk.len() * COMMAND_BYTES_MAX {
            for bytes in chunk.iter_mut().filter_map(command) {
                *bytes = Bytes::new();
            }
        }
        entries.append(&mut chunk);
    }
    Ok(entries)
}

/// Replaces the placeholders of one committed range, in order.
#[derive(Default)]
pub(super) struct Reloader(vec::IntoIter<OpenEntry>);

impl Reloader {
    /// Returns `entry` with its command. Reads at most `following` entries ahead.
    ///
    /// # Errors
    /// Fails if the log cannot be read or no longer has the entry.
    pub(super) async fn load(
        &mut self,
        log: &Log,
        mut entry: OpenEntry,
        following: usize,
    ) -> io::Result<OpenEntry> {
        // No valid command is empty.
        if command(&mut entry).is_none_or(|bytes| !bytes.is_empty()) {
            return Ok(entry);
        }
        let is_same = |loaded: &OpenEntry| loaded.log_id == entry.log_id;
        if let Some(loaded) = self.0.find(is_same) {
            return Ok(loaded);
        }
        let index = entry.index();
        self.0 = read(log, index, index + 1 + following as u64).await?.into_iter();
        let missing = || io::Error::other(format!("committed entry {index} is not in the log"));
        self.0.find(is_same).ok_or_else(missing)
    }
}

fn command(entry: &mut OpenEntry) -> Option<&mut Bytes> {
    match &mut entry.payload {
        EntryPayload::Normal(command) => Some(&mut command.bytes),
        EntryPayload::Blank | EntryPayload::Membership(_) => None,
    }
}
