//! What requests cost with this server and with etcd, in turns on one machine: `make bench` and
//! `make speed-targets`. `method.md` says how it measures.

#![expect(clippy::print_stdout, reason = "its tables are for people at a terminal")]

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

/// The C library's takes a fifth of the generator's time, which members lack on shared cores.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Longer than any row takes with one server, once.
const TURN_MAX: Duration = Duration::from_hours(2);

/// The part of the processors' time that a host may withhold before a row says so.
const STOLEN_MAX: f64 = 0.1;

/// What requests cost with this server and with another one, in turns.
#[derive(Parser)]
struct Arguments {
    /// What to measure; without any, all rows up to --length
    #[arg(value_delimiter = ',', value_parser = rows::names())]
    rows: Vec<String>,
    /// The longest rows that are measured if none is named
    #[arg(long, value_enum, default_value_t = Length::Minutes)]
    length: Length,
    /// Turns of each server
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    #[arg(long, value_enum, default_value_t = Size::Full)]
    size: Size,
    /// The server that is measured
    #[arg(long, env = "ORRERY_BIN")]
    ours: PathBuf,
    /// What it is compared with: etcd, or another build
    #[arg(long)]
    other: PathBuf,
    /// Give the other server no turns: for profiles, and a first look
    #[arg(long)]
    alone: bool,
    /// etcd's tool `benchmark`
    #[arg(long)]
    benchmark: PathBuf,
    /// Write the results into benches/, as those of this commit
    #[arg(long, value_name = "COMMIT", conflicts_with_all = ["size", "alone"])]
    keep: Option<String>,
    /// End with status 1 if a target is missed
    #[arg(long)]
    targets: bool,
    /// Measure nothing: write benches/RESULTS.md of the results that there are
    #[arg(long)]
    tables: bool,
}

// One thread: the generator has one core, and its requests to a connection are written together.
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
    println!("{machine}; beside {}", arguments.other.display());
    for row in ROWS.iter().filter(is_wanted) {
        println!("\n{}: {}", row.name, row.title);
        let before = Ticks::now()?;
        let lines = measure(row, &arguments, cores).await?;
        print!("{}", results::table(&lines));
        let (stolen, mut machine) = (Ticks::now()?.stolen_since(before), machine.clone());
        if stolen > STOLEN_MAX {
            let percent = stolen * 100.0;
            machine = format!("{machine}, **whose host withheld {percent:.0} % of the time**");
            println!("Disturbed: {machine}");
        }
        is_missed |= lines.iter().any(|line| line.is_met() == Some(false));
        if let Some(commit) = arguments.keep.clone() {
            results::keep(row, &Measured { machine, commit, lines })?;
        }
    }
    Ok(if is_missed && arguments.targets { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// The servers take turns as A B B A, so that neither gains if the machine gets slower or faster.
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
            let figures = figures.context("it does not end").flatten();
            rounds.push(figures.with_context(|| format!("{}, {}", row.name, server.display()))?);
        }
    }
    Ok(Line::all(&ours, &other))
}
