//! `orrery sla`: measures availability, latency and consistency from each region, by the
//! definitions of the Cosmos DB SLA.

mod check;
mod diagram;
pub(crate) mod journal;
mod keys;
mod member;
mod page;
pub(crate) mod probe;
mod prober;
mod read_mode;
mod remote;
mod run;
mod runner;
mod stats;
mod summary;
mod terminal;
mod timeline;

use std::{
    collections::BTreeSet,
    ffi::OsString,
    fs,
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use anyhow::{Context, anyhow, bail, ensure};
use clap::{CommandFactory, Parser, parser::ValueSource};

use self::{probe::Op, prober::Plan, run::History, summary::Summary};
use super::cluster_dir::{ClusterDir, DIRECTORY};
use orrery_cli::{
    Format, Invocation,
    client::{Connection, duration},
    parse,
};
use orrery_types::Level;

/// Bounds of `--rate`. A higher rate would measure this machine rather than the cluster.
const RATE_MAX: f64 = 1000.0;
const RATE_MIN: f64 = 0.01;

/// The levels that etcd supports: linearizable and serializable.
const ETCD_LEVELS: [Level; 2] = [Level::Strong, Level::Prefix];

/// Measure availability, latency and consistency in every region of a local cluster created by
/// `orrery up`, or of any Orrery or etcd cluster given by --endpoints or --region. Exits with
/// status 1 if a read is inconsistent or a write may be lost.
#[derive(Debug, Parser)]
#[command(name = "orrery sla")]
pub(super) struct Arguments {
    /// Cluster directory created by `orrery up`.
    #[arg(long, short = 'o', value_name = "DIR", default_value = DIRECTORY)]
    #[arg(visible_alias = "dir")]
    output: PathBuf,

    /// A region and its endpoints. Repeat it for each region. With --endpoints instead, each
    /// endpoint is reported separately.
    #[arg(long = "region", value_name = "NAME=ENDPOINTS")]
    regions: Vec<remote::RegionEndpoints>,

    /// Prefix under which the run creates a range of its own. It touches no other key.
    #[arg(long, default_value = keys::PREFIX)]
    prefix: String,

    /// How long to probe, such as 90s, 10m or 1h. If interrupted, reports the results so far.
    #[arg(long = "for", value_name = "DURATION", value_parser = duration, default_value = "1m")]
    lasting: Duration,

    /// Requests per second from each region, for writes and for each read level.
    #[arg(long, default_value = "10")]
    rate: f64,

    /// Comma-separated read consistency levels to probe (strong, bounded, session, prefix,
    /// eventual), or `none` [default: all; strong,prefix against etcd].
    #[arg(long, value_name = "LEVELS", value_parser = levels)]
    levels: Option<Levels>,

    /// Staleness bound of bounded reads.
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "5s")]
    max_staleness: Duration,

    /// Base path of the report files: FILE.html, FILE.svg, FILE.latency.svg, FILE.json, and the
    /// request history FILE.jsonl.
    #[arg(long, value_name = "FILE", default_value = "sla-report")]
    report: PathBuf,

    /// Build the report from a saved history (FILE.jsonl) instead of probing.
    #[arg(long, value_name = "FILE")]
    from: Option<PathBuf>,

    /// Saved history of another server's run, to compare with in the report.
    #[arg(long = "compare", value_name = "FILE")]
    beside: Option<PathBuf>,

    /// Output format (table, json).
    #[arg(short = 'w', long = "write-out", default_value = "table")]
    write_out: Format,

    #[command(flatten, next_help_heading = "Connection options")]
    connection: Connection,

    /// Whether the cluster is given by its endpoints.
    #[arg(skip)]
    is_remote: bool,
}

#[derive(Clone, Debug)]
struct Levels(Vec<Level>);

/// Parses `none` or comma-separated level names. A repeated level counts once.
fn levels(text: &str) -> Result<Levels, String> {
    if text == "none" {
        return Ok(Levels(Vec::new()));
    }
    let mut levels = text.split(',').map(str::parse).collect::<Result<Vec<Level>, _>>()?;
    let mut seen = BTreeSet::new();
    levels.retain(|level| seen.insert(level.name()));
    Ok(Levels(levels))
}

/// Runs the command. `args` must start with `sla`.
pub(super) fn run(args: Vec<OsString>) -> anyhow::Result<ExitCode> {
    let matches = Arguments::command().try_get_matches_from(&args);
    let mut args: Arguments = match parse(args).map_err(|err| anyhow!("sla: {}", err.message))? {
        Invocation::Print(text) => return Ok(orrery_cli::succeed(&text)),
        Invocation::Run(args) => args,
    };
    // ETCDCTL_ENDPOINTS alone must not direct the load at another cluster.
    let matches = matches?;
    let [dir, endpoints, regions] = ["output", "endpoints", "regions"]
        .map(|id| matches.value_source(id) == Some(ValueSource::CommandLine));
    args.is_remote = endpoints || regions;
    let is_ambiguous = dir && args.is_remote || endpoints && regions;
    ensure!(!is_ambiguous, "sla: use only one of --dir, --endpoints and --region");
    let summary = build_report(&args).context("sla")?;
    let text = match args.write_out {
        Format::Table => terminal::table(&summary),
        Format::Json => serde_json::to_string_pretty(&summary)? + "\n",
    };
    orrery_cli::print(&text);
    Ok(if summary.passed() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn build_report(args: &Arguments) -> anyhow::Result<Summary> {
    ensure!(
        (RATE_MIN..=RATE_MAX).contains(&args.rate),
        "--rate {}: must be between {RATE_MIN} and {RATE_MAX} requests per second",
        args.rate
    );
    ensure!(args.lasting >= Duration::from_secs(1), "--for: at least 1s");
    let other = args.beside.as_deref().map(load_history).transpose()?;
    let other = other.map(|other| (Summary::new(&other), other));
    let history = match &args.from {
        Some(file) => load_history(file)?,
        None => {
            if !args.is_remote {
                ClusterDir::new(&args.output)?.load_state()?;
            }
            // Fail before the run if the history is not writable. An earlier history is kept until
            // the run ends.
            let path = args.report.with_added_extension("jsonl");
            let opened = fs::File::options().create(true).append(true).open(&path);
            opened.with_context(|| path.display().to_string())?;
            let history = probe(args)?;
            write(&args.report, "jsonl", &history.to_lines()?)?;
            history
        }
    };
    let summary = Summary::new(&history);
    write(&args.report, "json", &serde_json::to_string_pretty(&summary)?)?;
    let run = (&history, &summary);
    let other = other.as_ref().map(|(summary, history)| (history, summary));
    let runs: Vec<_> = std::iter::once(run).chain(other).collect();
    write(&args.report, "svg", &diagram::svg(&runs, diagram::Width::Wide))?;
    write(&args.report, "latency.svg", &timeline::svg(&runs))?;
    write(&args.report, "html", &page::html(run, other))?;
    Ok(summary)
}

fn load_history(file: &Path) -> anyhow::Result<History> {
    let context = || file.display().to_string();
    let input = fs::File::open(file).with_context(context)?;
    let memory_bytes = orrery_memory::read_limit().unwrap_or(u64::MAX);
    History::from_lines(std::io::BufReader::new(input), memory_bytes).with_context(context)
}

fn write(report: &Path, extension: &str, text: &str) -> anyhow::Result<()> {
    let file = report.with_added_extension(extension);
    fs::write(&file, text).with_context(|| file.display().to_string())
}

fn probe(args: &Arguments) -> anyhow::Result<History> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let runtime = runtime.context("cannot start the runtime")?;
    if args.is_remote {
        return runtime.block_on(Box::pin(remote::probe(args)));
    }
    let output = ClusterDir::new(&args.output)?;
    let state = output.load_state()?;
    let plan = args.plan(state.plan.server.is_none())?;
    runtime.block_on(runner::probe_all(&output, &state, plan, &args.prefix))
}

impl Arguments {
    fn plan(&self, is_orrery: bool) -> anyhow::Result<Plan> {
        let levels = match &self.levels {
            None if is_orrery => Level::ALL.into_iter().rev().collect(),
            None => ETCD_LEVELS.to_vec(),
            Some(Levels(levels)) => levels.clone(),
        };
        if let Some(unknown) = levels.iter().find(|it| !is_orrery && !ETCD_LEVELS.contains(it)) {
            bail!("--levels {}: supported only by Orrery members", unknown.name());
        }
        Ok(Plan {
            ops: [Op::Write].into_iter().chain(levels.into_iter().map(Op::Read)).collect(),
            rate: self.rate,
            duration: self.lasting,
            max_staleness: self.max_staleness,
        })
    }
}
