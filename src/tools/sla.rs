//! `orrery sla`: what clients in each region were served, counted as Cosmos DB's agreement counts
//! it.

mod check;
mod diagram;
pub(crate) mod journal;
mod keys;
mod page;
pub(crate) mod probe;
mod prober;
mod run;
mod runner;
mod stats;
mod summary;
mod terminal;

use std::{
    ffi::OsString,
    fs,
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use anyhow::{Context, anyhow, bail, ensure};
use clap::Parser;

use self::{probe::Act, prober::Plan, run::History, summary::Summary};
use super::cluster_dir::{DIRECTORY, Output};
use base::{
    tool::{Format, Parsed, client::duration, parse},
    types::Level,
};

/// Requests a second of each kind from each region; more would measure this machine.
const RATE_MAX: f64 = 1000.0;
const RATE_MIN: f64 = 0.01;

/// What reads of an etcd can be: linearizable and serializable.
const LEVELS_OF_ETCD: [Level; 2] = [Level::Strong, Level::Prefix];

/// Probe every region of a cluster that `orrery up` made, and report what its clients were served.
#[derive(Debug, Parser)]
#[command(name = "orrery sla")]
struct Arguments {
    /// The directory that `orrery up` made.
    #[arg(long, short = 'o', value_name = "DIR", default_value = DIRECTORY)]
    #[arg(visible_alias = "dir")]
    output: PathBuf,

    /// How long to probe: 90s, 10m, 1h. Interrupted, it reports what it has so far.
    #[arg(long = "for", value_name = "DURATION", value_parser = duration, default_value = "1m")]
    lasting: Duration,

    /// Requests a second of each kind, from each region.
    #[arg(long, default_value = "10")]
    rate: f64,

    /// Levels of the reads, or `none` [default: all; strong,prefix of an etcd].
    #[arg(long, value_name = "LEVELS", value_parser = levels)]
    levels: Option<Levels>,

    /// How stale a bounded read may be.
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "5s")]
    max_staleness: Duration,

    /// Where the report goes: FILE.html, FILE.svg, FILE.json, FILE.jsonl.
    #[arg(long, value_name = "FILE", default_value = "sla-report")]
    report: PathBuf,

    /// Probe nothing: make the report of a run whose history was kept (FILE.jsonl).
    #[arg(long, value_name = "HISTORY")]
    from: Option<PathBuf>,

    /// The history of another server's run, to show next to this one.
    #[arg(long, value_name = "HISTORY")]
    beside: Option<PathBuf>,

    /// Output format (table, json).
    #[arg(short = 'w', long = "write-out", default_value = "table")]
    write_out: Format,
}

#[derive(Clone, Debug)]
struct Levels(Vec<Level>);

/// `none`, or names with commas between.
fn levels(text: &str) -> Result<Levels, String> {
    match text {
        "none" => Ok(Levels(Vec::new())),
        text => text.split(',').map(str::parse).collect::<Result<_, _>>().map(Levels),
    }
}

/// `arguments` begin with the word `sla`.
pub(super) fn run(arguments: Vec<OsString>) -> anyhow::Result<ExitCode> {
    let arguments: Arguments =
        match parse(arguments).map_err(|it| anyhow!("sla: {}", it.message))? {
            Parsed::Print(text) => return Ok(base::tool::print(&text)),
            Parsed::Run(arguments) => arguments,
        };
    let summary = make(&arguments).context("sla")?;
    let text = match arguments.write_out {
        Format::Table => terminal::table(&summary),
        Format::Json => serde_json::to_string_pretty(&summary)? + "\n",
    };
    base::tool::print(&text);
    Ok(if summary.is_kept() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn make(arguments: &Arguments) -> anyhow::Result<Summary> {
    ensure!(
        (RATE_MIN..=RATE_MAX).contains(&arguments.rate),
        "--rate {}: between {RATE_MIN} and {RATE_MAX} requests a second",
        arguments.rate
    );
    ensure!(arguments.lasting >= Duration::from_secs(1), "--for: at least 1s");
    let beside = arguments.beside.as_deref().map(history).transpose()?;
    let beside = beside.map(|beside| (Summary::of(&beside), beside));
    let history = match &arguments.from {
        Some(file) => history(file)?,
        None => {
            Output::new(&arguments.output)?.made()?;
            // Found now rather than after an hour. What an earlier run has left stays until then.
            let kept = arguments.report.with_added_extension("jsonl");
            let opened = fs::File::options().create(true).append(true).open(&kept);
            opened.with_context(|| kept.display().to_string())?;
            let history = probe(arguments)?;
            write(&arguments.report, "jsonl", &history.to_lines()?)?;
            history
        }
    };
    let summary = Summary::of(&history);
    write(&arguments.report, "json", &serde_json::to_string_pretty(&summary)?)?;
    let run = (&history, &summary);
    let beside = beside.as_ref().map(|(summary, history)| (history, summary));
    let runs: Vec<_> = std::iter::once(run).chain(beside).collect();
    write(&arguments.report, "svg", &diagram::svg(&runs, diagram::Width::Broad))?;
    write(&arguments.report, "html", &page::html(run, beside))?;
    Ok(summary)
}

fn history(file: &Path) -> anyhow::Result<History> {
    let about = || file.display().to_string();
    let text = fs::read_to_string(file).with_context(about)?;
    History::of_lines(&text).with_context(about)
}

fn write(report: &Path, extension: &str, text: &str) -> anyhow::Result<()> {
    let file = report.with_added_extension(extension);
    fs::write(&file, text).with_context(|| file.display().to_string())
}

fn probe(arguments: &Arguments) -> anyhow::Result<History> {
    let output = Output::new(&arguments.output)?;
    let state = output.made()?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let runtime = runtime.context("cannot start the runtime")?;
    let levels = match (&arguments.levels, &state.plan.server) {
        (None, None) => Level::ALL.into_iter().rev().collect(),
        (None, Some(_)) => LEVELS_OF_ETCD.to_vec(),
        (Some(Levels(levels)), server) => {
            let is_known = |level| server.is_none() || LEVELS_OF_ETCD.contains(level);
            if let Some(unknown) = levels.iter().find(|level| !is_known(level)) {
                bail!("--levels {}: members that are no Orrery have none", unknown.name());
            }
            levels.clone()
        }
    };
    let plan = Plan {
        acts: [Act::Write].into_iter().chain(levels.into_iter().map(Act::Read)).collect(),
        rate: arguments.rate,
        lasting: arguments.lasting,
        max_staleness: arguments.max_staleness,
    };
    runtime.block_on(runner::probe_all(&output, &state, plan))
}
