//! Measures one multi-region objective on an `orrery up` cluster: `make bench SUITE=availability`.

#![expect(clippy::print_stdout, reason = "prints notes beside the results")]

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
use orrery_testkit::machine;
use tokio::signal::unix::{SignalKind, signal};

use crate::results::Line;

#[derive(Parser)]
struct Args {
    #[arg(value_enum, required_unless_present = "picture")]
    scenario: Option<Scenario>,
    /// Shorten the scenario
    #[arg(long)]
    quick: bool,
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

/// Benchmark scenarios.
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
    let etcd = args.etcd.map(std::path::absolute).transpose()?;
    let config = Config { is_quick: args.quick, etcd };
    let _lock = machine::exclusive();
    let mut stop = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    let work = async {
        let Some(scenario) = args.scenario else { return diagram::generate(&config).await };
        if !config.is_quick {
            eprintln!("{}: about {} minutes", scenario.name(), scenario.minutes());
        }
        scenario.measure(&config).await.map(results::print)
    };
    // Dropping the work tears down its clusters.
    tokio::select! {
        result = work => result,
        _ = stop.0.recv() => anyhow::bail!("interrupted"),
        _ = stop.1.recv() => anyhow::bail!("terminated"),
    }
}
