//! Finds the Raft snapshot that etcd would start from, and the WAL entries after it.
//!
//! Files named `<term>-<index>.snap` (in hex) hold Raft's voters and the v2 store, but no v3 keys.

use std::{fs, path::Path};

use bytes::Bytes;
use prost::Message;

use super::{Error, EtcdDataDir, wal};
use orrery_proto::etcddisk::{Entry, RaftSnapshot, SnapshotFile};

/// A Raft snapshot and the entries after it. Without a snapshot, `entries` is the whole WAL and the
/// other fields are empty.
#[derive(Debug, Default)]
pub(super) struct RaftState {
    /// Index of the last entry included in the snapshot.
    pub(super) index: u64,
    pub(super) voters: Vec<u64>,
    /// The v2 store in JSON.
    pub(super) store: Bytes,
    pub(super) entries: Vec<Entry>,
}

/// Loads the newest intact snapshot that the WAL records as committed, as etcd does.
pub(super) fn load(etcd: &EtcdDataDir) -> Result<RaftState, Error> {
    let io_error = |error| Error::File { path: etcd.snap.clone(), error };
    let mut paths = Vec::new();
    for entry in fs::read_dir(&etcd.snap).map_err(io_error)? {
        paths.push(entry.map_err(io_error)?.path());
    }
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "snap"));
    paths.sort();
    for path in paths.iter().rev() {
        let Some(state) = read(path)? else { continue };
        let wal = wal::read(&etcd.wal, state.index)?;
        if wal.snapshots.contains(&state.index) && state.index <= wal.commit {
            return Ok(RaftState { entries: wal.entries, ..state });
        }
    }
    Ok(RaftState { entries: wal::read(&etcd.wal, 0)?.entries, ..RaftState::default() })
}

/// Reads a snapshot file. Returns `None` if it is corrupt.
fn read(path: &Path) -> Result<Option<RaftState>, Error> {
    let bytes = fs::read(path).map_err(|error| Error::File { path: path.to_owned(), error })?;
    Ok(decode(bytes.into()))
}

fn decode(bytes: Bytes) -> Option<RaftState> {
    let file = SnapshotFile::decode(bytes).ok()?;
    if crc32c::crc32c(&file.data) != file.crc {
        return None;
    }
    let RaftSnapshot { data: store, metadata } = RaftSnapshot::decode(file.data).ok()?;
    let metadata = metadata?;
    let voters = metadata.conf_state.unwrap_or_default().voters;
    Some(RaftState { index: metadata.index, voters, store, entries: Vec::new() })
}
