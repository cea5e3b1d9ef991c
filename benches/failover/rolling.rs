//! Measures the write gap during a rolling restart.

use clap::Args;
use serde::Serialize;

use crate::{Server, Servers};
use testkit::{rolling_restart::roll, statistics::quantile};

const MEMBERS: usize = 3;

#[derive(Args, Clone, Copy)]
pub(crate) struct RollingArgs {
    /// Number of rolling restarts per server
    #[arg(long, default_value_t = 5)]
    times: usize,
}

/// One rolling restart of all members.
#[derive(Serialize)]
pub(crate) struct Sample {
    server: Server,
    requests: u64,
    repeated: u64,
    failed: Vec<String>,
    gap_millis: f64,
}

/// Alternates between the servers, so that background load affects both equally.
pub(crate) async fn measure(servers: &Servers, args: RollingArgs) -> anyhow::Result<Vec<Sample>> {
    let mut samples = Vec::new();
    for round in 1..=args.times {
        for server in [Server::Orrery, Server::Etcd] {
            println!("{server:?}: rolling restart {round} of {}", args.times);
            let mut cluster = servers.setup(server, MEMBERS).start().await;
            let mut stats = roll(&mut cluster).await.map_err(anyhow::Error::msg)?;
            let gap_millis = stats.longest_gap().as_secs_f64() * 1e3;
            let (requests, repeated) = (stats.requests, stats.retries);
            samples.push(Sample { server, requests, repeated, failed: stats.failed, gap_millis });
        }
    }
    Ok(samples)
}

/// Prints the results. Fails if any request to Orrery failed.
pub(crate) fn print(samples: &[Sample]) -> anyhow::Result<()> {
    println!(
        "{:<8} {:>5} {:>9} {:>9} {:>7} {:>10} {:>10}",
        "server", "times", "requests", "repeated", "failed", "p50 ms", "longest ms"
    );
    for server in [Server::Orrery, Server::Etcd] {
        let matching: Vec<&Sample> = samples.iter().filter(|s| s.server == server).collect();
        let mut gaps: Vec<f64> = matching.iter().map(|sample| sample.gap_millis).collect();
        let (p50, max) = (quantile(&mut gaps, 0.5), quantile(&mut gaps, 1.0));
        let sum = |field: fn(&Sample) -> u64| matching.iter().map(|s| field(s)).sum::<u64>();
        let (requests, repeated) = (sum(|s| s.requests), sum(|s| s.repeated));
        let failed = sum(|s| s.failed.len() as u64);
        let (name, times) = (format!("{server:?}"), gaps.len());
        println!(
            "{name:<8} {times:>5} {requests:>9} {repeated:>9} {failed:>7} {p50:>10.1} {max:>10.1}"
        );
    }
    let orrery = samples.iter().filter(|s| s.server == Server::Orrery);
    let failed: Vec<&String> = orrery.flat_map(|sample| &sample.failed).collect();
    anyhow::ensure!(failed.is_empty(), "requests failed: {failed:#?}");
    Ok(())
}
