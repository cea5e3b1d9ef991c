//! Executes one test: runs a workload and a nemesis against a cluster, heals it, and performs the
//! final reads.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use orrery_proto::{etcdserverpb::WatchCreateRequest, read_mode::ReadMode};
use rand::{SeedableRng, rngs::StdRng};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use crate::{
    access, admin, bulk,
    check::{self, CheckResult, replay},
    client::{CallError, Client},
    cluster::Cluster,
    history::{History, Kind, MemberIndex, Run},
    nemesis::{Injector, Nemesis, START_DEADLINE},
    observer::{self, Observer},
    recorder::Recorder,
    server::{self, Server},
    workload::{Worker, Workload, WorkloadState},
    world::{self, World},
};

/// Number of concurrent clients.
const CLIENTS: usize = 10;

/// Time allowed for members to converge after the final heal.
const HEAL_DEADLINE: Duration = Duration::from_secs(30);

/// Time for which clients keep running after the final heal.
const COOLDOWN: Duration = Duration::from_secs(2);

/// Number of full-keyspace watchers. Each starts on a different member.
const REFERENCE_WATCHERS: usize = 2;

/// Log fragments that fail a run. The last one indicates inconsistent rows; a corrupt file would
/// fail its checksum earlier.
const PANICS: [&str; 5] =
    ["panicked at", "\"level\":\"panic\"", "\"level\":\"fatal\"", "SIGSEGV", "row does not decode"];

/// Logged when a member refuses to start, which is correct if its files are corrupt. Other
/// unexpected exits are detected separately.
const START_FAILED: &str = "\"msg\":\"failed to start\"";

/// Returns whether a log line fails the run.
fn is_fatal(line: &str) -> bool {
    PANICS.iter().any(|pattern| line.contains(pattern)) && !line.contains(START_FAILED)
}

/// Parameters of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    pub server: Server,
    pub workload: Workload,
    pub nemesis: Nemesis,
    pub seed: u64,
    pub members: usize,
    pub duration: Duration,
    /// Injected bug: makes fsync a no-op.
    pub no_fsync: bool,
    pub clock_shim: Option<PathBuf>,
    /// Enables mutual TLS and authentication.
    pub secure: bool,
    /// `None` keeps the default.
    pub read_mode: Option<ReadMode>,
    /// Start time in RFC 3339 format.
    pub began_at: String,
}

/// Executes `plan` under `dir` and returns the history.
///
/// # Errors
/// Fails on harness errors, which imply nothing about the server.
pub async fn run(plan: &Plan, dir: &Path) -> Result<History> {
    let disk_mib = match (plan.server.kind, plan.nemesis) {
        (server::Kind::Orrery, Nemesis::DiskHung | Nemesis::Gray) => bulk::DISK_MIB,
        _ => world::DISK_MIB,
    };
    let world = World::create(dir, plan.members, disk_mib)?;
    let mut server = plan.server.clone();
    if plan.secure {
        server.flags.extend(access::enable_tls(dir)?);
        server.version.push_str(", with TLS and auth");
    }
    if let Some(mode) = plan.read_mode {
        server.flags.push("--clock-error-bound=1ms".to_owned());
        server.version += &format!(", with {}", mode.name());
    }
    let version = server.version.clone();
    let mut cluster = Cluster::new(world, server, plan.members, plan.clock_shim.clone());
    cluster.no_fsync = plan.no_fsync;
    for i in cluster.all() {
        cluster.start(i)?;
    }
    for i in cluster.all() {
        cluster.wait_ready(i, START_DEADLINE).await.context("failed to start cluster")?;
    }
    let leader = admin::wait_for_leader(&cluster.all(), START_DEADLINE).await?;
    if let Some(mode) = plan.read_mode {
        admin::set_read_mode(leader, mode, plan.members).await.context("setting the read mode")?;
    }
    if plan.secure {
        access::enable_authentication(leader).await.context("failed to enable auth")?;
    }

    let (recorder, shared) = (Recorder::new(), Arc::new(WorkloadState::default()));
    recorder.history().run = Run {
        server: format!("{:?}: {}", plan.server.kind, version).to_lowercase(),
        workload: plan.workload.name().to_owned(),
        nemesis: plan.nemesis.name(),
        seed: plan.seed,
        members: plan.members,
        duration: u64::try_from(plan.duration.as_nanos()).unwrap_or(u64::MAX),
        began_at: plan.began_at.clone(),
    };
    let tasks = Tasks::start(plan, &recorder, &shared).await?;
    let mut injector = Injector::new(cluster, recorder.clone(), plan.seed ^ 1);
    let stop = CancellationToken::new();
    let timer = stop.clone();
    let duration = plan.duration;
    tokio::spawn(async move {
        sleep(duration).await;
        timer.cancel();
    });
    injector.run(plan.nemesis, &stop).await?;
    injector.heal().await.context("healing")?;
    let mut cluster = injector.cluster;
    let converged = converge(&recorder, &mut cluster).await;
    // Keep clients running to measure recovery time.
    sleep(COOLDOWN).await;
    tasks.finish(plan, &recorder, &shared, converged.ok()).await;
    inspect_members(&recorder, &mut cluster);
    drop(cluster);
    let mut history = std::mem::take(&mut *recorder.history());
    compute_recoveries(&mut history);
    Ok(history)
}

/// Runs all checkers that apply to the history.
///
/// # Errors
/// Fails if the workload is unknown.
pub fn check(history: &History) -> Result<Vec<CheckResult>> {
    let name = &history.run.workload;
    let workload = Workload::ALL.into_iter().find(|workload| workload.name() == name);
    Ok(check::all(history, workload.with_context(|| format!("unknown workload {name:?}"))?))
}

/// The client and observer tasks of a run.
struct Tasks {
    clients: JoinSet<()>,
    watchers: JoinSet<()>,
    clients_stop: CancellationToken,
    samples_stop: CancellationToken,
    last: watch::Sender<Option<i64>>,
}

impl Tasks {
    async fn start(plan: &Plan, recorder: &Recorder, shared: &Arc<WorkloadState>) -> Result<Tasks> {
        let (last, last_rx) = watch::channel(None);
        let mut watchers = JoinSet::new();
        for index in 0..REFERENCE_WATCHERS {
            let observer = Observer {
                name: format!("{}-{index}", replay::REFERENCE_WATCHER),
                recorder: recorder.clone(),
                shared: shared.clone(),
                member: index % plan.members,
                members: plan.members,
                request: WatchCreateRequest {
                    key: "\0".into(),
                    range_end: "\0".into(),
                    start_revision: 1,
                    progress_notify: true,
                    prev_kv: true,
                    ..Default::default()
                },
                is_reference: index == 0,
            };
            watchers.spawn(observer.run(last_rx.clone()));
        }
        let mut first = worker(plan, recorder, shared, 0);
        setup(plan.workload, &mut first).await?;
        let (clients_stop, samples_stop) = (CancellationToken::new(), CancellationToken::new());
        tokio::spawn(observer::sample(recorder.clone(), plan.members, samples_stop.clone()));
        let mut clients = JoinSet::new();
        for index in 0..CLIENTS {
            let worker = worker(plan, recorder, shared, index);
            clients.spawn(run_client(plan.workload, worker, clients_stop.clone()));
        }
        Ok(Tasks { clients, watchers, clients_stop, samples_stop, last })
    }

    /// Stops the clients after their current operation, performs the final reads, and waits for the
    /// reference watchers to catch up.
    async fn finish(
        mut self,
        plan: &Plan,
        recorder: &Recorder,
        shared: &Arc<WorkloadState>,
        converged: Option<i64>,
    ) {
        self.clients_stop.cancel();
        while self.clients.join_next().await.is_some() {}
        let mut last = worker(plan, recorder, shared, CLIENTS);
        if converged.is_none() {
            // The cluster never recovered. The checkers report that; there is nothing left to read.
            self.samples_stop.cancel();
            return;
        }
        // The checkers detect a missing final read.
        for member in 0..plan.members {
            last.client.move_to(member);
            if !plan.workload.final_read(&mut last).await.is_err_and(|err| err.is_unavailable()) {
                break;
            }
        }
        let members: Vec<MemberIndex> = (0..plan.members).collect();
        let revision = admin::revision(members[0]).await.ok().or(converged);
        self.last.send_replace(revision);
        let all = async { while self.watchers.join_next().await.is_some() {} };
        let _ = timeout(HEAL_DEADLINE, all).await;
        self.samples_stop.cancel();
        if let Some(revision) = revision {
            hash(recorder, &members, revision).await;
        }
    }
}

fn worker(plan: &Plan, recorder: &Recorder, shared: &Arc<WorkloadState>, index: usize) -> Worker {
    let seed = plan.seed.wrapping_mul(1_000).wrapping_add(index as u64);
    Worker {
        index,
        members: plan.members,
        client: Client::new(recorder.clone(), index % plan.members),
        rng: StdRng::seed_from_u64(seed),
        shared: shared.clone(),
    }
}

async fn setup(workload: Workload, worker: &mut Worker) -> Result<()> {
    let start = Instant::now();
    loop {
        match workload.setup(worker).await {
            Ok(()) => return Ok(()),
            // Safe to retry: setup always writes the same values.
            Err(CallError::Definite(_)) if start.elapsed() < START_DEADLINE => {
                sleep(Duration::from_millis(100)).await;
            }
            Err(err) => bail!("workload setup failed: {:?}", err.failure()),
        }
    }
}

async fn run_client(workload: Workload, mut worker: Worker, stop: CancellationToken) {
    while !stop.is_cancelled() {
        workload.step(&mut worker).await;
        stop.run_until_cancelled(sleep(workload.pause())).await;
    }
}

/// Waits until every member serves a linearizable read. Returns the highest revision.
async fn converge(recorder: &Recorder, cluster: &mut Cluster) -> Result<i64> {
    let began = recorder.now();
    let start = Instant::now();
    let mut newest = 0;
    for i in cluster.all() {
        loop {
            match admin::revision(i).await {
                Ok(revision) => {
                    newest = newest.max(revision);
                    break;
                }
                Err(error) if start.elapsed() > HEAL_DEADLINE => return Err(error),
                Err(_) => sleep(Duration::from_millis(100)).await,
            }
        }
    }
    let took = recorder.now() - began;
    recorder.history().ending.healed_in = Some(took);
    Ok(newest)
}

async fn hash(recorder: &Recorder, members: &[MemberIndex], revision: i64) {
    let start = Instant::now();
    for i in members {
        loop {
            match admin::hash(*i, revision).await {
                Ok(hash) => {
                    let hash = (hash.hash, hash.compact_revision);
                    recorder.history().ending.hashes.insert(*i, hash);
                    break;
                }
                // The member may still be catching up.
                Err(_) if start.elapsed() < HEAL_DEADLINE => {
                    sleep(Duration::from_millis(100)).await;
                }
                Err(_) => break,
            }
        }
    }
    recorder.history().ending.hash_revision = revision;
}

/// Records fatal log lines, unexpected exits and the observed leaders.
fn inspect_members(recorder: &Recorder, cluster: &mut Cluster) {
    for i in cluster.all() {
        let log = std::fs::read(cluster.log(i)).unwrap_or_default();
        let log = String::from_utf8_lossy(&log).into_owned();
        let fatal = log.lines().filter(|line| is_fatal(line));
        let fatal: Vec<_> = fatal.map(|line| (i, line.to_owned())).collect();
        let mut history = recorder.history();
        history.ending.panics.extend(fatal);
        if let Some(code) = cluster.exit_status(i) {
            let recorded = history.ending.ended_alone.iter().any(|(member, _)| *member == i);
            if !recorded {
                history.ending.ended_alone.push((i, code));
            }
        }
        let leaders: Vec<_> = history
            .samples
            .iter()
            .filter_map(|sample| Some((sample.state.as_ref()?, sample.member)))
            .filter(|(state, _)| state.leads)
            .map(|(state, member)| (state.term, member))
            .collect();
        history.ending.leaders.extend(leaders);
    }
}

/// Computes recovery and outage times. The cluster has recovered once a request sent after the
/// fault's end succeeds.
fn compute_recoveries(history: &mut History) {
    let acks = history.quorum_acks();
    let History { faults, ops, .. } = history;
    for fault in faults {
        let after = acks.iter().filter(|(_, began)| *began >= fault.ended);
        fault.recovered = after.map(|(ended, _)| *ended).min();
        let mut last = fault.began;
        for (ended, _) in acks.iter().filter(|(ended, _)| *ended >= fault.began) {
            fault.outage = fault.outage.max(ended - last);
            last = *ended;
            if last > fault.ended {
                break;
            }
        }
        if fault.evidence.is_none() {
            let failed = ops.iter().filter(|op| {
                op.kind != Kind::Ok && op.ended > fault.began && op.began < fault.ended
            });
            let failed = failed.count();
            fault.evidence = (failed > 0).then(|| format!("{failed} operations failed"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panic_is_fatal_but_start_failure_is_not() {
        assert!(is_fatal(r#"{"level":"fatal","msg":"no data to send"}"#));
        assert!(is_fatal(r#"{"level":"warn","error":"revisions: a row does not decode: key"}"#));
        assert!(is_fatal("thread 'main' panicked at src/main.rs:1:1:"));
        assert!(!is_fatal(
            r#"{"level":"fatal","msg":"failed to start","error":"CURRENT corrupted"}"#
        ));
        assert!(!is_fatal(r#"{"level":"info","msg":"ready to serve client requests"}"#));
    }
}
