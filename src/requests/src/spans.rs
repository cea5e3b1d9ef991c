//! Tracing spans for request processing. Names and attributes match etcd's where it has the span.

use bytes::Bytes;
use opentelemetry::Value;
use tracing::Span;

use orrery_proto::{
    command::command::Operation,
    etcdserverpb::{Compare, RangeRequest, RequestOp, TxnRequest, request_op},
    peer::{ProposeOnce, Trace, request::Request},
};
use orrery_state_machine::command_name;
use orrery_telemetry::traces::{self, Kind};
use orrery_types::TraceContext;

/// Creates the span of a local range read. The span is disabled if the request is not traced.
pub fn for_range(name: &'static str, range: &RangeRequest) -> Span {
    let span = traces::child(name);
    if !span.is_none() {
        traces::set(&span, "range_begin", key_attr(&range.key));
        traces::set(&span, "range_end", key_attr(&range.range_end));
        traces::set(&span, "rev", range.revision);
        traces::set(&span, "limit", range.limit);
        traces::set(&span, "count_only", range.count_only);
        traces::set(&span, "keys_only", range.keys_only);
    }
    span
}

/// Creates the span of a read-only transaction.
pub fn for_read_only_txn(txn: &TxnRequest) -> Span {
    let span = traces::child("txn");
    if !span.is_none() {
        describe_txn(&span, txn);
        traces::set(&span, "read_only", true);
    }
    span
}

/// Creates the span of a proposal, which lasts until the proposing member has the reply.
pub(crate) fn for_proposal(operation: &Operation) -> Span {
    let span = traces::child(command_name(operation));
    if !span.is_none() {
        describe(&span, operation);
    }
    span
}

/// Sets the attributes that etcd sets. Other operations get none, as their content is private.
fn describe(span: &Span, operation: &Operation) {
    if let Operation::Put(put) = operation {
        traces::set(span, "key", key_attr(&put.key));
    } else if let Operation::DeleteRange(delete) = operation {
        traces::set(span, "range_begin", key_attr(&delete.key));
        traces::set(span, "range_end", key_attr(&delete.range_end));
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
    let compare_key = txn.compare.first().map(|compare: &Compare| key_attr(&compare.key));
    let (key, kind, lease) = txn.success.first().map_or_else(empty_attributes, op_attributes);
    traces::set(span, "compare_first_key", compare_key.unwrap_or_else(|| "".into()));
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

/// Returns the key, type and lease of a transaction operation.
fn op_attributes(operation: &RequestOp) -> (Value, &'static str, i64) {
    use request_op::Request::{RequestDeleteRange, RequestPut, RequestRange, RequestTxn};
    match &operation.request {
        Some(RequestRange(range)) => (key_attr(&range.key), "range", 0),
        Some(RequestPut(put)) => (key_attr(&put.key), "put", put.lease),
        Some(RequestDeleteRange(delete)) => (key_attr(&delete.key), "delete_range", 0),
        Some(RequestTxn(_)) => ("".into(), "txn", 0),
        None => empty_attributes(),
    }
}

fn empty_attributes() -> (Value, &'static str, i64) {
    ("".into(), "", 0)
}

/// Converts a key, which need not be UTF-8, to a string attribute.
fn key_attr(key: &Bytes) -> Value {
    String::from_utf8_lossy(key).into_owned().into()
}

/// The trace contexts of the traced proposals in a batch, by position.
#[derive(Default)]
pub(crate) struct BatchTraces(Vec<(u32, TraceContext)>);

impl BatchTraces {
    /// Does not allocate if no proposal is traced.
    pub(crate) fn new(batch: impl Iterator<Item = Option<TraceContext>>) -> BatchTraces {
        let traced = (0..).zip(batch).filter_map(|(pos, context)| Some((pos, context?)));
        BatchTraces(traced.collect())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Starts a `forward` span per traced proposal, and replaces each context with the new span's.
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

/// Starts the spans for handling a peer request, and replaces the request's contexts with theirs.
pub fn for_peer_request(request: &mut Request) -> Vec<Span> {
    if !traces::is_enabled() {
        return Vec::new();
    }
    match request {
        Request::ProposeOnce(ProposeOnce { propose: Some(propose), .. }) => {
            let contexts = propose.traces.iter_mut().map(|trace| &mut trace.context);
            contexts.filter_map(|context| child_span("propose", context)).collect()
        }
        Request::ReadIndex(req) => {
            req.traces.iter_mut().filter_map(|context| child_span("read_index", context)).collect()
        }
        Request::ProposeOnce(_)
        | Request::LeaseRenew(_)
        | Request::LeasesRenew(_)
        | Request::LeaseTimeToLive(_)
        | Request::MemberPromote(_)
        | Request::LeaseOrder(_)
        | Request::Versions(_)
        | Request::Announce(_)
        | Request::History(_)
        | Request::Addresses(_)
        | Request::Log(_)
        | Request::HashKv(_)
        | Request::RegionLead(_)
        | Request::MemberHealth(_)
        | Request::Campaign(_)
        | Request::LogShared(_)
        | Request::Clusters(_)
        | Request::Forwarded(_)
        | Request::Usage(_)
        | Request::Care(_)
        | Request::Timing(_)
        | Request::Liveness(_)
        | Request::Suspicion(_)
        | Request::ClockProbe(_)
        | Request::Health(_) => Vec::new(),
    }
}

fn child_span(name: &'static str, context: &mut Bytes) -> Option<Span> {
    let span = traces::follow(TraceContext::decode(context)?, name, Kind::Internal);
    *context = Bytes::copy_from_slice(&traces::context(&span)?.encode());
    Some(span)
}
