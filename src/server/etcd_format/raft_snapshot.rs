//! The snapshot from which etcd's Raft would start, and the log after it.
//!
//! Files `<term>-<index>.snap` (hex) hold Raft's voters and the v2 store, but no keys.

use std::{fs, path::Path};

use bytes::Bytes;
use prost::Message;

use super::{Error, LeftBehind, wal};
use base::proto::etcddisk::{Entry, RaftSnapshot, SnapshotFile};

/// Without a snapshot all is empty, and the entries are those of the whole log.
#[derive(Debug, Default)]
pub(super) struct Start {
    /// Of the last entry that the snapshot includes.
    pub(super) index: u64,
    pub(super) voters: Vec<u64>,
    /// The v2 store in JSON.
    pub(super) store: Bytes,
    pub(super) entries: Vec<Entry>,
}

/// As in etcd, that is the newest file that is intact, and that the log has recorded and committed.
pub(super) fn start(left: &LeftBehind) -> Result<Start, Error> {
    let failed = |error| Error::File { path: left.snap.clone(), error };
    let mut paths = Vec::new();
    for entry in fs::read_dir(&left.snap).map_err(failed)? {
        paths.push(entry.map_err(failed)?.path());
    }
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "snap"));
    paths.sort();
    for path in paths.iter().rev() {
        let Some(start) = read(path)? else { continue };
        let wal = wal::read(&left.wal, start.index)?;
        if wal.snapshots.contains(&start.index) && start.index <= wal.commit {
            return Ok(Start { entries: wal.entries, ..start });
        }
    }
    Ok(Start { entries: wal::read(&left.wal, 0)?.entries, ..Start::default() })
}

/// `None` if the file is damaged.
fn read(path: &Path) -> Result<Option<Start>, Error> {
    let bytes = fs::read(path).map_err(|error| Error::File { path: path.to_owned(), error })?;
    Ok(decode(bytes.into()))
}

fn decode(bytes: Bytes) -> Option<Start> {
    let file = SnapshotFile::decode(bytes).ok()?;
    if crc32c::crc32c(&file.data) != file.crc {
        return None;
    }
    let RaftSnapshot { data: store, metadata } = RaftSnapshot::decode(file.data).ok()?;
    let metadata = metadata?;
    let voters = metadata.conf_state.unwrap_or_default().voters;
    Some(Start { index: metadata.index, voters, store, entries: Vec::new() })
}
