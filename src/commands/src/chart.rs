//! `orrery chart-job`: the jobs of the Helm chart, whose image has no shell.

mod api;
mod auth;
mod certificates;
mod check;
mod installed;
mod plan;
mod removed;
mod settings;
mod setup;

#[cfg(test)]
mod tests;

use std::{ffi::OsString, path::PathBuf, process::ExitCode};

use anyhow::{Context, anyhow};
use clap::Parser;

use orrery_cli::{Invocation, client::Connection, failure, parse};

/// The subcommand's name.
pub(super) const COMMAND: &str = "chart-job";

/// Run a job of the Helm chart.
#[derive(Debug, Parser)]
enum Job {
    /// Check a change of values, and create the missing Secrets.
    Setup {
        /// What the chart is about to apply, as JSON.
        #[arg(long, env = "ORRERY_CHART_PLAN", hide_env_values = true)]
        plan: String,
        /// The address of the Kubernetes API.
        #[arg(long, env = "KUBERNETES_SERVICE_HOST")]
        host: String,
        /// Its port.
        #[arg(long, env = "KUBERNETES_SERVICE_PORT")]
        port: u16,
    },
    /// Run `orrery members set`, unless the release is not installed yet.
    Shrink {
        /// The installed --members-file.
        previous: PathBuf,
        /// The wanted members, separated by commas.
        names: String,
    },
    /// Fail if the new list drops a member that has not been removed from the cluster.
    CheckRemoved {
        /// The installed --members-file.
        previous: PathBuf,
        /// The listed members, separated by commas.
        #[arg(value_delimiter = ',')]
        names: Vec<String>,
        #[command(flatten)]
        connection: Box<Connection>,
    },
    /// Create the user root if necessary, and enable authentication.
    EnableAuth(Box<Connection>),
}

/// Runs the command. `args` must start with [`COMMAND`].
pub(super) fn run(args: Vec<OsString>) -> anyhow::Result<ExitCode> {
    let job = match parse(args).map_err(|failure| anyhow!(failure.message))? {
        Invocation::Print(text) => return Ok(orrery_cli::succeed(&text)),
        Invocation::Run(job) => job,
    };
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build();
    match job {
        Job::Setup { plan, host, port } => {
            let plan =
                serde_json::from_str(&plan).context("the chart does not match this image")?;
            let api = api::Api::in_cluster(&host, port)?;
            let result = runtime()?.block_on(setup::run(&api, &plan));
            failure::finish(result.map_err(|error| failure::failed(format!("{error:#}"))))
        }
        Job::Shrink { previous, .. } | Job::CheckRemoved { previous, .. }
            if !previous.try_exists()? =>
        {
            Ok(orrery_cli::succeed("The release is not installed yet.\n"))
        }
        Job::Shrink { previous, names } => {
            let args = ["members", "set", &names, "--if-needed", "--timeout=2m", "--previous"];
            crate::members::run(args.into_iter().map(Into::into).chain([previous.into()]).collect())
        }
        Job::CheckRemoved { previous, names, connection } => {
            let check = removed::check(&connection, &previous, &names);
            failure::finish(runtime()?.block_on(connection.with_timeout(check)))
        }
        Job::EnableAuth(connection) => {
            failure::finish(runtime()?.block_on(connection.with_timeout(auth::enable(&connection))))
        }
    }
}
