//! `orrery status`: one screen with the health of a cluster, and the fix for each finding.

pub(crate) mod collect;
mod etcd;
pub(crate) mod screen;

use std::{
    ffi::OsString,
    io::{IsTerminal, Write},
    path::PathBuf,
    process::ExitCode,
    time::Duration,
};

use clap::{Args, Parser};

use orrery_cli::{
    Format, Invocation, Output,
    client::{Connection, duration},
    failure::{Failure, failed},
};
use orrery_diagnosis::Verdict;

/// Exit status if the command itself fails. 1 and 2 describe the cluster.
const USAGE_EXIT: u8 = 3;

/// Moves the cursor to the top left, and clears the screen.
const CLEAR: &str = "\x1b[H\x1b[2J";

/// Show whether the cluster is healthy, how many more members may fail, and how to fix each
/// problem. Needs no quorum, and also works with etcd. Exits with status 0 if the cluster is
/// healthy, 1 if it needs attention, 2 if it is not serving or has a split brain, and 3 on invalid
/// flags or credentials.
#[derive(Debug, Parser)]
#[command(name = "orrery status")]
pub(super) struct Arguments {
    #[command(flatten)]
    output: Output,

    /// Show all members and findings, even if they do not fit on one screen.
    #[arg(long)]
    all: bool,

    /// Repeat at this interval until interrupted. JSON output has one line per repetition.
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "2s")]
    watch: Option<Duration>,

    #[command(flatten)]
    target: Target,
}

/// The cluster to examine.
#[derive(Debug, Args)]
pub(crate) struct Target {
    /// How long to wait for the members. Those that take longer are reported as unresponsive.
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "2200ms")]
    pub(crate) timeout: Duration,

    /// Directory of a local `orrery up` cluster. Without this and --endpoints, the one in the
    /// default directory is used if it is running.
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,

    #[command(flatten, next_help_heading = "Connection options")]
    pub(crate) connection: Connection,
}

impl Target {
    /// Resolves the endpoints and the credentials, and returns a runtime for the requests.
    pub(crate) fn prepare(&mut self) -> Result<tokio::runtime::Runtime, Failure> {
        orrery_local_cluster::use_local_cluster(&mut self.connection, self.dir.as_deref())
            .map_err(failed)?;
        self.connection.login()?;
        tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failed)
    }
}

/// Runs the command. `arguments` must start with `status`.
pub(super) fn run(arguments: Vec<OsString>) -> anyhow::Result<ExitCode> {
    let outcome = orrery_cli::parse::<Arguments>(arguments).and_then(|parsed| match parsed {
        Invocation::Print(text) => Ok(orrery_cli::succeed(&text)),
        Invocation::Run(arguments) => arguments.run(),
    });
    Ok(outcome.unwrap_or_else(|failure| {
        eprintln!("Error: {}", failure.message);
        ExitCode::from(USAGE_EXIT)
    }))
}

impl Arguments {
    fn run(mut self) -> Result<ExitCode, Failure> {
        let runtime = self.target.prepare()?;
        let outcome = self.repeat(&runtime);
        // A DNS lookup may still be blocking a thread.
        runtime.shutdown_background();
        outcome
    }

    fn repeat(&self, runtime: &tokio::runtime::Runtime) -> Result<ExitCode, Failure> {
        let mut stdout = std::io::stdout();
        loop {
            let health = runtime.block_on(collect::collect(&self.target))?.observation.assess();
            let text = match (self.output.format, self.watch) {
                (Format::Json, None) => format!("{:#}\n", serde_json::json!(health)),
                (Format::Json, Some(_)) => format!("{}\n", serde_json::json!(health)),
                (Format::Table, None) => screen::render(&health, self.all),
                (Format::Table, Some(_)) if stdout.is_terminal() => {
                    let _ = stdout.write_all(CLEAR.as_bytes());
                    screen::render(&health, self.all)
                }
                (Format::Table, Some(_)) => screen::render(&health, self.all) + "\n",
            };
            let is_open = orrery_cli::try_print(&text);
            match self.watch.filter(|_| is_open) {
                Some(interval) => std::thread::sleep(interval),
                None => return Ok(exit_status(health.verdict)),
            }
        }
    }
}

fn exit_status(verdict: Verdict) -> ExitCode {
    ExitCode::from(match verdict {
        Verdict::Healthy => 0,
        Verdict::NeedsAttention => 1,
        Verdict::NotServing => 2,
    })
}
