//! Background load: writes and reads at a fixed rate, retried on `Unavailable`.

use std::{
    collections::BTreeSet,
    error::Error,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use orrery_proto::etcdserverpb::{PutRequest, RangeRequest, kv_client::KvClient};
use tokio::{
    sync::watch,
    task::{JoinHandle, JoinSet},
    time::{MissedTickBehavior, interval, sleep, timeout},
};
use tonic::{Code, Status, transport::Channel};

use crate::wait::{DEADLINE, expect, until};

/// A period that leaves most of a test machine's CPU time to the test.
pub const LIGHT: Duration = Duration::from_millis(10);

/// Timeout for one attempt, after which the client moves on from an unresponsive member.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);

/// Time after which the benchmarks count a request as failed. It is still retried until the
/// [`DEADLINE`], so that tests do not depend on the machine's speed.
const BENCHMARK_LIMIT: Duration = Duration::from_secs(10);

/// Backoff between attempts, as in clientv3.
const RETRY_BACKOFF: Duration = Duration::from_millis(25);

/// Request outcomes as seen by the clients.
#[derive(Debug, Default)]
pub struct LoadStats {
    /// The key of each acknowledged write, in the order and with the time of the acknowledgements.
    acknowledged: Vec<(String, Instant)>,
    pub requests: u64,
    /// Attempts that were unavailable or timed out, and were retried on another member.
    pub retries: u64,
    /// The error of each attempt that a member answered with one.
    pub errors: Vec<String>,
    /// For benchmarks: the error of each request that could not be retried, or was still failing
    /// after 10 s. Tests use [`LoadStats::assert_all_succeeded`].
    pub failed: Vec<String>,
    /// The final error of each request that never succeeded.
    abandoned: Vec<String>,
}

impl LoadStats {
    /// Returns the longest interval without an acknowledged write.
    pub fn longest_gap(&self) -> Duration {
        let gaps = self.acknowledged.windows(2).map(|pair| pair[1].1 - pair[0].1);
        gaps.max().unwrap_or_default()
    }

    /// Asserts that every request succeeded in the end, and had to retry only unavailable members.
    #[track_caller]
    pub fn assert_all_succeeded(&self) {
        assert!(self.abandoned.is_empty(), "requests have failed: {:#?}", self.abandoned);
    }

    /// Asserts that `member` has every acknowledged write.
    pub async fn assert_kept(&self, member: Channel) {
        assert!(!self.acknowledged.is_empty(), "no write was acknowledged: {:?}", self.errors);
        let (key, range_end) = ("load/".into(), "load0".into());
        let all = RangeRequest { key, range_end, keys_only: true, ..RangeRequest::default() };
        let mut client = KvClient::new(member);
        let stored = until("a read", async || client.range(all.clone()).await).await.into_inner();
        let stored = BTreeSet::from_iter(stored.kvs.iter().map(|kv| &kv.key[..]));
        let keys = self.acknowledged.iter().map(|(key, _)| key);
        let lost = Vec::from_iter(keys.filter(|key| !stored.contains(key.as_bytes())));
        assert!(lost.is_empty(), "acknowledged writes are lost: {lost:?}");
    }
}

/// Sends writes of distinct keys and linearizable reads, round-robin over the members.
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

    /// Waits until `count` more writes are acknowledged.
    pub async fn wait_writes(&self, count: usize) {
        let target = lock(&self.stats).acknowledged.len() + count;
        until("acknowledged writes", async || {
            let stats = lock(&self.stats);
            expect(stats.acknowledged.len() >= target, format!("{:?}", stats.errors.last()))
        })
        .await;
    }

    /// Stops the load and waits for in-flight requests.
    pub async fn finish(mut self) -> LoadStats {
        self.stop.send_replace(true);
        (&mut self.task).await.expect("load task panicked");
        std::mem::take(&mut *lock(&self.stats))
    }
}

impl Drop for Load {
    /// Cancels the requests in flight.
    fn drop(&mut self) {
        self.task.abort();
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
    static LOADS: AtomicUsize = AtomicUsize::new(0);
    let load = LOADS.fetch_add(1, Ordering::Relaxed);
    let mut ticks = interval(period);
    // Do not send missed ticks as a burst.
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut requests = JoinSet::new();
    for number in 0.. {
        ticks.tick().await;
        if *stop.borrow() {
            break;
        }
        let key = format!("load/{load}/{number}");
        requests.spawn(send(members.clone(), number, key, Arc::clone(&stats)));
        while requests.try_join_next().is_some() {}
    }
    requests.join_all().await;
}

/// Sends one request, retrying on the next member while it is unavailable.
async fn send(members: Vec<Client>, number: usize, key: String, stats: Arc<Mutex<LoadStats>>) {
    let is_write = number % 4 != 3;
    let (start, mut has_failed) = (Instant::now(), false);
    lock(&stats).requests += 1;
    for attempt in number.. {
        let mut client = members[attempt % members.len()].clone();
        let result = timeout(ATTEMPT_TIMEOUT, attempt_once(&mut client, &key, is_write)).await;
        let (reason, may_retry) = match result {
            Ok(Ok(())) => {
                return lock(&stats).acknowledged.extend(is_write.then(|| (key, Instant::now())));
            }
            Ok(Err(status)) => {
                lock(&stats).errors.push(status.to_string());
                (status.to_string(), is_unavailable(&status))
            }
            Err(_) => ("timed out".to_owned(), true),
        };
        if !has_failed && (!may_retry || start.elapsed() > BENCHMARK_LIMIT) {
            has_failed = true;
            lock(&stats).failed.push(reason.clone());
        }
        if !may_retry || start.elapsed() > DEADLINE {
            return lock(&stats).abandoned.push(reason);
        }
        lock(&stats).retries += u64::from(!has_failed);
        sleep(RETRY_BACKOFF).await;
    }
}

async fn attempt_once(client: &mut Client, key: &str, is_write: bool) -> Result<(), Status> {
    let key = key.to_owned().into();
    if is_write {
        client.put(PutRequest { key, value: "v".into(), ..PutRequest::default() }).await.map(drop)
    } else {
        client.range(RangeRequest { key, ..RangeRequest::default() }).await.map(drop)
    }
}

/// Also matches transport errors, which tonic does not always report as `Unavailable`.
fn is_unavailable(status: &Status) -> bool {
    let cause = status.source();
    let is_transport = cause.is_some_and(|cause| cause.is::<tonic::transport::Error>());
    status.code() == Code::Unavailable || is_transport
}
