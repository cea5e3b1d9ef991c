//! Simulated clients that write, read, watch and renew leases, recording results in the history.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use orrery_proto::{
    command::command::Operation,
    etcdserverpb::{
        Compare, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest, RequestOp,
        TxnRequest, WatchCreateRequest, WatchResponse,
        compare::{CompareResult, CompareTarget, TargetUnion},
        request_op,
    },
};
use orrery_requests::Freshness;
use orrery_state_machine::Rejection;
use orrery_types::LeaseId;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::time::{sleep, timeout};

use super::{
    endpoint::{CallError, Endpoint, Reply, Request},
    history::{History, Lease, Outcome, Read, Watcher, Write},
    machine::{MEMBERS, Roles},
};

/// Client timeout. Longer than the member's request timeout.
const CLIENT_TIMEOUT: Duration = Duration::from_millis(2500);

const KEYS: [&str; 5] = ["a", "b", "c", "d", "e"];

/// State shared by all clients.
#[derive(Clone)]
pub(crate) struct ClientContext {
    pub roles: Roles,
    pub endpoints: [Endpoint; MEMBERS],
    pub history: History,
    /// Set when clients must stop issuing requests.
    pub stopping: Arc<AtomicBool>,
    /// Picks which calls to cancel, and at which await. `None` disables cancellation.
    pub cancel_rng: Option<Arc<Mutex<StdRng>>>,
    /// A degraded member may redirect the calls.
    pub is_redirectable: bool,
}

impl ClientContext {
    pub(crate) async fn call(&self, member: usize, request: Request) -> Result<Reply, CallError> {
        let polls = self.cancel_rng.as_ref().and_then(|rng| {
            let mut rng = rng.lock().unwrap();
            // Most calls yield once or twice; calls that hit a fault yield more often.
            rng.random_bool(0.1).then(|| [1, 1, 2, 2, 3, 4, 6][rng.random_range(0..7)])
        });
        let request = match polls {
            Some(polls) => Request::Cancelled(polls, Box::new(request)),
            None => request,
        };
        let request = match self.is_redirectable {
            true => Request::Redirectable(Some(CLIENT_TIMEOUT), Box::new(request)),
            false => request,
        };
        let result = timeout(CLIENT_TIMEOUT, self.endpoints[member].call(request)).await;
        let result = result.unwrap_or(Err(CallError::Lost));
        self.history.lock().cancelled += u64::from(matches!(result, Err(CallError::Cancelled)));
        let is_redirected =
            matches!(result, Err(CallError::Error(orrery_requests::Error::Redirected)));
        self.history.lock().redirected += u64::from(is_redirected);
        result
    }

    /// Returns a context that cancels 10% of its calls in flight.
    pub(crate) fn with_cancellation(self, seed: u64) -> Self {
        Self { cancel_rng: Some(Arc::new(Mutex::new(StdRng::seed_from_u64(!seed)))), ..self }
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Relaxed)
    }

    /// Executes and records a write. Returns the resulting revision if it was acknowledged.
    pub(crate) async fn write(
        &self,
        member: usize,
        operation: Operation,
    ) -> Result<i64, CallError> {
        let request = match operation.clone() {
            Operation::Put(put) => Request::Put(put),
            Operation::DeleteRange(delete) => Request::Delete(delete),
            Operation::Txn(txn) => Request::Txn(txn),
            other => panic!("unsupported write: {other:?}"),
        };
        let invoked = self.history.now();
        let reply = self.call(member, request).await;
        let completed = self.history.now();
        let result = reply.map(|reply| match reply {
            Reply::Put(put) => {
                (put.header.unwrap().revision, orrery_state_machine::Reply::Put(put))
            }
            Reply::Delete(delete) => {
                (delete.header.unwrap().revision, orrery_state_machine::Reply::DeleteRange(delete))
            }
            Reply::Txn(txn) => {
                (txn.header.unwrap().revision, orrery_state_machine::Reply::Txn(txn))
            }
            other => panic!("unexpected reply to a write: {other:?}"),
        });
        self.history.trace(|| {
            let result = result.as_ref().map(|(revision, _)| revision);
            format!("m{} {} -> {result:?}", member + 1, describe(&operation))
        });
        let (outcome, result) = match result {
            Ok((revision, reply)) => (Outcome::Ok(reply, revision), Ok(revision)),
            Err(err) if err.is_definite() => (Outcome::Fail, Err(err)),
            Err(err) => (Outcome::Unknown, Err(err)),
        };
        self.history.lock().writes.push(Write { operation, invoked, completed, outcome });
        result
    }

    pub(crate) async fn read(
        &self,
        member: usize,
        request: RangeRequest,
        freshness: Freshness,
    ) -> Option<i64> {
        let invoked = self.history.now();
        let reply = self.call(member, Request::Range(request.clone(), freshness)).await;
        let completed = self.history.now();
        let Ok(Reply::Range(response, revision)) = reply else { return None };
        self.history.trace(|| {
            let count = response.count;
            format!("m{} read {freshness:?} -> {count} at {revision}", member + 1)
        });
        let read = Read { request, freshness, member, invoked, completed, response, revision };
        self.history.lock().reads.push(read);
        Some(revision)
    }
}

fn describe(operation: &Operation) -> String {
    let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
    match operation {
        Operation::Put(put) => format!("put {}={}", text(&put.key), text(&put.value)),
        Operation::DeleteRange(delete) => {
            format!("delete {}..{}", text(&delete.key), text(&delete.range_end))
        }
        Operation::Txn(txn) => format!("txn {:?}", txn.compare.first().map(|cmp| text(&cmp.key))),
        other => format!("{other:?}"),
    }
}

pub(crate) fn put(key: &str, value: String, lease: i64) -> PutRequest {
    let (key, value) = (key.to_owned().into(), value.into());
    PutRequest { key, value, lease, ..PutRequest::default() }
}

fn range(key: &str, range_end: &str) -> RangeRequest {
    let (key, range_end) = (key.to_owned().into(), range_end.to_owned().into());
    RangeRequest { key, range_end, ..RangeRequest::default() }
}

fn request(request: request_op::Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

/// Builds a txn that writes `key` and a copy of it if `key` is still at `mod_revision`.
fn compare_and_swap(key: &str, mod_revision: i64, value: String) -> TxnRequest {
    let compare = Compare {
        result: CompareResult::Equal as i32,
        target: CompareTarget::Mod as i32,
        key: key.to_owned().into(),
        target_union: Some(TargetUnion::ModRevision(mod_revision)),
        ..Compare::default()
    };
    let copy = put(&format!("{key}/copy"), value.clone(), 0);
    TxnRequest {
        compare: vec![compare],
        success: vec![
            request(request_op::Request::RequestPut(put(key, value, 0))),
            request(request_op::Request::RequestPut(copy)),
        ],
        failure: vec![request(request_op::Request::RequestRange(range(key, "")))],
    }
}

/// Issues random reads and writes to one member, switching members on error. All clients but the
/// first can be redirected. A redirected write counts as failed, so the checker rejects any effect.
pub(crate) async fn run_kv_client(ctx: ClientContext, client: usize, seed: u64) {
    let ctx = ClientContext { is_redirectable: client > 0, ..ctx.with_cancellation(seed) };
    let mut rng = StdRng::seed_from_u64(seed);
    let mut member = client % MEMBERS;
    let pause_max = rng.random_range(10..80u64);
    let mut seq = 0;
    while !ctx.is_stopping() {
        sleep(Duration::from_millis(rng.random_range(1..=pause_max))).await;
        seq += 1;
        let key = KEYS[rng.random_range(0..KEYS.len())];
        let value = format!("{client}-{seq}");
        let ok = match rng.random_range(0..20) {
            0..8 => ctx.write(member, Operation::Put(put(key, value, 0))).await.is_ok(),
            8 => {
                let range_end = if rng.random_bool(0.3) { "c" } else { "" };
                let (key, range_end) = (key.to_owned().into(), range_end.to_owned().into());
                let delete = DeleteRangeRequest { key, range_end, prev_kv: true };
                ctx.write(member, Operation::DeleteRange(delete)).await.is_ok()
            }
            9..13 => swap(&ctx, member, key, value).await,
            13..17 => {
                let range_end = if rng.random_bool(0.5) { "f" } else { "" };
                let fresh = Freshness::Linearizable;
                ctx.read(member, range(key, range_end), fresh).await.is_some()
            }
            _ => {
                let page = RangeRequest { limit: seq % 3, ..range("a", "f") };
                ctx.read(member, page, Freshness::Any).await.is_some()
            }
        };
        if !ok || rng.random_bool(0.05) {
            member = rng.random_range(0..MEMBERS);
        }
    }
}

/// Reads the key (possibly stale), then attempts a compare-and-swap.
async fn swap(ctx: &ClientContext, member: usize, key: &str, value: String) -> bool {
    let resp = ctx.call(member, Request::Range(range(key, ""), Freshness::Any)).await;
    let Ok(Reply::Range(resp, _)) = resp else { return false };
    let mod_revision = resp.kvs.first().map_or(0, |kv| kv.mod_revision);
    let swap = compare_and_swap(key, mod_revision, value);
    ctx.write(member, Operation::Txn(swap)).await.is_ok()
}

/// Watches a range until the run ends, resuming on a random member whenever the stream closes.
pub(crate) async fn run_watcher(ctx: ClientContext, index: usize, seed: u64) {
    let ctx = ctx.with_cancellation(seed);
    let mut rng = StdRng::seed_from_u64(seed);
    loop {
        let member = rng.random_range(0..MEMBERS);
        let create = {
            let watcher = &ctx.history.lock().watchers[index];
            WatchCreateRequest {
                key: watcher.key.into(),
                range_end: watcher.range_end.into(),
                start_revision: watcher.next,
                prev_kv: rng.random_bool(0.5),
                ..WatchCreateRequest::default()
            }
        };
        let reply = ctx.call(member, Request::Watch(create)).await;
        let Ok(Reply::Watch(mut responses)) = reply else {
            sleep(Duration::from_millis(50)).await;
            continue;
        };
        // Also switch members at random, even if the stream is healthy.
        let duration = Duration::from_millis(rng.random_range(500..6000));
        let receive = async {
            while let Some(response) = responses.recv().await {
                if !record_response(&ctx.history, index, response) {
                    return;
                }
            }
        };
        let _ = timeout(duration, receive).await;
        ctx.history.lock().watchers[index].resumed += 1;
    }
}

/// Records a watch response. Returns `false` if the watch was cancelled.
fn record_response(history: &History, index: usize, response: WatchResponse) -> bool {
    let time = history.now();
    history.trace(|| {
        let head = response.header.as_ref().map_or(0, |header| header.revision);
        format!("watcher {index}: {} events, head {head}", response.events.len())
    });
    let watcher = &mut history.lock().watchers[index];
    for event in &response.events {
        let revision = event.kv.as_ref().unwrap().mod_revision;
        watcher.next = watcher.next.max(revision + 1);
        watcher.events.push((time, (**event).clone()));
    }
    if response.canceled {
        assert!(response.compact_revision > 0, "cancelled: {}", response.cancel_reason);
        if response.compact_revision > watcher.next {
            watcher.gaps.push((watcher.next, response.compact_revision));
            watcher.next = response.compact_revision;
        }
    }
    !response.canceled
}

/// Returns the watchers used in every run. The first covers the whole keyspace.
pub(crate) fn watchers() -> Vec<Watcher> {
    let watcher = |name, key, range_end| Watcher {
        name,
        key,
        range_end,
        events: Vec::new(),
        gaps: Vec::new(),
        next: 2,
        resumed: 0,
    };
    vec![watcher("all", "\0", "\0"), watcher("range", "a", "d"), watcher("key", "b", "")]
}

/// Repeatedly grants a lease, attaches a key, renews it a few times and lets it expire.
pub(crate) async fn run_lease_client(ctx: ClientContext, client: usize, seed: u64) {
    let ctx = ctx.with_cancellation(seed);
    let mut rng = StdRng::seed_from_u64(seed);
    let mut seq = 0;
    while !ctx.is_stopping() {
        seq += 1;
        let id = i64::try_from(client * 1000 + seq).unwrap();
        let ttl = rng.random_range(1..=2);
        run_lease(&ctx, id, ttl, &mut rng).await;
        sleep(Duration::from_millis(rng.random_range(10..500))).await;
    }
}

async fn run_lease(ctx: &ClientContext, id: i64, ttl: i64, rng: &mut StdRng) {
    let history = &ctx.history;
    let lease = Lease { ttl_ms: ttl as u64 * 1000, ..Lease::default() };
    history.lock().leases.insert(id, lease);
    let mut member = rng.random_range(0..MEMBERS);
    let sent = history.ms();
    let granted = ctx.call(member, Request::Grant(LeaseGrantRequest { id, ttl })).await;
    history.trace(|| format!("m{} grant {id} for {ttl} s -> {granted:?}", member + 1));
    update_lease(history, id, |lease| {
        lease.last_attempt = history.ms();
        lease.renewed.extend(granted.is_ok().then_some(sent));
    });
    if granted.is_err() {
        return;
    }
    let req = Request::TimeToLive(LeaseId::from_wire(id).unwrap());
    if let Ok(Reply::TimeToLive(false)) = ctx.call(member, req).await {
        return update_lease(history, id, |lease| lease.expired_at = Some(history.ms()));
    }
    let key = format!("lease/{id}");
    let mut attached = ctx.write(member, Operation::Put(put(&key, key.clone(), id))).await;
    let renewals = rng.random_range(0..8);
    for _ in 0..renewals {
        if ctx.is_stopping() {
            return;
        }
        let not_found = |err: &CallError| {
            let rejection = Rejection::LeaseNotFound(LeaseId::from_wire(id).unwrap());
            *err == CallError::Error(orrery_requests::Error::Rejected(rejection))
        };
        if attached.as_ref().is_err_and(not_found) {
            return update_lease(history, id, |lease| lease.expired_at = Some(history.ms()));
        }
        attached = Ok(0);
        sleep(Duration::from_millis(rng.random_range(200..700))).await;
        let sent = history.ms();
        let reply = ctx.call(member, Request::KeepAlive(LeaseId::from_wire(id).unwrap())).await;
        history.trace(|| format!("m{} keep {id} alive -> {reply:?}", member + 1));
        update_lease(history, id, |lease| lease.last_attempt = history.ms());
        match reply {
            Ok(Reply::KeepAlive(Some(_))) => {
                update_lease(history, id, |lease| lease.renewed.push(sent))
            }
            Ok(Reply::KeepAlive(None)) => {
                return update_lease(history, id, |lease| lease.expired_at = Some(history.ms()));
            }
            Ok(other) => panic!("unexpected reply to a keep-alive: {other:?}"),
            Err(_) => member = rng.random_range(0..MEMBERS),
        }
    }
}

fn update_lease(history: &History, id: i64, change: impl FnOnce(&mut Lease)) {
    change(history.lock().leases.get_mut(&id).expect("lease is recorded before grant"));
}
