//! Forces a new single-member cluster after the other members are lost.
//!
//! Runs offline. It appends two entries that make this member the only one, in the member list and
//! in the Raft membership, and marks them committed. Startup then proceeds normally: the entries
//! are applied and the sole voter elects itself. Entries not known to be committed are kept, which
//! preserves every acknowledged write that this member helped to commit; etcd discards them.

use std::{collections::BTreeSet, io, sync::Arc};

use bytes::Bytes;
use prost::Message;
use tokio::sync::oneshot;

use super::{
    StartError,
    type_config::{OpenMembership, encode_membership},
};
use orrery_proto::{
    care::Stamp,
    command::{Command, ForceNewCluster, command::Operation},
    mark::now_ms,
};
use orrery_raft_log::{Entry, EntryKind, Log};
use orrery_storage::Storage;
use orrery_types::{LogId, MemberId, Vote};

/// The result of [`force_new_cluster`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ForceResult {
    /// The previously known commit index, or 0.
    pub committed_before: u64,
    /// The new commit index, which is also the last index.
    pub committed: u64,
}

/// Number of entries that [`force_new_cluster`] appends.
pub const FORCED_ENTRIES: u64 = 2;

/// Makes this member the only member of its cluster. The caller must ensure that no other process
/// has the log open. Returns `None` if the member has never run.
///
/// # Errors
/// Fails if the log cannot be read or written.
pub fn force_new_cluster(
    files: Arc<dyn orrery_raft_log::FileSystem>,
    options: orrery_raft_log::Options,
    storage: &Storage,
    request: ForceNewCluster,
) -> Result<Option<ForceResult>, StartError> {
    let applied = storage.snapshot().position()?.applied;
    let (log, writer) = Log::open(files, options)?;
    let Some(last) = newest(log.state().last, applied) else { return Ok(None) };
    let work = async move {
        let result = append(&log, last, applied, request).await;
        // The writer exits when the last handle is dropped.
        drop(log);
        result
    };
    let (result, ()) = futures::executor::block_on(futures::future::join(work, writer.run()));
    Ok(Some(result?))
}

fn newest(a: Option<LogId>, b: Option<LogId>) -> Option<LogId> {
    a.into_iter().chain(b).max_by_key(|id| id.index)
}

async fn append(
    log: &Log,
    last: LogId,
    applied: Option<LogId>,
    request: ForceNewCluster,
) -> io::Result<ForceResult> {
    let state = log.state();
    // The log ends before an installed snapshot.
    if let Some(applied) = applied
        && state.last.is_none_or(|last| last.index < applied.index)
    {
        log.purge(applied);
    }
    let member = MemberId(request.member.as_ref().map_or(0, |member| member.id));
    let term = state.vote.map_or(0, |vote| vote.term).max(last.term) + 1;
    let id = |offset: u64| LogId { term, node: member.0, index: last.index + offset };
    // Save the vote first: its term must never be lower than the last entry's.
    log.save_vote(Vote { term, node: member.0, committed: false }).await?;

    let operation = Some(Operation::ForceNewCluster(request));
    // For the audit record. No other member confirms this clock.
    let stamp = Some(Box::new(Stamp { unix_ms: now_ms(), clock: None }));
    let command = Command { operation, stamp, ..Command::default() }.encode_to_vec();
    let solo = OpenMembership::new_with_defaults(vec![BTreeSet::from([member.0])], []);
    let entries = vec![
        Entry { id: id(1), kind: EntryKind::Command, payload: Bytes::from(command) },
        Entry {
            id: id(FORCED_ENTRIES),
            kind: EntryKind::Membership,
            payload: encode_membership(&solo),
        },
    ];
    let (tx, rx) = oneshot::channel();
    // The send cannot fail: the receiver is awaited below.
    log.append(entries, Box::new(move |result| drop(tx.send(result))));
    log.save_committed(Some(id(FORCED_ENTRIES)));
    rx.await.unwrap_or_else(|_| Err(io::Error::other("the log writer has stopped")))?;
    let committed_before = newest(state.committed, applied).map_or(0, |id| id.index);
    Ok(ForceResult { committed_before, committed: id(FORCED_ENTRIES).index })
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;
    use crate::type_config::decode_membership;
    use orrery_proto::etcdserverpb::Member;
    use orrery_raft_log::{FaultyFs, State};
    use orrery_storage::Location;

    fn options() -> orrery_raft_log::Options {
        let dir = PathBuf::from("/log");
        orrery_raft_log::Options::new(dir, 4096, 0)
    }

    fn force(files: &FaultyFs, storage: &Storage) -> Option<ForceResult> {
        let member = Some(Member { id: 7, ..Member::default() });
        let request = ForceNewCluster { member, cluster_id: 5, recovery: None, history_id: 7 };
        force_new_cluster(Arc::new(files.clone()), options(), storage, request).unwrap()
    }

    /// Writes a log of `entries` entries with commit index `committed`.
    fn write_log(files: &FaultyFs, entries: u64, committed: u64) {
        let (log, writer) = Log::open(Arc::new(files.clone()), options()).unwrap();
        let id = |index| LogId { term: 4, node: 3, index };
        let blank = |index| Entry { id: id(index), kind: EntryKind::Blank, payload: Bytes::new() };
        log.append((1..=entries).map(blank).collect(), Box::new(Result::unwrap));
        log.save_committed(Some(id(committed)));
        drop(log);
        futures::executor::block_on(writer.run());
    }

    fn read(files: &FaultyFs) -> (State, Vec<Entry>) {
        let (log, _) = Log::open(Arc::new(files.clone()), options()).unwrap();
        (log.state(), log.entries(0..u64::MAX, usize::MAX).unwrap())
    }

    #[test]
    fn commits_whole_log_with_single_member_config() {
        let (files, storage) = (FaultyFs::new(1), Storage::open(Location::Memory).unwrap());
        write_log(&files, 9, 6);
        let result = force(&files, &storage).unwrap();
        assert_eq!(result, ForceResult { committed_before: 6, committed: 11 });
        let (state, entries) = read(&files);
        let last = LogId { term: 5, node: 7, index: 11 };
        assert_eq!((state.last, state.committed), (Some(last), Some(last)));
        assert_eq!(state.vote, Some(Vote { term: 5, node: 7, committed: false }));
        assert_eq!(entries.len(), 11);
        let solo = decode_membership(entries[10].payload.clone()).unwrap();
        assert_eq!(solo, OpenMembership::new_with_defaults(vec![BTreeSet::from([7])], []));

        // Force again, then lose power.
        let result = force(&files, &storage).unwrap();
        files.lose_power();
        assert_eq!(result, ForceResult { committed_before: 11, committed: 13 });
        assert_eq!(read(&files).0.committed, Some(LogId { term: 6, node: 7, index: 13 }));
    }

    #[test]
    fn skips_member_that_never_ran() {
        let (files, storage) = (FaultyFs::new(1), Storage::open(Location::Memory).unwrap());
        assert_eq!(force(&files, &storage), None);
        assert_eq!(read(&files), (State::default(), Vec::new()));
    }
}
