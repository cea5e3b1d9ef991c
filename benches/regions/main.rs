//! What is promised of several regions, measured on a cluster of `orrery up`: each row by itself,
//! with the target beside it.
//!
//! Rows that have no result yet are measured, or those that are named. Results are kept in
//! `benches/regions/results/`; `RESULTS.md` beside it is made of them, and the table in the README.

#![expect(clippy::print_stdout, reason = "its tables are for people at a terminal")]

mod cluster;
mod diagram;
mod drill;
mod faults;
mod gaps;
mod members;
mod reads;
mod report;
mod results;
mod start;

use std::{path::PathBuf, process::ExitCode};

use clap::{Parser, ValueEnum};
use testkit::machine;
use tokio::signal::unix::{SignalKind, signal};

use crate::results::{Measured, Results};

#[derive(Parser)]
struct Arguments {
    /// What to measure [default: what has no result yet]
    #[arg(value_enum, value_delimiter = ',')]
    rows: Vec<Row>,
    /// A quick look at all of it, which keeps no results
    #[arg(long)]
    quick: bool,
    /// Measure nothing: make the tables of the results that there are
    #[arg(long)]
    tables: bool,
    /// Measure nothing: make docs/region-lost.svg anew
    #[arg(long)]
    picture: bool,
    /// etcd to stand beside
    #[arg(long, env = "ETCD_BIN")]
    etcd: Option<PathBuf>,
    /// Cargo gives it to every benchmark.
    #[arg(long, hide = true)]
    bench: bool,
}

/// In the order of the table, which begins with what takes least.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Row {
    /// From nothing to the first write
    Start,
    /// Planned switches of the write region
    Switch,
    /// The leader's process killed
    Kill,
    /// The leader's region isolated
    Isolate,
    /// Latency of reads by level, and whether they are served while the WAN is cut
    Reads,
    /// Three members, five, three again, under load
    Members,
    /// A hundred faults of all kinds: writes lost, promises broken
    Faults,
    /// An hour with a region lost for ten minutes, beside etcd
    Drill,
}

/// How much is measured, and of what.
struct Extent {
    is_quick: bool,
    etcd: Option<PathBuf>,
}

impl Extent {
    /// One of two numbers or durations.
    fn of<T>(&self, whole: T, quick: T) -> T {
        if self.is_quick { quick } else { whole }
    }

    /// The flags of `orrery up` for members that are etcd's; `None` without one.
    fn etcd_flags(&self) -> Option<Vec<String>> {
        let etcd = self.etcd.as_ref()?;
        Some(vec!["--server".to_owned(), etcd.display().to_string()])
    }
}

impl Row {
    fn name(self) -> String {
        self.to_possible_value().expect("no row is skipped").get_name().to_owned()
    }

    /// What it takes with an etcd beside it.
    fn minutes(self) -> u32 {
        match self {
            Row::Start => 1,
            Row::Switch | Row::Members => 4,
            Row::Kill => 22,
            Row::Isolate => 22,
            Row::Reads => 5,
            Row::Faults => 38,
            Row::Drill => 62,
        }
    }

    /// Whether the README tells of it.
    fn is_headline(self) -> bool {
        matches!(self, Row::Start | Row::Switch | Row::Kill)
    }

    async fn measure(self, extent: &Extent) -> anyhow::Result<Measured> {
        match self {
            Row::Start => start::measure(extent).await,
            Row::Switch => gaps::switch(extent).await,
            Row::Kill => gaps::kill(extent).await,
            Row::Isolate => gaps::isolate(extent).await,
            Row::Reads => reads::measure(extent).await,
            Row::Members => members::measure(extent).await,
            Row::Faults => faults::measure(extent).await,
            Row::Drill => drill::measure(extent).await,
        }
    }
}

#[tokio::main]
async fn main() -> ExitCode {
    match run(Arguments::parse()).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn run(arguments: Arguments) -> anyhow::Result<()> {
    let results = Results::open()?;
    if arguments.tables {
        return results.write_tables();
    }
    let etcd = arguments.etcd.map(std::path::absolute).transpose()?;
    let extent = Extent { is_quick: arguments.quick, etcd };
    let _turn = machine::exclusive();
    let mut stop = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    let work = async {
        match arguments.picture {
            true => diagram::make(&extent).await,
            false => measure(&arguments.rows, &extent, &results).await,
        }
    };
    // What is under way is dropped, and so undone: no cluster stays behind.
    tokio::select! {
        done = work => done,
        _ = stop.0.recv() => anyhow::bail!("interrupted; results so far are kept"),
        _ = stop.1.recv() => anyhow::bail!("told to stop; results so far are kept"),
    }
}

async fn measure(rows: &[Row], extent: &Extent, results: &Results) -> anyhow::Result<()> {
    let is_wanted = |row: &Row| match rows {
        [] => extent.is_quick || !results.has(*row),
        rows => rows.contains(row),
    };
    let wanted: Vec<Row> = Row::value_variants().iter().copied().filter(is_wanted).collect();
    let mut failed = Vec::new();
    for row in wanted {
        match extent.is_quick {
            true => println!("{}", row.name()),
            false => println!("{}, about {} minutes", row.name(), row.minutes()),
        }
        let (machine, commit) = (machine::description(), testkit::tool::commit());
        match row.measure(extent).await {
            Ok(measured) => {
                let measured = measured.on(machine, commit);
                measured.print();
                if !extent.is_quick {
                    results.keep(row, &measured)?;
                    results.write_tables()?;
                }
            }
            // The others can be measured all the same.
            Err(error) => {
                println!("  not measured: {error:#}");
                failed.push(row.name());
            }
        }
    }
    anyhow::ensure!(failed.is_empty(), "not measured: {}", failed.join(", "));
    Ok(())
}
