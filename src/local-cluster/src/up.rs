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
mod protections;

use std::{
    ffi::OsString,
    fs,
    path::{Path, PathBuf},
    process::ExitCode,
};

use anyhow::{Context, anyhow, ensure};
use clap::Parser;

pub(super) use self::certificates::files as certificate_files;
use self::{launch::Launcher, log::Log, model::ApiModel, plan::Plan, ports::Ports};
use super::{
    chaos,
    cluster_dir::{self, ClusterDir, State},
    down,
};
use orrery_cli::{
    Invocation, parse,
    table::{Column, table},
};
use orrery_cli::{
    client::Connection,
    rate_limit::{self, Change},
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

    /// Cluster-wide rate limit in request units per second; see `orrery rate-limit`.
    #[arg(long, value_name = "RATE")]
    throughput: Option<u32>,

    /// Cluster name.
    #[arg(long, value_name = "NAME")]
    dns_prefix: Option<String>,

    /// Inter-region round-trip times: {"names": [...], "milliseconds": [[...]]} [default: Azure's].
    #[arg(long, value_name = "FILE")]
    matrix: Option<PathBuf>,

    /// Path or name of an etcd binary to run instead of Orrery.
    #[arg(long, value_name = "BINARY")]
    server: Option<PathBuf>,

    /// First port to use on 127.0.0.1; 0 picks any free ports [default: first free range from
    /// 23790].
    #[arg(long, value_name = "PORT")]
    port: Option<u16>,

    /// Run Docker Compose containers instead of processes.
    #[arg(long)]
    compose: bool,

    /// Encrypt the members' data, with a key in the cluster's directory. It stays on.
    #[arg(long)]
    encrypt: bool,

    /// Back up continuously to the cluster's directory, with a key in it. It stays on.
    #[arg(long)]
    backup: bool,

    /// Also start a Kubernetes control plane on the cluster, with nodes simulated by kwok.
    #[arg(long, conflicts_with = "compose")]
    kubernetes: bool,

    /// Directory containing kube-apiserver, kube-controller-manager, kube-scheduler, kwok and
    /// kubectl [default: search PATH].
    #[arg(long, value_name = "DIR", requires = "kubernetes")]
    kubernetes_programs: Option<PathBuf>,

    /// Directory for the cluster's data, certificates and logs.
    #[arg(long, short = 'o', value_name = "DIR", default_value = cluster_dir::DIRECTORY)]
    #[arg(alias = "output-directory", visible_alias = "dir")]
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
    fn ignored_flags(&self) -> impl Iterator<Item = &'static str> {
        let flags = [
            ("--subscription-id", &self.subscription_id),
            ("--client-id", &self.client_id),
            ("--client-secret", &self.client_secret),
            ("--resource-group", &self.resource_group),
        ];
        flags.into_iter().filter(|(_, value)| value.is_some()).map(|(flag, _)| flag)
    }

    /// Returns the rate limits from the API model, then the one from `--throughput`. They are
    /// applied once the cluster is running.
    fn rate_limits(&self) -> anyhow::Result<Vec<Change>> {
        let model = self.api_model.as_deref().map(plan::read).transpose()?;
        let from_file = model.as_ref().and_then(ApiModel::throughput).cloned();
        let sources = [
            ("databaseAccount.throughput", from_file),
            ("--throughput", self.throughput.map(Into::into)),
        ];
        let read = |(source, json): (&str, Option<serde_json::Value>)| {
            Some(Change::from_json(&json?).map_err(|err| anyhow!("{source}: {err}")))
        };
        sources.into_iter().filter_map(read).collect()
    }

    /// Switches on the protections that the flags ask for and `state` lacks.
    fn with_protections(&self, output: &ClusterDir, mut state: State) -> anyhow::Result<State> {
        if self.encrypt && !state.is_encrypted {
            protections::check_can_enable("--encrypt", output, &state)?;
            state.is_encrypted = true;
        }
        if self.backup && !state.has_backup {
            protections::check_can_enable("--backup", output, &state)?;
            state.has_backup = true;
        }
        Ok(state)
    }

    /// Returns true if no flag specifies the cluster, so any existing cluster matches.
    fn is_unspecified(&self) -> bool {
        let names = [&self.location, &self.dns_prefix, &self.witness];
        let files = [&self.api_model, &self.matrix, &self.server];
        self.regions.is_empty()
            && self.read_regions.is_none()
            && self.members_per_region.is_none()
            && names.into_iter().all(Option::is_none)
            && files.into_iter().all(Option::is_none)
    }
}

/// Runs the command. The first argument is `up`.
pub(super) fn run(args: Vec<OsString>) -> anyhow::Result<ExitCode> {
    let args: Arguments = match parse(args).map_err(|err| anyhow!("up: {}", err.message))? {
        Invocation::Print(text) => return Ok(orrery_cli::succeed(&text)),
        Invocation::Run(args) => args,
    };
    let log = Log::start();
    let output = ClusterDir::new(&args.output).context("up")?;
    let rate_limits = args.rate_limits().context("up")?;
    let plane = kubernetes::prepare(&args, &output, &log).context("up")?;
    let state = up(&args, &output, &log).context("up")?;
    let state = match plane {
        Some(plane) => plane.up(&output, state, &log).context("up")?,
        None => state,
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    for change in &rate_limits {
        runtime.block_on(limit_rates(&output, change)).context("up: throughput")?;
    }
    let state = runtime.block_on(bootstrap::refresh_priorities(&output, state));
    Ok(orrery_cli::succeed(&next_steps(&args.output, &state)))
}

async fn limit_rates(output: &ClusterDir, change: &Change) -> anyhow::Result<()> {
    let mut connection = Connection::with_defaults();
    crate::use_local_cluster(&mut connection, Some(output.dir()))?;
    let result = rate_limit::apply(&connection, Some(change)).await;
    result.map(drop).map_err(|failure| anyhow!(failure.message))
}

fn up(args: &Arguments, output: &ClusterDir, log: &Log) -> anyhow::Result<State> {
    let Some(existing) = output.state()? else {
        let (plan, model) = Plan::resolve(args, None, log)?;
        return create(args, output, plan, &model, log);
    };
    let first = existing.ports.members.first().map(|ports| ports.client);
    ensure!(
        args.port.is_none_or(|port| port == 0 || Some(port) == first),
        "cannot change the ports of the existing cluster in {}: omit --port",
        output.dir().display()
    );
    ensure!(
        existing.is_contained || !args.compose,
        "the cluster in {} runs as processes; run orrery down first, or use another --output",
        output.dir().display()
    );
    if existing.is_contained {
        compose::check()?;
    }
    let evicted = members::evicted(output, &existing);
    let mut state = args.with_protections(output, existing.clone())?;
    state.joining.extend(evicted.iter().filter(|name| !existing.is_joining(name)).cloned());
    let next = match args.is_unspecified() {
        true => None,
        false => {
            let (plan, mut model) = Plan::resolve(args, Some(state.target_plan()), log)?;
            if args.api_model.is_none() {
                model.document =
                    output.read_json(cluster_dir::API_MODEL)?.unwrap_or(model.document);
            }
            let next = (plan != *state.target_plan()).then(|| state.begin_change(&plan, args.port));
            next.transpose()?.map(|next| (next, model))
        }
    };
    let _lock = output.lock()?;
    ensure!(output.state()?.as_ref() == Some(&existing), "{}", concurrent_run_error(output));
    certificates::generate(output.dir(), &state)?;
    protections::prepare(output, &state)?;
    files::write(output, &state, None)?;
    for name in evicted {
        if let Some(path) = members::quarantine(output, &state, &name)? {
            let path = path.display();
            log.warn(&format!("{name} was evicted and will rejoin; its old data is in {path}"));
        }
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    if let Err(error) = runtime.block_on(chaos::clear_leftovers(output, &state)) {
        log.warn(&format!("{error:#}"));
    }
    bring_up(output, state, next, log)
}

/// Creates and starts a new cluster.
fn create(
    args: &Arguments,
    output: &ClusterDir,
    plan: Plan,
    model: &ApiModel,
    log: &Log,
) -> anyhow::Result<State> {
    let deployment = format!("{}-{}", plan.cluster, rand::random_range(100_000_000..u32::MAX));
    if args.compose {
        ensure!(
            plan.server.is_none(),
            "--server conflicts with --compose: containers always run Orrery"
        );
        compose::check()?;
    }
    let ports = Ports::choose(&plan, args.port)?;
    let state = State { is_contained: args.compose, ..State::new(deployment, plan, ports) };
    let state = args.with_protections(output, state)?;
    let existed = output.dir().exists();
    fs::create_dir_all(output.dir()).with_context(|| output.dir().display().to_string())?;
    let _lock = output.lock()?;
    ensure!(!output.path(cluster_dir::STATE).exists(), "{}", concurrent_run_error(output));
    // Write the state file first, so that `up` and `down` recognize an interrupted run.
    let written = files::write(output, &state, Some(model))
        .and_then(|()| certificates::generate(output.dir(), &state))
        .and_then(|()| protections::prepare(output, &state));
    let result = written.and_then(|()| bring_up(output, state.clone(), None, log));
    if result.is_err() {
        // Clean up after a cluster that never came up.
        let _ = down::stop_all(output, &state);
        let _ = down::remove(output, &state);
        if !existed {
            let _ = fs::remove_dir(output.dir());
        }
    }
    result
}

fn concurrent_run_error(output: &ClusterDir) -> String {
    format!("a concurrent orrery up or down modified {}", output.dir().display())
}

/// Starts any stopped processes, then applies the pending reconfiguration.
fn bring_up(
    output: &ClusterDir,
    mut state: State,
    next: Option<(State, ApiModel)>,
    log: &Log,
) -> anyhow::Result<State> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut launcher = Launcher::default();
    let stable = next.as_ref().map_or(&state, |(next, _)| next).stable_regions();
    let result = runtime.block_on(start(output, &state, stable, &mut launcher, log));
    if result.is_err() {
        launcher.stop(output);
    }
    result?;
    if let Some((next, model)) = next {
        runtime.block_on(members::check_quorum(output, &next))?;
        certificates::extend(output.dir(), &state, &next)?;
        state = next;
        files::write(output, &state, Some(&model))?;
    }
    let unfinished = "reconfiguration is incomplete; run orrery up again to resume it";
    let is_changing = state.change.is_some();
    if is_changing {
        if state.is_contained {
            compose::recreate_network(output, &state)?;
        }
        runtime.block_on(launch::load_topology(output, &state))?;
    }
    let result = runtime.block_on(members::reconcile(output, &mut state, log));
    let policy = if is_changing { result.context(unfinished)? } else { result? };
    if matches!(policy, bootstrap::PolicyStatus::Created | bootstrap::PolicyStatus::Existing) {
        match runtime.block_on(bootstrap::place_leader(output, &state)) {
            Ok(region) => log.info(&format!("The leader is in {region}")),
            // Not fatal: the cluster still serves requests.
            Err(error) => log.warn(&format!("{error:#}")),
        }
    }
    log.info(&format!("Finished deployment ({}). Succeeded", state.deployment));
    Ok(state)
}

async fn start(
    output: &ClusterDir,
    state: &State,
    regions: Vec<String>,
    launcher: &mut Launcher,
    log: &Log,
) -> anyhow::Result<()> {
    launcher.find_stopped(output, state, |_| true)?;
    log.info(&format!("Starting deployment ({}). This will take some time...", state.deployment));
    if launcher.running > 0 {
        let total = state.processes().count();
        log.info(&format!("{} of {total} processes are already running", launcher.running));
    }
    launcher.start(output, state)?;
    let latency = launcher.wait(output, state, regions).await?;
    let latency =
        latency.iter().map(|(region, time)| format!("{region} in {} ms", time.as_millis()));
    let latency = latency.collect::<Vec<_>>().join(", ");
    log.info(&format!("Test write succeeded in every region: {latency}"));
    Ok(())
}

fn next_steps(output: &Path, state: &State) -> String {
    let dir = orrery_types::shell::quote(output);
    let regions = state.plan.serving_regions();
    let rows = regions.iter().flat_map(|region| {
        let priority = state.plan.failover_priority(region).map(|n| n.to_string());
        let priority = priority.unwrap_or("read".to_owned());
        let endpoints = state.endpoints(region).into_iter();
        let local = endpoints.filter(move |endpoint| endpoint.member_region == *region);
        local.map(move |endpoint| [region.clone(), priority.clone(), endpoint.member, endpoint.url])
    });
    let headings = ["REGION", "PRIORITY", "MEMBER", "ENDPOINT"].map(Column::left);
    let mut text = format!("\n{}", table(headings, rows));
    let endpoints = regions.first().map(|first| state.endpoints(first)).unwrap_or_default();
    let url = endpoints.first().map(|endpoint| endpoint.url.as_str()).unwrap_or_default();
    let dir_flag = match output == Path::new(cluster_dir::DIRECTORY) {
        true => String::new(),
        false => format!(" --output {dir}"),
    };
    text.push_str(&format!(
        "\nCross-region endpoints, with emulated latency: {dir}/{endpoints}\n\nNext steps:\n  . \
         {dir}/{environment}\n  etcdctl --cert={dir}/etcdclient.crt --key={dir}/etcdclient.key \
         --endpoints={url} put /registry/greeting hello\n  {kubectl}orrery verify{dir_flag}\n  \
         orrery down{dir_flag}\n",
        endpoints = cluster_dir::ENDPOINTS,
        environment = cluster_dir::ENVIRONMENT,
        kubectl = kubernetes::next_step(output, state),
    ));
    text
}
