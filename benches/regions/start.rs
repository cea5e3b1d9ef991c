//! Measures time to first write. `orrery up` returns once a write succeeds through every region.

use std::time::{Duration, Instant};

use crate::{
    Config,
    cluster::Cluster,
    results::{Line, seconds},
};

const TARGET: Duration = Duration::from_secs(10);

pub(crate) async fn measure(config: &Config) -> anyhow::Result<Vec<Line>> {
    let times = config.pick(5, 1);
    let mut longest = Duration::ZERO;
    for _ in 0..times {
        let start = Instant::now();
        let _cluster = Cluster::up(&[]).await?;
        longest = longest.max(start.elapsed());
    }
    Ok(vec![Line {
        objective: "`orrery up`: time until every region accepts writes".to_owned(),
        target: format!("< {}", seconds(TARGET.as_secs_f64())),
        measured: format!("{}, the longest of {times}", seconds(longest.as_secs_f64())),
        is_met: longest < TARGET,
        etcd: None,
    }])
}
