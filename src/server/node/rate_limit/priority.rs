//! Classifies the requests that may bypass their tenant's queue. Classification goes by request
//! shape, which any client can imitate, so each priority is limited by an allowance
//! (`allowances.rs`).

use prost::Message;

use crate::{migration::NamesKeys, state_machine::COMPACTION_KEY};
use base::proto::etcdserverpb::{
    Compare, PutRequest, RangeRequest, TxnRequest,
    compare::{CompareResult, CompareTarget, TargetUnion},
    range_request::SortTarget,
    request_op::Request,
};

/// Maximum size of a heartbeat or election request, or of the value that it reads. A Lease object
/// is about 600 bytes, or 2,000 with KMS encryption.
pub(super) const SMALL_BYTES: usize = 4 << 10;

/// The priority class of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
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
    Ordinary,
}

impl Lane {
    /// Returns whether these requests are counted under `system/heartbeats`.
    pub(super) fn is_heartbeat(self) -> bool {
        matches!(self, Lane::NodeLease | Lane::Heartbeat | Lane::Lock)
    }
}

pub(super) fn of_range(range: &RangeRequest) -> Lane {
    match range.range_end.is_empty() {
        _ if range.encoded_len() > SMALL_BYTES => Lane::Ordinary,
        true if range.key == "health" || range.key.ends_with(b"/health") => Lane::Heartbeat,
        true => of_key(&range.key, true),
        // A lookup of a lock's owner, or of the caller's predecessor in its queue.
        false if range.limit == 1 && range.sort_target() == SortTarget::Create => Lane::Lock,
        false => Lane::Ordinary,
    }
}

pub(super) fn of_put(put: &PutRequest) -> Lane {
    of_compared_put(put, &[])
}

fn of_compared_put(put: &PutRequest, compared: &[Compare]) -> Lane {
    // Lock and election keys end in the lease id.
    let sign = if put.lease < 0 { "-" } else { "" };
    let name = || format!("/{sign}{:x}", put.lease.unsigned_abs());
    let exists = |it: &Compare| {
        it.result() == CompareResult::Equal
            && it.target() == CompareTarget::Mod
            && matches!(it.target_union, Some(TargetUnion::ModRevision(1..)))
    };
    if put.encoded_len() > SMALL_BYTES {
        Lane::Ordinary
    } else if put.lease != 0 && put.key.ends_with(name().as_bytes()) {
        Lane::Lock
    } else {
        of_key(&put.key, compared.iter().any(exists))
    }
}

/// Returns the priority common to all operations, ignoring reads of compared keys.
pub(super) fn of_txn(txn: &TxnRequest) -> Lane {
    let is_compared = |range: &RangeRequest| {
        range.range_end.is_empty() && txn.compare.iter().any(|it| it.key == range.key)
    };
    let on_success = txn.success.iter().map(|it| (it, &txn.compare[..]));
    let operations = on_success.chain(txn.failure.iter().map(|it| (it, &[][..])));
    let mut lanes = operations.filter_map(|(it, holding)| match it.request.as_ref()? {
        Request::RequestRange(range) => (!is_compared(range)).then(|| of_range(range)),
        Request::RequestPut(put) => Some(of_compared_put(put, holding)),
        Request::RequestDeleteRange(_) => Some(Lane::Deletion),
        Request::RequestTxn(_) => Some(Lane::Ordinary),
    });
    let Some(lane) = lanes.next().filter(|first| lanes.all(|other| other == *first)) else {
        return Lane::Ordinary;
    };
    let longest = txn.compare.len().max(txn.success.len()).max(txn.failure.len());
    let fits = match lane {
        Lane::Deletion => true,
        _ if txn.encoded_len() > SMALL_BYTES => false,
        Lane::Lock => longest <= 2,
        _ => longest == 1 && has_one_key(txn),
    };
    let compares_keys = txn.compare.iter().all(|it| it.range_end.is_empty());
    if fits && compares_keys { lane } else { Lane::Ordinary }
}

fn has_one_key(txn: &TxnRequest) -> bool {
    let (mut first, mut is_same) = (None, true);
    txn.each_range(&mut |key, _| is_same &= first.get_or_insert_with(|| key.clone()) == key);
    is_same
}

/// Classifies Kubernetes keys by their last segments, since `--etcd-prefix` is arbitrary.
fn of_key(key: &[u8], adds_no_key: bool) -> Lane {
    let mut parents = key.rsplit(|byte| *byte == b'/').skip(1);
    match (parents.next(), parents.next()) {
        (Some(b"kube-node-lease"), Some(b"leases")) if adds_no_key => Lane::NodeLease,
        (_, Some(b"leases" | b"leasecandidates"))
        | (Some(b"masterleases" | b"peerserverleases"), _) => Lane::Heartbeat,
        _ if key == COMPACTION_KEY => Lane::Heartbeat,
        _ => Lane::Ordinary,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::proto::etcdserverpb::{DeleteRangeRequest, RequestOp};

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
    fn lane(key: &'static str, revision: i64, then: Vec<Request>) -> Lane {
        let all =
            |all: Vec<Request>| all.into_iter().map(|it| RequestOp { request: Some(it) }).collect();
        let target_union = Some(TargetUnion::ModRevision(revision));
        let target = CompareTarget::Mod.into();
        let compare = vec![Compare { key: key.into(), target, target_union, ..Compare::default() }];
        of_txn(&TxnRequest { compare, success: all(then), failure: all(vec![get(key, "")]) })
    }

    #[test]
    fn heartbeats_and_elections_are_recognised_under_any_prefix() {
        assert_eq!(lane(NODE, 7, vec![put(NODE, 0, 600)]), Lane::NodeLease);
        assert_eq!(lane(NODE, 0, vec![put(NODE, 0, 600)]), Lane::Heartbeat);
        for key in ["/leases/kube-system/scheduler", "/x/masterleases/::1", "compact_rev_key"] {
            assert_eq!(lane(key, 7, vec![put(key, 0, 600)]), Lane::Heartbeat, "{key}");
        }
        assert_eq!(lane("lock/1f", 0, vec![put("lock/1f", 31, 9)]), Lane::Lock);
        assert_eq!(lane("lock/-1f", 0, vec![put("lock/-1f", -31, 9)]), Lane::Lock);
    }

    #[test]
    fn large_or_mixed_requests_are_ordinary() {
        let delete = || Request::RequestDeleteRange(DeleteRangeRequest::default());
        assert_eq!(lane("pod", 7, vec![delete()]), Lane::Deletion);
        for (key, operations) in [
            (NODE, vec![put(NODE, 0, 5000)]),
            ("lock/1f", vec![put("lock/1f", 31, 5000)]),
            ("pod", vec![put("pod", 31, 9)]),
            ("pod", Vec::new()),
            ("pod", vec![put(NODE, 0, 9)]),
            (NODE, vec![put(NODE, 0, 9), put("pod", 0, 9)]),
            ("pod", vec![delete(), get("/registry/leases/", "z")]),
        ] {
            assert_eq!(lane(key, 7, operations.clone()), Lane::Ordinary, "{operations:?}");
        }
    }
}
