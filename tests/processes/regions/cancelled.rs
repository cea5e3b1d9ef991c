//! Tests of region changes that the client cancels during the leadership transfer.

use std::time::Duration;

use base::proto::region::RegionsShowResponse;
use tokio::time::{sleep, timeout};

use super::{
    EAST, ELECTION, REGIONS, WEST, changed, configure, failover, regions, shown, three, until,
    until_led_from,
};

/// A failover is rejected if the paused member looks unhealthy. A cancelled call cannot see that,
/// so the test retries.
const ATTEMPTS: usize = 40;

#[tokio::test(flavor = "multi_thread")]
async fn a_cancelled_failover_moves_the_leader_and_the_write_region_together() {
    let cluster = three().await;
    let mut east = regions(&cluster, 0).await;
    // Disable automatic failover, which could also change the write region.
    changed(async || east.configure(configure(&REGIONS, Some(false))).await).await;
    let has_moved = |now: &RegionsShowResponse| shown(now.account.clone()).starts_with(WEST);
    for _ in 0..ATTEMPTS {
        cluster.pause(&[1]);
        let _ = timeout(Duration::from_millis(100), east.failover(failover(WEST, false))).await;
        sleep(Duration::from_millis(50)).await;
        cluster.resume(&[1]);
        sleep(2 * ELECTION).await;
        let is_settled = |now: &RegionsShowResponse| has_moved(now) || now.leader_region == EAST;
        if has_moved(&until(&mut east, "settled", is_settled).await) {
            until_led_from(&mut east, WEST).await;
            return;
        }
    }
    panic!("no cancelled failover was completed");
}
