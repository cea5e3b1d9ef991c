//! Metrics for applied batches.

use std::time::{Duration, Instant};

use prost::Message;

use orrery_proto::{
    etcdserverpb::{ResponseOp, response_op::Response},
    mvccpb::event::EventType,
};
use orrery_state_machine::{ApplyResult, Entry, Payload, Reply, command_info};
use orrery_telemetry::METRICS;
use orrery_types::RequestKind;

/// Times a batch while it is applied.
pub(super) struct ApplyTimer {
    start: Instant,
    /// The request kind of each entry.
    kinds: Vec<Option<RequestKind>>,
}

impl ApplyTimer {
    pub(super) fn begin(entries: &[Entry]) -> ApplyTimer {
        let kinds = entries.iter().map(|entry| match &entry.payload {
            Payload::Command(command) => {
                command.operation.as_ref().and_then(|op| command_info(op).kind)
            }
            Payload::Blank | Payload::Membership(_) => None,
        });
        ApplyTimer { kinds: kinds.collect(), start: Instant::now() }
    }

    /// Records the metrics. Entries are written together, so each is attributed an equal share of
    /// the batch's duration.
    pub(super) fn end(self, applied: &[ApplyResult], threshold: Duration) {
        let entries = u32::try_from(applied.len()).unwrap_or(u32::MAX).max(1);
        let took = self.start.elapsed() / entries;
        for (kind, applied) in self.kinds.into_iter().zip(applied) {
            record(kind, applied, took);
        }
        if took > threshold {
            METRICS.operations.count_slow(entries);
        }
    }
}

fn record(kind: Option<RequestKind>, applied: &ApplyResult, took: Duration) {
    if let Some(kind) = kind {
        METRICS.operations.observe_apply(kind, applied.reply.is_ok(), took);
    }
    let keys = &METRICS.keys;
    let mut puts = 0;
    let mut bytes = 0;
    for event in applied.events.singles().filter(|event| event.r#type() == EventType::Put) {
        puts += 1;
        bytes += event.kv.as_ref().map_or(0, Message::encoded_len);
    }
    let deletes = applied.events.len() as u64 - puts;
    let ranges = match &applied.reply {
        Ok(Reply::Txn(txn)) => count_ranges(&txn.responses),
        Ok(_) | Err(_) => 0,
    };
    if puts > 0 {
        keys.puts.inc_by(puts);
        keys.put_bytes.inc_by(i64::try_from(bytes).unwrap_or(i64::MAX));
    }
    if deletes > 0 {
        keys.deletes.inc_by(deletes);
    }
    if ranges > 0 {
        keys.ranges.inc_by(ranges);
    }
    if puts + deletes + ranges > 1 {
        keys.txns.inc();
    }
}

fn count_ranges(responses: &[ResponseOp]) -> u64 {
    let ops = responses.iter().filter_map(|operation| operation.response.as_ref());
    ops.map(|response| match response {
        Response::ResponseRange(_) => 1,
        Response::ResponseTxn(txn) => count_ranges(&txn.responses),
        Response::ResponsePut(_) | Response::ResponseDeleteRange(_) => 0,
    })
    .sum()
}
