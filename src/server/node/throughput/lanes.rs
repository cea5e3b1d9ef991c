//! Which requests may have to wait.

use prost::Message;

use crate::{connection::NamesKeys, state_machine::COMPACTION_KEY};
use base::{
    proto::etcdserverpb::{
        CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest,
        range_request::SortTarget, request_op::Request,
    },
    throughput::price::{self, Units},
};

/// What etcdctl and API servers read to see whether the store is well.
const HEALTH_KEYS: [&[u8]; 2] = [b"health", b"/registry/health"];

/// Where nodes, leaders and API servers say that they are alive.
const HEARTBEATS: [&[u8]; 2] = [b"/registry/leases/", b"/registry/masterleases/"];

/// Ordered by how much a request may be held up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lane {
    /// It is counted, and draws on no budget: what frees space, or looks at health.
    Free,
    /// Heartbeats and elections, which have a budget of their own before their tenant's.
    Vital,
    Budget,
}

/// A request of the KV service, before it is carried out.
pub trait Priced: NamesKeys + Message {
    fn lane(&self) -> Lane;

    /// What it costs at least; `None` if it lists keys.
    fn least(&self) -> Option<Units> {
        Some(price::ONE)
    }

    /// All that it may write.
    fn puts(&self) -> Vec<&PutRequest> {
        Vec::new()
    }
}

impl Priced for RangeRequest {
    fn lane(&self) -> Lane {
        match self.range_end.is_empty() {
            true if HEALTH_KEYS.contains(&&self.key[..]) => Lane::Free,
            true => of_key(&self.key),
            // Who holds a lock, or is before oneself in its queue.
            false if self.limit == 1 && self.sort_target() == SortTarget::Create => Lane::Vital,
            false => Lane::Budget,
        }
    }

    fn least(&self) -> Option<Units> {
        (self.range_end.is_empty() || self.limit == 1).then_some(price::ONE)
    }
}

impl Priced for PutRequest {
    fn lane(&self) -> Lane {
        // Clients name their place in a lock or an election after their lease.
        let is_place =
            self.lease != 0 && self.key.ends_with(format!("/{:x}", self.lease).as_bytes());
        if is_place { Lane::Vital } else { of_key(&self.key) }
    }

    fn least(&self) -> Option<Units> {
        Some(price::put(self, &[]))
    }

    fn puts(&self) -> Vec<&PutRequest> {
        vec![self]
    }
}

impl Priced for DeleteRangeRequest {
    fn lane(&self) -> Lane {
        Lane::Free
    }
}

impl Priced for CompactionRequest {
    fn lane(&self) -> Lane {
        Lane::Free
    }
}

impl Priced for TxnRequest {
    /// That of its slowest operation. Reading a key that it compares is part of what it does else.
    fn lane(&self) -> Lane {
        let is_compared = |range: &RangeRequest| {
            range.range_end.is_empty() && self.compare.iter().any(|it| it.key == range.key)
        };
        let lanes = operations(self).filter_map(|operation| match operation {
            Request::RequestRange(range) => Some(range.lane()).filter(|_| !is_compared(range)),
            Request::RequestPut(put) => Some(put.lane()),
            Request::RequestDeleteRange(delete) => Some(delete.lane()),
            Request::RequestTxn(nested) => Some(nested.lane()),
        });
        lanes.max().unwrap_or(Lane::Budget)
    }

    fn least(&self) -> Option<Units> {
        let lists = |operation: &Request| match operation {
            Request::RequestRange(range) => range.least().is_none(),
            Request::RequestTxn(nested) => nested.least().is_none(),
            Request::RequestPut(_) | Request::RequestDeleteRange(_) => false,
        };
        (!operations(self).any(lists)).then(|| price::txn(self, None))
    }

    fn puts(&self) -> Vec<&PutRequest> {
        let mut puts = Vec::new();
        for operation in operations(self) {
            match operation {
                Request::RequestPut(put) => puts.push(put),
                Request::RequestTxn(nested) => puts.extend(nested.puts()),
                Request::RequestRange(_) | Request::RequestDeleteRange(_) => {}
            }
        }
        puts
    }
}

fn operations(txn: &TxnRequest) -> impl Iterator<Item = &Request> {
    txn.success.iter().chain(&txn.failure).filter_map(|it| it.request.as_ref())
}

fn of_key(key: &[u8]) -> Lane {
    match key {
        // It has a bound, since anything could be written there.
        COMPACTION_KEY => Lane::Vital,
        _ if HEARTBEATS.iter().any(|prefix| key.starts_with(prefix)) => Lane::Vital,
        _ => Lane::Budget,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::proto::etcdserverpb::{Compare, RequestOp};

    fn get(key: &'static str, range_end: &'static str) -> Request {
        Request::RequestRange(RangeRequest {
            key: key.into(),
            range_end: range_end.into(),
            ..Default::default()
        })
    }

    fn put(key: &'static str, lease: i64) -> Request {
        Request::RequestPut(PutRequest { key: key.into(), lease, ..PutRequest::default() })
    }

    /// As an API server changes a key.
    fn lane(key: &'static str, then: Vec<Request>) -> Lane {
        let all =
            |all: Vec<Request>| all.into_iter().map(|it| RequestOp { request: Some(it) }).collect();
        let compare = vec![Compare { key: key.into(), ..Compare::default() }];
        TxnRequest { compare, success: all(then), failure: all(vec![get(key, "")]) }.lane()
    }

    #[test]
    fn nothing_rides_along_with_what_never_waits() {
        const NODE: &str = "/registry/leases/kube-node-lease/a";
        let delete = || Request::RequestDeleteRange(DeleteRangeRequest::default());
        assert_eq!(lane(NODE, vec![put(NODE, 0)]), Lane::Vital);
        assert_eq!(lane("lock/1f", vec![put("lock/1f", 31)]), Lane::Vital);
        assert_eq!(lane("pod", vec![delete()]), Lane::Free);
        assert_eq!(lane("pod", vec![put("pod", 31)]), Lane::Budget);
        assert_eq!(lane("pod", Vec::new()), Lane::Budget);
        assert_eq!(lane(NODE, vec![put(NODE, 0), put("pod", 0)]), Lane::Budget);
        assert_eq!(lane("pod", vec![delete(), get("/registry/leases/", "z")]), Lane::Budget);
    }
}
