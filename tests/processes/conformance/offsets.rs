//! Translates a case's revisions and lease IDs into the server's.

use orrery_proto::etcdserverpb::{
    Compare, RangeRequest, RequestOp, TxnRequest, compare::TargetUnion,
    request_op::Request as Operation,
};

use super::{
    request::{CHOSEN, Request},
    response::Formatter,
};

pub(crate) fn translate(mut request: Request, fmt: Formatter) -> Request {
    let rev = |revision: &mut i64| shift(revision, fmt);
    let id = |id: &mut i64| resolve_lease(id, fmt);
    match &mut request {
        Request::Put(put) => id(&mut put.lease),
        Request::Range(request) | Request::RangeStream(request) => range(request, fmt),
        Request::Txn(request) => txn(request, fmt),
        Request::Compact(compact) => rev(&mut compact.revision),
        Request::HashKv(revision) => rev(revision),
        Request::Grant(grant) => id(&mut grant.id),
        Request::Revoke(lease) | Request::KeepAlive(lease) => id(lease),
        Request::TimeToLive(req) => id(&mut req.id),
        Request::Watch { create, .. } => rev(&mut create.start_revision),
        Request::Lock { request, .. } => id(&mut request.lease),
        Request::Campaign { request, .. } => id(&mut request.lease),
        Request::Forge { leader, .. } => {
            rev(&mut leader.rev);
            id(&mut leader.lease);
        }
        Request::Delete(_)
        | Request::Leases
        | Request::Alarm(_)
        | Request::Cancel { .. }
        | Request::Progress { .. }
        | Request::Events { .. }
        | Request::Next { .. }
        | Request::Silence { .. }
        | Request::Unlock(_)
        | Request::Proclaim { .. }
        | Request::Leader(_)
        | Request::Resign { .. }
        | Request::Observe(_)
        | Request::Finish(_)
        | Request::Join(_)
        | Request::Pending(_)
        | Request::Sleep(_)
        | Request::Auth(_) => (),
    }
    request
}

/// Offsets a revision. 0 and negative values are special and stay unchanged.
fn shift(revision: &mut i64, fmt: Formatter) {
    if *revision > 0 {
        *revision = revision.saturating_add(fmt.base);
    }
}

fn resolve_lease(id: &mut i64, fmt: Formatter) {
    if *id == CHOSEN {
        *id = fmt.chosen.expect("`chosen` used before a lease ID was assigned");
    }
}

fn range(range: &mut RangeRequest, fmt: Formatter) {
    for revision in [
        &mut range.revision,
        &mut range.min_mod_revision,
        &mut range.max_mod_revision,
        &mut range.min_create_revision,
        &mut range.max_create_revision,
    ] {
        shift(revision, fmt);
    }
}

fn txn(txn: &mut TxnRequest, fmt: Formatter) {
    txn.compare.iter_mut().for_each(|cmp| compare(cmp, fmt));
    txn.success.iter_mut().chain(&mut txn.failure).for_each(|op| operation(op, fmt));
}

fn compare(compare: &mut Compare, fmt: Formatter) {
    match &mut compare.target_union {
        Some(TargetUnion::CreateRevision(rev) | TargetUnion::ModRevision(rev)) => shift(rev, fmt),
        Some(TargetUnion::Lease(id)) => resolve_lease(id, fmt),
        Some(TargetUnion::Version(_) | TargetUnion::Value(_)) | None => (),
    }
}

fn operation(operation: &mut RequestOp, fmt: Formatter) {
    match &mut operation.request {
        Some(Operation::RequestRange(request)) => range(request, fmt),
        Some(Operation::RequestPut(put)) => resolve_lease(&mut put.lease, fmt),
        Some(Operation::RequestTxn(request)) => txn(request, fmt),
        Some(Operation::RequestDeleteRange(_)) | None => (),
    }
}
