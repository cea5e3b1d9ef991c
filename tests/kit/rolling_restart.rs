//! Rolling restart of a cluster, under load from clients that retry on `Unavailable`.

use std::time::Duration;

use tokio::time::sleep;
use tonic::transport::Channel;

use crate::{
    members::Cluster,
    steady_load::{Load, LoadStats},
};

const PERIOD: Duration = Duration::from_millis(2);

/// Period of undisturbed load before and after each restart.
const SETTLE_TIME: Duration = Duration::from_secs(1);

/// Restarts each member in turn under load, so leadership moves at least once.
///
/// # Errors
/// Fails if a member does not restart.
pub async fn roll(cluster: &mut Cluster) -> Result<LoadStats, String> {
    let connect = |url: String| Channel::from_shared(url).expect("a URL").connect_lazy();
    let load = Load::start(cluster.endpoints().into_iter().map(connect).collect(), PERIOD);
    for i in cluster.indices() {
        sleep(SETTLE_TIME).await;
        cluster.stop(i).await;
        cluster.restart(&[i]).await?;
    }
    sleep(SETTLE_TIME).await;
    Ok(load.finish().await)
}
