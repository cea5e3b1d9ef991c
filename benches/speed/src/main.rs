//! Performance comparison of Orrery and etcd, alternating on one machine (`make bench`). See
//! `docs/reference/benchmarks/performance.md` for the methodology.

#![expect(clippy::print_stdout, reason = "prints the names of the scenarios")]

mod connection;
mod kernel_events;
mod keys;
mod load;
mod measurement;
mod results;
mod rows;
mod testbed;
mod usage;

use std::{path::PathBuf, time::Duration};

use anyhow::Context;
use clap::Parser;
use tokio::time::timeout;

use crate::rows::{Length, SCENARIOS, Scenario};
use measurement::Series;
use orrery_testkit::{machine, results::Table};
use testbed::{Cores, Env, Size};

/// The libc allocator takes 20% of the generator's CPU time, which members lose on shared cores.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

// It only selects features, which cargo would report as unused.
#[cfg(test)]
use orrery_workspace_hack as _;

/// Timeout for one run of one scenario on one server.
const RUN_TIMEOUT: Duration = Duration::from_hours(2);

/// Benchmark Orrery against a baseline server.
#[derive(Parser)]
struct Args {
    /// Scenarios to run [default: all up to --length]
    #[arg(value_delimiter = ',', value_parser = rows::names())]
    rows: Vec<String>,
    /// Longest class of scenarios to run if none are named
    #[arg(long, value_enum, default_value_t = Length::Minutes)]
    length: Length,
    /// Number of runs per server
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    #[arg(long, value_enum, default_value_t = Size::Full)]
    size: Size,
    /// Path to the server under test
    #[arg(long, env = "ORRERY_BIN")]
    ours: PathBuf,
    /// Path to the baseline server: etcd or another Orrery build
    #[arg(long)]
    other: PathBuf,
    /// Skip the baseline server, e.g. for profiling
    #[arg(long)]
    alone: bool,
    /// Path to etcd's `benchmark` tool
    #[arg(long)]
    benchmark: PathBuf,
    /// Only print the names of the selected scenarios
    #[arg(long)]
    list: bool,
}

// Single-threaded: the generator has one core, and this coalesces writes on each connection.
#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let selected = SCENARIOS.iter().filter(|case| match args.rows.as_slice() {
        [] => case.length <= args.length,
        names => names.iter().any(|name| name == case.name),
    });
    if args.list {
        selected.for_each(|case| println!("{}", case.name));
        return Ok(());
    }
    let _lock = machine::exclusive();
    let cores = Cores::detect()?;
    for case in selected {
        eprintln!("{}: against {}", case.name, args.other.display());
        let lines = measure(case, &args, cores).await?;
        results::tables(case, &lines).iter().for_each(Table::print);
    }
    Ok(())
}

/// Runs the servers in ABBA order, to cancel out drift in machine speed.
async fn measure(case: &Scenario, args: &Args, cores: Cores) -> anyhow::Result<Vec<Series>> {
    let (mut ours, mut other) = (Vec::new(), Vec::new());
    for round in 0..args.rounds {
        let mut order = vec![(&args.ours, &mut ours)];
        let is_compared = case.has_baseline && !args.alone;
        order.extend(is_compared.then_some((&args.other, &mut other)));
        if round % 2 == 1 {
            order.reverse();
        }
        for (server, rounds) in order {
            let (size, benchmark) = (args.size, args.benchmark.clone());
            let env =
                Env { orrery: args.ours.clone(), server: server.clone(), benchmark, size, cores };
            let metrics = timeout(RUN_TIMEOUT, (case.measure)(&env)).await;
            let metrics = metrics.context("timed out").flatten();
            rounds.push(metrics.with_context(|| format!("{}, {}", case.name, server.display()))?);
        }
    }
    Ok(Series::collect(&ours, &other))
}
