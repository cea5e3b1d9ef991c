//! Measures the write gap when the leader of a three-member cluster fails.
//!
//! Writes are sent open-loop to all endpoints, so a client waiting on a lost request does not
//! inflate the gap. The gap is the longest time between two acknowledgements around the fault,
//! across all clients.

use std::{
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use base::proto::etcdserverpb::{PutRequest, kv_client::KvClient};
use clap::Args;
use serde::Serialize;
use tokio::{
    task::JoinSet,
    time::{MissedTickBehavior, interval, sleep, timeout},
};
use tonic::transport::Channel;

use crate::{Server, Servers};
use testkit::{members::Cluster, statistics::quantile};

const MEMBERS: usize = 3;

/// Interval between writes, and so the resolution of the measurement.
const WRITE_INTERVAL: Duration = Duration::from_millis(2);

/// Timeout per write. Also bounds the number of writes in flight.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// Duration of load before each fault.
const BEFORE: Duration = Duration::from_millis(700);

/// Minimum observation time after each fault. Extended until writes recover.
const AFTER: Duration = Duration::from_secs(3);

/// Acknowledgements required in the last 500 ms for writes to count as recovered.
const RECOVERED_WRITES: usize = 100;

const RECOVERY_DEADLINE: Duration = Duration::from_secs(30);

#[derive(Args, Clone, Copy)]
pub(crate) struct GapArgs {
    /// Number of leader kills, and of graceful stops, per server
    #[arg(long, default_value_t = 30)]
    times: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Fault {
    Kill,
    Stop,
}

#[derive(Serialize)]
pub(crate) struct Sample {
    server: Server,
    fault: Fault,
    gap_millis: f64,
}

/// Measures one server after the other, because even an idle cluster would disturb the other.
pub(crate) async fn measure(servers: &Servers, args: GapArgs) -> anyhow::Result<Vec<Sample>> {
    let mut samples = Vec::new();
    for server in [Server::Orrery, Server::Etcd] {
        for fault in [Fault::Kill, Fault::Stop] {
            println!("{} x {fault:?} of the {server:?} leader", args.times);
            let mut cluster = servers.setup(server, MEMBERS).start().await;
            let writes = WriteLoad::start(&cluster)?;
            for _ in 0..args.times {
                let gap_millis = measure_gap(&mut cluster, fault, &writes).await?;
                samples.push(Sample { server, fault, gap_millis });
            }
        }
    }
    Ok(samples)
}

async fn measure_gap(
    cluster: &mut Cluster,
    fault: Fault,
    writes: &WriteLoad,
) -> anyhow::Result<f64> {
    let leader = cluster.leader().await;
    writes.reset();
    sleep(BEFORE).await;
    let start = Instant::now();
    match fault {
        Fault::Kill => cluster.kill(&[leader]),
        Fault::Stop => cluster.stop(leader).await,
    }
    while start.elapsed() < AFTER || !writes.is_recovered() {
        anyhow::ensure!(start.elapsed() < RECOVERY_DEADLINE, "writes did not recover");
        sleep(WRITE_INTERVAL).await;
    }
    let gap = writes.longest_gap();
    cluster.restart(&[leader]).await.map_err(anyhow::Error::msg)?;
    sleep(BEFORE).await;
    Ok(gap.as_secs_f64() * 1e3)
}

/// Fixed-rate write load that records acknowledgement times. Stops on drop.
struct WriteLoad {
    acknowledged: Arc<Mutex<Vec<Instant>>>,
    _task: JoinSet<()>,
}

impl WriteLoad {
    fn start(cluster: &Cluster) -> anyhow::Result<WriteLoad> {
        let channels: Result<Vec<Channel>, tonic::transport::Error> = cluster
            .endpoints()
            .into_iter()
            .map(|endpoint| Ok(Channel::from_shared(endpoint).expect("a URL").connect_lazy()))
            .collect();
        let acknowledged = Arc::default();
        let mut task = JoinSet::new();
        task.spawn(write_loop(channels?, Arc::clone(&acknowledged)));
        Ok(WriteLoad { acknowledged, _task: task })
    }

    fn times(&self) -> std::sync::MutexGuard<'_, Vec<Instant>> {
        self.acknowledged.lock().expect("lock poisoned")
    }

    fn reset(&self) {
        self.times().clear();
    }

    fn is_recovered(&self) -> bool {
        let recent = |at: &&Instant| at.elapsed() < Duration::from_millis(500);
        self.times().iter().rev().take_while(recent).count() >= RECOVERED_WRITES
    }

    fn longest_gap(&self) -> Duration {
        let times = self.times();
        times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default()
    }
}

async fn write_loop(channels: Vec<Channel>, acknowledged: Arc<Mutex<Vec<Instant>>>) {
    let mut ticks = interval(WRITE_INTERVAL);
    // Do not burst after missed ticks.
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut writes = JoinSet::new();
    for (i, channel) in channels.iter().cycle().enumerate() {
        ticks.tick().await;
        let mut client = KvClient::new(channel.clone());
        let acknowledged = Arc::clone(&acknowledged);
        writes.spawn(async move {
            let key = format!("{:08}", i % 1000).into();
            let request = PutRequest { key, value: "value".into(), ..PutRequest::default() };
            if let Ok(Ok(_)) = timeout(WRITE_TIMEOUT, client.put(request)).await {
                let mut times = acknowledged.lock().expect("lock poisoned");
                times.push(Instant::now());
            }
        });
        while writes.try_join_next().is_some() {}
    }
}

pub(crate) fn print(samples: &[Sample]) {
    println!("{:<8} {:<6} {:>5} {:>10} {:>10}", "server", "fault", "times", "p50 ms", "max ms");
    for server in [Server::Orrery, Server::Etcd] {
        for fault in [Fault::Kill, Fault::Stop] {
            let matching = samples.iter().filter(|s| s.server == server && s.fault == fault);
            let mut gaps: Vec<f64> = matching.map(|sample| sample.gap_millis).collect();
            let (p50, max) = (quantile(&mut gaps, 0.5), quantile(&mut gaps, 1.0));
            let (server, fault) = (format!("{server:?}"), format!("{fault:?}"));
            println!("{server:<8} {fault:<6} {:>5} {p50:>10.1} {max:>10.1}", gaps.len());
        }
    }
}
