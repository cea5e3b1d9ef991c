//! Benchmark environment: starts members on pinned cores and measures their resource usage.

use std::{path::PathBuf, process, time::Duration};

use anyhow::{Context, ensure};
use clap::ValueEnum;
use nix::{
    sched::{CpuSet, sched_getaffinity, sched_setaffinity},
    unistd::Pid,
};

use crate::{
    connection::Connection,
    load::{self, LoadStats},
    measurement::{Metric, Unit},
    usage::{self, DiskStats},
};
use orrery_testkit::{
    machine,
    members::{Cluster, Setup},
};

/// Measurement and warm-up time of a closed loop.
const MEASURE_TIME: Duration = Duration::from_secs(3);
const WARM_UP: Duration = Duration::from_millis(500);

/// Larger than any scenario's data.
const QUOTA_BYTES: u64 = 64 << 30;

const THIS_THREAD: Pid = Pid::from_raw(0);

/// Scale at which scenarios run.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Size {
    /// As described in the scenario's title
    Full,
    /// Same data, half the duration
    Brief,
    /// Smoke test; the results are meaningless
    Trial,
}

/// CPU assignment.
#[derive(Clone, Copy)]
pub(crate) struct Cores {
    all: CpuSet,
    members: CpuSet,
    generator: CpuSet,
}

impl Cores {
    /// Assigns the first core to the members and the last to the generator. Requires 2 cores.
    pub(crate) fn detect() -> anyhow::Result<Cores> {
        let all = sched_getaffinity(THIS_THREAD)?;
        let mut cores = (0..CpuSet::count()).filter(|core| all.is_set(*core) == Ok(true));
        let (first, last) = cores.next().zip(cores.next_back()).context("two cores are needed")?;
        let (mut members, mut generator) = (CpuSet::new(), CpuSet::new());
        members.set(first)?;
        generator.set(last)?;
        Ok(Cores { all, members, generator })
    }

    /// Runs `start` with this thread pinned to the members' cores, so that spawned members inherit
    /// them.
    pub(crate) async fn for_members<T>(self, start: impl Future<Output = T>) -> anyhow::Result<T> {
        sched_setaffinity(THIS_THREAD, &self.members)?;
        let result = start.await;
        sched_setaffinity(THIS_THREAD, &self.generator)?;
        Ok(result)
    }
}

/// Configuration for one run of a scenario on one server.
#[derive(Clone)]
pub(crate) struct Env {
    /// Generates the certificates, also if the server is etcd.
    pub(crate) orrery: PathBuf,
    pub(crate) server: PathBuf,
    /// Path to etcd's `benchmark` tool.
    pub(crate) benchmark: PathBuf,
    pub(crate) size: Size,
    pub(crate) cores: Cores,
}

impl Env {
    /// Scales a count to the configured size.
    pub(crate) fn count(&self, full: usize) -> usize {
        if self.size == Size::Trial { full.div_ceil(50).min(2000) } else { full }
    }

    /// Scales a duration to the configured size.
    pub(crate) fn time(&self, full: Duration) -> Duration {
        match self.size {
            Size::Full => full,
            Size::Brief => full / 2,
            Size::Trial => (full / 30).min(Duration::from_secs(2)),
        }
    }

    /// Returns a copy in which members and generator share all cores.
    pub(crate) fn unpinned(&self) -> Env {
        let all = self.cores.all;
        Env { cores: Cores { all, members: all, generator: all }, ..self.clone() }
    }

    /// Starts a new cluster and opens connections round-robin across its members.
    pub(crate) async fn start(&self, mut setup: Setup, connections: usize) -> anyhow::Result<Run> {
        // Flush dirty pages from earlier runs, so that they are not counted for this one.
        nix::unistd::sync();
        setup.binary.clone_from(&self.server);
        if !setup.flags.iter().any(|flag| flag.starts_with("--quota-backend-bytes")) {
            setup.flags.push(format!("--quota-backend-bytes={QUOTA_BYTES}"));
        }
        let (certificates, members) = (setup.certificates(), setup.data_dirs.len());
        if certificates.is_some() {
            // Otherwise etcd serves gRPC through Go's `net/http`, at several times the cost.
            setup.flags.push("--listen-client-http-urls=https://127.0.0.1:0".into());
        }
        let cluster = self.cores.for_members(setup.start()).await?;
        let connect = async |i| {
            let address = cluster.client_address(i % members);
            Connection::open(address, certificates.as_deref()).await
        };
        let connections = load::each(connections, 1, connect).await?;
        Ok(Run { connections, cluster, env: self.clone() })
    }
}

/// A running cluster with its connections. Stopped on drop.
pub(crate) struct Run {
    connections: Vec<Connection>,
    pub(crate) cluster: Cluster,
    env: Env,
}

/// Metrics of one load run.
pub(crate) struct Cost {
    pub(crate) throughput: Metric,
    pub(crate) p50: Metric,
    pub(crate) p99: Metric,
    /// CPU time per request, summed over members.
    pub(crate) cpu: Metric,
    /// Bytes written per request, summed over members.
    pub(crate) written: Metric,
    pub(crate) memory: Metric,
    /// Generator CPU utilization. Near 1, the generator was the bottleneck.
    pub(crate) generator: Metric,
    pub(crate) failed: Metric,
}

impl Cost {
    /// Returns all metrics except `failed`, which is always 0 for a closed loop.
    pub(crate) fn metrics(self) -> Vec<Metric> {
        let Cost { throughput, p50, p99, cpu, written, memory, generator, failed: _ } = self;
        vec![throughput, p50, p99, cpu, written, memory, generator]
    }
}

impl Run {
    /// Returns the connection for the i-th request.
    pub(crate) fn connection(&self, i: usize) -> &Connection {
        &self.connections[i % self.connections.len()]
    }

    /// Closes the connections.
    pub(crate) fn disconnect(self) -> Cluster {
        self.cluster
    }

    pub(crate) fn pids(&self) -> impl Iterator<Item = u32> {
        self.cluster.indices().into_iter().map(|i| self.cluster.pid(i))
    }

    /// Returns the total CPU time of all members.
    pub(crate) fn cpu_seconds(&self) -> anyhow::Result<f64> {
        self.pids().map(usage::cpu_seconds).sum()
    }

    /// Returns the total RSS of all members.
    pub(crate) fn resident_bytes(&self) -> f64 {
        self.pids().map(machine::resident_bytes).sum::<u64>() as f64
    }

    pub(crate) fn disk(&self) -> anyhow::Result<DiskStats> {
        DiskStats::read(self.cluster.data_dir(0))
    }

    /// Measures a [`load::closed`] loop after a warm-up.
    pub(crate) async fn saturate(
        &self,
        clients: usize,
        request: impl AsyncFn(usize) -> anyhow::Result<()>,
    ) -> anyhow::Result<Cost> {
        self.saturate_for(MEASURE_TIME, clients, request).await
    }

    /// Like `saturate`, with a custom duration.
    pub(crate) async fn saturate_for(
        &self,
        time: Duration,
        clients: usize,
        request: impl AsyncFn(usize) -> anyhow::Result<()>,
    ) -> anyhow::Result<Cost> {
        let clients = self.env.count(clients);
        load::closed(clients, self.env.time(WARM_UP), &request).await?;
        self.cost(load::closed(clients, self.env.time(time), &request)).await
    }

    /// Measures `load`. Fails if no request succeeds.
    pub(crate) async fn cost(
        &self,
        load: impl Future<Output = anyhow::Result<LoadStats>>,
    ) -> anyhow::Result<Cost> {
        let own = || usage::cpu_seconds(process::id());
        let (members, generator, disk) = (self.cpu_seconds()?, own()?, self.disk()?);
        let mut stats = load.await?;
        let (members, generator) = (self.cpu_seconds()? - members, own()? - generator);
        let (written, done) = ((self.disk()? - disk).written_bytes, stats.succeeded());
        ensure!(done > 0.0, "all {} requests failed", stats.failed);
        let busy = generator / stats.elapsed.as_secs_f64();
        Ok(Cost {
            throughput: Metric::new("per second", Unit::Count, stats.per_second()),
            p50: Metric::new("p50", Unit::Seconds, stats.latency(0.5)),
            p99: Metric::new("p99", Unit::Seconds, stats.latency(0.99)),
            cpu: Metric::new("CPU time", Unit::Seconds, members / done),
            written: Metric::new("written", Unit::Bytes, (written / done).round()),
            memory: Metric::new("memory", Unit::Bytes, self.resident_bytes()),
            generator: Metric::new("generator CPU load", Unit::Count, busy),
            failed: Metric::new("failed", Unit::Count, stats.failed as f64),
        })
    }
}
