//! Measures the multi-region objectives on an `orrery up` cluster.
//!
//! Runs the named scenarios, or those without a saved result. Results are saved in
//! `benches/regions/results/`, from which the result tables are generated.

#![expect(clippy::print_stdout, reason = "prints result tables")]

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
    /// Scenarios to run [default: those without a saved result]
    #[arg(value_enum, value_delimiter = ',')]
    rows: Vec<Row>,
    /// Run shortened scenarios without saving results
    #[arg(long)]
    quick: bool,
    /// Only regenerate the tables from saved results
    #[arg(long)]
    tables: bool,
    /// Only regenerate docs/region-lost.svg
    #[arg(long)]
    picture: bool,
    /// Path to the etcd binary to compare with
    #[arg(long, env = "ETCD_BIN")]
    etcd: Option<PathBuf>,
    /// Passed by `cargo bench`.
    #[arg(long, hide = true)]
    bench: bool,
}

/// Benchmark scenarios, in table order (shortest first).
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Row {
    /// Time from cluster creation to the first write
    Start,
    /// Planned switches of the write region
    Switch,
    /// Leader process killed
    Kill,
    /// Leader's region isolated
    Isolate,
    /// Read latency by consistency level, and read availability during a WAN partition
    Reads,
    /// Scaling from 3 to 5 members and back, under load
    Members,
    /// Lost writes and consistency violations over 100 mixed faults
    Faults,
    /// One hour with a 10-minute region outage, compared with etcd
    Drill,
}

/// Options shared by all scenarios.
struct Extent {
    is_quick: bool,
    etcd: Option<PathBuf>,
}

impl Extent {
    /// Returns `quick` in quick mode, otherwise `full`.
    fn of<T>(&self, whole: T, quick: T) -> T {
        if self.is_quick { quick } else { whole }
    }

    /// Returns the `orrery up` flags that run etcd members, if etcd is configured.
    fn etcd_flags(&self) -> Option<Vec<String>> {
        let etcd = self.etcd.as_ref()?;
        Some(vec!["--server".to_owned(), etcd.display().to_string()])
    }
}

impl Row {
    fn name(self) -> String {
        self.to_possible_value().expect("no variant is skipped").get_name().to_owned()
    }

    /// Returns the approximate run time, including etcd.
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

    /// Returns whether the scenario appears in the README.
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
    // Dropping the work tears down its clusters.
    tokio::select! {
        done = work => done,
        _ = stop.0.recv() => anyhow::bail!("interrupted; results so far are kept"),
        _ = stop.1.recv() => anyhow::bail!("terminated; results so far are kept"),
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
            // Continue with the remaining scenarios.
            Err(error) => {
                println!("  not measured: {error:#}");
                failed.push(row.name());
            }
        }
    }
    anyhow::ensure!(failed.is_empty(), "not measured: {}", failed.join(", "));
    Ok(())
}
