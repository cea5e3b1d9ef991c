//! Measures time to first write. `orrery up` returns once a write succeeds through every region.

use std::time::{Duration, Instant};

use crate::{
    Extent,
    cluster::Cluster,
    results::{Line, Measured, seconds},
};

const BELOW: Duration = Duration::from_secs(10);

pub(crate) async fn measure(extent: &Extent) -> anyhow::Result<Measured> {
    let times = extent.of(5, 1);
    let mut longest = Duration::ZERO;
    for _ in 0..times {
        let begin = Instant::now();
        let _cluster = Cluster::up(&[]).await?;
        longest = longest.max(begin.elapsed());
    }
    Ok(Measured::new(vec![Line {
        objective: "`orrery up` until a write through every region works".to_owned(),
        target: format!("< {}", seconds(BELOW.as_secs_f64())),
        measured: format!("{}, the longest of {times}", seconds(longest.as_secs_f64())),
        is_met: longest < BELOW,
        etcd: None,
    }]))
}
