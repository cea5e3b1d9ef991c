//! Tests of region changes that the client cancels during the leadership transfer.

use std::time::Duration;

use base::proto::region::RegionsShowResponse;
use tokio::time::{sleep, timeout};

use super::{
    EAST, ELECTION, REGIONS, WEST, configure, failover, priorities, regions, retry_change,
    start_three, wait_for, wait_leader_in,
};

/// A failover is rejected if the paused member looks unhealthy. A cancelled call cannot see that,
/// so the test retries.
const ATTEMPTS: usize = 40;

#[tokio::test(flavor = "multi_thread")]
async fn cancelled_failover_keeps_leader_and_policy_consistent() {
    let cluster = start_three().await;
    let mut east = regions(&cluster, 0).await;
    // Disable automatic failover, which could also change the write region.
    retry_change(async || east.configure(configure(&REGIONS, Some(false))).await).await;
    let has_moved = |now: &RegionsShowResponse| priorities(now.account.clone()).starts_with(WEST);
    for _ in 0..ATTEMPTS {
        cluster.pause(&[1]);
        let _ = timeout(Duration::from_millis(100), east.failover(failover(WEST, false))).await;
        sleep(Duration::from_millis(50)).await;
        cluster.resume(&[1]);
        sleep(2 * ELECTION).await;
        let is_settled = |now: &RegionsShowResponse| has_moved(now) || now.leader_region == EAST;
        if has_moved(&wait_for(&mut east, "settled", is_settled).await) {
            wait_leader_in(&mut east, WEST).await;
            return;
        }
    }
    panic!("no cancelled failover was completed");
}
