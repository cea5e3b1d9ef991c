//! A write and watch workload for fault tests, which records everything that clients observe.

use std::{
    sync::{
        Arc,
        atomic::{AtomicI64, AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use etcd_client::{Client, EventType, WatchOptions};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{sleep, timeout},
};

use orrery_testkit::{
    members::client,
    wait::{DEADLINE, expect, until},
};

/// Prefix of all keys in the workload.
pub(crate) const PREFIX: &str = "writes/";

const WRITERS_PER_ENDPOINT: usize = 3;

/// Small, so that keys are overwritten constantly.
const KEYS_PER_WRITER: u64 = 8;

/// After this, a request's outcome is unknown. The server's own timeout is 7 s.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(9);

/// Backoff after a failed request.
const RETRY_BACKOFF: Duration = Duration::from_millis(20);

/// A change to one key, as acknowledged to a writer or seen by a watcher.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Change {
    pub revision: i64,
    pub key: String,
    /// Unique for each write. The workload never deletes.
    pub value: String,
}

/// The observations of all clients.
#[derive(Default)]
pub(crate) struct Record {
    pub acknowledged: Vec<Change>,
    /// Each watcher's events, in order of arrival.
    pub watched: Vec<Vec<Change>>,
    /// Requests that failed or timed out, and may or may not have been applied.
    pub unknown: u64,
    /// Errors other than `Unavailable`, on which a retrying client would have given up.
    pub not_retryable: Vec<String>,
    /// Revision of the final write, made after all writers had stopped.
    pub last_revision: i64,
    /// Consistency violations that clients observed.
    pub violations: Vec<String>,
}

#[derive(Default)]
struct Progress {
    acknowledged: AtomicU64,
    /// The highest revision that any client has seen.
    highest: AtomicI64,
}

/// Runs writers and one watcher per endpoint. Watchers fail over to other members.
pub(crate) struct Traffic {
    endpoints: Vec<String>,
    progress: Arc<Progress>,
    stop: watch::Sender<bool>,
    last_revision: watch::Sender<i64>,
    writers: JoinSet<Record>,
    watchers: JoinSet<Vec<Change>>,
}

impl Traffic {
    pub(crate) fn start(endpoints: Vec<String>) -> Traffic {
        let mut traffic = Traffic {
            endpoints,
            progress: Arc::default(),
            stop: watch::Sender::new(false),
            last_revision: watch::Sender::new(i64::MAX),
            writers: JoinSet::new(),
            watchers: JoinSet::new(),
        };
        for i in 0..traffic.endpoints.len() {
            traffic.spawn_writers(i);
            let mut preferred = traffic.endpoints.clone();
            preferred.rotate_left(i);
            traffic.watchers.spawn(watch_all(preferred, traffic.last_revision.subscribe()));
        }
        traffic
    }

    /// Adds writers for another endpoint.
    pub(crate) fn extend(&mut self, endpoint: String) {
        self.endpoints.push(endpoint);
        self.spawn_writers(self.endpoints.len() - 1);
    }

    fn spawn_writers(&mut self, i: usize) {
        for writer in 0..WRITERS_PER_ENDPOINT {
            let writer = Writer {
                name: format!("{i}-{writer}"),
                endpoint: self.endpoints[i].clone(),
                progress: Arc::clone(&self.progress),
                record: Record::default(),
            };
            self.writers.spawn(writer.run(self.stop.subscribe()));
        }
    }

    /// Waits until `count` more writes are acknowledged.
    pub(crate) async fn wait_writes(&self, count: u64) {
        let acknowledged = || self.progress.acknowledged.load(SeqCst);
        let target = acknowledged() + count;
        let is_reached = async || expect(acknowledged() >= target, acknowledged());
        until(&format!("{target} acknowledged writes"), is_reached).await;
    }

    /// Stops the writers and waits for the watchers to catch up.
    pub(crate) async fn finish(mut self) -> Record {
        self.stop.send_replace(true);
        let mut record = Record::default();
        while let Some(part) = self.writers.join_next().await {
            let part = part.expect("writer panicked");
            record.acknowledged.extend(part.acknowledged);
            record.unknown += part.unknown;
            record.not_retryable.extend(part.not_retryable);
            record.violations.extend(part.violations);
        }
        let mut last = Writer {
            name: "last".to_owned(),
            endpoint: self.endpoints[0].clone(),
            progress: Arc::clone(&self.progress),
            record: Record::default(),
        };
        record.last_revision = last.write_until_acknowledged(&self.endpoints).await;
        record.acknowledged.append(&mut last.record.acknowledged);
        self.last_revision.send_replace(record.last_revision);
        while let Ok(Some(seen)) = timeout(DEADLINE, self.watchers.join_next()).await {
            record.watched.push(seen.expect("watcher panicked"));
        }
        for _ in 0..self.watchers.len() {
            record.violations.push(format!("watcher still behind after {DEADLINE:?}"));
        }
        record
    }
}

struct Writer {
    name: String,
    endpoint: String,
    progress: Arc<Progress>,
    record: Record,
}

impl Writer {
    async fn run(mut self, stop: watch::Receiver<bool>) -> Record {
        let mut client = client(&self.endpoint).await;
        let mut sequence = 0;
        while !*stop.borrow() {
            if self.write(&mut client, sequence).await.is_none() {
                self.record.unknown += 1;
                sleep(RETRY_BACKOFF).await;
            } else if sequence % KEYS_PER_WRITER == 0 {
                self.read(&mut client).await;
            }
            sequence += 1;
        }
        self.record
    }

    async fn write_until_acknowledged(&mut self, endpoints: &[String]) -> i64 {
        let mut attempts = (0..).zip(endpoints.iter().cycle());
        until("the last write", async || {
            let (sequence, endpoint) = attempts.next().expect("there are endpoints");
            self.write(&mut client(endpoint).await, sequence).await.ok_or("it has failed")
        })
        .await
    }

    /// Writes a key. Returns the revision if the write was acknowledged.
    async fn write(&mut self, client: &mut Client, sequence: u64) -> Option<i64> {
        let key = format!("{PREFIX}{}/{}", self.name, sequence % KEYS_PER_WRITER);
        let value = format!("{}-{sequence}", self.name);
        let before = self.progress.highest.load(SeqCst);
        let request = client.put(key.clone(), value.clone(), None);
        let reply = match timeout(REQUEST_TIMEOUT, request).await {
            Ok(Ok(reply)) => reply,
            Ok(Err(error)) => {
                if !is_unavailable(&error) {
                    self.record.not_retryable.push(error.to_string());
                }
                return None;
            }
            Err(_) => {
                self.record.not_retryable.push(format!("timed out after {REQUEST_TIMEOUT:?}"));
                return None;
            }
        };
        let revision = reply.header().expect("a reply has a header").revision();
        if revision <= before {
            let msg = format!("revision went back: {key} written at {revision} after {before}");
            self.record.violations.push(msg);
        }
        self.progress.highest.fetch_max(revision, SeqCst);
        self.progress.acknowledged.fetch_add(1, SeqCst);
        self.record.acknowledged.push(Change { revision, key, value });
        Some(revision)
    }

    /// Checks that a linearizable read is at least as new as every earlier response.
    async fn read(&mut self, client: &mut Client) {
        let before = self.progress.highest.load(SeqCst);
        let Ok(Ok(reply)) = timeout(REQUEST_TIMEOUT, client.get(PREFIX, None)).await else {
            return;
        };
        let revision = reply.header().expect("a reply has a header").revision();
        if revision < before {
            self.record.violations.push(format!("stale read: saw {revision} after {before}"));
        }
        self.progress.highest.fetch_max(revision, SeqCst);
    }
}

/// gRPC's `UNAVAILABLE` status code.
const UNAVAILABLE: i32 = 14;

fn is_unavailable(error: &etcd_client::Error) -> bool {
    match error {
        etcd_client::Error::GRpcStatus(status) => status.code() as i32 == UNAVAILABLE,
        etcd_client::Error::TransportError(_) => true,
        _ => false,
    }
}

/// Watches from revision 1 to `last`, failing over between `endpoints`.
///
/// `last` is a channel because the final revision is known only after the writers stop.
pub(crate) async fn watch_all(
    endpoints: Vec<String>,
    mut last: watch::Receiver<i64>,
) -> Vec<Change> {
    let mut seen: Vec<Change> = Vec::new();
    for attempt in 0.. {
        let endpoint = &endpoints[attempt % endpoints.len()];
        let end = last.clone();
        tokio::select! {
            // The stream closed; try the next member.
            () = watch_once(endpoint, &mut seen, &end) => {}
            // The final revision was just set, and may already have been seen.
            _ = last.changed() => {}
        }
        if seen.last().is_some_and(|change| change.revision >= *last.borrow()) {
            break;
        }
        sleep(RETRY_BACKOFF).await;
    }
    seen
}

async fn watch_once(endpoint: &str, seen: &mut Vec<Change>, last: &watch::Receiver<i64>) {
    let mut client = client(endpoint).await;
    let from = seen.last().map_or(1, |change| change.revision + 1);
    let options = WatchOptions::new().with_prefix().with_start_revision(from);
    let result = timeout(REQUEST_TIMEOUT, client.watch(PREFIX, Some(options))).await;
    let Ok(Ok(mut stream)) = result else { return };
    while let Ok(Some(response)) = stream.message().await {
        for event in response.events() {
            let kv = event.kv().expect("an event has a key");
            assert_eq!(event.event_type(), EventType::Put, "unexpected delete");
            seen.push(Change {
                revision: kv.mod_revision(),
                key: kv.key_str().unwrap().to_owned(),
                value: kv.value_str().unwrap().to_owned(),
            });
        }
        if response.canceled() || seen.last().is_some_and(|c| c.revision >= *last.borrow()) {
            return;
        }
    }
}
