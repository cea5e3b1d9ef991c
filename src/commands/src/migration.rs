//! `orrery migrate`: monitors a running etcd, keeps a standby of it, and migrates from it live,
//! with rollback. The connection flags follow etcdctl; the other flags and the state names follow
//! Azure Arc.

mod json;
mod show;
mod source;

use std::{
    ffi::OsString,
    io::{self, IsTerminal},
    process::ExitCode,
    time::Duration,
};

use clap::{Args, Parser, Subcommand};
use tonic::{Code, transport::Channel};

use orrery_cli::{
    Format, Invocation, Output,
    client::{Connection, duration, rpc_failure},
    failure::{self, Exit, Failure, failed},
    parse,
};
use orrery_proto::connect::{
    ClustersConnectRequest, ClustersDeleteRequest, ClustersListRequest, ClustersResponse,
    ClustersSwitchRequest, clusters_client::ClustersClient, migration_request::Action,
};

/// Monitor a running etcd cluster, keep a standby of it, migrate from it live, or roll back.
/// --endpoints is the Orrery cluster; the etcd cluster is called the source.
#[derive(Debug, Parser)]
#[command(name = "orrery migrate", disable_help_subcommand = true)]
pub(super) struct Arguments {
    #[command(flatten)]
    output: Output,

    #[command(flatten, next_help_heading = "Connection options (Orrery cluster)")]
    connection: Connection,

    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Connect a source cluster and monitor it, without modifying it. Run again to update its
    /// endpoints and certificates.
    Connect(Box<Connect>),
    /// List the connected source clusters.
    List,
    /// Show a source cluster's members, size, write activity, certificate expiry and migration
    /// blockers.
    Show(NameArgs),
    /// Make this standby the primary in place of its source, while clients stay connected.
    Cutover {
        #[command(flatten)]
        planned: PlanArgs,
        /// Refuse to cut over if a client wrote or renewed a lease directly on the source within
        /// this period (at most 1h). kube-apiserver writes every 10 seconds.
        #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "15s")]
        quiet_for: Duration,
    },
    /// Reverse a cutover: make the source the primary and this cluster its standby again.
    Rollback {
        #[command(flatten)]
        planned: PlanArgs,
        /// Overwrite users, and keys of a migrated prefix, that were changed directly on the
        /// source.
        #[arg(long)]
        force: bool,
    },
    /// Remove the connection to a source cluster. Both clusters keep their data.
    Delete {
        #[command(flatten)]
        planned: PlanArgs,
        /// Remove it even if clients are writing through this standby or the source is unreachable.
        #[arg(long)]
        force: bool,
        /// Skip the confirmation prompt.
        #[arg(long, short = 'y')]
        yes: bool,
    },
}

#[derive(Debug, Args)]
struct NameArgs {
    /// Name that identifies the source cluster's connection.
    #[arg(long, short = 'n', value_parser = clap::builder::NonEmptyStringValueParser::new())]
    name: String,
}

#[derive(Debug, Args)]
struct PlanArgs {
    #[command(flatten)]
    named: NameArgs,
    /// Run all checks and print the plan without changing anything.
    #[arg(long)]
    dry_run: bool,
}

#[derive(Debug, Args)]
struct Connect {
    #[command(flatten)]
    planned: PlanArgs,
    /// Keep a synchronized copy that serves reads and watches and forwards writes to the source.
    /// The Orrery cluster must be empty.
    #[arg(long)]
    standby: bool,
    /// Reject writes on the standby instead of forwarding them.
    #[arg(long, requires = "standby")]
    read_only: bool,
    /// Copy and migrate only the keys with this prefix, such as /registry/events. Requests for
    /// other keys are forwarded to the source, even after cutover.
    #[arg(long, requires = "standby", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    prefix: Option<String>,
    /// Connect even if the source is unreachable, or the name already refers to a different
    /// cluster.
    #[arg(long)]
    force: bool,
    #[command(flatten, next_help_heading = "Source cluster options (used by every Orrery member)")]
    source: source::Flags,
}

/// Runs the command. `arguments` must start with `migrate` or `cluster`.
pub(super) fn run(arguments: Vec<OsString>) -> anyhow::Result<ExitCode> {
    failure::finish(parse::<Arguments>(arguments).and_then(|parsed| match parsed {
        Invocation::Print(text) => Ok(text),
        Invocation::Run(arguments) => arguments.run(),
    }))
}

impl Arguments {
    /// Runs the command and returns its output.
    fn run(self) -> Result<String, Failure> {
        let (req, connection) = (self.command.request()?, &self.connection);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(failed)?;
        let send = |req| runtime.block_on(connection.with_timeout(send(connection, req)));
        if let (Command::Delete { yes: false, .. }, Action::Delete(delete)) = (&self.command, &req)
            && !delete.dry_run
        {
            let dry_run = ClustersDeleteRequest { dry_run: true, ..delete.clone() };
            confirm(&send(Action::Delete(dry_run))?.steps)?;
        }
        let (resp, now) = (send(req)?, chrono::Utc::now().timestamp());
        let ClustersResponse { clusters, steps, .. } = &resp;
        Ok(match (self.output.format, &self.command) {
            (Format::Json, Command::List) => json::list(clusters),
            (Format::Json, _) => json::single(clusters.first(), steps),
            (Format::Table, Command::List) => show::list(clusters),
            (Format::Table, command) if command.is_dry_run() => show::plan(steps),
            (Format::Table, Command::Connect(_) | Command::Show(_)) => {
                clusters.iter().map(|report| show::report(report, now)).collect()
            }
            (Format::Table, Command::Delete { planned, .. }) => {
                format!("Deleted the connection to {}.\n", planned.named.name)
            }
            (Format::Table, _) => steps.iter().map(|step| format!("{step}\n")).collect(),
        })
    }
}

impl Command {
    fn request(&self) -> Result<Action, Failure> {
        let switch_req = |planned: &PlanArgs, quiet: Duration| ClustersSwitchRequest {
            name: planned.named.name.clone(),
            quiet_ms: u64::try_from(quiet.as_millis()).unwrap_or(u64::MAX),
            dry_run: planned.dry_run,
            force: false,
        };
        Ok(match self {
            Command::Connect(connect) => Action::Connect(ClustersConnectRequest {
                name: connect.planned.named.name.clone(),
                source: Some(connect.source.read()?),
                standby: connect.standby,
                read_only: connect.read_only,
                prefix: connect.prefix.clone().unwrap_or_default(),
                force: connect.force,
                dry_run: connect.planned.dry_run,
            }),
            Command::List => Action::List(ClustersListRequest::default()),
            Command::Show(NameArgs { name }) => {
                Action::List(ClustersListRequest { name: name.clone() })
            }
            Command::Cutover { planned, quiet_for } => {
                Action::Cutover(switch_req(planned, *quiet_for))
            }
            Command::Rollback { planned, force } => Action::Rollback(ClustersSwitchRequest {
                force: *force,
                ..switch_req(planned, Duration::ZERO)
            }),
            Command::Delete { planned, force, .. } => Action::Delete(ClustersDeleteRequest {
                name: planned.named.name.clone(),
                force: *force,
                dry_run: planned.dry_run,
            }),
        })
    }

    fn is_dry_run(&self) -> bool {
        match self {
            Command::Connect(connect) => connect.planned.dry_run,
            Command::Cutover { planned, .. }
            | Command::Rollback { planned, .. }
            | Command::Delete { planned, .. } => planned.dry_run,
            Command::List | Command::Show(_) => false,
        }
    }
}

async fn send(connection: &Connection, req: Action) -> Result<ClustersResponse, Failure> {
    let channel: Channel = connection.dial_any().await.map_err(|failure| {
        let endpoints = connection.redacted_endpoints().join(",");
        let message = format!("cannot reach Orrery at {endpoints}: {}", failure.message);
        Failure { message, ..failure }
    })?;
    let user = connection.interceptor(channel.clone()).await?;
    let mut client = ClustersClient::with_interceptor(channel, user);
    let mutates = !matches!(req, Action::List(_));
    let resp = match req {
        Action::Connect(req) => client.add(req).await,
        Action::List(req) => client.list(req).await,
        Action::Cutover(req) => client.cutover(req).await,
        Action::Rollback(req) => client.rollback(req).await,
        Action::Delete(req) => client.delete(req).await,
    };
    for warning in resp.iter().flat_map(|resp| &resp.get_ref().warnings) {
        eprintln!("Warning: {warning}.");
    }
    resp.map(tonic::Response::into_inner).map_err(|status| match status.code() {
        Code::FailedPrecondition => failed(status.message()),
        Code::Unimplemented => Failure::new(
            Exit::BadFeature,
            "--endpoints must point to an Orrery release that supports migration; specify the \
             source cluster with --source-endpoints",
        ),
        Code::Unknown | Code::Unavailable | Code::Cancelled if mutates => {
            let Failure { exit, message, .. } = rpc_failure(status);
            let message = format!("{message}; it may have taken effect, see `orrery migrate list`");
            Failure::new(exit, message)
        }
        _ => rpc_failure(status),
    })
}

/// Shows the steps and prompts for confirmation.
fn confirm(steps: &[String]) -> Result<(), Failure> {
    if io::stdin().is_terminal() {
        eprintln!("{}", steps.join("\n"));
    }
    match orrery_cli::confirm("delete the connection")? {
        true => Ok(()),
        false => Err(failed("nothing was deleted")),
    }
}
