//! Where one server has its turn: its members on their cores, and what a load costs them.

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

/// How long a closed loop is measured, and how long it runs before that.
const MEASURED: Duration = Duration::from_secs(3);
const WARM_UP: Duration = Duration::from_millis(500);

/// More than any row stores.
const QUOTA_BYTES: u64 = 64 << 30;

const THIS_THREAD: Pid = Pid::from_raw(0);

/// How much of each row is done.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Size {
    /// As its title says
    Full,
    /// The same data, for half the time
    Brief,
    /// Just enough to see that it runs; the figures mean nothing
    Trial,
}

/// Which cores are whose.
#[derive(Clone, Copy)]
pub(crate) struct Cores {
    all: CpuSet,
    members: CpuSet,
    generator: CpuSet,
}

impl Cores {
    /// The first core for the members and the last for the generator; an error without two.
    pub(crate) fn of_this_process() -> anyhow::Result<Cores> {
        let all = sched_getaffinity(THIS_THREAD)?;
        let mut cores = (0..CpuSet::count()).filter(|core| all.is_set(*core) == Ok(true));
        let (first, last) = cores.next().zip(cores.next_back()).context("two cores are needed")?;
        let (mut members, mut generator) = (CpuSet::new(), CpuSet::new());
        members.set(first)?;
        generator.set(last)?;
        Ok(Cores { all, members, generator })
    }

    /// Runs something that starts members, which inherit the cores of this thread.
    pub(crate) async fn for_members<T>(self, start: impl Future<Output = T>) -> anyhow::Result<T> {
        sched_setaffinity(THIS_THREAD, &self.members)?;
        let started = start.await;
        sched_setaffinity(THIS_THREAD, &self.generator)?;
        Ok(started)
    }
}

/// What a row is given for one turn of one server.
#[derive(Clone)]
pub(crate) struct Stage {
    pub(crate) server: PathBuf,
    /// etcd's tool of that name.
    pub(crate) benchmark: PathBuf,
    pub(crate) size: Size,
    pub(crate) cores: Cores,
}

impl Stage {
    /// How many of something there are at this size.
    pub(crate) fn count(&self, full: usize) -> usize {
        if self.size == Size::Trial { full.div_ceil(50).min(2000) } else { full }
    }

    /// How long something lasts at this size.
    pub(crate) fn time(&self, full: Duration) -> Duration {
        match self.size {
            Size::Full => full,
            Size::Brief => full / 2,
            Size::Trial => (full / 30).min(Duration::from_secs(2)),
        }
    }

    /// The same stage with all cores for everybody.
    pub(crate) fn shared(&self) -> Stage {
        let all = self.cores.all;
        Stage { cores: Cores { all, members: all, generator: all }, ..self.clone() }
    }

    /// Starts new members, and opens connections to them in turn.
    pub(crate) async fn start(&self, mut setup: Setup, connections: usize) -> anyhow::Result<Run> {
        // What earlier turns have left to write must not count for this one.
        nix::unistd::sync();
        setup.binary.clone_from(&self.server);
        if !setup.flags.iter().any(|flag| flag.starts_with("--quota-backend-bytes")) {
            setup.flags.push(format!("--quota-backend-bytes={QUOTA_BYTES}"));
        }
        let (certificates, members) = (setup.certificates(), setup.data_dirs.len());
        if certificates.is_some() {
            // Or etcd serves gRPC through Go's general web server, at several times the cost.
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

/// Running members, which end with this.
pub(crate) struct Run {
    connections: Vec<Connection>,
    pub(crate) cluster: Cluster,
    stage: Stage,
}

/// What a load has cost.
pub(crate) struct Cost {
    pub(crate) throughput: Figure,
    pub(crate) p50: Figure,
    pub(crate) p99: Figure,
    /// Of all members, for each request.
    pub(crate) processor: Figure,
    /// By all members, for each request.
    pub(crate) written: Figure,
    pub(crate) memory: Figure,
    /// Near 1, the generator was the limit.
    pub(crate) generator: Figure,
    pub(crate) failed: Figure,
}

impl Cost {
    /// All that a closed loop has to show: none of its requests has failed.
    pub(crate) fn figures(self) -> Vec<Figure> {
        let Cost { throughput, p50, p99, processor, written, memory, generator, failed: _ } = self;
        vec![throughput, p50, p99, processor, written, memory, generator]
    }
}

impl Run {
    /// The connection for the request with this number.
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

    /// Of all members, so far.
    pub(crate) fn processor_seconds(&self) -> anyhow::Result<f64> {
        self.pids().map(usage::processor_seconds).sum()
    }

    /// Of all members, now.
    pub(crate) fn resident_bytes(&self) -> f64 {
        self.pids().map(machine::resident_bytes).sum::<u64>() as f64
    }

    pub(crate) fn disk(&self) -> anyhow::Result<Disk> {
        Disk::of(self.cluster.data_dir(0))
    }

    /// What a [`load::closed`] loop costs once it is warm.
    pub(crate) async fn at_full_load(
        &self,
        clients: usize,
        request: impl AsyncFn(usize) -> anyhow::Result<()>,
    ) -> anyhow::Result<Cost> {
        self.at_full_load_for(MEASURED, clients, request).await
    }

    /// The same, measured for another time than the usual one.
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

    /// What any load costs; an error if none of its requests succeeds.
    pub(crate) async fn cost(
        &self,
        load: impl Future<Output = anyhow::Result<Outcome>>,
    ) -> anyhow::Result<Cost> {
        let own = || usage::processor_seconds(process::id());
        let (members, generator, disk) = (self.processor_seconds()?, own()?, self.disk()?);
        let mut outcome = load.await?;
        let (members, generator) = (self.processor_seconds()? - members, own()? - generator);
        let (written, done) = ((self.disk()? - disk).written_bytes, outcome.done());
        ensure!(done > 0.0, "all {} requests have failed", outcome.failed);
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
