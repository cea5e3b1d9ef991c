//! Restarts each member in turn, under load from retrying clients. The members share one region.

use std::path::Path;

use orrery_plot::markup::grouped;
use orrery_testkit::{
    members::{Setup, server_under_test},
    rolling_restart::roll,
    statistics::quantile,
};

use crate::{
    Config,
    results::{Line, seconds},
};

/// What the clients of one server saw in all rounds.
#[derive(Default)]
struct Totals {
    requests: u64,
    retries: u64,
    failed: usize,
    /// The longest write gap of each round, in seconds.
    gaps: Vec<f64>,
}

pub(crate) async fn measure(config: &Config) -> anyhow::Result<Vec<Line>> {
    let (mut orrery, mut etcd) = (Totals::default(), Totals::default());
    // The servers alternate, so that background load affects both equally.
    for _ in 0..config.pick(10, 1) {
        orrery.add_round(&server_under_test()).await?;
        if let Some(binary) = &config.etcd {
            etcd.add_round(binary).await?;
        }
    }
    Ok(vec![Line {
        objective: "rolling restart: failures after retries; write gap, p50 / max".to_owned(),
        target: "0".to_owned(),
        measured: orrery.describe(),
        is_met: orrery.failed == 0,
        etcd: config.etcd.is_some().then(|| etcd.describe()),
    }])
}

impl Totals {
    async fn add_round(&mut self, binary: &Path) -> anyhow::Result<()> {
        let mut setup = Setup::new(3);
        setup.binary = binary.to_owned();
        let stats = roll(&mut setup.start().await).await.map_err(anyhow::Error::msg)?;
        for reason in &stats.failed {
            println!("  failed: {reason}");
        }
        self.requests += stats.requests;
        self.retries += stats.retries;
        self.failed += stats.failed.len();
        self.gaps.push(stats.longest_gap().as_secs_f64());
        Ok(())
    }

    fn describe(&mut self) -> String {
        let [p50, max] = [0.5, 1.0].map(|q| seconds(quantile(&mut self.gaps, q)));
        let [requests, retries] = [self.requests, self.retries].map(grouped);
        format!("{} of {requests}; {retries} retried; {p50} / {max}", self.failed)
    }
}
