//! Rolling restart of a cluster, under load from clients that retry on `Unavailable`.

use std::time::Duration;

use tonic::transport::Channel;

use crate::{
    load::{Load, LoadStats},
    members::Cluster,
};

const PERIOD: Duration = Duration::from_millis(2);

/// Undisturbed writes before and after each restart, which take about a second.
const SETTLE_WRITES: usize = 375;

/// Restarts each member in turn under load, so leadership moves at least once.
///
/// # Errors
/// Fails if a member does not restart.
pub async fn roll(cluster: &mut Cluster) -> Result<LoadStats, String> {
    let connect = |url: String| Channel::from_shared(url).expect("a URL").connect_lazy();
    let load = Load::start(cluster.endpoints().into_iter().map(connect).collect(), PERIOD);
    for i in cluster.indices() {
        load.wait_writes(SETTLE_WRITES).await;
        cluster.stop(i).await;
        cluster.restart(&[i]).await?;
    }
    load.wait_writes(SETTLE_WRITES).await;
    Ok(load.finish().await)
}
