//! The log lines of KV requests. The formatting is hand-written to match etcd's.

use std::fmt::Write;

use prost::Message;
use tonic::{Request, Response};

use super::large_response;
use crate::grpc::{
    RpcResult,
    credentials::remote,
    request_log::{KV, RequestLog, Stats, UNCOUNTED},
    status,
};
use orrery_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse, request_op,
    response_op,
};
use orrery_settings::Settings;
use orrery_tables::mvcc::txn::is_read_only;

/// What a line shows of a key, and of a transaction. A few compressed bytes could otherwise cause
/// a line of megabytes.
const KEY_BYTES_MAX: usize = 512;
const TXN_BYTES_MAX: usize = 8 << 10;

/// A request of the KV service, which is logged with its contents and the size of its response.
pub(super) trait KvRequest: Clone {
    const METHOD: &'static str;
    type Response;

    fn log(&self, call: &RequestLog, resp: &RpcResult<Self::Response>, settings: &Settings);
}

/// Starts timing `request`, and returns the function for [`observe`](orrery_requests::observe) that
/// logs its outcome. The slowest calls are those that their clients cancel.
pub(super) fn start<'a, Q: KvRequest>(
    request: &Request<Q>,
    settings: &'a Settings,
) -> impl FnOnce(Option<&RpcResult<Q::Response>>) + use<'a, Q> {
    let call = RequestLog::start(KV, Q::METHOD, remote(request.extensions()));
    let request = request.get_ref().clone();
    move |resp| match resp {
        Some(resp) => request.log(&call, resp, settings),
        None => request.log(&call, &Err(status::cancelled()), settings),
    }
}

impl KvRequest for RangeRequest {
    const METHOD: &'static str = "Range";
    type Response = RangeResponse;

    fn log(&self, call: &RequestLog, resp: &RpcResult<RangeResponse>, settings: &Settings) {
        call.log_slow_read(
            settings.warning_apply_duration,
            "read-only range ",
            || range_text(self),
            || describe(resp, range_summary),
        );
        call.log(settings.warning_unary_request_duration, || Stats {
            request_count: 0,
            request_size: size(self),
            response_count: resp.as_ref().map_or(0, |r| r.get_ref().count),
            response_size: response_size(resp),
            content: range_text(self),
        });
    }
}

impl KvRequest for PutRequest {
    const METHOD: &'static str = "Put";
    type Response = PutResponse;

    fn log(&self, call: &RequestLog, resp: &RpcResult<PutResponse>, settings: &Settings) {
        call.log(settings.warning_unary_request_duration, || Stats {
            request_count: 1,
            request_size: size(self),
            response_count: 0,
            response_size: response_size(resp),
            content: put_text(self),
        });
    }
}

impl KvRequest for DeleteRangeRequest {
    const METHOD: &'static str = "DeleteRange";
    type Response = DeleteRangeResponse;

    fn log(&self, call: &RequestLog, resp: &RpcResult<DeleteRangeResponse>, settings: &Settings) {
        call.log(settings.warning_unary_request_duration, || Stats {
            request_count: 0,
            request_size: size(self),
            response_count: resp.as_ref().map_or(0, |r| r.get_ref().deleted),
            response_size: response_size(resp),
            content: delete_text(self),
        });
    }
}

impl KvRequest for TxnRequest {
    const METHOD: &'static str = "Txn";
    type Response = TxnResponse;

    fn log(&self, call: &RequestLog, resp: &RpcResult<TxnResponse>, settings: &Settings) {
        if is_read_only(self) {
            call.log_slow_read(
                settings.warning_apply_duration,
                "read-only txn ",
                || txn_text(self),
                || describe(resp, txn_summary),
            );
        }
        call.log(settings.warning_unary_request_duration, || {
            let branch: &[RequestOp] = match resp {
                Ok(resp) if resp.get_ref().succeeded => &self.success,
                Ok(_) => &self.failure,
                Err(_) => &[],
            };
            Stats {
                request_count: branch.len() as i64,
                request_size: branch.iter().map(size).sum(),
                response_count: 0,
                response_size: response_size(resp),
                content: txn_text(self),
            }
        });
    }
}

impl KvRequest for CompactionRequest {
    const METHOD: &'static str = "Compact";
    type Response = CompactionResponse;

    fn log(&self, call: &RequestLog, _: &RpcResult<CompactionResponse>, settings: &Settings) {
        call.log(settings.warning_unary_request_duration, || UNCOUNTED);
    }
}

fn size(message: &impl Message) -> i64 {
    message.encoded_len() as i64
}

fn response_size<T: Message>(resp: &RpcResult<T>) -> i64 {
    resp.as_ref().map_or(0, |resp| large_response::encoded_len(resp) as i64)
}

fn describe<T>(
    resp: &RpcResult<T>,
    text: impl Fn(&Response<T>) -> String,
) -> Result<String, String> {
    resp.as_ref().map(text).map_err(|status| status.message().to_owned())
}

fn range_summary(resp: &Response<RangeResponse>) -> String {
    let keys = resp.get_ref().kvs.len() + large_response::deferred_keys(resp, 0);
    format!("range_response_count:{keys} size:{}", large_response::encoded_len(resp))
}

fn txn_summary(resp: &Response<TxnResponse>) -> String {
    let responses = resp.get_ref().responses.iter().enumerate();
    let counts: Vec<String> = responses
        .filter_map(|(number, response)| match response.response.as_ref()? {
            response_op::Response::ResponseRange(range) => {
                let keys = range.kvs.len() + large_response::deferred_keys(resp, number);
                Some(format!("range_response_count:{keys}"))
            }
            response_op::Response::ResponsePut(_)
            | response_op::Response::ResponseDeleteRange(_)
            | response_op::Response::ResponseTxn(_) => None,
        })
        .collect();
    format!("responses:<{}> size:{}", counts.join(" "), large_response::encoded_len(resp))
}

/// Writes non-default fields in protobuf text format.
#[derive(Default)]
struct ProtoText(String);

impl ProtoText {
    fn bytes(mut self, name: &str, bytes: &[u8]) -> ProtoText {
        let (shown, rest) = bytes.split_at(bytes.len().min(KEY_BYTES_MAX));
        if !bytes.is_empty() {
            let cut = if rest.is_empty() { "" } else { "..." };
            let _ = write!(self.0, "{name}:\"{}\"{cut} ", shown.escape_ascii());
        }
        self
    }

    fn number(mut self, name: &str, number: i64) -> ProtoText {
        if number != 0 {
            let _ = write!(self.0, "{name}:{number} ");
        }
        self
    }

    fn flag(mut self, name: &str, flag: bool) -> ProtoText {
        if flag {
            let _ = write!(self.0, "{name}:true ");
        }
        self
    }
}

fn range_text(range: &RangeRequest) -> String {
    let text = ProtoText::default()
        .bytes("key", &range.key)
        .bytes("range_end", &range.range_end)
        .number("limit", range.limit)
        .number("revision", range.revision)
        .number("sort_order", range.sort_order.into())
        .number("sort_target", range.sort_target.into())
        .flag("serializable", range.serializable)
        .flag("keys_only", range.keys_only)
        .flag("count_only", range.count_only)
        .number("min_mod_revision", range.min_mod_revision)
        .number("max_mod_revision", range.max_mod_revision)
        .number("min_create_revision", range.min_create_revision)
        .number("max_create_revision", range.max_create_revision);
    text.0
}

/// Formats a put without its value, which may be sensitive.
fn put_text(put: &PutRequest) -> String {
    let text = ProtoText::default()
        .bytes("key", &put.key)
        .number("value_size", put.value.len() as i64)
        .number("lease", put.lease)
        .flag("prev_kv", put.prev_kv)
        .flag("ignore_value", put.ignore_value)
        .flag("ignore_lease", put.ignore_lease);
    text.0
}

fn delete_text(delete: &DeleteRangeRequest) -> String {
    let text = ProtoText::default()
        .bytes("key", &delete.key)
        .bytes("range_end", &delete.range_end)
        .flag("prev_kv", delete.prev_kv);
    text.0
}

fn txn_text(txn: &TxnRequest) -> String {
    let mut compares = String::new();
    for compare in &txn.compare {
        let result = compare.result.into();
        let target = compare.target.into();
        let text = ProtoText::default()
            .number("result", result)
            .number("target", target)
            .bytes("key", &compare.key)
            .bytes("range_end", &compare.range_end);
        let _ = write!(compares, "compare:<{}> ", text.0);
    }
    let branch = |operations: &[RequestOp]| {
        operations.iter().map(operation_text).collect::<Vec<_>>().join(" ")
    };
    let mut text =
        format!("{compares}success:<{}> failure:<{}>", branch(&txn.success), branch(&txn.failure));
    // The text is ASCII.
    if text.len() > TXN_BYTES_MAX {
        text.replace_range(TXN_BYTES_MAX.., "...");
    }
    text
}

fn operation_text(operation: &RequestOp) -> String {
    match &operation.request {
        Some(request_op::Request::RequestRange(range)) => {
            format!("request_range:<{}>", range_text(range))
        }
        Some(request_op::Request::RequestPut(put)) => format!("request_put:<{}>", put_text(put)),
        Some(request_op::Request::RequestDeleteRange(delete)) => {
            format!("request_delete_range:<{}>", delete_text(delete))
        }
        // The decoder bounds the recursion depth.
        Some(request_op::Request::RequestTxn(txn)) => format!("request_txn:<{}>", txn_text(txn)),
        None => String::new(),
    }
}

#[cfg(test)]
mod tests;
