//! `orrery up`: runs a multi-region cluster as local processes, with certificates and an emulated
//! WAN. Accepts the flags of `aks-engine deploy`, so that the commands in the aks-engine articles
//! work unchanged.

pub(crate) mod account;
pub(crate) mod bootstrap;
mod certificates;
pub(crate) mod change;
pub(crate) mod compose;
mod files;
pub(crate) mod kubernetes;
pub(crate) mod launch;
mod log;
mod members;
mod model;
pub(crate) mod plan;
pub(crate) mod ports;

use std::{
    ffi::OsString,
    fs,
    path::{Path, PathBuf},
    process::ExitCode,
};

use anyhow::{Context, anyhow, ensure};
use clap::Parser;

pub(super) use self::certificates::files as certificate_files;
use self::{launch::Started, log::Log, model::Model, plan::Plan, ports::Ports};
use super::{
    chaos,
    cluster_dir::{self, Output, State},
    down,
};
use crate::rate_limit::{self, Change};
use base::tool::{
    Parsed, parse,
    table::{Column, table},
};

/// Start a multi-region cluster on this machine.
///
/// The default is one member each in eastus, westeurope and japaneast, with mutual TLS and emulated
/// inter-region latency. Run it again to restart stopped processes; `orrery down` stops the
/// cluster.
#[derive(Debug, Parser)]
#[command(name = "orrery up")]
pub(super) struct Arguments {
    /// Regions in failover priority order, write region first.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    regions: Vec<String>,

    /// The write region.
    #[arg(long, value_name = "NAME")]
    location: Option<String>,

    /// Regions whose members serve local reads and never vote.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    read_regions: Option<Vec<String>>,

    /// Region for a witness, a member that votes but stores no data. With two data regions, the
    /// cluster then survives the loss of any one of the three.
    #[arg(long, value_name = "REGION")]
    witness: Option<String>,

    /// Members per region [default: 1, or 3 for a single region].
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u8).range(1..))]
    members_per_region: Option<u8>,

    /// Cluster definition in aks-engine's API model format (JSON).
    #[arg(long, short = 'm', value_name = "FILE")]
    api_model: Option<PathBuf>,

    /// Cluster-wide rate limit in request units per second; see `orrery throughput`.
    #[arg(long, value_name = "RATE")]
    throughput: Option<u32>,

    /// Cluster name.
    #[arg(long, value_name = "NAME")]
    dns_prefix: Option<String>,

    /// Inter-region round-trip times: {"names": [...], "milliseconds": [[...]]} [default: Azure's].
    #[arg(long, value_name = "FILE")]
    matrix: Option<PathBuf>,

    /// Path or name of an etcd binary to run instead of Orrery.
    #[arg(long, value_name = "PROGRAM")]
    server: Option<PathBuf>,

    /// First port to use on 127.0.0.1; 0 picks any free ports [default: first free range from
    /// 23790].
    #[arg(long, value_name = "PORT")]
    port: Option<u16>,

    /// Run Docker Compose containers instead of processes.
    #[arg(long)]
    compose: bool,

    /// Also start a Kubernetes control plane on the cluster, with nodes simulated by kwok.
    #[arg(long, conflicts_with = "compose")]
    kubernetes: bool,

    /// Directory containing kube-apiserver, kube-controller-manager, kube-scheduler, kwok and
    /// kubectl [default: search PATH].
    #[arg(long, value_name = "DIR", requires = "kubernetes")]
    kubernetes_programs: Option<PathBuf>,

    /// Directory for the cluster's data, certificates and logs.
    #[arg(
        long,
        short = 'o',
        value_name = "DIR",
        default_value = cluster_dir::DIRECTORY,
        alias = "output-directory"
    )]
    #[arg(visible_alias = "dir")]
    output: PathBuf,

    /// Accepted for aks-engine compatibility. Missing parts are always created, and data is never
    /// overwritten.
    #[arg(long)]
    force_overwrite: bool,

    /// Ignored; accepted for aks-engine compatibility.
    #[arg(long, value_name = "ID")]
    subscription_id: Option<String>,

    /// Ignored; accepted for aks-engine compatibility.
    #[arg(long, value_name = "ID")]
    client_id: Option<String>,

    /// Ignored; accepted for aks-engine compatibility.
    #[arg(long, value_name = "SECRET")]
    client_secret: Option<String>,

    /// Ignored; accepted for aks-engine compatibility.
    #[arg(long, value_name = "NAME")]
    resource_group: Option<String>,
}

impl Arguments {
    /// Returns the flags that were set but have no effect.
    fn meaningless(&self) -> impl Iterator<Item = &'static str> {
        let flags = [
            ("--subscription-id", &self.subscription_id),
            ("--client-id", &self.client_id),
            ("--client-secret", &self.client_secret),
            ("--resource-group", &self.resource_group),
        ];
        flags.into_iter().filter(|(_, given)| given.is_some()).map(|(flag, _)| flag)
    }

    /// Returns the rate limits from the API model, then the one from `--throughput`. They are
    /// applied once the cluster is running.
    fn budgets(&self) -> anyhow::Result<Vec<Change>> {
        let model = self.api_model.as_deref().map(plan::read).transpose()?;
        let of_file = model.as_ref().and_then(Model::throughput).cloned();
        let given = [
            ("databaseAccount.throughput", of_file),
            ("--throughput", self.throughput.map(Into::into)),
        ];
        let read = |(at, json): (&str, Option<serde_json::Value>)| {
            Some(Change::of_json(&json?).map_err(|why| anyhow!("{at}: {why}")))
        };
        given.into_iter().filter_map(read).collect()
    }

    /// Returns true if no flag specifies the cluster, so any existing cluster matches.
    fn describe_nothing(&self) -> bool {
        let texts = [&self.location, &self.dns_prefix, &self.witness];
        let files = [&self.api_model, &self.matrix, &self.server];
        self.regions.is_empty()
            && self.read_regions.is_none()
            && self.members_per_region.is_none()
            && texts.into_iter().all(Option::is_none)
            && files.into_iter().all(Option::is_none)
    }
}

/// Runs the command. The first argument is `up`.
pub(super) fn run(arguments: Vec<OsString>) -> anyhow::Result<ExitCode> {
    let arguments: Arguments = match parse(arguments).map_err(|it| anyhow!("up: {}", it.message))? {
        Parsed::Print(text) => return Ok(base::tool::print(&text)),
        Parsed::Run(arguments) => arguments,
    };
    let log = Log::start();
    let output = Output::new(&arguments.output).context("up")?;
    let budgets = arguments.budgets().context("up")?;
    let plane = kubernetes::prepare(&arguments, &output, &log).context("up")?;
    let state = up(&arguments, &output, &log).context("up")?;
    let state = match plane {
        Some(plane) => plane.up(&output, state, &log).context("up")?,
        None => state,
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    for change in &budgets {
        runtime.block_on(rate_limit::apply_in(output.dir(), change)).context("up: throughput")?;
    }
    let state = runtime.block_on(bootstrap::as_it_leads(&output, state));
    Ok(base::tool::print(&next_steps(&arguments.output, &state)))
}

fn up(arguments: &Arguments, output: &Output, log: &Log) -> anyhow::Result<State> {
    let Some(found) = output.state()? else {
        let (plan, model) = Plan::make(arguments, None, log)?;
        return make(arguments, output, plan, &model, log);
    };
    let first = found.ports.members.first().map(|ports| ports.client);
    ensure!(
        arguments.port.is_none_or(|port| port == 0 || Some(port) == first),
        "cannot change the ports of the existing cluster in {}: omit --port",
        output.dir().display()
    );
    ensure!(
        found.is_contained || !arguments.compose,
        "the cluster in {} runs as processes; run orrery down first, or use another --output",
        output.dir().display()
    );
    if found.is_contained {
        compose::check()?;
    }
    let given_up = members::given_up(output, &found);
    let mut state = found.clone();
    state.joining.extend(given_up.iter().filter(|name| !found.is_joining(name)).cloned());
    let next = match arguments.describe_nothing() {
        true => None,
        false => {
            let (plan, mut model) = Plan::make(arguments, Some(state.goal()), log)?;
            if arguments.api_model.is_none() {
                model.document =
                    output.read_json(cluster_dir::API_MODEL)?.unwrap_or(model.document);
            }
            let next = (plan != *state.goal()).then(|| state.towards(&plan, arguments.port));
            next.transpose()?.map(|next| (next, model))
        }
    };
    let _lock = output.lock()?;
    ensure!(output.state()?.as_ref() == Some(&found), "{}", just_been_at_work(output));
    certificates::make(output.dir(), &state)?;
    files::write(output, &state, None)?;
    for name in given_up {
        if let Some(aside) = members::set_aside(output, &state, &name)? {
            let aside = aside.display();
            log.warn(&format!("{name} was evicted and will rejoin; its old data is in {aside}"));
        }
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    if let Err(error) = runtime.block_on(chaos::clear_leftovers(output, &state)) {
        log.warn(&format!("{error:#}"));
    }
    bring_up(output, state, next, log)
}

/// Creates and starts a new cluster.
fn make(
    arguments: &Arguments,
    output: &Output,
    plan: Plan,
    model: &Model,
    log: &Log,
) -> anyhow::Result<State> {
    let deployment = format!("{}-{}", plan.cluster, rand::random_range(100_000_000..u32::MAX));
    if arguments.compose {
        ensure!(plan.server.is_none(), "--server conflicts with --compose: containers always run Orrery");
        compose::check()?;
    }
    let ports = Ports::choose(&plan, arguments.port)?;
    let state = State { is_contained: arguments.compose, ..State::new(deployment, plan, ports) };
    let existed = output.dir().exists();
    fs::create_dir_all(output.dir()).with_context(|| output.dir().display().to_string())?;
    let _lock = output.lock()?;
    ensure!(!output.path(cluster_dir::STATE).exists(), "{}", just_been_at_work(output));
    // Write the state file first, so that `up` and `down` recognize an interrupted run.
    let written = files::write(output, &state, Some(model))
        .and_then(|()| certificates::make(output.dir(), &state));
    let made = written.and_then(|()| bring_up(output, state.clone(), None, log));
    if made.is_err() {
        // Clean up after a cluster that never came up.
        let _ = down::stop_all(output, &state);
        let _ = down::remove(output, &state);
        if !existed {
            let _ = fs::remove_dir(output.dir());
        }
    }
    made
}

fn just_been_at_work(output: &Output) -> String {
    format!("a concurrent orrery up or down modified {}", output.dir().display())
}

/// Starts any stopped processes, then applies the pending reconfiguration.
fn bring_up(
    output: &Output,
    mut state: State,
    next: Option<(State, Model)>,
    log: &Log,
) -> anyhow::Result<State> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut started = Started::default();
    let steady = next.as_ref().map_or(&state, |(next, _)| next).steady_regions();
    let serves = runtime.block_on(start(output, &state, steady, &mut started, log));
    if serves.is_err() {
        started.stop(output);
    }
    serves?;
    if let Some((next, model)) = next {
        runtime.block_on(members::check_majority(output, &next))?;
        certificates::extend(output.dir(), &state, &next)?;
        state = next;
        files::write(output, &state, Some(&model))?;
    }
    let unfinished = "reconfiguration is incomplete; run orrery up again to resume it";
    let is_changing = state.change.is_some();
    if is_changing {
        if state.is_contained {
            compose::renew_network(output, &state)?;
        }
        runtime.block_on(launch::network_knows(output, &state))?;
    }
    let settled = runtime.block_on(members::settle(output, &mut state, log));
    let account = match is_changing {
        true => settled.context(unfinished)?,
        false => settled?,
    };
    if matches!(account, bootstrap::Account::Founded | bootstrap::Account::Kept) {
        match runtime.block_on(bootstrap::place(output, &state)) {
            Ok(region) => log.info(&format!("The leader is in {region}")),
            // Not fatal: the cluster still serves requests.
            Err(error) => log.warn(&format!("{error:#}")),
        }
    }
    log.info(&format!("Finished deployment ({}). Succeeded", state.deployment));
    Ok(state)
}

async fn start(
    output: &Output,
    state: &State,
    regions: Vec<String>,
    started: &mut Started,
    log: &Log,
) -> anyhow::Result<()> {
    started.find(output, state, |_| true)?;
    log.info(&format!("Starting deployment ({}). This will take some time...", state.deployment));
    if started.running > 0 {
        let all = state.processes().count();
        log.info(&format!("{} of {all} processes are already running", started.running));
    }
    started.start(output, state)?;
    let took = started.wait(output, state, regions).await?;
    let took = took.iter().map(|(region, took)| format!("{region} in {} ms", took.as_millis()));
    let took = took.collect::<Vec<_>>().join(", ");
    log.info(&format!("Test write succeeded in every region: {took}"));
    Ok(())
}

fn next_steps(output: &Path, state: &State) -> String {
    let dir = output.display();
    let regions = state.plan.serving_regions();
    let rows = regions.iter().flat_map(|region| {
        let priority = state.plan.failover_priority(region).map(|it| it.to_string());
        let priority = priority.unwrap_or("read".to_owned());
        let endpoints = state.endpoints(region).into_iter();
        let own = endpoints.filter(move |endpoint| endpoint.member_region == *region);
        own.map(move |endpoint| [region.clone(), priority.clone(), endpoint.member, endpoint.url])
    });
    let headings = ["REGION", "PRIORITY", "MEMBER", "ENDPOINT"].map(Column::left);
    let mut text = format!("\n{}", table(headings, rows));
    let endpoints = regions.first().map(|first| state.endpoints(first)).unwrap_or_default();
    let url = endpoints.first().map(|endpoint| endpoint.url.as_str()).unwrap_or_default();
    let at = match output == Path::new(cluster_dir::DIRECTORY) {
        true => String::new(),
        false => format!(" --output {dir}"),
    };
    text.push_str(&format!(
        "\nCross-region endpoints, with emulated latency: {dir}/{endpoints}\n\nNext steps:\n  . \
         {dir}/{environment}\n  etcdctl --cert={dir}/etcdclient.crt --key={dir}/etcdclient.key \
         --endpoints={url} put /registry/greeting hello\n  {kubectl}orrery verify{at}\n  orrery \
         down{at}\n",
        endpoints = cluster_dir::ENDPOINTS,
        environment = cluster_dir::ENVIRONMENT,
        kubectl = kubernetes::next_step(output, state),
    ));
    text
}
