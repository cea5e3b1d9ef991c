//! Scales from 3 to 5 members and back, under load from retrying clients.

use std::time::Duration;

use orrery_plot::markup::grouped;

use crate::{
    Config,
    cluster::Cluster,
    results::{Line, seconds},
};
use orrery_testkit::load::Load;

const THREE: &str = "eastus,westeurope,japaneast";
const FIVE: &str = "eastus,westeurope,japaneast,centralus,uksouth";

/// Interval between requests in each region.
const INTERVAL: Duration = Duration::from_millis(20);

pub(crate) async fn measure(config: &Config) -> anyhow::Result<Vec<Line>> {
    let cluster = Cluster::up(&["--regions", THREE]).await?;
    // Clients know only the initial members, as with a static endpoint list.
    let regions = cluster.connections()?;
    let loads: Vec<Load> =
        regions.into_iter().map(|members| Load::start(members, INTERVAL)).collect();
    let pause = Duration::from_secs(config.pick(10, 2));
    for regions in [FIVE, THREE] {
        tokio::time::sleep(pause).await;
        cluster.run(&["up", "--regions", regions]).await?;
    }
    tokio::time::sleep(pause).await;
    let (mut requests, mut retried, mut failed) = (0, 0, Vec::new());
    let mut longest = Duration::ZERO;
    for load in loads {
        let mut stats = load.finish().await;
        requests += stats.requests;
        retried += stats.retries;
        longest = longest.max(stats.longest_gap());
        failed.append(&mut stats.failed);
    }
    for reason in &failed {
        println!("  failed: {reason}");
    }
    Ok(vec![Line {
        objective: "scaling from 3 to 5 members and back: failures after retries".to_owned(),
        target: "0".to_owned(),
        measured: format!(
            "{} of {}; {} retried; longest write gap in any region {}",
            failed.len(),
            grouped(requests),
            grouped(retried),
            seconds(longest.as_secs_f64())
        ),
        is_met: failed.is_empty(),
        etcd: None,
    }])
}
