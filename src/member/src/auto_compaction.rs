//! Auto-compaction: the leader proposes compactions in periodic or revision mode.

mod samples;

use std::{path::PathBuf, time::Duration};

use tokio::time::Instant;
use tracing::{info, warn};

use self::samples::Samples;
use crate::Node;
use orrery_proto::capacity::CompactionRetention;
use orrery_requests::{Freshness, leadership::leader_ticker};
use orrery_storage::off_thread;
use orrery_tables::membership::history;

/// The amount of history to retain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retention {
    /// Periodic mode: retains this much time.
    Period(Duration),
    /// Revision mode: retains this many revisions.
    Revisions(u64),
}

/// Least time between writes of the samples.
const SAVE_INTERVAL: Duration = Duration::from_millis(500);

/// Compaction interval in revision mode, as in etcd.
const REVISIONS_INTERVAL: Duration = Duration::from_secs(5 * 60);

impl Retention {
    fn from_wire(retention: CompactionRetention) -> Option<Retention> {
        match (retention.period_ms, retention.revisions) {
            (0, 0) => None,
            (0, count) => Some(Retention::Revisions(count)),
            (ms, _) => Some(Retention::Period(Duration::from_millis(ms))),
        }
    }
}

impl From<Retention> for CompactionRetention {
    fn from(retention: Retention) -> CompactionRetention {
        let (period_ms, revisions) = match retention {
            Retention::Period(period) => {
                (period.as_millis().max(1).try_into().unwrap_or(u64::MAX), 0)
            }
            Retention::Revisions(count) => (0, count),
        };
        CompactionRetention { period_ms, revisions }
    }
}

/// Runs auto-compaction with the cluster's retention, or else with that of the `flags`. Proposes
/// only while this member is the leader. Periodic mode keeps its progress in `dir`.
pub async fn run(node: Node, flags: Option<Retention>, dir: PathBuf) {
    let mut members = node.status.members();
    loop {
        let setting = members.borrow().capacity.retention;
        let compacting = async {
            match setting.map_or(flags, Retention::from_wire) {
                Some(Retention::Period(period)) => {
                    run_periodic(node.clone(), period, dir.join(samples::FILE)).await
                }
                Some(Retention::Revisions(count)) => run_revision(node.clone(), count).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            changed = members.wait_for(|members| members.capacity.retention != setting) => {
                if changed.is_err() {
                    return;
                }
            }
            () = compacting => return,
        }
    }
}

/// Reads the samples once this member has caught up, and so knows its history.
async fn load(node: &Node, period: Duration, file: PathBuf) -> Samples {
    loop {
        if let Ok(view) = node.reader.view(Freshness::Linearizable).await
            && let Ok(owner) = history::owner(view.keys().snapshot())
            && !owner.incarnations.is_empty()
        {
            let id = owner.history.unwrap_or_default().id;
            return off_thread(move || Samples::load(&file, id, period)).await;
        }
        tokio::time::sleep(SAVE_INTERVAL / 10).await;
    }
}

async fn run_periodic(node: Node, compact_period: Duration, file: PathBuf) {
    let mut samples = load(&node, compact_period, file.clone()).await;
    let mut sampled = Instant::now();
    let mut saved = Instant::now();
    loop {
        tokio::time::sleep(samples.tick()).await;
        let elapsed = std::mem::replace(&mut sampled, Instant::now()).elapsed();
        let due = samples.advance(elapsed, current_rev(&node));
        if saved.elapsed() >= SAVE_INTERVAL {
            let samples = samples.clone();
            let file = file.clone();
            if let Err(error) = off_thread(move || samples.save(&file)).await {
                warn!(%error, "failed to save the progress of auto periodic compaction");
            }
            saved = Instant::now();
        }
        let Some(revision) = due else { continue };
        // Followers sample too, in case they become leader. A standby compacts when its source
        // cluster does.
        if !node.membership.raft.is_leader() || !node.router.stage().accepts_writes() {
            continue;
        }
        let start = Instant::now();
        info!(revision, ?compact_period, "starting auto periodic compaction");
        match node.router.compact_local(revision).await {
            Ok(()) => {
                samples.mark_compacted(revision);
                let took = start.elapsed();
                info!(revision, ?compact_period, ?took, "completed auto periodic compaction");
            }
            Err(error) => {
                warn!(
                    revision,
                    ?compact_period,
                    retry_interval = ?samples.tick(),
                    %error,
                    "failed auto periodic compaction"
                );
            }
        }
    }
}

async fn run_revision(node: Node, count: u64) {
    let count = i64::try_from(count).unwrap_or(i64::MAX);
    let mut last_rev = 0;
    let mut ticker = leader_ticker(&node.membership.raft);
    while let Some(()) = ticker.after(REVISIONS_INTERVAL).await {
        let revision = current_rev(&node).saturating_sub(count);
        if revision <= 0 || revision == last_rev || !node.router.stage().accepts_writes() {
            continue;
        }
        let start = Instant::now();
        info!(revision, revision_compaction_retention = count, "starting auto revision compaction");
        match node.router.compact_local(revision).await {
            Ok(()) => {
                last_rev = revision;
                info!(
                    revision,
                    revision_compaction_retention = count,
                    took = ?start.elapsed(),
                    "completed auto revision compaction"
                );
            }
            Err(error) => warn!(
                revision,
                revision_compaction_retention = count,
                retry_interval = ?REVISIONS_INTERVAL,
                %error,
                "failed auto revision compaction"
            ),
        }
    }
}

fn current_rev(node: &Node) -> i64 {
    node.watch.head().get()
}
