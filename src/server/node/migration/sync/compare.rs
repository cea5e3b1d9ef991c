//! Comparison of the local and source histories by HashKV.
//!
//! A hash covers every version since the compact revision, so one comparison verifies all revisions
//! up to the hashed one. The local hash is computed as if the store had the source's compact
//! revision.

use std::{convert::Infallible, time::Duration};

use bytes::Bytes;
use futures::future::join_all;
use tokio::time::Instant;

use super::{Duty, rest};
use crate::{
    mvcc,
    node::{
        Freshness,
        migration::{error::Trouble, monitor::probe::seconds_now},
    },
    source_client::Link,
    storage::off_thread,
};
use base::{
    proto::{
        connect::{Recognised, mirror::Change},
        etcdserverpb::{HashKvRequest, HashKvResponse, RangeRequest},
        mvccpb::KeyValue,
    },
    types::{KeyRange, Revision},
};

/// Minimum interval between comparisons.
const PAUSE: Duration = Duration::from_secs(2);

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

impl Duty {
    pub(crate) async fn keep_comparing(&self, link: &Link) -> Result<Infallible, Trouble> {
        loop {
            let begun = Instant::now();
            self.compare(link, None).await?;
            rest(begun, PAUSE).await;
        }
    }

    /// Compares at `at`, which both sides must have, or else at the source's latest revision.
    pub(crate) async fn compare(&self, link: &Link, at: Option<i64>) -> Result<Verdict, Trouble> {
        // Retry once: etcd's hash of an empty store includes versions that it is still compacting.
        match self.compare_once(link, at).await {
            Err(Trouble::Apart(_)) => self.compare_once(link, at).await,
            verdict => verdict,
        }
    }

    async fn compare_once(&self, link: &Link, at: Option<i64>) -> Result<Verdict, Trouble> {
        // At its compact revision etcd returns a pre-compaction hash, unless the request is for the
        // latest revision (0).
        let newest = link.head().await?.revision;
        let asked = at.filter(|at| *at < newest).unwrap_or(0);
        let patience = if at.is_some() { Duration::ZERO } else { REACH_TIMEOUT };
        let has = |revision| async move {
            self.head() >= revision || self.reach(revision, patience).await.is_ok()
        };
        let (revision, verdict) = if self.has_prefix() {
            let revision = if asked == 0 { newest } else { asked };
            match has(revision).await {
                true => (revision, self.compare_keys(link, revision).await?),
                false => return Ok(Verdict::Unknown),
            }
        } else {
            let hash = link.call_within(HashKvRequest { revision: asked }, HASH_TIMEOUT).await;
            let there = match hash {
                Err(error) if error.is_compacted() => return Ok(Verdict::Unknown),
                there => there?,
            };
            let hashed = if asked == 0 { there.header.unwrap_or_default().revision } else { asked };
            match has(hashed).await {
                true => (hashed, self.compare_hash(&there, hashed).await?),
                false => return Ok(Verdict::Unknown),
            }
        };
        if verdict == Verdict::Same {
            self.progress.send_modify(|progress| progress.compared = (revision, seconds_now()));
        }
        Ok(verdict)
    }

    async fn compare_hash(&self, there: &HashKvResponse, hashed: i64) -> Result<Verdict, Trouble> {
        let (view, _) = self.now(Freshness::Any).await?;
        let floor = Revision::from_wire(there.compact_revision);
        match off_thread(move || view.keys().hash_as_if(floor, hashed)).await? {
            None => Ok(Verdict::Unknown),
            Some(hash) if hash == there.hash => Ok(Verdict::Same),
            Some(_) => Err(Trouble::Apart(format!("HashKV differs at revision {hashed}"))),
        }
    }

    /// Returns whether the keys last written up to revision `at` match on the source. Returns
    /// `false` if that cannot be determined.
    pub(crate) async fn has_same_last_writes(&self, link: &Link, at: i64) -> Result<bool, Trouble> {
        let (view, _) = self.now(Freshness::Any).await?;
        let sample = off_thread(move || {
            let written = first_changes(view.keys(), at - SAMPLE_REVISIONS, at)?;
            let read = |kv: KeyValue| {
                let range = RangeRequest {
                    key: kv.key,
                    revision: at,
                    serializable: true,
                    ..Default::default()
                };
                Ok((view.keys().range(&range)?.kvs, range))
            };
            written.into_iter().map(read).collect::<Result<Vec<_>, mvcc::Error>>()
        });
        let is_same = |(ours, range): (Vec<KeyValue>, RangeRequest)| async move {
            link.call(range).await.is_ok_and(|theirs| theirs.kvs == ours)
        };
        let same = join_all(sample.await?.into_iter().map(is_same)).await;
        Ok(!same.is_empty() && !same.contains(&false))
    }

    /// Records that the source shares this cluster's history, clearing any earlier divergence.
    pub(crate) async fn recognised(&self, cluster_id: u64) -> Result<(), Trouble> {
        Ok(self
            .mirror(Change::Recognised(Recognised {
                apart: String::new(),
                cluster_id,
                notes: None,
            }))
            .await?)
    }
}

/// Returns the first change, without its value, of each uncompacted revision in `(after, last]`.
pub(crate) fn first_changes(
    view: &mvcc::View,
    after: i64,
    last: i64,
) -> Result<Vec<KeyValue>, mvcc::Error> {
    const READ_BYTES: usize = 256 << 10;
    let after = after.max(view.floor().map_or(0, Revision::get)).max(1);
    let (mut next, mut found) =
        (Revision::from_wire(after + 1).expect("revision > 0"), Vec::new());
    while next.get() <= last.min(view.revision().get()) {
        let changes;
        (changes, next) = view.history(&[KeyRange::From(Bytes::new())], next, READ_BYTES)?;
        let firsts = changes.iter().filter_map(|change| change.events.first()?.kv.as_ref());
        found.extend(firsts.filter(|kv| kv.mod_revision <= last).map(|kv| KeyValue {
            key: Bytes::copy_from_slice(&kv.key),
            value: Bytes::new(),
            ..*kv
        }));
    }
    Ok(found)
}
