//! A fixed-rate load generator that retries on `Unavailable` and records the outcomes.

use std::{
    error::Error,
    sync::{Arc, Mutex, MutexGuard},
    time::{Duration, Instant},
};

use base::proto::etcdserverpb::{PutRequest, RangeRequest, kv_client::KvClient};
use tokio::{
    sync::watch,
    task::JoinHandle,
    task::JoinSet,
    time::{MissedTickBehavior, interval, sleep, timeout},
};
use tonic::{Code, Status, transport::Channel};

/// Timeout for one attempt, after which the client moves on from an unresponsive member.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);

/// Total time allowed for a request, including retries.
const REQUEST_DEADLINE: Duration = Duration::from_secs(10);

/// Backoff between attempts, as in clientv3.
const RETRY_PAUSE: Duration = Duration::from_millis(25);

/// Request outcomes as seen by the clients.
#[derive(Debug, Default)]
pub struct Told {
    /// The time at which each write was acknowledged.
    acknowledged: Vec<Instant>,
    pub requests: u64,
    /// Attempts that were unavailable or timed out, and were retried on another member.
    pub repeated: u64,
    /// The final error of each failed request.
    pub failed: Vec<String>,
}

impl Told {
    /// Returns the longest interval without an acknowledged write, across all clients.
    pub fn longest_gap(&mut self) -> Duration {
        self.acknowledged.sort_unstable();
        let gaps = self.acknowledged.windows(2).map(|pair| pair[1] - pair[0]);
        gaps.max().unwrap_or_default()
    }
}

/// Sends writes and linearizable reads at a fixed rate, round-robin over the members.
pub struct Load {
    told: Arc<Mutex<Told>>,
    stop: watch::Sender<bool>,
    task: JoinHandle<()>,
}

impl Load {
    /// Starts the load. `period` is the time between requests, and so the smallest measurable gap.
    pub fn start(members: Vec<Channel>, pace: Duration) -> Load {
        let members: Vec<Client> = members.into_iter().map(Client::new).collect();
        let (told, stop) = (Arc::default(), watch::Sender::new(false));
        let task = tokio::spawn(ask_steadily(members, pace, Arc::clone(&told), stop.subscribe()));
        Load { told, stop, task }
    }

    /// Stops the load and waits for in-flight requests.
    pub async fn finish(self) -> Told {
        self.stop.send_replace(true);
        self.task.await.expect("load task panicked");
        std::mem::take(&mut *lock(&self.told))
    }
}

type Client = KvClient<Channel>;

fn lock(told: &Mutex<Told>) -> MutexGuard<'_, Told> {
    told.lock().expect("lock poisoned")
}

async fn ask_steadily(
    members: Vec<Client>,
    pace: Duration,
    told: Arc<Mutex<Told>>,
    stop: watch::Receiver<bool>,
) {
    let mut ticks = interval(pace);
    // Do not send missed ticks as a burst.
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut requests = JoinSet::new();
    for number in 0.. {
        ticks.tick().await;
        if *stop.borrow() {
            break;
        }
        requests.spawn(ask(members.clone(), number, Arc::clone(&told)));
        while requests.try_join_next().is_some() {}
    }
    requests.join_all().await;
}

/// Sends one request, retrying on the next member while it is unavailable.
async fn ask(members: Vec<Client>, number: usize, told: Arc<Mutex<Told>>) {
    let writes = !number.is_multiple_of(4);
    let begin = Instant::now();
    for attempt in number.. {
        let mut client = members[attempt % members.len()].clone();
        let answer = timeout(ATTEMPT_TIMEOUT, attempt_once(&mut client, number, writes)).await;
        let why = match answer {
            Ok(Ok(())) => {
                let mut told = lock(&told);
                told.requests += 1;
                if writes {
                    told.acknowledged.push(Instant::now());
                }
                return;
            }
            Ok(Err(status)) if is_unavailable(&status) => status.to_string(),
            Ok(Err(status)) => return fail(&told, status.to_string()),
            Err(_) => "timed out".to_owned(),
        };
        if begin.elapsed() > REQUEST_DEADLINE {
            return fail(&told, why);
        }
        lock(&told).repeated += 1;
        sleep(RETRY_PAUSE).await;
    }
}

fn fail(told: &Mutex<Told>, why: String) {
    let mut told = lock(told);
    told.requests += 1;
    told.failed.push(why);
}

async fn attempt_once(client: &mut Client, number: usize, writes: bool) -> Result<(), Status> {
    let key = format!("{:08}", number % 1000);
    if writes {
        let (key, value) = (key.into(), number.to_string().into());
        client.put(PutRequest { key, value, ..PutRequest::default() }).await.map(drop)
    } else {
        client.range(RangeRequest { key: key.into(), ..RangeRequest::default() }).await.map(drop)
    }
}

/// Also matches transport errors, which tonic does not always report as `Unavailable`.
fn is_unavailable(status: &Status) -> bool {
    let cause = status.source();
    let broke = cause.is_some_and(|cause| cause.is::<tonic::transport::Error>());
    status.code() == Code::Unavailable || broke
}
