//! `orrery rate-limit`: manages rate limits and prefix quotas, shows usage, and measures capacity.
//! Connection flags follow etcdctl; the others follow Cosmos DB.

mod calibrate;
mod change;
mod file;
mod show;

use std::{collections::BTreeSet, ffi::OsString, path::Path, process::ExitCode, time::Duration};

use anyhow::anyhow;
use clap::{Parser, Subcommand};
use tonic::{Code, Status};

pub(crate) use self::{change::Change, file::check_duplicates};
use crate::cluster_dir;
use base::{
    proto::etcdserverpb::{AuthUserListRequest, auth_client::AuthClient},
    proto::throughput::{
        Budgets, BudgetsSet, ThroughputResponse, ThroughputShowRequest,
        throughput_client::ThroughputClient,
    },
    tool::{
        Format, Invocation, Output,
        client::{Connection, duration, rpc_failure},
        failure::{self, Exit, Failure, failed},
        parse,
    },
};

/// Maximum attempts at a change that conflicts with concurrent updates.
const ATTEMPTS: usize = 10;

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
    Set(Box<change::Flags>),
    /// Saturate the cluster with load and report its capacity in request units per second (RU/s).
    /// Writes and then deletes keys under /orrery-calibrate/.
    Calibrate {
        /// Duration of each of the three phases: writes, reads and lists.
        #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "5s")]
        time: Duration,
    },
}

/// Runs the command. `arguments` must start with `rate-limit` or `throughput`.
pub(super) fn run(arguments: Vec<OsString>) -> anyhow::Result<ExitCode> {
    failure::finish(parse::<Arguments>(arguments).and_then(|parsed| match parsed {
        Invocation::Print(text) => Ok(text),
        Invocation::Run(arguments) => arguments.run(),
    }))
}

impl Arguments {
    /// Runs the command and returns its output.
    fn run(mut self) -> Result<String, Failure> {
        cluster_dir::use_local_cluster(&mut self.connection, None).map_err(failed)?;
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

/// Applies a change to the local cluster in `dir`.
pub(crate) async fn apply_in(dir: &Path, change: &Change) -> anyhow::Result<()> {
    let mut connection = Connection::with_defaults();
    cluster_dir::use_local_cluster(&mut connection, Some(dir))?;
    apply(&connection, Some(change)).await.map(drop).map_err(|failure| anyhow!(failure.message))
}

/// Applies `change`, if any, and returns the active configuration and usage.
async fn apply(
    connection: &Connection,
    change: Option<&Change>,
) -> Result<ThroughputResponse, Failure> {
    let channel = connection.dial_any().await?;
    let user = connection.interceptor(channel.clone()).await?;
    let mut auth = AuthClient::with_interceptor(channel.clone(), user.clone());
    let mut client =
        ThroughputClient::with_interceptor(channel, user).max_decoding_message_size(usize::MAX);
    for _ in 0..ATTEMPTS {
        let resp = client.show(ThroughputShowRequest {}).await.map_err(to_failure)?.into_inner();
        let BudgetsSet { budgets, version, .. } = resp.in_force.clone().unwrap_or_default();
        let before = budgets.unwrap_or_default();
        let after = change.map_or_else(|| Ok(before.clone()), |c| c.apply(before.clone()))?;
        if after == before {
            return Ok(resp);
        }
        let users = |b: &Budgets| b.containers.iter().flat_map(|c| c.users.clone()).collect();
        let [old, new]: [BTreeSet<String>; 2] = [&before, &after].map(users);
        if new != old
            && let Ok(list) = auth.user_list(AuthUserListRequest {}).await
        {
            for name in new.difference(&old).filter(|name| !list.get_ref().users.contains(name)) {
                eprintln!("Warning: there is no user {name:.100} yet.");
            }
        }
        match client.set(BudgetsSet { budgets: Some(after), version, counted: None }).await {
            Err(status) if status.code() == Code::Aborted => {}
            set => {
                let resp = set.map_err(to_failure)?.into_inner();
                if resp.new_format != 0 {
                    let format = base::types::Format::from_wire(resp.new_format);
                    eprintln!("Warning: {}.", format.notice());
                }
                return Ok(resp);
            }
        }
    }
    Err(failed("too many concurrent changes to the rate limits"))
}

fn to_failure(status: Status) -> Failure {
    match status.code() {
        Code::FailedPrecondition => failed(status.message()),
        Code::Unimplemented => Failure::new(
            Exit::BadFeature,
            "--endpoints must point to an Orrery release that supports rate limits",
        ),
        _ => rpc_failure(status),
    }
}
