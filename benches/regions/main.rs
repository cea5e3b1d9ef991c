//! Measures the multi-region objectives on an `orrery up` cluster.
//!
//! Runs the named scenarios, or those without a result for this commit. Results are saved in
//! `benches/results/`, from which the result tables are generated.

#![expect(clippy::print_stdout, reason = "prints result tables")]

mod cluster;
mod diagram;
mod drill;
mod faults;
mod gaps;
mod members;
mod reads;
mod report;
mod restarts;
mod results;
mod start;

use std::{path::PathBuf, process::ExitCode};

use clap::{Parser, ValueEnum};
use testkit::machine;
use tokio::signal::unix::{SignalKind, signal};

use crate::results::{Line, Measurement};

#[derive(Parser)]
struct Args {
    /// Scenarios to run [default: those without a result for this commit]
    #[arg(value_enum, value_delimiter = ',')]
    rows: Vec<Scenario>,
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
enum Scenario {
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
    /// Rolling restarts under load, compared with etcd
    Restarts,
    /// Lost writes and consistency violations over 100 mixed faults
    Faults,
    /// One hour with a 10-minute region outage, compared with etcd
    Drill,
}

/// Options shared by all scenarios.
struct Config {
    is_quick: bool,
    etcd: Option<PathBuf>,
}

impl Config {
    /// Returns `quick` in quick mode, otherwise `full`.
    fn pick<T>(&self, full: T, quick: T) -> T {
        if self.is_quick { quick } else { full }
    }

    /// Returns the `orrery up` flags that run etcd members, if etcd is configured.
    fn etcd_flags(&self) -> Option<Vec<String>> {
        let etcd = self.etcd.as_ref()?;
        Some(vec!["--server".to_owned(), etcd.display().to_string()])
    }
}

impl Scenario {
    fn name(self) -> String {
        self.to_possible_value().expect("no variant is skipped").get_name().to_owned()
    }

    /// Returns the approximate run time, including etcd.
    fn minutes(self) -> u32 {
        match self {
            Scenario::Start => 1,
            Scenario::Restarts => 3,
            Scenario::Switch | Scenario::Members => 4,
            Scenario::Kill => 22,
            Scenario::Isolate => 8,
            Scenario::Reads => 5,
            Scenario::Faults => 38,
            Scenario::Drill => 62,
        }
    }

    async fn measure(self, config: &Config) -> anyhow::Result<Vec<Line>> {
        match self {
            Scenario::Start => start::measure(config).await,
            Scenario::Switch => gaps::switch(config).await,
            Scenario::Kill => gaps::kill(config).await,
            Scenario::Isolate => gaps::isolate(config).await,
            Scenario::Reads => reads::measure(config).await,
            Scenario::Members => members::measure(config).await,
            Scenario::Restarts => restarts::measure(config).await,
            Scenario::Faults => faults::measure(config).await,
            Scenario::Drill => drill::measure(config).await,
        }
    }
}

#[tokio::main]
async fn main() -> ExitCode {
    match run(Args::parse()).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn run(args: Args) -> anyhow::Result<()> {
    if args.tables {
        return results::write_page();
    }
    let etcd = args.etcd.map(std::path::absolute).transpose()?;
    let config = Config { is_quick: args.quick, etcd };
    let _lock = machine::exclusive();
    let mut stop = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    let work = async {
        match args.picture {
            true => diagram::generate(&config).await,
            false => measure(&args.rows, &config).await,
        }
    };
    // Dropping the work tears down its clusters.
    tokio::select! {
        result = work => result,
        _ = stop.0.recv() => anyhow::bail!("interrupted; results so far are kept"),
        _ = stop.1.recv() => anyhow::bail!("terminated; results so far are kept"),
    }
}

async fn measure(scenarios: &[Scenario], config: &Config) -> anyhow::Result<()> {
    let mut saved = results::saved()?;
    let is_resumed = scenarios.is_empty() && !config.is_quick;
    saved.retain(|record| is_resumed && record.commit == testkit::tool::commit());
    // availability.sh finds missed targets in the output, so it must include these.
    for record in &saved {
        println!("{}, measured earlier", record.scenario);
        results::print(&record.result);
    }
    let filter = |scenario: &Scenario| match scenarios {
        [] => saved.iter().all(|r| r.scenario != scenario.name()),
        scenarios => scenarios.contains(scenario),
    };
    let selected: Vec<Scenario> =
        Scenario::value_variants().iter().copied().filter(filter).collect();
    let mut failed = Vec::new();
    for scenario in selected {
        match config.is_quick {
            true => println!("{}", scenario.name()),
            false => println!("{}, about {} minutes", scenario.name(), scenario.minutes()),
        }
        let (machine, commit) = (machine::description(), testkit::tool::commit());
        match scenario.measure(config).await {
            Ok(lines) => {
                let result =
                    Measurement { scenario: scenario.name(), machine, commit, result: lines };
                results::print(&result.result);
                if !config.is_quick {
                    results::save(&result)?;
                }
            }
            // Continue with the remaining scenarios.
            Err(error) => {
                println!("  not measured: {error:#}");
                failed.push(scenario.name());
            }
        }
    }
    anyhow::ensure!(failed.is_empty(), "not measured: {}", failed.join(", "));
    Ok(())
}
