//! `orrery region`: leader placement and failover between regions. Connection and output flags
//! follow etcdctl; the terminology follows Azure Cosmos DB.

pub(crate) mod show;
mod verify;

#[cfg(test)]
mod tests;

use std::{
    ffi::OsString,
    path::PathBuf,
    process::ExitCode,
    time::{Duration, Instant},
};

use clap::{Parser, Subcommand, ValueEnum};
use tonic::{Code, Status, service::interceptor::InterceptedService, transport::Channel};

use orrery_cli::{
    Invocation,
    client::{Connection, TokenAuth, duration, interrupted},
    failure::{self, Exit, Failure, failed},
    parse,
};
use orrery_proto::region::{
    Account, Failback, Force as Forced, Location, RegionsConfigureRequest, RegionsFailoverRequest,
    RegionsOfflineRequest, RegionsOnlineRequest, RegionsSetPrioritiesRequest, RegionsShowRequest,
    regions_client::RegionsClient,
};
use show::Format;
use verify::Placement;

/// Manage regions, leader placement and regional failover.
#[derive(Debug, Parser)]
#[command(name = "orrery region", disable_help_subcommand = true)]
#[command(after_help = "If a majority of the voters is lost for good, no command here can help. \
    Use `orrery recover --accept-data-loss`, which keeps the most complete copy of the data.")]
pub(super) struct Arguments {
    #[command(flatten)]
    target: Target,

    #[command(subcommand)]
    command: Command,
}

// The cluster and the output format. clap would show a doc comment as help.
#[derive(Debug, clap::Args)]
pub(crate) struct Target {
    /// Output format (json, table).
    #[arg(short = 'w', long = "write-out", global = true, default_value = "table")]
    write_out: String,

    /// Directory of a local cluster created by `orrery up` [default: _output, if that cluster is
    /// running and neither --endpoints nor --cert is given].
    #[arg(long, short = 'o', global = true, value_name = "DIR", alias = "output-directory")]
    #[arg(visible_alias = "dir")]
    output: Option<PathBuf>,

    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the regions by failover priority, with their members and the leader.
    List,
    /// Set the failover priority of every region. Priority 0 is the write region, which hosts the
    /// leader.
    SetPriorities {
        /// All regions with their priorities, such as eastus=0,westeurope=1.
        #[arg(value_name = "REGION=PRIORITY", required = true, value_delimiter = ',')]
        priorities: Vec<String>,
        #[command(flatten)]
        force: Force,
    },
    /// Make a region the write region and move the leader there, without data loss.
    Failover {
        /// The new write region.
        #[arg(long, value_name = "REGION")]
        to: String,
        #[command(flatten)]
        force: Force,
    },
    /// Take a region offline, so that none of its members becomes leader.
    Offline {
        /// Region to take offline.
        #[arg(value_name = "REGION")]
        region: String,
        #[command(flatten)]
        force: Force,
    },
    /// Bring an offline region back online, with the lowest failover priority.
    Online {
        /// Region to bring online.
        #[arg(value_name = "REGION")]
        region: String,
        #[command(flatten)]
        force: Force,
    },
    /// Add a region to the region policy, with the lowest failover priority.
    Add {
        /// Region to add. It must already have members.
        #[arg(value_name = "REGION")]
        region: String,
    },
    /// Remove a region from the region policy. Its members stay in the cluster.
    Remove {
        /// Region to remove.
        #[arg(value_name = "REGION")]
        region: String,
    },
    /// Create or change the region policy: failover priorities, automatic failover and failback.
    Configure(Configure),
}

#[derive(Debug, clap::Args)]
struct Force {
    /// If there is no leader because the write region is lost and automatic failover is disabled,
    /// start an election in the next region. No acknowledged write is lost.
    #[arg(long)]
    force: bool,
}

impl Force {
    /// Includes the credentials in the request, because no token can be issued without a leader.
    fn with_login(self, login: Option<(&str, &str)>) -> Option<Forced> {
        let (user, password) = login.unwrap_or_default();
        self.force.then(|| Forced { user: user.to_owned(), password: password.to_owned() })
    }
}

#[derive(Debug, clap::Args)]
struct Configure {
    /// All regions with their failover priorities, such as eastus=0,westeurope=1.
    #[arg(long, value_name = "REGION=PRIORITY", value_delimiter = ',')]
    locations: Vec<String>,

    /// Whether the next region takes over automatically when the write region is lost.
    #[arg(long, value_name = "true|false", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true")]
    enable_automatic_failover: Option<bool>,

    /// Whether a lost write region regains leadership automatically after it recovers.
    #[arg(long, value_name = "manual|automatic")]
    failback: Option<FailbackMode>,

    /// How long a recovered region must be healthy before --failback=automatic returns leadership
    /// to it.
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "5m")]
    failback_after: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum FailbackMode {
    Manual,
    Automatic,
}

/// Runs the command. `arguments` must start with `region`.
pub(super) fn run(arguments: Vec<OsString>) -> anyhow::Result<ExitCode> {
    failure::finish(parse::<Arguments>(arguments).and_then(|parsed| match parsed {
        Invocation::Print(text) => Ok(text),
        Invocation::Run(arguments) => arguments.run(),
    }))
}

impl Arguments {
    /// Runs the command and returns its output.
    fn run(self) -> Result<String, Failure> {
        self.target.run(async |connection, format| {
            let request = self.command.request(connection)?;
            request.send(connection, connection.dial_any().await?, format).await
        })
    }
}

impl Target {
    /// Runs `command` against the cluster, within the connection's timeout.
    pub(crate) fn run(
        mut self,
        command: impl AsyncFnOnce(&Connection, Format) -> Result<String, Failure>,
    ) -> Result<String, Failure> {
        let format = Format::parse(&self.write_out)?;
        orrery_local_cluster::use_local_cluster(&mut self.connection, self.output.as_deref())
            .map_err(failed)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let output = self.connection.with_timeout(command(&self.connection, format));
        runtime.map_err(failed)?.block_on(output)
    }
}

type Client = RegionsClient<InterceptedService<Channel, TokenAuth>>;

/// A request to the Regions service.
#[derive(Debug, PartialEq)]
enum Request {
    List,
    SetPriorities(RegionsSetPrioritiesRequest),
    Failover(RegionsFailoverRequest),
    Offline(RegionsOfflineRequest),
    Online(RegionsOnlineRequest),
    Add(String),
    Remove(String),
    Configure(RegionsConfigureRequest),
}

impl Command {
    fn request(self, connection: &Connection) -> Result<Request, Failure> {
        let login = connection.login()?;
        Ok(match self {
            Command::List => Request::List,
            Command::SetPriorities { priorities, force } => {
                let (locations, force) = (locations(&priorities)?, force.with_login(login));
                Request::SetPriorities(RegionsSetPrioritiesRequest { locations, force })
            }
            Command::Failover { to: location_name, force } => {
                let force = force.with_login(login);
                Request::Failover(RegionsFailoverRequest { location_name, force })
            }
            Command::Offline { region: location_name, force } => {
                let force = force.with_login(login);
                Request::Offline(RegionsOfflineRequest { location_name, force })
            }
            Command::Online { region: location_name, force } => {
                let force = force.with_login(login);
                Request::Online(RegionsOnlineRequest { location_name, force })
            }
            Command::Add { region } => Request::Add(region),
            Command::Remove { region } => Request::Remove(region),
            Command::Configure(configure) => Request::Configure(configure.request()?),
        })
    }
}

impl Configure {
    fn request(&self) -> Result<RegionsConfigureRequest, Failure> {
        let after_ms = u64::try_from(self.failback_after.as_millis()).map_err(failed)?;
        let failback = self.failback.map(|mode| match mode {
            FailbackMode::Manual => Failback { automatic: false, after_ms: 0 },
            FailbackMode::Automatic => Failback { automatic: true, after_ms },
        });
        let locations = locations(&self.locations)?;
        let enable_automatic_failover = self.enable_automatic_failover;
        if locations.is_empty() && enable_automatic_failover.is_none() && failback.is_none() {
            let message = "configure needs --locations, --enable-automatic-failover or --failback";
            return Err(Failure::new(Exit::BadArguments, message));
        }
        Ok(RegionsConfigureRequest { locations, enable_automatic_failover, failback })
    }
}

/// Parses `REGION=PRIORITY` pairs.
fn locations(pairs: &[String]) -> Result<Vec<Location>, Failure> {
    let location = |pair: &String| {
        let (name, priority) = pair.split_once('=')?;
        let failover_priority = priority.parse().ok()?;
        Some(Location { location_name: name.to_owned(), failover_priority, offline: false })
    };
    let read = |pair| {
        location(pair).ok_or_else(|| {
            let message = format!("{pair:?} is not REGION=PRIORITY, such as eastus=0");
            Failure::new(Exit::BadArguments, message)
        })
    };
    pairs.iter().map(read).collect()
}

impl Request {
    async fn send(
        self,
        connection: &Connection,
        channel: Channel,
        format: Format,
    ) -> Result<String, Failure> {
        let log_in = async || -> Result<Client, Failure> {
            let user = connection.interceptor(channel.clone()).await?;
            Ok(RegionsClient::with_interceptor(channel.clone(), user))
        };
        let (forced, placement) = (self.is_forced(), Placement::promised_by(&self));
        let mut client = match forced {
            Some(true) => RegionsClient::with_interceptor(channel.clone(), TokenAuth::default()),
            Some(false) | None => log_in().await?,
        };
        let start = Instant::now();
        let resp = match self {
            Request::List => {
                let resp = client.show(RegionsShowRequest {}).await.map_err(to_failure)?;
                return format.list(&resp.into_inner());
            }
            Request::SetPriorities(request) => client.set_priorities(request).await,
            Request::Failover(request) => client.failover(request).await,
            Request::Offline(request) => client.offline(request).await,
            Request::Online(request) => client.online(request).await,
            Request::Add(_) | Request::Remove(_) => {
                let resp = client.show(RegionsShowRequest {}).await.map_err(to_failure)?;
                let request = self.edit_regions(resp.into_inner().account)?;
                client.configure(request).await
            }
            Request::Configure(request) => client.configure(request).await,
        };
        let resp = resp.map_err(|status| with_hint(status, forced))?;
        let policy = resp.into_inner().account.ok_or_else(|| failed("no region policy"))?;
        if let Some(placement) = placement {
            if forced == Some(true) {
                client = log_in().await?;
            }
            placement.reach(&mut client, &policy).await?;
        }
        format.policy(&policy, start.elapsed())
    }

    /// Builds the request that adds a region to `policy` or removes one.
    fn edit_regions(&self, policy: Option<Account>) -> Result<RegionsConfigureRequest, Failure> {
        let missing = "there is no region policy yet; create one with `orrery region configure`";
        let current = policy.ok_or_else(|| interrupted(missing))?.locations;
        let mut names: Vec<String> = current.into_iter().map(|loc| loc.location_name).collect();
        match self {
            Request::Add(name) if names.contains(name) => {
                return Err(interrupted(format!("region {name} is already in the policy")));
            }
            Request::Add(name) => names.push(name.clone()),
            Request::Remove(name) if !names.contains(name) => {
                return Err(interrupted(format!("region {name} is not in the policy")));
            }
            Request::Remove(name) => names.retain(|other| other != name),
            Request::List
            | Request::SetPriorities(_)
            | Request::Failover(_)
            | Request::Offline(_)
            | Request::Online(_)
            | Request::Configure(_) => (),
        }
        if names.is_empty() {
            return Err(interrupted("cannot remove the last region"));
        }
        let location = |(failover_priority, location_name)| Location {
            location_name,
            failover_priority,
            offline: false,
        };
        let locations = (0..).zip(names).map(location).collect();
        Ok(RegionsConfigureRequest { locations, ..RegionsConfigureRequest::default() })
    }

    /// Returns whether `--force` is set, or `None` if the request has no such option.
    fn is_forced(&self) -> Option<bool> {
        match self {
            Request::SetPriorities(request) => Some(request.force.is_some()),
            Request::Failover(request) => Some(request.force.is_some()),
            Request::Offline(request) => Some(request.force.is_some()),
            Request::Online(request) => Some(request.force.is_some()),
            Request::List | Request::Add(_) | Request::Remove(_) | Request::Configure(_) => None,
        }
    }
}

fn with_hint(status: Status, forced: Option<bool>) -> Failure {
    let leaderless = matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded);
    let Failure { exit, message, .. } = to_failure(status);
    match forced {
        Some(false) if leaderless => Failure::new(
            exit,
            format!(
                "{message}; if there is no leader because the write region is lost, --force \
                 starts an election in the next region"
            ),
        ),
        Some(_) | None => Failure::new(exit, message),
    }
}

/// Converts a status to a failure. Rejections are shown without the gRPC prefix.
pub(crate) fn to_failure(status: Status) -> Failure {
    interrupted(match status.code() {
        Code::InvalidArgument | Code::NotFound | Code::FailedPrecondition | Code::Aborted => {
            status.message().to_owned()
        }
        _ => return orrery_cli::client::rpc_failure(status),
    })
}
