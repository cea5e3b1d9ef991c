//! Performance comparison of Orrery and etcd, alternating on one machine (`make bench`). See
//! `method.md` for the methodology.

#![expect(clippy::print_stdout, reason = "prints result tables")]

mod connection;
mod keys;
mod load;
mod measurement;
mod results;
mod rows;
mod testbed;
mod usage;

use std::{path::PathBuf, process::ExitCode, time::Duration};

use anyhow::Context;
use clap::Parser;
use tokio::time::timeout;

use crate::{
    results::Measured,
    rows::{Length, ROWS, Row},
    usage::Ticks,
};
use measurement::Line;
use testbed::{Cores, Size, Stage};
use testkit::machine;

/// The libc allocator takes 20% of the generator's CPU time, which members lose on shared cores.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Timeout for one run of one scenario on one server.
const TURN_MAX: Duration = Duration::from_hours(2);

/// Fraction of CPU steal time above which a result is flagged.
const STOLEN_MAX: f64 = 0.1;

/// Benchmark Orrery against a baseline server.
#[derive(Parser)]
struct Arguments {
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
    let arguments = Arguments::parse();
    if arguments.tables {
        return results::write_page().map(|()| ExitCode::SUCCESS);
    }
    let _turn = machine::exclusive();
    let (machine, cores) = (machine::description(), Cores::of_this_process()?);
    let is_wanted = |row: &&Row| match arguments.rows.as_slice() {
        [] => row.length <= arguments.length,
        names => names.iter().any(|name| name == row.name),
    };
    let mut is_missed = false;
    println!("{machine}; baseline {}", arguments.other.display());
    for row in ROWS.iter().filter(is_wanted) {
        println!("\n{}: {}", row.name, row.title);
        let before = Ticks::now()?;
        let lines = measure(row, &arguments, cores).await?;
        print!("{}", results::table(&lines));
        let (stolen, mut machine) = (Ticks::now()?.stolen_since(before), machine.clone());
        if stolen > STOLEN_MAX {
            let percent = stolen * 100.0;
            machine = format!("{machine}, **{percent:.0} % CPU steal**");
            println!("Noisy host: {machine}");
        }
        is_missed |= lines.iter().any(|line| line.is_met() == Some(false));
        if let Some(commit) = arguments.keep.clone() {
            results::keep(row, &Measured { machine, commit, lines })?;
        }
    }
    Ok(if is_missed && arguments.targets { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// Runs the servers in ABBA order, to cancel out drift in machine speed.
async fn measure(row: &Row, arguments: &Arguments, cores: Cores) -> anyhow::Result<Vec<Line>> {
    let (mut ours, mut other) = (Vec::new(), Vec::new());
    for round in 0..arguments.rounds {
        let mut turns = vec![(&arguments.ours, &mut ours)];
        let is_compared = row.is_compared && !arguments.alone;
        turns.extend(is_compared.then_some((&arguments.other, &mut other)));
        if round % 2 == 1 {
            turns.reverse();
        }
        for (server, rounds) in turns {
            let (size, benchmark) = (arguments.size, arguments.benchmark.clone());
            let stage = Stage { server: server.clone(), benchmark, size, cores };
            let figures = timeout(TURN_MAX, (row.measure)(&stage)).await;
            let figures = figures.context("timed out").flatten();
            rounds.push(figures.with_context(|| format!("{}, {}", row.name, server.display()))?);
        }
    }
    Ok(Line::all(&ours, &other))
}
