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

use base::proto::{
    command::command::Operation,
    etcdserverpb::{
        RangeRequest, RangeResponse, ResponseHeader, TxnResponse, range_request::SortTarget,
        response_op::Response,
    },
};
use orrery_model::KeySpace;
use server::state_machine::Reply;

use super::{Checked, Verdict};
use crate::{
    history::{Answer, Call, History, Outcome, Request},
    server::Kind,
};
use explain::Explained;
use revision_log::Story;

/// Name prefix of the reference watchers, which watch all keys from the first revision.
pub const RECORD: &str = "record";

pub fn check(history: &History) -> Checked {
    let mut checked = 0;
    let mut notes = Vec::new();
    let verdict = match replay(history, &mut checked, &mut notes) {
        Ok(()) if checked == 0 => Verdict::Unknown("nothing was acknowledged".to_owned()),
        Ok(()) => Verdict::Valid,
        Err(fault) => fault.into(),
    };
    Checked { name: "replay".to_owned(), verdict, checked, notes }
}

pub(super) enum Fault {
    Violated(String),
    Unknown(String),
}

impl From<Fault> for Verdict {
    fn from(fault: Fault) -> Verdict {
        match fault {
            Fault::Violated(proof) => Verdict::Violated(proof),
            Fault::Unknown(reason) => Verdict::Unknown(reason),
        }
    }
}

fn violated(proof: String) -> Fault {
    Fault::Violated(proof)
}

fn replay(history: &History, checked: &mut u64, notes: &mut Vec<String>) -> Result<(), Fault> {
    let story = Story::of(history)?;
    notes.push(format!("{} revisions", story.last()));
    let mut explained = Explained::new(history);
    let mut model = KeySpace::new();
    for (id, ttl) in explained.leases() {
        model.leases.insert(id, (ttl, None));
    }
    let is_etcd = history.run.server.starts_with(Kind::Etcd.name());
    let server = if is_etcd { Kind::Etcd } else { Kind::Orrery };
    let mut answers = answers_by_revision(history);
    for revision in 1..=story.last() {
        if revision > 1 {
            explained.next(&mut model, revision, story.events(revision)).map_err(violated)?;
            *checked += 1;
        }
        for call in answers.remove(&revision).unwrap_or_default() {
            compare(&model, call, server).map_err(violated)?;
            *checked += 1;
        }
    }
    if let Some((revision, calls)) = answers.into_iter().next() {
        let text = format!("response at unobserved revision {revision}: {:?}", calls[0]);
        // The event log is incomplete if a member never recovers, which `recovery` reports.
        let is_complete = history.ending.healed_in.is_some();
        return Err(if is_complete { violated(text) } else { Fault::Unknown(text) });
    }
    explained.check_all_used(story.last()).map_err(violated)?;
    order::check(history, &explained).map_err(violated)?;
    notes.push(format!("{} indeterminate writes took effect", explained.unknown_used()));
    Ok(())
}

/// Groups successful calls that changed nothing by their response revision.
fn answers_by_revision(history: &History) -> std::collections::BTreeMap<i64, Vec<&Call>> {
    let mut by_revision: std::collections::BTreeMap<i64, Vec<&Call>> = Default::default();
    for call in &history.calls {
        if let Outcome::Ok(answer) = &call.outcome
            && matches!(
                answer,
                Answer::Range(_) | Answer::Put(_) | Answer::DeleteRange(_) | Answer::Txn(_)
            )
            && !changed(answer)
        {
            by_revision.entry(answer.revision()).or_default().push(call);
        }
    }
    by_revision
}

/// Returns whether the response indicates that its request created a revision.
pub(super) fn changed(answer: &Answer) -> bool {
    match answer {
        Answer::Put(_) => true,
        Answer::DeleteRange(response) => response.deleted > 0,
        Answer::Txn(response) => txn_changed(response),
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
    let Outcome::Ok(answer) = &call.outcome else { return Ok(()) };
    let expected = match (&call.request, operation(&call.request)) {
        (Request::Range(request), _) => Answer::Range(range(model, request, server)?),
        (_, Some(operation)) => {
            let (reply, after) = model.answer(&operation).map_err(|refused| {
                format!("{call:?} should be rejected at {}: {refused:?}", model.revision())
            })?;
            if after.is_some() {
                return Err(format!("{call:?} should have changed the store, but did not"));
            }
            as_answer(reply)?
        }
        _ => return Ok(()),
    };
    same(call, answer, &expected)
}

fn range(model: &KeySpace, request: &RangeRequest, server: Kind) -> Result<RangeResponse, String> {
    let request = RangeRequest { serializable: false, ..request.clone() };
    let mut response = model.range(&request).map_err(|refused| {
        format!("{request:?} should be rejected at revision {}: {refused:?}", model.revision())
    })?;
    // A deliberate difference from etcd (docs/compatibility.md), not an etcd bug.
    if server == Kind::Etcd && request.keys_only && request.sort_target() != SortTarget::Value {
        response.kvs.iter_mut().for_each(|kv| kv.lease = 0);
    }
    Ok(response)
}

fn as_answer(reply: Reply) -> Result<Answer, String> {
    match reply {
        Reply::Put(response) => Ok(response.into()),
        Reply::DeleteRange(response) => Ok(response.into()),
        Reply::Txn(response) => Ok(response.into()),
        other => Err(format!("unexpected model reply {other:?}")),
    }
}

/// Compares two responses, ignoring member-specific header fields.
fn same(call: &Call, answer: &Answer, expected: &Answer) -> Result<(), String> {
    let bare = |answer: &Answer| {
        let mut answer = answer.clone();
        let header = match &mut answer {
            Answer::Range(response) => &mut response.header,
            Answer::Put(response) => &mut response.header,
            Answer::DeleteRange(response) => &mut response.header,
            Answer::Txn(response) => {
                response.responses.iter_mut().for_each(forget_headers);
                &mut response.header
            }
            _ => return answer,
        };
        let revision = crate::history::revision(header.as_ref());
        *header = Some(ResponseHeader { revision, ..Default::default() });
        answer
    };
    let (told, expected) = (bare(answer), bare(expected));
    if told == expected {
        return Ok(());
    }
    Err(format!("{call:?}\ngot      {told:?}\nexpected {expected:?}"))
}

/// Clears the headers nested in a txn. The conformance tests cover them.
fn forget_headers(operation: &mut base::proto::etcdserverpb::ResponseOp) {
    match &mut operation.response {
        Some(Response::ResponseRange(response)) => response.header = None,
        Some(Response::ResponsePut(response)) => response.header = None,
        Some(Response::ResponseDeleteRange(response)) => response.header = None,
        Some(Response::ResponseTxn(response)) => {
            response.header = None;
            response.responses.iter_mut().for_each(forget_headers);
        }
        None => {}
    }
}

#[cfg(test)]
mod tests {
    use base::proto::etcdserverpb::PutRequest;

    use super::*;

    #[test]
    fn only_etcd_may_list_keys_without_their_leases() {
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
}
