//! The renderer of all benchmarks. They print their tables as JSON lines, which
//! [`orrery_testkit::results`] defines; this program shows and saves those, and generates the tables and
//! plots of the manual from the saved ones.

#![expect(clippy::print_stdout, reason = "prints result tables")]

mod lookup;
mod markdown;
mod pages;
mod run;
mod steal;

use std::{
    fs,
    path::{Path, PathBuf},
    process::ExitCode,
};

use anyhow::ensure;
use clap::Parser;
use orrery_testkit::results::{self, Block, Record};

// It only selects features, which cargo would report as unused.
#[cfg(test)]
use orrery_workspace_hack as _;

/// The output of one scenario, and where it was measured.
type Measurement = Record<Vec<Block>>;

#[derive(Parser)]
enum Args {
    /// Run a benchmark, and print its tables
    Run(run::Args),
    /// Print the saved results of a suite
    Show { suite: String },
    /// Regenerate the manual's tables and plots
    Pages,
}

fn main() -> anyhow::Result<ExitCode> {
    match Args::parse() {
        Args::Run(args) => return run::run(&args),
        Args::Show { suite } => {
            let saved: Vec<Measurement> = results::read(&results_file(&suite))?;
            ensure!(!saved.is_empty(), "no results are saved for the suite {suite:?}");
            saved.iter().for_each(|measurement| println!("{}", markdown::measurement(measurement)));
        }
        Args::Pages => {
            pages::generate()?.into_iter().try_for_each(|(path, text)| fs::write(path, text))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns a path in the checkout.
fn in_checkout(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)
}

fn results_file(suite: &str) -> PathBuf {
    in_checkout(&format!("benches/results/{suite}.jsonl"))
}
