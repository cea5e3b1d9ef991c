//! Scales from 3 to 5 members and back, under load from retrying clients.

use std::time::Duration;

use orrery_plot::markup::grouped;

use crate::{
    Extent,
    cluster::Cluster,
    results::{Line, Measured, seconds},
};
use testkit::steady_load::Load;

const THREE: &str = "eastus,westeurope,japaneast";
const FIVE: &str = "eastus,westeurope,japaneast,centralus,uksouth";

/// Interval between requests in each region.
const PACE: Duration = Duration::from_millis(20);

pub(crate) async fn measure(extent: &Extent) -> anyhow::Result<Measured> {
    let cluster = Cluster::up(&["--regions", THREE]).await?;
    // Clients know only the initial members, as with a static endpoint list.
    let regions = cluster.connections()?;
    let loads: Vec<Load> = regions.into_iter().map(|members| Load::start(members, PACE)).collect();
    let between = Duration::from_secs(extent.of(10, 2));
    for regions in [FIVE, THREE] {
        tokio::time::sleep(between).await;
        cluster.run(&["up", "--regions", regions]).await?;
    }
    tokio::time::sleep(between).await;
    let (mut requests, mut repeated, mut failed) = (0, 0, Vec::new());
    let mut longest = Duration::ZERO;
    for load in loads {
        let mut told = load.finish().await;
        requests += told.requests;
        repeated += told.repeated;
        longest = longest.max(told.longest_gap());
        failed.append(&mut told.failed);
    }
    for why in &failed {
        println!("  failed: {why}");
    }
    Ok(Measured::new(vec![Line {
        objective: "three members, five, three again: requests that failed at clients that retry"
            .to_owned(),
        target: "0".to_owned(),
        measured: format!(
            "{} of {}; {} were repeated; a region's longest write gap was {}",
            failed.len(),
            grouped(requests),
            grouped(repeated),
            seconds(longest.as_secs_f64())
        ),
        is_met: failed.is_empty(),
        etcd: None,
    }]))
}
