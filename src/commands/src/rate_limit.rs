//! `orrery rate-limit`: manages rate limits and prefix quotas, shows usage, and measures capacity.
//! Connection flags follow etcdctl; the others follow Cosmos DB.

mod calibrate;
mod show;

use std::{ffi::OsString, process::ExitCode, time::Duration};

use clap::{Parser, Subcommand};

use orrery_cli::{
    Format, Invocation, Output,
    client::{Connection, duration},
    failure::{self, Failure, failed},
    parse,
    rate_limit::{Flags, apply},
};

/// Manage per-tenant rate limits (budgets, in request units per second) and storage quotas, and
/// measure cluster capacity. Without --endpoints, uses the local `orrery up` cluster if one is
/// running.
#[derive(Debug, Parser)]
#[command(name = "orrery rate-limit", disable_help_subcommand = true)]
pub(super) struct Arguments {
    #[command(flatten)]
    output: Output,

    #[command(flatten, next_help_heading = "Connection options")]
    connection: Connection,

    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show the rate limits, prefix quotas, and each tenant's usage over the last hour.
    Show,
    /// Change rate limits or prefix quotas, effective immediately on all members. Settings that are
    /// not specified stay unchanged.
    Set(Box<Flags>),
    /// Saturate the cluster with load and report its capacity in request units per second (RU/s).
    /// Writes and then deletes keys under /orrery-calibrate/.
    Calibrate {
        /// Duration of each of the three phases: writes, reads and lists.
        #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "5s")]
        time: Duration,
    },
}

/// Runs the command. `arguments` must start with `rate-limit`.
pub(super) fn run(arguments: Vec<OsString>) -> anyhow::Result<ExitCode> {
    failure::finish(parse::<Arguments>(arguments).and_then(|parsed| match parsed {
        Invocation::Print(text) => Ok(text),
        Invocation::Run(arguments) => arguments.run(),
    }))
}

impl Arguments {
    /// Runs the command and returns its output.
    fn run(mut self) -> Result<String, Failure> {
        orrery_local_cluster::use_local_cluster(&mut self.connection, None).map_err(failed)?;
        let (connection, format) = (&self.connection, self.output.format);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.map_err(failed)?.block_on(connection.with_timeout(async {
            let change = match self.command {
                Command::Calibrate { time } => {
                    return calibrate::run(connection, time, format).await;
                }
                Command::Set(flags) => Some(flags.read()?),
                Command::Show => None,
            };
            let resp = apply(connection, change.as_ref()).await?;
            Ok(if format == Format::Json { show::json(&resp) } else { show::tables(&resp) })
        }))
    }
}
