//! Shrinks a failing program to a minimal one that still fails.

use std::collections::BTreeSet;

use bytes::Bytes;
use orrery_proto::etcdserverpb::{
    LeaseGrantRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest,
    request_op::Request as Operation,
};

use super::{
    program::Program,
    request::{CHOSEN, Request},
};

/// Maximum number of candidates to run. Some take seconds.
const MAX_ATTEMPTS: usize = 400;
/// The lower limit for programs that need fresh servers.
const MAX_FRESH_ATTEMPTS: usize = 60;

/// Removes and simplifies requests while `fails` holds. Returns false if it does not hold for the
/// original program.
pub(crate) async fn shrink(
    mut program: Program,
    mut fails: impl AsyncFnMut(&Program) -> bool,
) -> bool {
    if !fails(&program).await {
        return false;
    }
    let mut budget = if program.fresh { MAX_FRESH_ATTEMPTS } else { MAX_ATTEMPTS };
    loop {
        let before = program.requests.clone();
        drop_requests(&mut program, &mut budget, &mut fails).await;
        simplify_requests(&mut program, &mut budget, &mut fails).await;
        if program.requests == before || budget == 0 {
            return true;
        }
    }
}

/// Removes requests in chunks of decreasing size.
async fn drop_requests(
    program: &mut Program,
    budget: &mut usize,
    fails: &mut impl AsyncFnMut(&Program) -> bool,
) {
    let (mut i, mut chunk) = (0, program.requests.len());
    while chunk > 0 && *budget > 0 {
        let mut shorter = program.clone();
        let end = (i + chunk).min(shorter.requests.len());
        shorter.requests.drain(i..end);
        if attempt(&shorter, budget, fails).await {
            *program = shorter;
        } else {
            i += chunk;
        }
        if i >= program.requests.len() {
            (i, chunk) = (0, chunk / 2);
        }
    }
}

async fn simplify_requests(
    program: &mut Program,
    budget: &mut usize,
    fails: &mut impl AsyncFnMut(&Program) -> bool,
) {
    let mut i = 0;
    'requests: while i < program.requests.len() && *budget > 0 {
        for simpler in simpler(&program.requests[i]) {
            let mut candidate = program.clone();
            candidate.requests[i] = simpler;
            if attempt(&candidate, budget, fails).await {
                *program = candidate;
                continue 'requests;
            }
        }
        i += 1;
    }
}

async fn attempt(
    candidate: &Program,
    budget: &mut usize,
    fails: &mut impl AsyncFnMut(&Program) -> bool,
) -> bool {
    if *budget == 0 || candidate.requests.is_empty() || !is_valid(&candidate.requests) {
        return false;
    }
    *budget -= 1;
    fails(candidate).await
}

/// Returns true if every stream is opened, and the lease assigned, before its first use.
fn is_valid(requests: &[Request]) -> bool {
    let mut open = BTreeSet::new();
    let mut chosen = false;
    requests.iter().all(|request| {
        match request {
            Request::Watch { stream, .. } => drop(open.insert(stream)),
            Request::Grant(LeaseGrantRequest { id: 0, .. }) => chosen = true,
            _ => (),
        }
        let is_open = match request {
            Request::Cancel { stream, .. } | Request::Progress { stream } => open.contains(stream),
            _ => true,
        };
        is_open && (chosen || !uses_chosen(request))
    })
}

fn uses_chosen(request: &Request) -> bool {
    format!("{request:?}").contains(&CHOSEN.to_string())
}

/// Returns strictly simpler variants of `request`.
fn simpler(request: &Request) -> Vec<Request> {
    let mut variants: Vec<Request> = match request {
        Request::Put(put) => simpler_put(put).into_iter().map(Request::Put).collect(),
        Request::Range(range) => simpler_range(range).into_iter().map(Request::Range).collect(),
        Request::RangeStream(range) => {
            simpler_range(range).into_iter().map(Request::RangeStream).collect()
        }
        Request::Txn(txn) => simpler_txn(txn).into_iter().map(Request::Txn).collect(),
        Request::Watch { stream, create } => simpler_watch(create)
            .into_iter()
            .map(|create| Request::Watch { stream: stream.clone(), create })
            .collect(),
        _ => Vec::new(),
    };
    variants.retain(|simpler| simpler != request);
    variants
}

fn simpler_put(put: &PutRequest) -> Vec<PutRequest> {
    vec![
        PutRequest { key: put.key.clone(), value: put.value.clone(), ..PutRequest::default() },
        PutRequest { prev_kv: false, ..put.clone() },
        PutRequest { lease: 0, ..put.clone() },
        PutRequest { ignore_lease: false, ..put.clone() },
        PutRequest { ignore_value: false, ..put.clone() },
        PutRequest { value: Bytes::new(), ..put.clone() },
    ]
}

fn simpler_range(range: &RangeRequest) -> Vec<RangeRequest> {
    let (key, range_end) = (range.key.clone(), range.range_end.clone());
    vec![
        RangeRequest { key, range_end, ..RangeRequest::default() },
        RangeRequest { limit: 0, ..range.clone() },
        RangeRequest { revision: 0, ..range.clone() },
        RangeRequest { sort_order: 0, ..range.clone() },
        RangeRequest { sort_target: 0, keys_only: false, ..range.clone() },
        RangeRequest { serializable: false, ..range.clone() },
        RangeRequest { keys_only: false, ..range.clone() },
        RangeRequest { count_only: false, ..range.clone() },
        RangeRequest { min_mod_revision: 0, ..range.clone() },
        RangeRequest { max_mod_revision: 0, ..range.clone() },
        RangeRequest { min_create_revision: 0, ..range.clone() },
        RangeRequest { max_create_revision: 0, ..range.clone() },
        RangeRequest { range_end: Bytes::new(), ..range.clone() },
    ]
}

fn simpler_watch(watch: &WatchCreateRequest) -> Vec<WatchCreateRequest> {
    vec![
        WatchCreateRequest { prev_kv: false, ..watch.clone() },
        WatchCreateRequest { progress_notify: false, ..watch.clone() },
        WatchCreateRequest { fragment: false, ..watch.clone() },
        WatchCreateRequest { filters: Vec::new(), ..watch.clone() },
        WatchCreateRequest { start_revision: 0, ..watch.clone() },
        WatchCreateRequest { watch_id: 0, ..watch.clone() },
        WatchCreateRequest { range_end: Bytes::new(), ..watch.clone() },
    ]
}

/// Returns variants with one compare or operation removed or simplified.
fn simpler_txn(txn: &TxnRequest) -> Vec<TxnRequest> {
    let mut variants = Vec::new();
    for i in 0..txn.compare.len() {
        let mut shorter = txn.clone();
        shorter.compare.remove(i);
        variants.push(shorter);
        if !txn.compare[i].range_end.is_empty() {
            let mut simpler = txn.clone();
            simpler.compare[i].range_end = Bytes::new();
            variants.push(simpler);
        }
    }
    let success = simpler_branch(&txn.success).into_iter();
    variants.extend(success.map(|success| TxnRequest { success, ..txn.clone() }));
    let failure = simpler_branch(&txn.failure).into_iter();
    variants.extend(failure.map(|failure| TxnRequest { failure, ..txn.clone() }));
    variants
}

fn simpler_branch(branch: &[RequestOp]) -> Vec<Vec<RequestOp>> {
    let mut variants = Vec::new();
    for (i, operation) in branch.iter().enumerate() {
        let mut shorter = branch.to_vec();
        shorter.remove(i);
        variants.push(shorter);
        for simpler in simpler_operation(operation) {
            let mut candidate = branch.to_vec();
            candidate[i] = RequestOp { request: Some(simpler) };
            variants.push(candidate);
        }
    }
    variants.retain(|candidate| candidate != branch);
    variants
}

fn simpler_operation(operation: &RequestOp) -> Vec<Operation> {
    match &operation.request {
        Some(Operation::RequestPut(put)) => {
            simpler_put(put).into_iter().map(Operation::RequestPut).collect()
        }
        Some(Operation::RequestRange(range)) => {
            simpler_range(range).into_iter().map(Operation::RequestRange).collect()
        }
        Some(Operation::RequestTxn(txn)) => {
            simpler_txn(txn).into_iter().map(Operation::RequestTxn).collect()
        }
        Some(Operation::RequestDeleteRange(_)) | None => Vec::new(),
    }
}
