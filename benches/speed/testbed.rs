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
    load::{self, Outcome},
    measurement::{Figure, Unit},
    usage::{self, Disk},
};
use testkit::{
    machine,
    members::{Cluster, Setup},
};

/// Measurement and warm-up time of a closed loop.
const MEASURED: Duration = Duration::from_secs(3);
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
    pub(crate) fn of_this_process() -> anyhow::Result<Cores> {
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
        let started = start.await;
        sched_setaffinity(THIS_THREAD, &self.generator)?;
        Ok(started)
    }
}

/// Configuration for one run of a scenario on one server.
#[derive(Clone)]
pub(crate) struct Stage {
    pub(crate) server: PathBuf,
    /// Path to etcd's `benchmark` tool.
    pub(crate) benchmark: PathBuf,
    pub(crate) size: Size,
    pub(crate) cores: Cores,
}

impl Stage {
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
    pub(crate) fn shared(&self) -> Stage {
        let all = self.cores.all;
        Stage { cores: Cores { all, members: all, generator: all }, ..self.clone() }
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
        let connect = async |number| {
            let address = cluster.client_address(number % members);
            Connection::open(address, certificates.as_deref()).await
        };
        let connections = load::each(connections, 1, connect).await?;
        Ok(Run { connections, cluster, stage: self.clone() })
    }
}

/// A running cluster with its connections. Stopped on drop.
pub(crate) struct Run {
    connections: Vec<Connection>,
    pub(crate) cluster: Cluster,
    stage: Stage,
}

/// Metrics of one load run.
pub(crate) struct Cost {
    pub(crate) throughput: Figure,
    pub(crate) p50: Figure,
    pub(crate) p99: Figure,
    /// CPU time per request, summed over members.
    pub(crate) processor: Figure,
    /// Bytes written per request, summed over members.
    pub(crate) written: Figure,
    pub(crate) memory: Figure,
    /// Generator CPU utilization. Near 1, the generator was the bottleneck.
    pub(crate) generator: Figure,
    pub(crate) failed: Figure,
}

impl Cost {
    /// Returns all metrics except `failed`, which is always 0 for a closed loop.
    pub(crate) fn figures(self) -> Vec<Figure> {
        let Cost { throughput, p50, p99, processor, written, memory, generator, failed: _ } = self;
        vec![throughput, p50, p99, processor, written, memory, generator]
    }
}

impl Run {
    /// Returns the connection for the i-th request.
    pub(crate) fn connection(&self, number: usize) -> &Connection {
        &self.connections[number % self.connections.len()]
    }

    /// Closes the connections.
    pub(crate) fn disconnect(self) -> Cluster {
        self.cluster
    }

    pub(crate) fn pids(&self) -> impl Iterator<Item = u32> {
        self.cluster.indices().into_iter().map(|at| self.cluster.pid(at))
    }

    /// Returns the total CPU time of all members.
    pub(crate) fn processor_seconds(&self) -> anyhow::Result<f64> {
        self.pids().map(usage::processor_seconds).sum()
    }

    /// Returns the total RSS of all members.
    pub(crate) fn resident_bytes(&self) -> f64 {
        self.pids().map(machine::resident_bytes).sum::<u64>() as f64
    }

    pub(crate) fn disk(&self) -> anyhow::Result<Disk> {
        Disk::of(self.cluster.data_dir(0))
    }

    /// Measures a [`load::closed`] loop after a warm-up.
    pub(crate) async fn at_full_load(
        &self,
        clients: usize,
        request: impl AsyncFn(usize) -> anyhow::Result<()>,
    ) -> anyhow::Result<Cost> {
        self.at_full_load_for(MEASURED, clients, request).await
    }

    /// Like `saturate`, with a custom duration.
    pub(crate) async fn at_full_load_for(
        &self,
        time: Duration,
        clients: usize,
        request: impl AsyncFn(usize) -> anyhow::Result<()>,
    ) -> anyhow::Result<Cost> {
        let clients = self.stage.count(clients);
        load::closed(clients, self.stage.time(WARM_UP), &request).await?;
        self.cost(load::closed(clients, self.stage.time(time), &request)).await
    }

    /// Measures `load`. Fails if no request succeeds.
    pub(crate) async fn cost(
        &self,
        load: impl Future<Output = anyhow::Result<Outcome>>,
    ) -> anyhow::Result<Cost> {
        let own = || usage::processor_seconds(process::id());
        let (members, generator, disk) = (self.processor_seconds()?, own()?, self.disk()?);
        let mut outcome = load.await?;
        let (members, generator) = (self.processor_seconds()? - members, own()? - generator);
        let (written, done) = ((self.disk()? - disk).written_bytes, outcome.done());
        ensure!(done > 0.0, "all {} requests failed", outcome.failed);
        let busy = generator / outcome.took.as_secs_f64();
        Ok(Cost {
            throughput: Figure::new("per second", Unit::Count, outcome.per_second()),
            p50: Figure::new("p50", Unit::Seconds, outcome.latency(0.5)),
            p99: Figure::new("p99", Unit::Seconds, outcome.latency(0.99)),
            processor: Figure::new("processor time", Unit::Seconds, members / done),
            written: Figure::new("written", Unit::Bytes, (written / done).round()),
            memory: Figure::new("memory", Unit::Bytes, self.resident_bytes()),
            generator: Figure::new("generator busy", Unit::Count, busy),
            failed: Figure::new("failed", Unit::Count, outcome.failed as f64),
        })
    }
}
