//! The spans of a request within a member. Names and attributes are etcd's where etcd has the span.

use bytes::Bytes;
use opentelemetry::Value;
use tracing::Span;

use crate::state_machine::name_of;
use base::{
    proto::{
        command::command::Operation,
        etcdserverpb::{Compare, RangeRequest, RequestOp, TxnRequest, request_op},
        peer::{ProposeOnce, Trace, request::Request},
    },
    telemetry::traces::{self, Kind},
    types::TraceContext,
};

/// For a range that is read here; none when nothing is recorded.
pub(crate) fn of_range(name: &'static str, range: &RangeRequest) -> Span {
    let span = traces::part(name);
    if !span.is_none() {
        traces::set(&span, "range_begin", text(&range.key));
        traces::set(&span, "range_end", text(&range.range_end));
        traces::set(&span, "rev", range.revision);
        traces::set(&span, "limit", range.limit);
        traces::set(&span, "count_only", range.count_only);
        traces::set(&span, "keys_only", range.keys_only);
    }
    span
}

/// For a transaction that only reads.
pub(crate) fn of_reading_txn(txn: &TxnRequest) -> Span {
    let span = traces::part("txn");
    if !span.is_none() {
        describe_txn(&span, txn);
        traces::set(&span, "read_only", true);
    }
    span
}

/// For a proposal, from the member that received the request to its reply.
pub(crate) fn of_proposal(operation: &Operation) -> Span {
    let span = traces::part(name_of(operation));
    if !span.is_none() {
        describe(&span, operation);
    }
    span
}

/// Operations that etcd does not describe have a name and nothing else: their content is private.
fn describe(span: &Span, operation: &Operation) {
    if let Operation::Put(put) = operation {
        traces::set(span, "key", text(&put.key));
    } else if let Operation::DeleteRange(delete) = operation {
        traces::set(span, "range_begin", text(&delete.key));
        traces::set(span, "range_end", text(&delete.range_end));
    } else if let Operation::Txn(txn) = operation {
        describe_txn(span, txn);
        traces::set(span, "read_only", false);
    } else if let Operation::Compact(compact) = operation {
        traces::set(span, "is_physical", compact.physical);
        traces::set(span, "rev", compact.revision);
    } else if let Operation::LeaseGrant(grant) = operation {
        traces::set(span, "id", grant.id);
        traces::set(span, "ttl", grant.ttl);
    } else if let Operation::LeaseRevoke(revoke) = operation {
        traces::set(span, "id", revoke.id);
    }
}

fn describe_txn(span: &Span, txn: &TxnRequest) {
    let compared = txn.compare.first().map(|compare: &Compare| text(&compare.key));
    let (key, kind, lease) = txn.success.first().map_or_else(nothing, of_operation);
    traces::set(span, "compare_first_key", compared.unwrap_or_else(|| "".into()));
    traces::set(span, "success_first_key", key);
    traces::set(span, "success_first_type", kind);
    traces::set(span, "success_first_lease", lease);
    for (name, count) in [
        ("compare_len", txn.compare.len()),
        ("success_len", txn.success.len()),
        ("failure_len", txn.failure.len()),
    ] {
        traces::set(span, name, i64::try_from(count).unwrap_or(i64::MAX));
    }
}

/// Key, kind and lease.
fn of_operation(operation: &RequestOp) -> (Value, &'static str, i64) {
    use request_op::Request::{RequestDeleteRange, RequestPut, RequestRange, RequestTxn};
    match &operation.request {
        Some(RequestRange(range)) => (text(&range.key), "range", 0),
        Some(RequestPut(put)) => (text(&put.key), "put", put.lease),
        Some(RequestDeleteRange(delete)) => (text(&delete.key), "delete_range", 0),
        Some(RequestTxn(_)) => ("".into(), "txn", 0),
        None => nothing(),
    }
}

fn nothing() -> (Value, &'static str, i64) {
    ("".into(), "", 0)
}

/// An attribute is text, which a key need not be.
fn text(key: &Bytes) -> Value {
    String::from_utf8_lossy(key).into_owned().into()
}

/// Proposals of a batch whose traces are recorded, by their position.
#[derive(Default)]
pub(crate) struct Traced(Vec<(u32, TraceContext)>);

impl Traced {
    /// Allocates nothing when no trace is recorded.
    pub(crate) fn new(batch: impl Iterator<Item = Option<TraceContext>>) -> Traced {
        let traced = (0..).zip(batch).filter_map(|(at, context)| Some((at, context?)));
        Traced(traced.collect())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Spans of the way to the leader, which take the places of those that they follow from.
    pub(crate) fn forward(&mut self) -> Vec<Span> {
        let follow = |(_, context): &mut (u32, TraceContext)| {
            let span = traces::follow(*context, "forward", Kind::Client);
            *context = traces::context(&span).unwrap_or(*context);
            span
        };
        self.0.iter_mut().map(follow).collect()
    }

    pub(crate) fn into_wire(self) -> Vec<Trace> {
        let wire = |(position, context): (u32, TraceContext)| Trace {
            position,
            context: Bytes::copy_from_slice(&context.encode()),
        };
        self.0.into_iter().map(wire).collect()
    }
}

/// Spans of answering another member, which take the places of those that they follow from.
pub(crate) fn of_answer(request: &mut Request) -> Vec<Span> {
    if !traces::is_on() {
        return Vec::new();
    }
    match request {
        Request::Propose(propose)
        | Request::ProposeOnce(ProposeOnce { propose: Some(propose), .. }) => {
            let contexts = propose.traces.iter_mut().map(|trace| &mut trace.context);
            contexts.filter_map(|context| answering("propose", context)).collect()
        }
        Request::ReadIndex(ask) => {
            ask.traces.iter_mut().filter_map(|context| answering("read_index", context)).collect()
        }
        Request::ProposeOnce(_)
        | Request::LeaseRenew(_)
        | Request::LeasesRenew(_)
        | Request::LeaseTimeToLive(_)
        | Request::MemberPromote(_)
        | Request::LeaseOrder(_)
        | Request::Versions(_)
        | Request::Arrived(_)
        | Request::History(_)
        | Request::Addresses(_)
        | Request::Log(_)
        | Request::HashKv(_)
        | Request::RegionLead(_)
        | Request::MembersSeen(_)
        | Request::Campaign(_)
        | Request::LogShared(_)
        | Request::Clusters(_)
        | Request::Passed(_)
        | Request::Usage(_)
        | Request::Care(_)
        | Request::Timing(_) => Vec::new(),
    }
}

fn answering(name: &'static str, context: &mut Bytes) -> Option<Span> {
    let span = traces::follow(TraceContext::decode(context)?, name, Kind::Internal);
    *context = Bytes::copy_from_slice(&traces::context(&span)?.encode());
    Some(span)
}
