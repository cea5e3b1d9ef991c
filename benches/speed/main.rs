//! Performance comparison of Orrery and etcd, alternating on one machine (`make bench`). See
//! `docs/reference/benchmarks/performance.md` for the methodology.

#![expect(clippy::print_stdout, reason = "prints result tables")]

mod connection;
mod kernel_events;
mod keys;
mod load;
mod measurement;
mod page;
mod results;
mod rows;
mod testbed;
mod usage;

use std::{path::PathBuf, process::ExitCode, time::Duration};

use anyhow::Context;
use clap::Parser;
use tokio::time::timeout;

use crate::{
    rows::{Length, SCENARIOS, Scenario},
    usage::CpuTicks,
};
use measurement::Series;
use testbed::{Cores, Env, Size};
use testkit::machine;
use testkit::results::Record;

/// The libc allocator takes 20% of the generator's CPU time, which members lose on shared cores.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

// It only selects features, which cargo would report as unused.
#[cfg(test)]
use workspace_hack as _;

/// Timeout for one run of one scenario on one server.
const RUN_TIMEOUT: Duration = Duration::from_hours(2);

/// Fraction of CPU steal time above which a result is flagged.
const MAX_STEAL: f64 = 0.1;

/// Benchmark Orrery against a baseline server.
#[derive(Parser)]
struct Args {
    /// Scenarios to run [default: all up to --length, except those that --keep has saved]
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
    /// Save the results under benches/, attributed to this commit
    #[arg(long, value_name = "COMMIT", conflicts_with_all = ["size", "alone"])]
    keep: Option<String>,
    /// Exit with status 1 if a target is missed
    #[arg(long)]
    targets: bool,
    /// Only regenerate the results page from saved results
    #[arg(long)]
    tables: bool,
}

// Single-threaded: the generator has one core, and this coalesces writes on each connection.
#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<ExitCode> {
    let args = Args::parse();
    if args.tables {
        return page::write(&results::saved()?).map(|()| ExitCode::SUCCESS);
    }
    let _lock = machine::exclusive();
    let (machine, cores) = (machine::description(), Cores::detect()?);
    let mut done =
        if args.keep.is_some() && args.rows.is_empty() { results::saved()? } else { vec![] };
    done.retain(|record| Some(&record.commit) == args.keep.as_ref());
    let is_selected = |case: &&Scenario| match args.rows.as_slice() {
        [] => case.length <= args.length && done.iter().all(|record| record.scenario != case.name),
        names => names.iter().any(|name| name == case.name),
    };
    let mut is_missed = done.iter().flat_map(|record| &record.result).any(Series::is_missed);
    println!("{machine}; baseline {}", args.other.display());
    for case in SCENARIOS.iter().filter(is_selected) {
        println!("\n{}: {}", case.name, case.title);
        let before = CpuTicks::now()?;
        let lines = measure(case, &args, cores).await?;
        print!("{}", results::table(&lines));
        let (steal, mut machine) = (CpuTicks::now()?.steal_since(before), machine.clone());
        if steal > MAX_STEAL {
            let percent = steal * 100.0;
            machine = format!("{machine}, **{percent:.0} % CPU steal**");
            println!("Noisy host: {machine}");
        }
        is_missed |= lines.iter().any(Series::is_missed);
        if let Some(commit) = args.keep.clone() {
            results::save(&Record {
                scenario: case.name.to_owned(),
                machine,
                commit,
                result: lines,
            })?;
        }
    }
    Ok(if is_missed && args.targets { ExitCode::FAILURE } else { ExitCode::SUCCESS })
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
