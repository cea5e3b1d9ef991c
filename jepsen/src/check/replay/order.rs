//! Checks revision order against real time.

use super::{REFERENCE_WATCHER, WriteMatcher, changed};
use crate::history::{Call, History, Nanos, Outcome, Request, RpcReply};

/// Checks that each response reflects all revisions observed before its invocation, and no write
/// invoked after its completion.
pub(super) fn check(history: &History, writes: &WriteMatcher<'_>) -> Result<(), String> {
    let mut observed: Vec<(Nanos, i64)> = history
        .calls
        .iter()
        .filter_map(|call| Some((call.ended, revision(call)?)))
        .chain(events(history))
        .collect();
    observed.sort_unstable();
    let mut calls: Vec<&Call> = history.calls.iter().filter(|call| is_strict(call)).collect();
    calls.sort_unstable_by_key(|call| call.began);
    let (mut newest, mut next) = (0, 0);
    for call in calls {
        while let Some((_, revision)) = observed.get(next).filter(|(at, _)| *at < call.began) {
            newest = newest.max(*revision);
            next += 1;
        }
        let Some(rev) = revision(call) else { continue };
        let is_write = matches!(&call.outcome, Outcome::Ok(resp) if changed(resp));
        if rev < newest + i64::from(is_write) {
            return Err(format!("revision {newest} was observed before {call:?}"));
        }
        if writes.invoked_at(rev).is_some_and(|invoked| invoked > call.ended) {
            return Err(format!("{call:?} observed a write that was not yet invoked"));
        }
    }
    Ok(())
}

/// Returns the response revision of a successful KV call.
fn revision(call: &Call) -> Option<i64> {
    match &call.outcome {
        Outcome::Ok(resp) => match resp {
            RpcReply::Range(_) | RpcReply::Put(_) | RpcReply::DeleteRange(_) | RpcReply::Txn(_) => {
                Some(resp.revision())
            }
            _ => None,
        },
        Outcome::Fail(_) | Outcome::Info(_) => None,
    }
}

fn events(history: &History) -> impl Iterator<Item = (Nanos, i64)> + '_ {
    let watches = history.watches.iter().filter(|watch| watch.name.starts_with(REFERENCE_WATCHER));
    let responses = watches.flat_map(|watch| &watch.received);
    responses.filter_map(|(at, response)| {
        let newest = response.events.last()?.kv.as_ref()?.mod_revision;
        Some((*at, newest))
    })
}

/// Only serializable reads may be stale.
fn is_strict(call: &Call) -> bool {
    !matches!(&call.request, Request::Range(range) if range.serializable)
}
