//! Cluster overview for operators. Expensive statistics are collected in the background, and only
//! on demand.

use std::{cmp::Reverse, collections::HashMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::join_all;
use tokio::time::Instant;

use super::Admin;
use crate::admin_rpc::RPC_TIMEOUT;
use orrery_concurrency::watch;
use orrery_proto::{
    activity::{ActivityRequest, MemberActivity},
    care::{KindDigest, admin_peer_request::Query},
    mark::now_ms,
};
use orrery_requests::{Error, Freshness};
use orrery_state_machine::View;
use orrery_storage::off_thread;
use orrery_tables::mvcc::{self, Directory};
use orrery_types::{KeyRange, Revision};

/// Statistics are refreshed after this time, but collection runs at most 1/20 of the time.
const STATS_TTL: Duration = Duration::from_secs(30);
const DUTY_DIVISOR: u32 = 20;

/// Time that the first request waits for statistics; enough for a small store.
const STATS_WAIT: Duration = Duration::from_millis(40);

/// Limits on the recent revisions scanned for hot keys, by count and by size.
const RECENT_REVISIONS: i64 = 2000;
const RECENT_BYTES: usize = 4 << 20;

const HOT_KEYS: usize = 8;

pub struct Overview {
    pub revision: i64,
    /// Keys recently written more than once with their write counts, and the number of revisions
    /// scanned.
    pub hot: (Vec<(Bytes, u64)>, usize),
    /// `None` until the first collection completes.
    pub stats: Option<Arc<KeyspaceStats>>,
}

pub struct KeyspaceStats {
    /// Largest first.
    pub kinds: Vec<KindDigest>,
    pub leases: usize,
    pub unix_ms: i64,
}

#[derive(Default)]
pub(super) struct StatsCollector {
    last: watch::Sender<Option<Arc<KeyspaceStats>>>,
    /// When the next collection is due. Locked while one is running.
    due: Arc<tokio::sync::Mutex<Option<Instant>>>,
}

impl Admin {
    /// Returns an overview from the locally applied state, so it needs no quorum.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub async fn overview(&self) -> Result<Overview, Error> {
        let view = self.ctx.reader.view(Freshness::Any).await?;
        let revision = view.keys().revision().get();
        let (hot, stats) = tokio::join!(off_thread(move || hot_keys(view.keys())), self.stats());
        Ok(Overview { revision, hot: hot?, stats })
    }

    /// Returns each member's name, sorted, and its activity unless it does not report any.
    pub async fn cluster_activity(
        &self,
        span_seconds: u32,
    ) -> Vec<(String, Option<MemberActivity>)> {
        let members = self.ctx.members();
        let ask = async |id| {
            let query = Query::Activity(ActivityRequest { span_seconds });
            let reply = self.ctx.call(id, query, RPC_TIMEOUT).await;
            (members.name(id), reply.ok().and_then(|reply| reply.activity))
        };
        let mut all = join_all(Vec::from_iter(members.ids()).into_iter().map(ask)).await;
        all.sort_by(|a, b| a.0.cmp(&b.0));
        all
    }

    /// Lists the keys and subdirectories of `prefix` that sort at or after `from`, and reads the
    /// key `prefix` itself. Uses the locally applied state.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub async fn browse(
        &self,
        prefix: Bytes,
        from: Bytes,
        limit: usize,
    ) -> Result<Directory, Error> {
        let view = self.ctx.reader.view(Freshness::Any).await?;
        Ok(off_thread(move || view.keys().directory(&prefix, from, limit)).await?)
    }

    async fn stats(&self) -> Option<Arc<KeyspaceStats>> {
        let StatsCollector { last, due } = &self.stats;
        if let Ok(mut due) = due.clone().try_lock_owned()
            && due.is_none_or(|due| due <= Instant::now())
        {
            let snapshot = self.ctx.storage.snapshot();
            let start = Instant::now();
            let last = last.clone();
            let raft = self.ctx.raft.clone();
            tokio::spawn(async move {
                let _guard = snapshot.cancel_on_drop();
                // Read errors are ignored here; more critical readers report them.
                tokio::select! {
                    biased;
                    Ok(stats) = off_thread(move || collect_stats(&View::new(snapshot)?)) => {
                        last.send_replace(Some(Arc::new(stats)));
                    }
                    _ = raft.stopped() => {}
                    () = tokio::time::sleep(STATS_TTL * DUTY_DIVISOR) => {}
                }
                *due = Some(start + STATS_TTL.max(start.elapsed() * DUTY_DIVISOR));
            });
        }
        let mut rx = last.subscribe();
        drop(tokio::time::timeout(STATS_WAIT, rx.wait_for(Option::is_some)).await);
        last.borrow().clone()
    }
}

fn collect_stats(view: &View) -> Result<KeyspaceStats, mvcc::Error> {
    let unix_ms = now_ms();
    let mut kinds = view.keys().digest_keys(view.keys().revision().get())?;
    kinds.sort_by_key(|kind| Reverse(kind.bytes));
    Ok(KeyspaceStats { kinds, leases: view.leases()?.len(), unix_ms })
}

fn hot_keys(view: &mvcc::View) -> Result<(Vec<(Bytes, u64)>, usize), mvcc::Error> {
    let from =
        Revision::from_wire(view.revision().get() - RECENT_REVISIONS + 1).max(view.compact_rev());
    let all = [KeyRange::From(Bytes::new())];
    let (changes, _) = view.history(&all, from.unwrap_or(Revision::EMPTY_STORE), RECENT_BYTES)?;
    let mut writes: HashMap<&Bytes, u64> = HashMap::new();
    for kv in changes.iter().flat_map(|change| &change.events).filter_map(|e| e.kv.as_ref()) {
        *writes.entry(&kv.key).or_default() += 1;
    }
    let mut hot: Vec<_> = writes.into_iter().filter(|(_, count)| *count > 1).collect();
    hot.sort_unstable_by_key(|(key, count)| (Reverse(*count), *key));
    let hot = hot.into_iter().take(HOT_KEYS).map(|(key, count)| (key.clone(), count));
    Ok((hot.collect(), changes.len()))
}
