//! Comparison of the local and source histories by HashKV.
//!
//! A hash covers every version since the compact revision, so one comparison verifies all revisions
//! up to the hashed one. The local hash is computed as if the store had the source's compact
//! revision.

use std::{convert::Infallible, time::Duration};

use bytes::Bytes;
use futures::future::join_all;
use tokio::time::Instant;

use super::{Result, SyncTask, pace};
use crate::{error::MigrationError, monitor::probe::unix_secs};
use orrery_proto::{
    connect::{SourceState, mirror::Change},
    etcdserverpb::{HashKvRequest, HashKvResponse, RangeRequest},
    mvccpb::KeyValue,
};
use orrery_requests::Freshness;
use orrery_source_client::Link;
use orrery_storage::off_thread;
use orrery_tables::mvcc;
use orrery_types::{KeyRange, Revision};

/// Minimum interval between comparisons.
const INTERVAL: Duration = Duration::from_secs(2);

/// Generous, because HashKV scans the source's entire store.
const HASH_TIMEOUT: Duration = Duration::from_secs(120);

/// Timeout for this cluster to reach the revision that the source hashed.
const REACH_TIMEOUT: Duration = Duration::from_secs(10);

/// Number of recent revisions whose keys are sampled on both sides.
const SAMPLE_REVISIONS: i64 = 32;

/// Result of a comparison. A mismatch is reported as [`MigrationError::Diverged`] instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Same,
    /// One side has compacted, or not yet reached, the revision that the other hashed.
    Unknown,
}

/// Compares the hashes of both histories.
#[derive(Clone, Copy)]
pub(crate) struct Comparer<'a> {
    pub(crate) task: &'a SyncTask,
}

impl SyncTask {
    pub(crate) fn comparer(&self) -> Comparer<'_> {
        Comparer { task: self }
    }
}

impl Comparer<'_> {
    pub(crate) async fn compare_loop(self, link: &Link) -> Result<Infallible> {
        loop {
            let start = Instant::now();
            self.compare(link, None).await?;
            pace(start, INTERVAL).await;
        }
    }

    /// Compares at `at`, which both sides must have, or else at the source's latest revision.
    pub(crate) async fn compare(self, link: &Link, at: Option<i64>) -> Result<Verdict> {
        // Retry once: etcd's hash of an empty store includes versions that it is still compacting.
        match self.compare_once(link, at).await {
            Err(MigrationError::Diverged(_)) => self.compare_once(link, at).await,
            verdict => verdict,
        }
    }

    async fn compare_once(self, link: &Link, at: Option<i64>) -> Result<Verdict> {
        // At its compact revision etcd returns a pre-compaction hash, unless the request is for the
        // latest revision (0).
        let latest = link.head().await?.revision;
        let rev = at.filter(|at| *at < latest).unwrap_or(0);
        let wait = if at.is_some() { Duration::ZERO } else { REACH_TIMEOUT };
        let reaches = |revision| async move {
            self.task.head() >= revision || self.task.wait_revision(revision, wait).await.is_ok()
        };
        let (revision, verdict) = if self.task.has_prefix() {
            let revision = if rev == 0 { latest } else { rev };
            if reaches(revision).await {
                (revision, self.task.prefix_sync().compare_keys(link, revision).await?)
            } else {
                return Ok(Verdict::Unknown);
            }
        } else {
            let hash = link.call_timeout(HashKvRequest { revision: rev }, HASH_TIMEOUT).await;
            let remote = match hash {
                Err(error) if error.is_compacted() => return Ok(Verdict::Unknown),
                remote => remote?,
            };
            let hashed = if rev == 0 { remote.header.unwrap_or_default().revision } else { rev };
            if reaches(hashed).await {
                (hashed, self.compare_hash(&remote, hashed).await?)
            } else {
                return Ok(Verdict::Unknown);
            }
        };
        if verdict == Verdict::Same {
            self.task.progress.send_modify(|progress| progress.compared = (revision, unix_secs()));
        }
        Ok(verdict)
    }

    async fn compare_hash(self, remote: &HashKvResponse, hashed: i64) -> Result<Verdict> {
        let (view, _) = self.task.state(Freshness::Any).await?;
        let compact_rev = Revision::from_wire(remote.compact_revision);
        match off_thread(move || view.keys().hash_compacted(compact_rev, hashed)).await? {
            None => Ok(Verdict::Unknown),
            Some(hash) if hash == remote.hash => Ok(Verdict::Same),
            Some(_) => {
                Err(MigrationError::Diverged(format!("HashKV differs at revision {hashed}")))
            }
        }
    }

    /// Returns whether the keys last written up to revision `at` match on the source. Returns
    /// `false` if that cannot be determined.
    pub(crate) async fn recent_writes_match(self, link: &Link, at: i64) -> Result<bool> {
        let (view, _) = self.task.state(Freshness::Any).await?;
        let sample = off_thread(move || {
            let written = first_changes(view.keys(), at - SAMPLE_REVISIONS, at)?;
            let read = |KeyValue { key, .. }| {
                let range =
                    RangeRequest { key, revision: at, serializable: true, ..Default::default() };
                Ok((view.keys().range(&range)?.kvs, range))
            };
            written.into_iter().map(read).collect::<Result<Vec<_>, mvcc::Error>>()
        });
        let is_same = |(local, range): (Vec<KeyValue>, RangeRequest)| async move {
            link.call(range).await.is_ok_and(|remote| remote.kvs == local)
        };
        let same = join_all(sample.await?.into_iter().map(is_same)).await;
        Ok(!same.is_empty() && !same.contains(&false))
    }

    /// Records that the source shares this cluster's history, clearing any earlier divergence.
    pub(crate) async fn clear_divergence(self, cluster_id: u64) -> Result<()> {
        let state = SourceState { divergence: String::new(), cluster_id, records: None };
        Ok(self.task.mirror(Change::SourceState(state)).await?)
    }
}

/// Returns the first change, without its value, of each uncompacted revision in `(after, last]`.
pub(crate) fn first_changes(
    view: &mvcc::View,
    after: i64,
    last: i64,
) -> Result<Vec<KeyValue>, mvcc::Error> {
    const READ_BYTES: usize = 256 << 10;
    let after = after.max(view.compact_rev().map_or(0, Revision::get)).max(1);
    let mut next = Revision::from_wire(after + 1).expect("revision > 0");
    let mut kvs = Vec::new();
    while next.get() <= last.min(view.revision().get()) {
        let changes;
        (changes, next) = view.history(&[KeyRange::From(Bytes::new())], next, READ_BYTES)?;
        let firsts = changes.iter().filter_map(|change| change.events.first()?.kv.as_ref());
        kvs.extend(firsts.filter(|kv| kv.mod_revision <= last).map(|kv| KeyValue {
            key: Bytes::copy_from_slice(&kv.key),
            value: Bytes::new(),
            ..*kv
        }));
    }
    Ok(kvs)
}
