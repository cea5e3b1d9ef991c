//! Rolling restart of a cluster, under load from clients that retry on `Unavailable`.

use std::time::Duration;

use tokio::time::sleep;
use tonic::transport::Channel;

use crate::{
    members::Cluster,
    steady_load::{Load, Told},
};

const PACE: Duration = Duration::from_millis(2);

/// Period of undisturbed load before and after each restart.
const BETWEEN: Duration = Duration::from_secs(1);

/// Restarts each member in turn under load, so leadership moves at least once.
///
/// # Errors
/// Fails if a member does not restart.
pub async fn roll(cluster: &mut Cluster) -> Result<Told, String> {
    let connect = |it: String| Channel::from_shared(it).expect("a URL").connect_lazy();
    let load = Load::start(cluster.endpoints().into_iter().map(connect).collect(), PACE);
    for at in cluster.indices() {
        sleep(BETWEEN).await;
        cluster.stop(at).await;
        cluster.restart(&[at]).await?;
    }
    sleep(BETWEEN).await;
    Ok(load.finish().await)
}
