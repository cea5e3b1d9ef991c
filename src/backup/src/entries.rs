//! Conversion between log entries and backup entries, which keep timestamps but omit credentials.

use bytes::Bytes;
use prost::Message;

use orrery_proto::{
    care::{BackupChunk, BackupEntry, CommandHeader, Mark},
    command::{Command, command::Operation},
};
use orrery_raft_log::{Entry, EntryKind};
use orrery_types::LogId;

/// Returns the mark for `entry`, given the previous mark. The revision is carried over unchanged.
pub fn advance(prev: Mark, entry: &Entry) -> Mark {
    let mark = prev.with_id(entry.id);
    header(entry).map_or(mark, |command| mark.with_stamp(command.stamp.as_ref()))
}

/// Returns a command that changes nothing in any release, and so only records the leader's time.
pub fn timestamp() -> Operation {
    Operation::LeaseCheckpoint(Default::default())
}

/// Returns whether `entry` holds a [`timestamp`], or another command that only records a time.
pub(super) fn is_timestamp(entry: &Entry) -> bool {
    let is_match = |command: Command| {
        command.operation == Some(timestamp())
            || matches!(command.operation, Some(Operation::ClosedTimestamp(_)))
    };
    entry.kind == EntryKind::Command && Command::decode(entry.payload.clone()).is_ok_and(is_match)
}

/// Converts an entry for upload.
pub fn for_backup(entry: &Entry) -> BackupEntry {
    let LogId { term, node, .. } = entry.id;
    let payload = redact(entry).unwrap_or_else(|| entry.payload.clone());
    BackupEntry { term, node, kind: entry.kind as u32, payload }
}

/// Returns the entries of a log chunk, stripping any credentials uploaded by earlier releases.
pub(super) fn from_chunk(chunk: &BackupChunk) -> impl Iterator<Item = Entry> {
    let indexes = (chunk.after.unwrap_or_default().index..u64::MAX).skip(1);
    chunk.entries.iter().zip(indexes).map(|(stored, index)| {
        let kinds = [EntryKind::Blank, EntryKind::Membership];
        let kind = kinds.into_iter().find(|kind| *kind as u32 == stored.kind);
        let id = LogId { term: stored.term, node: stored.node, index };
        let entry =
            Entry { id, kind: kind.unwrap_or(EntryKind::Command), payload: stored.payload.clone() };
        Entry { payload: redact(&entry).unwrap_or(entry.payload), ..entry }
    })
}

/// Returns the marks of a log chunk, starting with that of the preceding entry.
pub(super) fn marks(chunk: &BackupChunk) -> Vec<Mark> {
    let mut marks = vec![chunk.after.unwrap_or_default()];
    match chunk.durable_index {
        Some(_) => from_chunk(chunk).for_each(|e| marks.push(advance(marks[marks.len() - 1], &e))),
        None => marks.extend(&chunk.marks),
    }
    marks
}

fn header(entry: &Entry) -> Option<CommandHeader> {
    let decode = || CommandHeader::decode(entry.payload.clone()).unwrap_or_default();
    (entry.kind == EntryKind::Command).then(decode)
}

/// Returns the payload without source credentials, or `None` if it has none. Applying the command
/// does not depend on them.
fn redact(entry: &Entry) -> Option<Bytes> {
    header(entry)?.connection_set?;
    let mut command = Command::decode(entry.payload.clone()).ok()?;
    let Some(Operation::ConnectionSet(set)) = &mut command.operation else { return None };
    set.connection.as_mut()?.source = None;
    Some(command.encode_to_vec().into())
}
