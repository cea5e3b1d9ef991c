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
    check::{Checked, Verdict},
    history::History,
    matrix::summary::Cell,
    nemesis::Nemesis,
    report::{self, Links},
    run::{self, Plan},
    server::{Kind, Server},
    smoke::Extent,
    suite::{self, Places},
    workload::Workload,
    world::{isolate, probe},
};

/// Run a real cluster under fault injection and check the client history.
///
/// Exit status: 0 valid, 1 violation, 2 unknown, 3 harness failure.
#[derive(Parser)]
#[command(name = "jepsen")]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Report which faults this host supports, and why others are unavailable.
    Probe,
    /// Run one workload under one nemesis.
    Run(RunArguments),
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
        #[arg(long, default_value = "jepsen/results")]
        results: PathBuf,
        #[arg(long, default_value = "jepsen/RESULTS.md")]
        summary: PathBuf,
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
struct RunArguments {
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
    /// Output directory for the history, logs and report.
    #[arg(long, default_value = "jepsen-run")]
    out: PathBuf,
}

/// Exit status when the harness itself fails.
const HARNESS_FAILED: u8 = 3;

fn main() -> ExitCode {
    let arguments = match Arguments::try_parse() {
        Ok(arguments) => arguments,
        Err(instead) => {
            // Nothing can be reported if the output is closed.
            let _ = instead.print();
            // clap exits with 2 on usage errors, which would read as an unknown verdict.
            return if instead.use_stderr() { HARNESS_FAILED.into() } else { ExitCode::SUCCESS };
        }
    };
    match carry_out(arguments) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("jepsen: {error:#}");
            HARNESS_FAILED.into()
        }
    }
}

fn carry_out(arguments: Arguments) -> Result<ExitCode> {
    let places = |runs: &Path| Places {
        runs: runs.to_owned(),
        results: PathBuf::new(),
        summary: PathBuf::new(),
    };
    match &arguments.command {
        Command::Check { history } => {
            return Ok(tell(&run::check(&History::read(history)?)?));
        }
        Command::Smoke { seed, sample, runs } => {
            let seed = seed.unwrap_or_else(rand::random);
            let extent = if *sample { Extent::Sample } else { Extent::Whole };
            return suite::smoke(&places(runs), extent, seed, &say);
        }
        Command::Matrix { cells, jobs, nemeses, runs, results, summary } => {
            let (results, summary) = (results.clone(), summary.clone());
            let places = Places { results, summary, ..places(runs) };
            return suite::matrix(&places, nemeses, *cells, *jobs, &say);
        }
        Command::Soak { hours, runs } => return suite::soak(&places(runs), *hours, &say),
        Command::Probe | Command::Run(_) => {}
    }
    if !isolate::is_inside() {
        let _machine = isolate::machine()?;
        return isolate::run_inside();
    }
    let workplace = isolate::Workplace::make()?;
    match arguments.command {
        Command::Probe => {
            let mut code = ExitCode::SUCCESS;
            for ability in probe::probe(workplace.path(), shim().as_deref())? {
                let missing = ability.missing.map_or("yes".to_owned(), |why| {
                    code = ExitCode::from(2);
                    format!("NO: {why}")
                });
                say(&format!("{}: {missing}", ability.name));
            }
            Ok(code)
        }
        Command::Run(arguments) => run_one(&arguments, workplace.path()),
        _ => bail!("command does not run in a namespace"),
    }
}

fn run_one(arguments: &RunArguments, workplace: &Path) -> Result<ExitCode> {
    let binary = match arguments.server {
        Kind::Orrery => arguments.binary.clone().map_or_else(suite::beside, Ok)?,
        Kind::Etcd => arguments.etcd.clone().context("--etcd is required")?,
    };
    let seed = arguments.seed.unwrap_or_else(rand::random);
    let (members, nemesis) = (arguments.members, arguments.nemesis);
    if !(1..=9).contains(&members) || !nemesis.is_for(members) {
        bail!("--members={members}: {} requires 3 to 9 members", nemesis.name());
    }
    let mut server = Server::new(arguments.server, binary)?;
    if let Some(failpoints) = &arguments.failpoints {
        server.environment.push(("FAILPOINTS".to_owned(), failpoints.clone()));
    }
    let plan = Plan {
        server,
        workload: arguments.workload,
        nemesis: arguments.nemesis,
        seed,
        members: arguments.members,
        duration: Duration::from_secs(arguments.seconds),
        without_syncing: arguments.without_syncing,
        clock_shim: shim(),
        secure: arguments.secure,
        began_at: testkit::tool::run("date", &["--iso-8601=seconds"])?.trim().to_owned(),
    };
    say(&format!("{} under {}, seed {seed}", plan.workload.name(), plan.nemesis.name()));
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let ran = runtime.block_on(run::run(&plan, workplace));
    fs::create_dir_all(&arguments.out)?;
    keep_logs(workplace, &arguments.out)?;
    let history = ran?;
    history.write(&arguments.out.join("history.jsonl"))?;
    let checked = run::check(&history)?;
    let log = |at: usize| (format!("m{at}.log"), format!("m{at}.log"));
    let links = Links {
        history: Some("history.jsonl".to_owned()),
        others: (0..arguments.members).map(log).collect(),
    };
    fs::write(arguments.out.join("report.html"), report::html(&history, &checked, &links))?;
    let cell = Cell::from(&history, &checked, &testkit::tool::commit());
    fs::write(arguments.out.join("cell.json"), serde_json::to_string_pretty(&cell)?)?;
    for fault in &history.faults {
        let recovered = fault.recovered.map(|at| Duration::from_nanos(at - fault.ended));
        let outage = Duration::from_nanos(fault.outage);
        let evidence = fault.evidence.as_deref().unwrap_or("NO EFFECT SEEN");
        say(&format!(
            "  {}: {}; {evidence}; outage {outage:?}, recovered {recovered:?}",
            fault.name, fault.detail
        ));
    }
    say(&format!("{} ops, {} calls", history.steps.len(), history.calls.len()));
    say(&format!("{:?}", history.ending));
    Ok(tell(&checked))
}

/// Copies the member logs.
fn keep_logs(from: &Path, to: &Path) -> Result<()> {
    for entry in fs::read_dir(from)?.flatten() {
        if entry.path().extension().is_some_and(|extension| extension == "log") {
            fs::copy(entry.path(), to.join(entry.file_name()))?;
        }
    }
    Ok(())
}

/// Prints each verdict and returns the overall exit status.
fn tell(checked: &[Checked]) -> ExitCode {
    let mut all = Verdict::Valid;
    for one in checked {
        let verdict = match &one.verdict {
            Verdict::Valid => "valid".to_owned(),
            Verdict::Unknown(reason) => format!("UNKNOWN: {reason}"),
            Verdict::Violated(proof) => format!("VIOLATED\n{proof}"),
        };
        say(&format!("{}: {} checked; {verdict}", one.name, one.checked));
        one.notes.iter().for_each(|note| say(&format!("  {note}")));
        all = all.and(one.verdict.clone());
    }
    match all {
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
fn say(text: &str) {
    println!("{text}");
}
