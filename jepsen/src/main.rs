//! Command-line interface of the Jepsen harness.

use std::{
    fs,
    num::NonZero,
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use anyhow::{Context, Result, bail};
use clap::{Parser, Subcommand};
use orrery_jepsen::{
    check::{CheckResult, Verdict},
    history::History,
    matrix::summary::Cell,
    nemesis::Nemesis,
    report::{self, Links},
    run::{self, Plan},
    server::{Kind, Server},
    smoke::Scope,
    suite::{self, Paths},
    workload::Workload,
    world::{inject, isolate, probe},
};

/// Run a real cluster under fault injection and check the client history.
///
/// Exit status: 0 valid, 1 violation, 2 unknown, 3 harness failure.
#[derive(Parser)]
#[command(name = "jepsen")]
struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Report which faults this host supports, and why others are unavailable.
    Probe,
    /// Run one workload under one nemesis.
    Run(RunArgs),
    /// Break links and disks for another harness, in its namespaces.
    #[command(hide = true)]
    Inject,
    /// Re-check a saved history.
    Check { history: PathBuf },
    /// Run the smoke suite, including injected bugs that must be detected.
    Smoke {
        /// Seed of the last run. Random, and printed, if omitted.
        #[arg(long)]
        seed: Option<u64>,
        /// Run only the broadest tests and one injected bug.
        #[arg(long)]
        sample: bool,
        #[arg(long, default_value = "jepsen/runs")]
        runs: PathBuf,
    },
    /// Run the matrix cells that have no result yet.
    Matrix {
        /// Maximum number of cells to run.
        #[arg(long)]
        cells: Option<usize>,
        /// Number of cells to run in parallel.
        #[arg(long, default_value = "1")]
        jobs: NonZero<usize>,
        /// Run only cells whose nemesis name starts with one of these prefixes.
        #[arg(long, value_delimiter = ',')]
        nemeses: Vec<String>,
        #[arg(long, default_value = "jepsen/runs")]
        runs: PathBuf,
        #[arg(long, default_value = "benches/results/fault-tests.jsonl")]
        results: PathBuf,
    },
    /// Run a long soak test with all faults.
    Soak {
        #[arg(long, default_value_t = 1.0)]
        hours: f64,
        #[arg(long, default_value = "jepsen/runs")]
        runs: PathBuf,
    },
}

#[derive(clap::Args, Clone)]
struct RunArgs {
    #[arg(long, value_enum, default_value = "register")]
    workload: Workload,
    #[arg(long, value_enum, default_value = "kill")]
    nemesis: Nemesis,
    /// Seed for all random choices. Random, and printed, if omitted.
    #[arg(long)]
    seed: Option<u64>,
    #[arg(long, default_value_t = 3)]
    members: usize,
    #[arg(long, default_value_t = 30)]
    seconds: u64,
    #[arg(long, value_enum, default_value = "orrery")]
    server: Kind,
    /// Path to the Orrery binary.
    #[arg(long, env = "ORRERY_BIN")]
    binary: Option<PathBuf>,
    /// Path to the etcd binary.
    #[arg(long, env = "ETCD")]
    etcd: Option<PathBuf>,
    /// Inject a bug through these failpoint settings. Requires a test build.
    #[arg(long)]
    failpoints: Option<String>,
    /// Inject a bug by making fsync a no-op.
    #[arg(long)]
    without_syncing: bool,
    /// Enable mutual TLS and password authentication.
    #[arg(long)]
    secure: bool,
    /// Serve linearizable reads by leader-lease or commit-wait.
    #[arg(long)]
    read_mode: Option<orrery_proto::read_mode::ReadMode>,
    /// Output directory for the history, logs and report.
    #[arg(long, default_value = "jepsen-run")]
    out: PathBuf,
}

/// Exit status when the harness itself fails.
const HARNESS_FAILED: u8 = 3;

fn main() -> ExitCode {
    let args = match Args::try_parse() {
        Ok(args) => args,
        Err(err) => {
            // Nothing can be reported if the output is closed.
            let _ = err.print();
            // clap exits with 2 on usage errors, which would read as an unknown verdict.
            return if err.use_stderr() { HARNESS_FAILED.into() } else { ExitCode::SUCCESS };
        }
    };
    match execute(args) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("jepsen: {error:#}");
            HARNESS_FAILED.into()
        }
    }
}

fn execute(args: Args) -> Result<ExitCode> {
    let paths = |runs: &Path| Paths { runs: runs.to_owned(), results: PathBuf::new() };
    match &args.command {
        Command::Check { history } => {
            return Ok(print_results(&run::check(&History::read(history)?)?));
        }
        Command::Smoke { seed, sample, runs } => {
            let seed = seed.unwrap_or_else(rand::random);
            let scope = if *sample { Scope::Sample } else { Scope::Full };
            return suite::smoke(&paths(runs), scope, seed, &print);
        }
        Command::Matrix { cells, jobs, nemeses, runs, results } => {
            let paths = Paths { results: results.clone(), ..paths(runs) };
            return suite::matrix(&paths, nemeses, *cells, *jobs, &print);
        }
        Command::Soak { hours, runs } => return suite::soak(&paths(runs), *hours, &print),
        Command::Inject => return inject::serve().map(|()| ExitCode::SUCCESS),
        Command::Probe | Command::Run(_) => {}
    }
    let Some(work_dir) = isolate::work_dir() else {
        let _lock = isolate::lock_unless_inherited();
        return isolate::run_inside();
    };
    match args.command {
        Command::Probe => {
            let mut code = ExitCode::SUCCESS;
            for cap in probe::probe(&work_dir, shim().as_deref())? {
                let missing = cap.missing.map_or("yes".to_owned(), |reason| {
                    code = ExitCode::from(2);
                    format!("NO: {reason}")
                });
                print(&format!("{}: {missing}", cap.name));
            }
            Ok(code)
        }
        Command::Run(args) => run_one(&args, &work_dir),
        _ => bail!("command does not run in a namespace"),
    }
}

fn run_one(args: &RunArgs, work_dir: &Path) -> Result<ExitCode> {
    let binary = match args.server {
        Kind::Orrery => args.binary.clone().map_or_else(suite::default_binary, Ok)?,
        Kind::Etcd => args.etcd.clone().context("--etcd is required")?,
    };
    let seed = args.seed.unwrap_or_else(rand::random);
    let (members, nemesis) = (args.members, args.nemesis);
    if !(1..=9).contains(&members) || !nemesis.supports(members) {
        bail!("--members={members}: {} requires 3 to 9 members", nemesis.name());
    }
    let mut server = Server::new(args.server, binary)?;
    if let Some(failpoints) = &args.failpoints {
        server.environment.push(("FAILPOINTS".to_owned(), failpoints.clone()));
    }
    let plan = Plan {
        server,
        workload: args.workload,
        nemesis: args.nemesis,
        seed,
        members: args.members,
        duration: Duration::from_secs(args.seconds),
        no_fsync: args.without_syncing,
        clock_shim: shim(),
        secure: args.secure,
        read_mode: args.read_mode,
        began_at: orrery_testkit::tool::run("date", &["--iso-8601=seconds"])?.trim().to_owned(),
    };
    print(&format!("{} under {}, seed {seed}", plan.workload.name(), plan.nemesis.name()));
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let result = runtime.block_on(run::run(&plan, work_dir));
    fs::create_dir_all(&args.out)?;
    copy_logs(work_dir, &args.out)?;
    let history = result?;
    history.write(&args.out.join("history.jsonl"))?;
    let results = run::check(&history)?;
    let log = |i: usize| (format!("m{i}.log"), format!("m{i}.log"));
    let links = Links {
        history: Some("history.jsonl".to_owned()),
        others: (0..args.members).map(log).collect(),
    };
    fs::write(args.out.join("report.html"), report::html(&history, &results, &links))?;
    let cell = Cell::from(&history, &results, &orrery_testkit::tool::commit());
    fs::write(args.out.join("cell.json"), serde_json::to_string_pretty(&cell)?)?;
    for fault in &history.faults {
        let recovered = fault.recovered.map(|at| Duration::from_nanos(at - fault.ended));
        let outage = Duration::from_nanos(fault.outage);
        let evidence = fault.evidence.as_deref().unwrap_or("NO EFFECT SEEN");
        print(&format!(
            "  {}: {}; {evidence}; outage {outage:?}, recovered {recovered:?}",
            fault.name, fault.detail
        ));
    }
    print(&format!("{} ops, {} calls", history.ops.len(), history.calls.len()));
    print(&format!("{:?}", history.ending));
    Ok(print_results(&results))
}

/// Copies the member logs.
fn copy_logs(from: &Path, to: &Path) -> Result<()> {
    for entry in fs::read_dir(from)?.flatten() {
        if entry.path().extension().is_some_and(|extension| extension == "log") {
            fs::copy(entry.path(), to.join(entry.file_name()))?;
        }
    }
    Ok(())
}

/// Prints each verdict and returns the overall exit status.
fn print_results(results: &[CheckResult]) -> ExitCode {
    let mut overall = Verdict::Valid;
    for result in results {
        let verdict = match &result.verdict {
            Verdict::Valid => "valid".to_owned(),
            Verdict::Unknown(reason) => format!("UNKNOWN: {reason}"),
            Verdict::Violated(proof) => format!("VIOLATED\n{proof}"),
        };
        print(&format!("{}: {} checked; {verdict}", result.name, result.checked));
        result.notes.iter().for_each(|note| print(&format!("  {note}")));
        overall = overall.and(result.verdict.clone());
    }
    match overall {
        Verdict::Valid => ExitCode::SUCCESS,
        Verdict::Violated(_) => ExitCode::from(1),
        Verdict::Unknown(_) => ExitCode::from(2),
    }
}

/// Returns the path of the clock shim, if it was built next to this binary.
fn shim() -> Option<PathBuf> {
    let library = std::env::current_exe().ok()?.with_file_name("liborrery_clockshim.so");
    library.exists().then_some(library)
}

#[expect(clippy::print_stdout, reason = "command-line output")]
fn print(text: &str) {
    println!("{text}");
}
