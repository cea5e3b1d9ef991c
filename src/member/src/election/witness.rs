//! Background tasks of a witness: transferring leadership back, and purging fully replicated
//! entries.
//!
//! A lagging member catches up from the log or from a snapshot. A witness has no data for a
//! snapshot, so it retains entries until every data-bearing voter has them, or until they use too
//! much disk space.

use std::time::Duration;

use tokio::time::{sleep, timeout};
use tracing::warn;

use crate::{Options, election::placement::Placement};
use orrery_proto::peer::LogShared;
use orrery_raft::{Leadership, PROMOTE_LAG_MAX, Raft};
use orrery_requests::{leadership::transfer_leader, peer_rpc::leader_client::LeaderClient};
use orrery_storage::share_of_disk;

/// Delay before a failed leadership transfer is retried.
const RETRY: Duration = Duration::from_millis(100);

/// Interval at which the leader is polled for the purgeable index.
const PURGE_INTERVAL: Duration = Duration::from_secs(2);

/// Interval between warnings that no member can accept writes.
const WARN_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum log size on disk. On a small disk the limit is 1/`LOG_SHARE` of its capacity.
const LOG_BYTES_MAX: u64 = 8 << 30;
const LOG_SHARE: u64 = 4;

/// Runs the witness tasks until Raft stops. Returns immediately on other members.
pub(crate) async fn run(raft: Raft, leader: LeaderClient, placement: Placement) {
    if placement.is_witness() {
        tokio::join!(
            transfer_loop(&raft, &placement),
            purge_loop(&raft, &leader),
            warn_loop(&raft)
        );
    }
}

/// Transfers leadership to the first voter that is ready for it.
async fn transfer_loop(raft: &Raft, placement: &Placement) {
    while let Some(ready) = raft.transfers().wait_for_transferee().await {
        let to = placement.successor().unwrap_or(ready);
        if !transfer_leader(raft, Some(to), raft.timing().election).await {
            sleep(RETRY).await;
        }
    }
}

async fn purge_loop(raft: &Raft, leader: &LeaderClient) {
    while !raft.is_stopped() {
        sleep(PURGE_INTERVAL).await;
        let call = leader.call_idempotent(LogShared {}, PURGE_INTERVAL);
        // A learner may lack up to this many entries when it becomes a voter.
        if let Ok(resp) = call.await
            && let Some(upto) = resp.upto.checked_sub(PROMOTE_LAG_MAX)
        {
            raft.retention().purge(upto).await;
        }
    }
}

async fn warn_loop(raft: &Raft) {
    let mut leadership = raft.leadership();
    let is_led = |l: &Leadership| l.leader.is_some_and(|leader| leader != raft.id());
    while leadership.wait_for(|l| !is_led(l)).await.is_ok() {
        loop {
            match timeout(WARN_INTERVAL, leadership.wait_for(is_led)).await {
                Ok(Ok(_)) => break,
                // Raft has stopped.
                Ok(Err(_)) => return,
                Err(_) => warn!(
                    log_from = raft.retention().purged().map_or(0, |index| index + 1),
                    "writes are unavailable: this witness is waiting for a data-bearing voter \
                     that has all entries before log_from, to catch it up and transfer leadership"
                ),
            }
        }
    }
}

/// Returns the hard limit on a witness's log, which applies even if other members need the entries.
pub(crate) fn log_bytes_max(options: &Options) -> u64 {
    let log = options.disk_paths.last();
    log.map_or(LOG_BYTES_MAX, |log| share_of_disk(log, LOG_SHARE, LOG_BYTES_MAX))
}
