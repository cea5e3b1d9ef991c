//! Log entries as a backup holds them: with their times, and without credentials.

use bytes::Bytes;
use prost::Message;

use base::{
    log::{Entry, EntryKind},
    proto::{
        care::{BackupEntry, BackupPiece, CommandOutline, Mark},
        command::{Command, command::Operation},
    },
    types::LogId,
};

/// The mark of an entry, given that of the one before. It keeps that one's revision.
pub fn advance(before: Mark, entry: &Entry) -> Mark {
    let mark = before.moved_to(entry.id);
    outline(entry).map_or(mark, |command| mark.stamped(command.stamp.as_ref()))
}

/// An entry as it is shipped.
pub fn for_backup(entry: &Entry) -> BackupEntry {
    let LogId { term, node, .. } = entry.id;
    let payload = redacted(entry).unwrap_or_else(|| entry.payload.clone());
    BackupEntry { term, node, kind: entry.kind as u32, payload }
}

/// The entries of a piece, without the credentials that earlier releases have shipped.
pub(super) fn of_piece(piece: &BackupPiece) -> impl Iterator<Item = Entry> {
    let indexes = (piece.after.unwrap_or_default().index..u64::MAX).skip(1);
    piece.entries.iter().zip(indexes).map(|(stored, index)| {
        let kinds = [EntryKind::Blank, EntryKind::Membership];
        let kind = kinds.into_iter().find(|kind| *kind as u32 == stored.kind);
        let id = LogId { term: stored.term, node: stored.node, index };
        let entry =
            Entry { id, kind: kind.unwrap_or(EntryKind::Command), payload: stored.payload.clone() };
        Entry { payload: redacted(&entry).unwrap_or(entry.payload), ..entry }
    })
}

/// The times in a piece, beginning with that of the entry before it.
pub(super) fn marks(piece: &BackupPiece) -> Vec<Mark> {
    let mut marks = vec![piece.after.unwrap_or_default()];
    match piece.durable_index {
        Some(_) => of_piece(piece).for_each(|it| marks.push(advance(marks[marks.len() - 1], &it))),
        None => marks.extend(&piece.marks),
    }
    marks
}

fn outline(entry: &Entry) -> Option<CommandOutline> {
    let decode = || CommandOutline::decode(entry.payload.clone()).unwrap_or_default();
    (entry.kind == EntryKind::Command).then(decode)
}

/// `None` for an entry without credentials. Applying a connection does not depend on them.
fn redacted(entry: &Entry) -> Option<Bytes> {
    outline(entry)?.connection_set?;
    let mut command = Command::decode(entry.payload.clone()).ok()?;
    let Some(Operation::ConnectionSet(set)) = &mut command.operation else { return None };
    set.connection.as_mut()?.source = None;
    Some(command.encode_to_vec().into())
}
