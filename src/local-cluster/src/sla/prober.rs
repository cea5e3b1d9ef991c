//! Probes one region in an open loop at a fixed rate, without retries.
//!
//! Each request is sent on schedule whether or not earlier ones have completed, and its latency
//! counts from the scheduled time. A stalled service therefore cannot hide latency by delaying the
//! prober (coordinated omission).

use std::{
    collections::HashMap,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicI64, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use tokio::{
    sync::watch,
    time::{Instant, sleep_until, timeout_at},
};
use tonic::{Code, Request, Status, metadata::MetadataValue};

use super::{
    keys::{IdleKey, Keys},
    member::Member,
    probe::{Op, Outcome, Probe, TIMEOUT},
};
use orrery_proto::etcdserverpb::{
    PutRequest, RangeRequest, StatusRequest, kv_client::KvClient,
    maintenance_client::MaintenanceClient,
};
use orrery_types::Level;

/// Value size, within the 1 KB requests that such SLAs assume.
const VALUE_BYTES: usize = 256;

/// Number of keys over which each region rotates its writes.
const KEYS: usize = 16;

/// The operations, rate and duration of a run.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) ops: Vec<Op>,
    /// Requests per second of each operation.
    pub(crate) rate: f64,
    pub(crate) duration: Duration,
    /// Staleness bound of bounded reads.
    pub(crate) max_staleness: Duration,
}

/// The members that a region's clients use. They stay with one until it fails, then move to the
/// next.
pub(crate) struct Endpoints {
    members: Vec<Member>,
    /// Number of moves so far.
    moves: AtomicUsize,
}

impl Endpoints {
    pub(crate) fn new(members: Vec<Member>) -> Endpoints {
        Endpoints { members, moves: AtomicUsize::new(0) }
    }

    pub(crate) fn members(&self) -> &[Member] {
        &self.members
    }

    /// Moves to the next member, unless another client already has.
    fn advance(&self, moves: usize) {
        let _ = self.moves.compare_exchange(moves, moves + 1, Relaxed, Relaxed);
    }
}

/// Sends requests to the members of one region.
#[derive(Clone)]
pub(crate) struct Prober {
    pub(crate) region: usize,
    endpoints: Arc<Endpoints>,
    pub(crate) plan: Plan,
    pub(crate) keys: Arc<Keys>,
    /// Start of the run, shared by all probers.
    pub(crate) start: Instant,
    pub(crate) probes: Arc<Mutex<Vec<Probe>>>,
    /// Set to true to stop sending.
    stop: watch::Receiver<bool>,
    /// Session token: the highest revision that the region's writes and session reads have
    /// returned.
    session: Arc<AtomicI64>,
}

/// The relevant fields of a response.
struct Response {
    revision: i64,
    counter: u64,
}

impl Prober {
    pub(crate) fn new(
        region: usize,
        endpoints: Arc<Endpoints>,
        plan: Plan,
        keys: Arc<Keys>,
        (start, probes, stop): (Instant, Arc<Mutex<Vec<Probe>>>, watch::Receiver<bool>),
    ) -> Prober {
        let session = Arc::new(AtomicI64::new(0));
        Prober { region, endpoints, plan, keys, start, probes, stop, session }
    }

    /// Runs the probes and returns once all have completed or timed out.
    pub(crate) async fn run(self) {
        let period = Duration::from_secs_f64(1.0 / self.plan.rate);
        let ops = self.plan.ops.len().max(1) as u32;
        let mut in_flight = tokio::task::JoinSet::new();
        for index in 0.. {
            // Stagger operations and regions within a period, so that they do not queue behind each
            // other.
            let op = self.plan.ops[index as usize % ops as usize];
            let shift = period / ops / 7 * (self.region as u32 % 7);
            let due = self.start + shift + period / ops * index;
            if due >= self.start + self.plan.duration {
                break;
            }
            sleep_until(due).await;
            if *self.stop.borrow() {
                break;
            }
            let prober = self.clone();
            in_flight.spawn(async move { prober.probe(op, due).await });
            while in_flight.try_join_next().is_some() {}
        }
        while in_flight.join_next().await.is_some() {}
    }

    async fn probe(&self, op: Op, due: Instant) {
        let moves = self.endpoints.moves.load(Relaxed);
        let index = moves % self.endpoints.members.len();
        let member = self.endpoints.members[index].clone();
        let probe = match op {
            Op::Write => {
                let idle = self.keys.take(self.region, KEYS);
                let probe = self.timed(op, due, idle.key, None, self.write(member, idle)).await;
                match probe.outcome {
                    Outcome::Done => self.keys.release(self.region, idle),
                    Outcome::Failed | Outcome::Excluded => self.keys.retire(idle),
                }
                Probe { counter: Some(idle.counter), ..probe }
            }
            Op::Read(level) => {
                let Some(key) = self.keys.pick(&mut rand::rng()) else { return };
                let token = (level == Level::Session).then(|| self.session.load(Relaxed));
                self.timed(op, due, key, token, self.read(member, key, level, token)).await
            }
        };
        if probe.outcome == Outcome::Failed {
            self.endpoints.advance(moves);
        }
        self.record(Probe { member: index, ..probe });
    }

    async fn timed(
        &self,
        op: Op,
        due: Instant,
        key: usize,
        token: Option<i64>,
        call: impl Future<Output = Result<Response, Status>>,
    ) -> Probe {
        let sent = Instant::now();
        let result = timeout_at(due + TIMEOUT, call).await;
        let ended = Instant::now();
        let since = |at: Instant| (at - self.start).as_nanos() as u64;
        let (outcome, resp, error) = match result {
            Err(_) => (Outcome::Failed, None, Some("timed out".to_owned())),
            Ok(Ok(resp)) => (Outcome::Done, Some(resp), None),
            Ok(Err(status)) => (outcome(&status), None, Some(describe(&status))),
        };
        if let (Some(resp), Op::Write | Op::Read(Level::Session)) = (&resp, op) {
            self.session.fetch_max(resp.revision, Relaxed);
        }
        Probe {
            region: self.region,
            member: 0,
            act: op,
            key,
            due: since(due),
            sent: since(sent),
            ended: since(ended),
            outcome,
            counter: resp.as_ref().map(|resp| resp.counter),
            revision: resp.map(|resp| resp.revision),
            token,
            error,
        }
    }

    async fn write(&self, member: Member, idle: IdleKey) -> Result<Response, Status> {
        let mut value = idle.counter.to_string().into_bytes();
        // Pad with spaces, which readers trim.
        value.resize(VALUE_BYTES, b' ');
        let key = Bytes::from(self.keys.name(idle.key));
        let request = &PutRequest { key, value: value.into(), ..PutRequest::default() };
        let put = |connection| async move { KvClient::new(connection).put(request.clone()).await };
        let resp = member.call(put).await?;
        let revision = resp.header.map_or(0, |header| header.revision);
        Ok(Response { revision, counter: idle.counter })
    }

    async fn read(
        &self,
        member: Member,
        key: usize,
        level: Level,
        token: Option<i64>,
    ) -> Result<Response, Status> {
        let range = |connection| {
            let request = self.read_request(self.keys.name(key), level, token);
            async move { KvClient::new(connection).range(request).await }
        };
        let resp = member.call(range).await?;
        let revision = resp.header.map_or(0, |header| header.revision);
        let value = resp.kvs.first().map(|kv| kv.value.clone());
        let counter = value.map_or(Some(0), |value| counter(&value));
        // Map an unparsable value to the maximum, so that it is reported as a violation.
        let counter = counter.unwrap_or(u64::MAX);
        Ok(Response { revision, counter })
    }

    fn read_request(&self, key: String, level: Level, token: Option<i64>) -> Request<RangeRequest> {
        // Set etcd's flag too; the exact level goes in the metadata.
        let serializable = matches!(level, Level::Prefix | Level::Eventual);
        let range = RangeRequest { key: key.into(), serializable, ..RangeRequest::default() };
        let mut request = with_level(range, level);
        let metadata = request.metadata_mut();
        if level == Level::Bounded {
            let bound = self.plan.max_staleness.as_millis() as u64;
            metadata.insert("x-max-staleness-ms", bound.into());
        }
        if let Some(token) = token {
            metadata.insert("x-min-revision", token.into());
        }
        request
    }

    fn record(&self, probe: Probe) {
        // The list is always consistent, so poisoning can be ignored.
        self.probes.lock().unwrap_or_else(PoisonError::into_inner).push(probe);
    }
}

/// Asks for `level`. Only `latest-committed` is strong whatever the member's default is.
fn with_level(range: RangeRequest, level: Level) -> Request<RangeRequest> {
    let name = if level == Level::Strong { "latest-committed" } else { level.name() };
    let mut request = Request::new(range);
    request.metadata_mut().insert("x-consistency", MetadataValue::from_static(name));
    request
}

/// Parses the counter from a value.
pub(crate) fn counter(value: &[u8]) -> Option<u64> {
    str::from_utf8(value).ok()?.trim_end().parse().ok()
}

/// Classifies an error. Client errors are excluded, like 4xx in the Cosmos DB SLA.
fn outcome(status: &Status) -> Outcome {
    match status.code() {
        Code::InvalidArgument
        | Code::NotFound
        | Code::AlreadyExists
        | Code::FailedPrecondition
        | Code::OutOfRange
        | Code::PermissionDenied
        | Code::Unauthenticated => Outcome::Excluded,
        Code::Ok
        | Code::Cancelled
        | Code::Unknown
        | Code::DeadlineExceeded
        | Code::ResourceExhausted
        | Code::Aborted
        | Code::Unimplemented
        | Code::Internal
        | Code::Unavailable
        | Code::DataLoss => Outcome::Failed,
    }
}

fn describe(status: &Status) -> String {
    format!("{:?}: {}", status.code(), status.message())
}

/// Reads every key's final counter with strong reads from any region. A key that cannot be read
/// within `limit` is `None`. These are the only requests that are retried.
pub(crate) async fn read_all(members: &[Member], keys: &Keys, limit: Duration) -> Vec<Option<u64>> {
    /// Delay between rounds of attempts.
    const PAUSE: Duration = Duration::from_millis(200);
    let deadline = Instant::now() + limit;
    let mut counters = vec![None; keys.count()];
    let mut done = 0;
    while done < counters.len() && Instant::now() < deadline {
        let mut page = None;
        for member in members {
            let attempt = deadline.min(Instant::now() + TIMEOUT);
            page = timeout_at(attempt, read_page(member, keys, done)).await.ok().flatten();
            if page.is_some() {
                break;
            }
        }
        match page {
            Some(page) => {
                let until = counters.len().min(done + page.len());
                counters[done..until].copy_from_slice(&page[..until - done]);
                done = until;
            }
            None => sleep_until(deadline.min(Instant::now() + PAUSE)).await,
        }
    }
    counters
}

/// Reads one page of counters, starting at key `first`. A missing key is 0.
async fn read_page(member: &Member, keys: &Keys, first: usize) -> Option<Vec<Option<u64>>> {
    /// Keeps responses far below the message size limit.
    const PAGE: usize = 500;
    let until = keys.count().min(first + PAGE);
    let range = &RangeRequest {
        key: keys.name(first).into(),
        range_end: keys.name(until).into(),
        ..RangeRequest::default()
    };
    let read = |connection| async move {
        KvClient::new(connection).range(with_level(range.clone(), Level::Strong)).await
    };
    let resp = member.call(read).await.ok()?;
    let values: HashMap<&[u8], &[u8]> =
        resp.kvs.iter().map(|kv| (kv.key.as_ref(), kv.value.as_ref())).collect();
    let counter_of = |key: usize| match values.get(keys.name(key).as_bytes()) {
        Some(value) => counter(value),
        None => Some(0),
    };
    Some((first..until).map(counter_of).collect())
}

/// Returns a member's version, or `None` if it does not respond.
pub(crate) async fn version(member: &Member) -> Option<String> {
    let status = |it| async move { MaintenanceClient::new(it).status(StatusRequest {}).await };
    let deadline = Instant::now() + TIMEOUT;
    let resp = timeout_at(deadline, member.call(status)).await.ok()?.ok()?;
    Some(resp.version)
}
