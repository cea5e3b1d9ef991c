//! Classifies the requests that may bypass their tenant's queue. Classification goes by request
//! shape, which any client can imitate, so each priority is limited by an allowance
//! (`allowances.rs`).

use prost::Message;

use orrery_proto::etcdserverpb::{
    Compare, PutRequest, RangeRequest, TxnRequest,
    compare::{CompareResult, CompareTarget, TargetUnion},
    range_request::SortTarget,
    request_op::Request,
};
use orrery_state_machine::COMPACTION_KEY;
use orrery_tables::migration::KeyedRequest;

/// Maximum size of a heartbeat or election request, or of the value that it reads. A Lease object
/// is about 600 bytes, or 2,000 with KMS encryption.
pub(super) const SMALL_BYTES: usize = 4 << 10;

/// The priority class of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// A read or an update of a Kubernetes node's existing Lease.
    NodeLease,
    /// Kubernetes' other Leases, its compaction key, and health checks.
    Heartbeat,
    /// etcd locks and elections, through the gRPC services or a client library.
    Lock,
    /// Requests that free space.
    Deletion,
    /// Granting or inspecting an etcd lease.
    Lease,
    /// Renewing an etcd lease, or creating a watcher. A delay would block the whole stream.
    Stream,
    /// Reading recent history for a watcher.
    Replay,
    /// Has no allowance. Must be last: its discriminant is the number of allowances.
    Normal,
}

impl Priority {
    /// Returns whether these requests are counted under `system/heartbeats`.
    pub(super) fn is_heartbeat(self) -> bool {
        matches!(self, Priority::NodeLease | Priority::Heartbeat | Priority::Lock)
    }
}

pub(super) fn for_range(range: &RangeRequest) -> Priority {
    if range.encoded_len() > SMALL_BYTES {
        return Priority::Normal;
    }
    if range.range_end.is_empty() {
        let is_health_check = range.key == "health" || range.key.ends_with(b"/health");
        return if is_health_check { Priority::Heartbeat } else { for_key(&range.key, true) };
    }
    // A lookup of a lock's owner, or of the caller's predecessor in its queue.
    let is_lock = range.limit == 1 && range.sort_target() == SortTarget::Create;
    if is_lock { Priority::Lock } else { Priority::Normal }
}

pub(super) fn for_put(put: &PutRequest) -> Priority {
    for_guarded_put(put, &[])
}

fn for_guarded_put(put: &PutRequest, guards: &[Compare]) -> Priority {
    // Lock and election keys end in the lease id.
    let sign = if put.lease < 0 { "-" } else { "" };
    let suffix = || format!("/{sign}{:x}", put.lease.unsigned_abs());
    let exists = |cmp: &Compare| {
        cmp.result() == CompareResult::Equal
            && cmp.target() == CompareTarget::Mod
            && matches!(cmp.target_union, Some(TargetUnion::ModRevision(1..)))
    };
    if put.encoded_len() > SMALL_BYTES {
        Priority::Normal
    } else if put.lease != 0 && put.key.ends_with(suffix().as_bytes()) {
        Priority::Lock
    } else {
        for_key(&put.key, guards.iter().any(exists))
    }
}

/// Returns the priority common to all operations, ignoring reads of compared keys.
pub(super) fn for_txn(txn: &TxnRequest) -> Priority {
    let is_compared = |range: &RangeRequest| {
        range.range_end.is_empty() && txn.compare.iter().any(|cmp| cmp.key == range.key)
    };
    let on_success = txn.success.iter().map(|op| (op, &txn.compare[..]));
    let operations = on_success.chain(txn.failure.iter().map(|op| (op, &[][..])));
    let mut classes = operations.filter_map(|(op, guards)| match op.request.as_ref()? {
        Request::RequestRange(range) => (!is_compared(range)).then(|| for_range(range)),
        Request::RequestPut(put) => Some(for_guarded_put(put, guards)),
        Request::RequestDeleteRange(_) => Some(Priority::Deletion),
        Request::RequestTxn(_) => Some(Priority::Normal),
    });
    let Some(class) = classes.next().filter(|first| classes.all(|other| other == *first)) else {
        return Priority::Normal;
    };
    let longest = txn.compare.len().max(txn.success.len()).max(txn.failure.len());
    let fits = match class {
        Priority::Deletion => true,
        _ if txn.encoded_len() > SMALL_BYTES => false,
        Priority::Lock => longest <= 2,
        _ => longest == 1 && has_one_key(txn),
    };
    let compares_keys = txn.compare.iter().all(|cmp| cmp.range_end.is_empty());
    if fits && compares_keys { class } else { Priority::Normal }
}

fn has_one_key(txn: &TxnRequest) -> bool {
    let mut first = None;
    let mut is_same = true;
    txn.visit_ranges(&mut |key, _| is_same &= first.get_or_insert_with(|| key.clone()) == key);
    is_same
}

/// Classifies Kubernetes keys by their last segments, since `--etcd-prefix` is arbitrary.
fn for_key(key: &[u8], adds_no_key: bool) -> Priority {
    let mut parents = key.rsplit(|byte| *byte == b'/').skip(1);
    match (parents.next(), parents.next()) {
        (Some(b"kube-node-lease"), Some(b"leases")) if adds_no_key => Priority::NodeLease,
        (_, Some(b"leases" | b"leasecandidates"))
        | (Some(b"masterleases" | b"peerserverleases"), _) => Priority::Heartbeat,
        _ if key == COMPACTION_KEY => Priority::Heartbeat,
        _ => Priority::Normal,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use orrery_proto::etcdserverpb::{DeleteRangeRequest, RequestOp};

    const NODE: &str = "/a/b/leases/kube-node-lease/a";

    fn get(key: &'static str, range_end: &'static str) -> Request {
        let (key, range_end) = (key.into(), range_end.into());
        Request::RequestRange(RangeRequest { key, range_end, ..Default::default() })
    }

    fn put(key: &'static str, lease: i64, bytes: usize) -> Request {
        let (key, value) = (key.into(), vec![0; bytes].into());
        Request::RequestPut(PutRequest { key, value, lease, ..PutRequest::default() })
    }

    /// Classifies the compare-and-swap that an API server sends for a key read at `revision`.
    fn classify(key: &'static str, revision: i64, then: Vec<Request>) -> Priority {
        let all =
            |all: Vec<Request>| all.into_iter().map(|op| RequestOp { request: Some(op) }).collect();
        let target_union = Some(TargetUnion::ModRevision(revision));
        let target = CompareTarget::Mod.into();
        let compare = vec![Compare { key: key.into(), target, target_union, ..Compare::default() }];
        for_txn(&TxnRequest { compare, success: all(then), failure: all(vec![get(key, "")]) })
    }

    #[test]
    fn recognizes_heartbeats_and_locks_under_any_prefix() {
        assert_eq!(classify(NODE, 7, vec![put(NODE, 0, 600)]), Priority::NodeLease);
        assert_eq!(classify(NODE, 0, vec![put(NODE, 0, 600)]), Priority::Heartbeat);
        for key in ["/leases/kube-system/scheduler", "/x/masterleases/::1", "compact_rev_key"] {
            assert_eq!(classify(key, 7, vec![put(key, 0, 600)]), Priority::Heartbeat, "{key}");
        }
        assert_eq!(classify("lock/1f", 0, vec![put("lock/1f", 31, 9)]), Priority::Lock);
        assert_eq!(classify("lock/-1f", 0, vec![put("lock/-1f", -31, 9)]), Priority::Lock);
    }

    #[test]
    fn large_or_mixed_requests_are_normal() {
        let delete = || Request::RequestDeleteRange(DeleteRangeRequest::default());
        assert_eq!(classify("pod", 7, vec![delete()]), Priority::Deletion);
        for (key, operations) in [
            (NODE, vec![put(NODE, 0, 5000)]),
            ("lock/1f", vec![put("lock/1f", 31, 5000)]),
            ("pod", vec![put("pod", 31, 9)]),
            ("pod", Vec::new()),
            ("pod", vec![put(NODE, 0, 9)]),
            (NODE, vec![put(NODE, 0, 9), put("pod", 0, 9)]),
            ("pod", vec![delete(), get("/registry/leases/", "z")]),
        ] {
            assert_eq!(classify(key, 7, operations.clone()), Priority::Normal, "{operations:?}");
        }
    }
}
