//! Attributes each revision to the request that created it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use orrery_model::{KeySpace, Map};
use orrery_proto::mvccpb::{Event, KeyValue, event::EventType};

use super::{changed, check_equal, operation, to_response};
use crate::history::{Call, History, Nanos, Outcome, Request, RpcReply};

/// Prefixes written by the lock and election services. Such writes cannot be attributed to a
/// request.
const SERVICE_PREFIXES: [&[u8]; 2] = [b"lock/", b"election/"];

#[derive(Default)]
pub(super) struct WriteMatcher<'a> {
    /// Acknowledged writes, by response revision.
    acknowledged: BTreeMap<i64, Vec<&'a Call>>,
    /// Indeterminate writes not yet matched to a revision.
    unknown: Vec<&'a Call>,
    unknown_used: u64,
    leases: BTreeMap<i64, i64>,
    /// Invocation time of the request behind each revision, if known.
    invoked_at: BTreeMap<i64, Nanos>,
}

impl<'a> WriteMatcher<'a> {
    pub(super) fn new(history: &'a History) -> WriteMatcher<'a> {
        let mut matcher = WriteMatcher::default();
        for call in &history.calls {
            if let Request::LeaseGrant(grant) = &call.request
                && !matches!(call.outcome, Outcome::Fail(_))
            {
                matcher.leases.insert(grant.id, grant.ttl);
            }
            match &call.outcome {
                Outcome::Ok(resp) if changed(resp) => {
                    matcher.acknowledged.entry(resp.revision()).or_default().push(call);
                }
                Outcome::Info(_)
                    if operation(&call.request).is_some()
                        || matches!(call.request, Request::LeaseRevoke(_)) =>
                {
                    matcher.unknown.push(call);
                }
                _ => {}
            }
            if let (Request::LeaseGrant(_), Outcome::Ok(RpcReply::LeaseGrant(granted))) =
                (&call.request, &call.outcome)
            {
                matcher.leases.insert(granted.id, granted.ttl);
            }
        }
        matcher
    }

    /// Returns every lease that may have been granted, with its TTL.
    pub(super) fn leases(&self) -> impl Iterator<Item = (i64, i64)> + '_ {
        self.leases.iter().map(|(id, ttl)| (*id, *ttl))
    }

    pub(super) fn unknown_used(&self) -> u64 {
        self.unknown_used
    }

    /// Returns the invocation time of the request that created `revision`, if known.
    pub(super) fn invoked_at(&self, revision: i64) -> Option<Nanos> {
        self.invoked_at.get(&revision).copied()
    }

    /// Finds the cause of `revision` and applies it to the model.
    pub(super) fn replay(
        &mut self,
        model: &mut KeySpace,
        revision: i64,
        (events, seen): (&[Event], Nanos),
    ) -> Result<(), String> {
        let before = model.at(revision - 1).clone();
        let after = apply_events(&before, events)?;
        if let Some(calls) = self.acknowledged.remove(&revision) {
            let [call] = calls.as_slice() else {
                return Err(format!("{} writes claim revision {revision}: {calls:?}", calls.len()));
            };
            let (expected, map) = evaluate(model, call)?
                .ok_or_else(|| format!("{call:?} is a no-op but claims revision {revision}"))?;
            if let Outcome::Ok(actual) = &call.outcome {
                check_equal(call, actual, &expected)?;
            }
            if map != after {
                return Err(format!("revision {revision}: {call:?} does not match {events:?}"));
            }
            self.invoked_at.insert(revision, call.began);
            model.push(map);
            return Ok(());
        }
        if let Some(i) = self.find_indeterminate(model, &after, seen) {
            let call = self.unknown.swap_remove(i);
            self.invoked_at.insert(revision, call.began);
            self.unknown_used += 1;
            model.push(after);
            return Ok(());
        }
        let is_service = |event: &Event| {
            let key = event.kv.as_ref().map(|kv| kv.key.clone()).unwrap_or_default();
            SERVICE_PREFIXES.iter().any(|service| key.starts_with(service))
        };
        if self.is_lease_expiry(model, &before, events) || events.iter().all(is_service) {
            model.push(after);
            return Ok(());
        }
        Err(format!("no request explains revision {revision}: {events:?}"))
    }

    /// Checks that every acknowledged write was matched to a revision.
    pub(super) fn check_all_used(&self, last: i64) -> Result<(), String> {
        match self.acknowledged.iter().next() {
            None => Ok(()),
            Some((revision, calls)) => {
                Err(format!("lost acknowledged write at {revision}: {calls:?} (last is {last})"))
            }
        }
    }

    fn find_indeterminate(&self, model: &KeySpace, after: &Map, seen: Nanos) -> Option<usize> {
        self.unknown.iter().position(|call| {
            if call.began > seen {
                return false;
            }
            if let Request::LeaseRevoke(revoke) = &call.request {
                let mut map = model.at(model.revision()).clone();
                for key in model.lease_keys(revoke.id) {
                    map.remove(&key);
                }
                return map == *after;
            }
            matches!(evaluate(model, call), Ok(Some((_, map))) if map == *after)
        })
    }

    /// Returns whether `events` delete exactly the keys of one lease, as on expiry or revocation.
    fn is_lease_expiry(&self, model: &KeySpace, before: &Map, events: &[Event]) -> bool {
        let deleted: BTreeSet<Bytes> = events
            .iter()
            .filter(|event| event.r#type == EventType::Delete as i32)
            .filter_map(|event| event.kv.as_ref().map(|kv| kv.key.clone()))
            .collect();
        let Some(kv) = deleted.first().and_then(|key| before.get(key)) else {
            return false;
        };
        let lease = kv.lease;
        let keys: BTreeSet<Bytes> = model.lease_keys(lease).into_iter().collect();
        lease != 0 && deleted.len() == events.len() && keys == deleted
    }
}

/// Returns the model's response to a write and the resulting state, or `None` for a no-op.
fn evaluate(model: &KeySpace, call: &Call) -> Result<Option<(RpcReply, Map)>, String> {
    let Some(operation) = operation(&call.request) else { return Ok(None) };
    match model.evaluate(&operation) {
        Ok((reply, Some(map))) => Ok(Some((to_response(reply)?, map))),
        Ok((_, None)) => Ok(None),
        Err(err) => Err(format!("{call:?} should be rejected after {}: {err:?}", model.revision())),
    }
}

/// Returns the state after applying `events`.
fn apply_events(before: &Map, events: &[Event]) -> Result<Map, String> {
    let mut map = before.clone();
    for event in events {
        let kv: &KeyValue = event.kv.as_ref().ok_or("an event without a key")?;
        if event.r#type == EventType::Put as i32 {
            map.insert(kv.key.clone(), kv.clone());
        } else {
            map.remove(&kv.key);
        }
    }
    Ok(map)
}
