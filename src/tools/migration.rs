//! `orrery cluster`: watching over a running etcd, keeping a standby of it, moving it here and
//! back. Flags that reach the Orrery are etcdctl's; the others, and the states, are Azure Arc's.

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

use base::{
    proto::connect::{
        ClustersConnectRequest, ClustersDeleteRequest, ClustersListRequest, ClustersResponse,
        ClustersSwitchRequest, clusters_asked::Order, clusters_client::ClustersClient,
    },
    tool::{
        Format, Output, Parsed,
        client::{Connection, duration, of_status},
        failure::{self, Exit, Failure, failed},
        parse,
    },
};

/// Watch over a running etcd, keep a standby of it, move it here while it runs, and back.
/// --endpoints names the Orrery that does so.
#[derive(Debug, Parser)]
#[command(name = "orrery cluster", disable_help_subcommand = true)]
struct Arguments {
    #[command(flatten)]
    output: Output,

    #[command(flatten, next_help_heading = "Reaching the Orrery")]
    connection: Connection,

    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Watch over a cluster, which changes nothing there. Given again, it replaces endpoints and
    /// certificates.
    Connect(Box<Connect>),
    /// List the connected clusters.
    List,
    /// Show members, size, what is written, certificates, and what would hinder a move.
    Show(Named),
    /// Take over from the source of this standby, while its clients go on.
    Cutover {
        #[command(flatten)]
        planned: Planned,
        /// Refuse if a client has written or renewed a lease at the source directly within this
        /// time, an hour at most. An API server writes every ten seconds.
        #[arg(long, value_name = "TIME", value_parser = duration, default_value = "15s")]
        quiet_for: Duration,
    },
    /// Give the writes back to the source, and be its standby again.
    Rollback {
        #[command(flatten)]
        planned: Planned,
        /// Overwrite users, and keys of a moved prefix, that others have changed at the source.
        #[arg(long)]
        force: bool,
    },
    /// Forget a connection. Both clusters keep their data.
    Delete {
        #[command(flatten)]
        planned: Planned,
        /// Also if clients write through this standby, or its source does not answer.
        #[arg(long)]
        force: bool,
        /// Do not ask.
        #[arg(long, short = 'y')]
        yes: bool,
    },
}

#[derive(Debug, Args)]
struct Named {
    /// The name of the connection.
    #[arg(long, short = 'n', value_parser = clap::builder::NonEmptyStringValueParser::new())]
    name: String,
}

#[derive(Debug, Args)]
struct Planned {
    #[command(flatten)]
    named: Named,
    /// Check everything and print the plan, but do nothing.
    #[arg(long)]
    dry_run: bool,
}

#[derive(Debug, Args)]
struct Connect {
    #[command(flatten)]
    planned: Planned,
    /// Keep a copy in step, which serves reads and watches and passes writes on. The Orrery must
    /// be empty.
    #[arg(long)]
    standby: bool,
    /// The standby refuses writes.
    #[arg(long, requires = "standby")]
    read_only: bool,
    /// Keep and move only the keys that begin with this, such as /registry/events. Requests about
    /// other keys are passed on, also after a cutover.
    #[arg(long, requires = "standby", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    prefix: Option<String>,
    /// Also if the cluster does not answer now, or the name stands for another one.
    #[arg(long)]
    force: bool,
    #[command(
        flatten,
        next_help_heading = "Reaching the cluster, from every member of the Orrery"
    )]
    source: source::Flags,
}

/// `arguments` begin with the word `cluster`.
pub(super) fn run(arguments: Vec<OsString>) -> anyhow::Result<ExitCode> {
    failure::end(parse::<Arguments>(arguments).and_then(|parsed| match parsed {
        Parsed::Print(text) => Ok(text),
        Parsed::Run(arguments) => arguments.run(),
    }))
}

impl Arguments {
    /// What is to be printed.
    fn run(self) -> Result<String, Failure> {
        let (order, connection) = (self.command.order()?, &self.connection);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(failed)?;
        let give = |order| runtime.block_on(connection.within_limit(give(connection, order)));
        if let (Command::Delete { yes: false, .. }, Order::Delete(delete)) = (&self.command, &order)
            && !delete.dry_run
        {
            let planned = ClustersDeleteRequest { dry_run: true, ..delete.clone() };
            confirm(&give(Order::Delete(planned))?.steps)?;
        }
        let (done, now) = (give(order)?, chrono::Utc::now().timestamp());
        let ClustersResponse { clusters, steps, .. } = &done;
        Ok(match (self.output.format, &self.command) {
            (Format::Json, Command::List) => json::list(clusters),
            (Format::Json, _) => json::one(clusters.first(), steps),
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
    fn order(&self) -> Result<Order, Failure> {
        let switch = |planned: &Planned, quiet: Duration| ClustersSwitchRequest {
            name: planned.named.name.clone(),
            quiet_ms: u64::try_from(quiet.as_millis()).unwrap_or(u64::MAX),
            dry_run: planned.dry_run,
            force: false,
        };
        Ok(match self {
            Command::Connect(connect) => Order::Connect(ClustersConnectRequest {
                name: connect.planned.named.name.clone(),
                source: Some(connect.source.read()?),
                standby: connect.standby,
                read_only: connect.read_only,
                prefix: connect.prefix.clone().unwrap_or_default(),
                force: connect.force,
                dry_run: connect.planned.dry_run,
            }),
            Command::List => Order::List(ClustersListRequest::default()),
            Command::Show(Named { name }) => {
                Order::List(ClustersListRequest { name: name.clone() })
            }
            Command::Cutover { planned, quiet_for } => Order::Cutover(switch(planned, *quiet_for)),
            Command::Rollback { planned, force } => Order::Rollback(ClustersSwitchRequest {
                force: *force,
                ..switch(planned, Duration::ZERO)
            }),
            Command::Delete { planned, force, .. } => Order::Delete(ClustersDeleteRequest {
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

async fn give(connection: &Connection, order: Order) -> Result<ClustersResponse, Failure> {
    let channel: Channel = connection.dial_any().await.map_err(|failure| {
        let at = connection.redacted_endpoints().join(",");
        Failure { message: format!("no Orrery answers at {at}: {}", failure.message), ..failure }
    })?;
    let user = connection.as_user(channel.clone()).await?;
    let mut client = ClustersClient::with_interceptor(channel, user);
    let may_change = !matches!(order, Order::List(_));
    let done = match order {
        Order::Connect(order) => client.add(order).await,
        Order::List(order) => client.list(order).await,
        Order::Cutover(order) => client.cutover(order).await,
        Order::Rollback(order) => client.rollback(order).await,
        Order::Delete(order) => client.delete(order).await,
    };
    for warning in done.iter().flat_map(|done| &done.get_ref().warnings) {
        eprintln!("Warning: {warning}.");
    }
    done.map(tonic::Response::into_inner).map_err(|status| match status.code() {
        Code::FailedPrecondition => failed(status.message()),
        Code::Unimplemented => Failure::new(
            Exit::BadFeature,
            "--endpoints must name an Orrery of a release that connects clusters; the cluster to \
             connect is named by --source-endpoints",
        ),
        Code::Unknown | Code::Unavailable | Code::Cancelled if may_change => {
            let Failure { exit, message } = of_status(status);
            Failure::new(
                exit,
                format!("{message}; it may have been carried out, see `orrery cluster list`"),
            )
        }
        _ => of_status(status),
    })
}

/// Asks whoever sits at the terminal.
fn confirm(steps: &[String]) -> Result<(), Failure> {
    if io::stdin().is_terminal() {
        eprintln!("{}", steps.join("\n"));
    }
    match base::tool::confirm("delete the connection")? {
        true => Ok(()),
        false => Err(failed("nothing was deleted")),
    }
}
