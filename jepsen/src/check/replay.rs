//! Replay checker, the main oracle. Revisions give the history a total order. Each revision seen by
//! a full-keyspace watcher is attributed to a client request and applied to a model, and every
//! response is compared field by field with the model's at that revision. Finally, the order is
//! checked against real time.
//!
//! Runs in time linear in the number of calls, and is complete for the order that the server
//! reports.

mod explain;
mod order;
pub(super) mod revision_log;

use std::collections::BTreeMap;

use orrery_model::KeySpace;
use orrery_proto::{
    command::command::Operation,
    etcdserverpb::{
        RangeRequest, RangeResponse, ResponseHeader, TxnResponse,
        range_request::{SortOrder, SortTarget},
        response_op::Response,
    },
};
use orrery_state_machine::Reply;

use super::{CheckResult, Verdict};
use crate::{
    history::{Call, History, Outcome, Request, RpcReply},
    server::Kind,
};
use explain::WriteMatcher;
use revision_log::EventLog;

/// Name prefix of the reference watchers, which watch all keys from the first revision.
pub const REFERENCE_WATCHER: &str = "record";

pub fn check(history: &History) -> CheckResult {
    let mut checked = 0;
    let mut notes = Vec::new();
    let verdict = match replay(history, &mut checked, &mut notes) {
        Ok(()) if checked == 0 => Verdict::Unknown("nothing was acknowledged".to_owned()),
        Ok(()) => Verdict::Valid,
        Err(err) => err.into(),
    };
    CheckResult { name: "replay".to_owned(), verdict, checked, notes }
}

pub(super) enum CheckError {
    Violated(String),
    Unknown(String),
}

impl From<CheckError> for Verdict {
    fn from(err: CheckError) -> Verdict {
        match err {
            CheckError::Violated(proof) => Verdict::Violated(proof),
            CheckError::Unknown(reason) => Verdict::Unknown(reason),
        }
    }
}

fn violated(proof: String) -> CheckError {
    CheckError::Violated(proof)
}

fn replay(history: &History, checked: &mut u64, notes: &mut Vec<String>) -> Result<(), CheckError> {
    let log = EventLog::new(history)?;
    notes.push(format!("{} revisions", log.last()));
    let mut writes = WriteMatcher::new(history);
    let mut model = KeySpace::new();
    for (id, ttl) in writes.leases() {
        model.leases.insert(id, (ttl, None));
    }
    let is_etcd = history.run.server.starts_with(Kind::Etcd.name());
    let server = if is_etcd { Kind::Etcd } else { Kind::Orrery };
    let mut reads = reads_by_revision(history);
    for revision in 1..=log.last() {
        if revision > 1 {
            writes.replay(&mut model, revision, log.events(revision)).map_err(violated)?;
            *checked += 1;
        }
        for call in reads.remove(&revision).unwrap_or_default() {
            compare(&model, call, server).map_err(violated)?;
            *checked += 1;
        }
    }
    if let Some((revision, calls)) = reads.into_iter().next() {
        let text = format!("response at unobserved revision {revision}: {:?}", calls[0]);
        // The event log is incomplete if a member never recovers, which `recovery` reports.
        let is_complete = history.ending.healed_in.is_some();
        return Err(if is_complete { violated(text) } else { CheckError::Unknown(text) });
    }
    writes.check_all_used(log.last()).map_err(violated)?;
    order::check(history, &writes).map_err(violated)?;
    notes.push(format!("{} indeterminate writes took effect", writes.unknown_used()));
    Ok(())
}

/// Groups successful calls that changed nothing by their response revision.
fn reads_by_revision(history: &History) -> BTreeMap<i64, Vec<&Call>> {
    let mut by_revision: BTreeMap<i64, Vec<&Call>> = Default::default();
    for call in &history.calls {
        if let Outcome::Ok(resp) = &call.outcome
            && matches!(
                resp,
                RpcReply::Range(_) | RpcReply::Put(_) | RpcReply::DeleteRange(_) | RpcReply::Txn(_)
            )
            && !changed(resp)
        {
            by_revision.entry(resp.revision()).or_default().push(call);
        }
    }
    by_revision
}

/// Returns whether the response indicates that its request created a revision.
pub(super) fn changed(resp: &RpcReply) -> bool {
    match resp {
        RpcReply::Put(_) => true,
        RpcReply::DeleteRange(response) => response.deleted > 0,
        RpcReply::Txn(response) => txn_changed(response),
        _ => false,
    }
}

fn txn_changed(response: &TxnResponse) -> bool {
    response.responses.iter().any(|operation| match &operation.response {
        Some(Response::ResponsePut(_)) => true,
        Some(Response::ResponseDeleteRange(deleted)) => deleted.deleted > 0,
        Some(Response::ResponseTxn(txn)) => txn_changed(txn),
        Some(Response::ResponseRange(_)) | None => false,
    })
}

/// Converts a request to a model operation, or `None` if it cannot write keys.
fn operation(request: &Request) -> Option<Operation> {
    match request {
        Request::Put(request) => Some(Operation::Put(request.clone())),
        Request::DeleteRange(request) => Some(Operation::DeleteRange(request.clone())),
        Request::Txn(request) => Some(Operation::Txn(request.clone())),
        _ => None,
    }
}

/// Compares the response of a call that changed nothing with the model's current response.
fn compare(model: &KeySpace, call: &Call, server: Kind) -> Result<(), String> {
    let Outcome::Ok(resp) = &call.outcome else { return Ok(()) };
    let expected = match (&call.request, operation(&call.request)) {
        (Request::Range(request), _) => {
            let mut expected = range(model, request, server)?;
            if let (Kind::Etcd, RpcReply::Range(actual)) = (server, resp) {
                order_ties_like(actual, model, request, &mut expected)?;
            }
            RpcReply::Range(expected)
        }
        (_, Some(operation)) => {
            let (reply, after) = model.evaluate(&operation).map_err(|err| {
                format!("{call:?} should be rejected at {}: {err:?}", model.revision())
            })?;
            if after.is_some() {
                return Err(format!("{call:?} should have changed the store, but did not"));
            }
            to_response(reply)?
        }
        _ => return Ok(()),
    };
    check_equal(call, resp, &expected)
}

fn range(model: &KeySpace, request: &RangeRequest, server: Kind) -> Result<RangeResponse, String> {
    let request = RangeRequest { serializable: false, ..request.clone() };
    let mut response = model.range(&request).map_err(|err| {
        format!("{request:?} should be rejected at revision {}: {err:?}", model.revision())
    })?;
    // A deliberate difference from etcd (docs/reference/etcd-compatibility.md), not an etcd bug.
    if server == Kind::Etcd && request.keys_only && request.sort_target() != SortTarget::Value {
        response.kvs.iter_mut().for_each(|kv| kv.lease = 0);
    }
    Ok(response)
}

/// Orders the keys of one revision in `expected` as `actual` does, if `request` sorts by revision.
/// etcd's sort is unstable, so any order is correct, and so is any choice of them at a limit.
fn order_ties_like(
    actual: &RangeResponse,
    model: &KeySpace,
    request: &RangeRequest,
    expected: &mut RangeResponse,
) -> Result<(), String> {
    if request.sort_target() != SortTarget::Mod || request.sort_order() == SortOrder::None {
        return Ok(());
    }
    let mut kvs = range(model, &RangeRequest { limit: 0, ..request.clone() }, Kind::Etcd)?.kvs;
    for ties in kvs.chunk_by_mut(|a, b| a.mod_revision == b.mod_revision) {
        ties.sort_by_key(|kv| actual.kvs.iter().take_while(|other| other.key != kv.key).count());
    }
    kvs.truncate(expected.kvs.len());
    expected.kvs = kvs;
    Ok(())
}

fn to_response(reply: Reply) -> Result<RpcReply, String> {
    match reply {
        Reply::Put(response) => Ok(response.into()),
        Reply::DeleteRange(response) => Ok(response.into()),
        Reply::Txn(response) => Ok(response.into()),
        other => Err(format!("unexpected model reply {other:?}")),
    }
}

/// Compares two responses, ignoring member-specific header fields.
fn check_equal(call: &Call, resp: &RpcReply, expected: &RpcReply) -> Result<(), String> {
    let normalize = |resp: &RpcReply| {
        let mut resp = resp.clone();
        let header = match &mut resp {
            RpcReply::Range(response) => &mut response.header,
            RpcReply::Put(response) => &mut response.header,
            RpcReply::DeleteRange(response) => &mut response.header,
            RpcReply::Txn(response) => {
                response.responses.iter_mut().for_each(clear_headers);
                &mut response.header
            }
            _ => return resp,
        };
        let revision = crate::history::revision(header.as_ref());
        *header = Some(ResponseHeader { revision, ..Default::default() });
        resp
    };
    let (actual, expected) = (normalize(resp), normalize(expected));
    if actual == expected {
        return Ok(());
    }
    Err(format!("{call:?}\ngot      {actual:?}\nexpected {expected:?}"))
}

/// Clears the headers nested in a txn. The conformance tests cover them.
fn clear_headers(operation: &mut orrery_proto::etcdserverpb::ResponseOp) {
    match &mut operation.response {
        Some(Response::ResponseRange(response)) => response.header = None,
        Some(Response::ResponsePut(response)) => response.header = None,
        Some(Response::ResponseDeleteRange(response)) => response.header = None,
        Some(Response::ResponseTxn(response)) => {
            response.header = None;
            response.responses.iter_mut().for_each(clear_headers);
        }
        None => {}
    }
}

#[cfg(test)]
mod tests {
    use orrery_proto::etcdserverpb::{PutRequest, RequestOp, TxnRequest, request_op};

    use super::*;

    #[test]
    fn only_etcd_omits_lease_in_keys_only_range() {
        let mut model = KeySpace::new();
        model.leases.insert(7, (60, None));
        let put = PutRequest { key: "a".into(), lease: 7, ..PutRequest::default() };
        model.apply(&Operation::Put(put)).unwrap();
        let lease = |server, keys_only| {
            let request = RangeRequest { key: "a".into(), keys_only, ..RangeRequest::default() };
            range(&model, &request, server).unwrap().kvs[0].lease
        };
        assert_eq!(lease(Kind::Orrery, true), 7);
        assert_eq!(lease(Kind::Etcd, true), 0);
        assert_eq!(lease(Kind::Etcd, false), 7);
    }

    #[test]
    fn only_etcd_may_reorder_the_keys_of_one_revision() {
        let mut model = KeySpace::new();
        for keys in [["a"].as_slice(), &["b", "c"]] {
            let put = |&key: &&'static str| PutRequest { key: key.into(), ..Default::default() };
            let op = |put| RequestOp { request: Some(request_op::Request::RequestPut(put)) };
            let success = keys.iter().map(put).map(op).collect();
            model.apply(&Operation::Txn(TxnRequest { success, ..Default::default() })).unwrap();
        }
        let all = RangeRequest { key: "a".into(), range_end: "z".into(), ..Default::default() };
        let kvs = model.range(&all).unwrap().kvs;
        let is_accepted = |server, order: &[usize]| {
            let mut request = RangeRequest { limit: order.len() as i64, ..all.clone() };
            request.set_sort_target(SortTarget::Mod);
            request.set_sort_order(SortOrder::Descend);
            let mut response = model.range(&request).unwrap();
            response.kvs = order.iter().map(|&index| kvs[index].clone()).collect();
            let (request, outcome) = (Request::Range(request), Outcome::Ok(response.into()));
            let call = Call { process: 0, member: 0, began: 0, ended: 1, request, outcome };
            compare(&model, &call, server).is_ok()
        };
        assert!(is_accepted(Kind::Orrery, &[1, 2, 0]));
        assert!(!is_accepted(Kind::Orrery, &[2, 1, 0]));
        assert!(is_accepted(Kind::Etcd, &[2, 1, 0]));
        assert!(is_accepted(Kind::Etcd, &[2]));
        assert!(!is_accepted(Kind::Etcd, &[2, 0, 1]));
        assert!(!is_accepted(Kind::Etcd, &[2, 2]));
    }
}
