//! Background load: a fixed-rate generator that retries on `Unavailable`, and a sequential writer.

use std::{
    error::Error,
    sync::{Arc, Mutex, MutexGuard},
    time::{Duration, Instant},
};

use base::proto::etcdserverpb::{PutRequest, RangeRequest, kv_client::KvClient};
use tokio::{
    sync::watch,
    task::{JoinHandle, JoinSet},
    time::{MissedTickBehavior, interval, sleep, timeout},
};
use tonic::{Code, Status, transport::Channel};

/// Timeout for one attempt, after which the client moves on from an unresponsive member.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);

/// Total time allowed for a request, including retries.
const REQUEST_DEADLINE: Duration = Duration::from_secs(10);

/// Backoff between attempts, as in clientv3.
const RETRY_BACKOFF: Duration = Duration::from_millis(25);

/// Request outcomes as seen by the clients.
#[derive(Debug, Default)]
pub struct LoadStats {
    /// The time at which each write was acknowledged.
    acknowledged: Vec<Instant>,
    pub requests: u64,
    /// Attempts that were unavailable or timed out, and were retried on another member.
    pub retries: u64,
    /// The final error of each failed request.
    pub failed: Vec<String>,
}

impl LoadStats {
    /// Returns the longest interval without an acknowledged write, across all clients.
    pub fn longest_gap(&mut self) -> Duration {
        self.acknowledged.sort_unstable();
        let gaps = self.acknowledged.windows(2).map(|pair| pair[1] - pair[0]);
        gaps.max().unwrap_or_default()
    }
}

/// Sends writes and linearizable reads at a fixed rate, round-robin over the members.
pub struct Load {
    stats: Arc<Mutex<LoadStats>>,
    stop: watch::Sender<bool>,
    task: JoinHandle<()>,
}

impl Load {
    /// Starts the load. `period` is the time between requests, and so the smallest measurable gap.
    pub fn start(members: Vec<Channel>, period: Duration) -> Load {
        let members: Vec<Client> = members.into_iter().map(Client::new).collect();
        let (stats, stop) = (Arc::default(), watch::Sender::new(false));
        let task = tokio::spawn(run_load(members, period, Arc::clone(&stats), stop.subscribe()));
        Load { stats, stop, task }
    }

    /// Stops the load and waits for in-flight requests.
    pub async fn finish(self) -> LoadStats {
        self.stop.send_replace(true);
        self.task.await.expect("load task panicked");
        std::mem::take(&mut *lock(&self.stats))
    }
}

type Client = KvClient<Channel>;

fn lock(stats: &Mutex<LoadStats>) -> MutexGuard<'_, LoadStats> {
    stats.lock().expect("lock poisoned")
}

async fn run_load(
    members: Vec<Client>,
    period: Duration,
    stats: Arc<Mutex<LoadStats>>,
    stop: watch::Receiver<bool>,
) {
    let mut ticks = interval(period);
    // Do not send missed ticks as a burst.
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut requests = JoinSet::new();
    for number in 0.. {
        ticks.tick().await;
        if *stop.borrow() {
            break;
        }
        requests.spawn(send(members.clone(), number, Arc::clone(&stats)));
        while requests.try_join_next().is_some() {}
    }
    requests.join_all().await;
}

/// Sends one request, retrying on the next member while it is unavailable.
async fn send(members: Vec<Client>, number: usize, stats: Arc<Mutex<LoadStats>>) {
    let is_write = !number.is_multiple_of(4);
    let start = Instant::now();
    for attempt in number.. {
        let mut client = members[attempt % members.len()].clone();
        let result = timeout(ATTEMPT_TIMEOUT, attempt_once(&mut client, number, is_write)).await;
        let reason = match result {
            Ok(Ok(())) => {
                let mut stats = lock(&stats);
                stats.requests += 1;
                if is_write {
                    stats.acknowledged.push(Instant::now());
                }
                return;
            }
            Ok(Err(status)) if is_unavailable(&status) => status.to_string(),
            Ok(Err(status)) => return fail(&stats, status.to_string()),
            Err(_) => "timed out".to_owned(),
        };
        if start.elapsed() > REQUEST_DEADLINE {
            return fail(&stats, reason);
        }
        lock(&stats).retries += 1;
        sleep(RETRY_BACKOFF).await;
    }
}

fn fail(stats: &Mutex<LoadStats>, reason: String) {
    let mut stats = lock(stats);
    stats.requests += 1;
    stats.failed.push(reason);
}

async fn attempt_once(client: &mut Client, number: usize, is_write: bool) -> Result<(), Status> {
    let key = format!("{:08}", number % 1000);
    if is_write {
        let (key, value) = (key.into(), number.to_string().into());
        client.put(PutRequest { key, value, ..PutRequest::default() }).await.map(drop)
    } else {
        client.range(RangeRequest { key: key.into(), ..RangeRequest::default() }).await.map(drop)
    }
}

/// Also matches transport errors, which tonic does not always report as `Unavailable`.
fn is_unavailable(status: &Status) -> bool {
    let cause = status.source();
    let is_transport = cause.is_some_and(|cause| cause.is::<tonic::transport::Error>());
    status.code() == Code::Unavailable || is_transport
}

/// Writes distinct keys sequentially, without retries, until stopped.
pub struct Writer {
    stop: watch::Sender<bool>,
    task: JoinHandle<WriteStats>,
}

/// Write outcomes as seen by a [`Writer`].
#[derive(Default)]
pub struct WriteStats {
    /// Sequence numbers of the acknowledged writes, in ascending order.
    pub acknowledged: Vec<u64>,
    pub longest_gap: Duration,
    pub failed: Vec<String>,
}

impl Writer {
    /// Starts writing. Each key is `prefix` followed by an 8-digit sequence number.
    pub fn start(mut client: etcd_client::Client, prefix: &str) -> Writer {
        let prefix = prefix.to_owned();
        let (stop, stopped) = watch::channel(false);
        let task = tokio::spawn(async move {
            let mut stats = WriteStats::default();
            let mut last = Instant::now();
            for number in 0.. {
                if *stopped.borrow() {
                    break;
                }
                match client.put(format!("{prefix}{number:08}"), "", None).await {
                    Ok(_) => {
                        stats.acknowledged.push(number);
                        stats.longest_gap = stats.longest_gap.max(last.elapsed());
                        last = Instant::now();
                    }
                    Err(error) => stats.failed.push(error.to_string()),
                }
            }
            stats
        });
        Writer { stop, task }
    }

    /// Stops writing and waits for the in-flight request.
    pub async fn stop(self) -> WriteStats {
        self.stop.send_replace(true);
        self.task.await.expect("writer task panicked")
    }
}
