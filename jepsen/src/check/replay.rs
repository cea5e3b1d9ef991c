//! The main oracle. etcd gives everything a revision, so the order of a history is known: the
//! events that a watcher of everything saw are traced, revision by revision, to what clients sent,
//! and applied to a model; every answer is then compared with the model's at the same revision,
//! field by field. In the end the order must agree with real time.
//!
//! Linear in the number of calls, and complete with respect to the order that the server claims.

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

/// Prefix of the names of the watchers that see everything from the beginning.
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
        let text = format!("answers of revision {revision}, which nobody saw: {:?}", calls[0]);
        // The records are cut short when a member never comes back, which `recovery` reports.
        let is_complete = history.ending.healed_in.is_some();
        return Err(if is_complete { violated(text) } else { Fault::Unknown(text) });
    }
    explained.check_all_used(story.last()).map_err(violated)?;
    order::check(history, &explained).map_err(violated)?;
    notes.push(format!("{} writes of unknown outcome took effect", explained.unknown_used()));
    Ok(())
}

/// Answers to requests that changed nothing, by the revision that they give.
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

/// Whether an answer says that its request made a new revision.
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

/// The command that a client's request stands for; `None` for one that does not write keys.
fn operation(request: &Request) -> Option<Operation> {
    match request {
        Request::Put(request) => Some(Operation::Put(request.clone())),
        Request::DeleteRange(request) => Some(Operation::DeleteRange(request.clone())),
        Request::Txn(request) => Some(Operation::Txn(request.clone())),
        _ => None,
    }
}

/// Compares the answer to a request that changed nothing with what the model says now.
fn compare(model: &KeySpace, call: &Call, server: Kind) -> Result<(), String> {
    let Outcome::Ok(answer) = &call.outcome else { return Ok(()) };
    let expected = match (&call.request, operation(&call.request)) {
        (Request::Range(request), _) => Answer::Range(range(model, request, server)?),
        (_, Some(operation)) => {
            let (reply, after) = model.answer(&operation).map_err(|refused| {
                format!("{call:?} is to be refused at {}: {refused:?}", model.revision())
            })?;
            if after.is_some() {
                return Err(format!("{call:?} changes something, and its answer says it did not"));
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
        format!("{request:?} is to be refused at revision {}: {refused:?}", model.revision())
    })?;
    // A deliberate difference (docs/compatibility.md), and no fault of etcd's.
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
        other => Err(format!("the model answers {other:?}")),
    }
}

/// Compares everything but what a member says about itself.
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
    Err(format!("{call:?}\nwas answered {told:?}\ninstead of   {expected:?}"))
}

/// The headers inside a transaction are left to the conformance scripts.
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
