//! Metrics for applied batches.

use std::time::{Duration, Instant};

use prost::Message;

use crate::state_machine::{Applied, Entry, Payload, Reply, about};
use base::{
    proto::{
        etcdserverpb::{ResponseOp, response_op::Response},
        mvccpb::event::EventType,
    },
    telemetry::METERS,
    types::RequestKind,
};

/// Times a batch while it is applied.
pub(super) struct Metered {
    begun: Instant,
    /// The request kind of each entry.
    kinds: Vec<Option<RequestKind>>,
}

impl Metered {
    pub(super) fn begin(entries: &[Entry]) -> Metered {
        let kinds = entries.iter().map(|entry| match &entry.payload {
            Payload::Command(command) => command.operation.as_ref().and_then(|it| about(it).kind),
            Payload::Blank | Payload::Membership(_) => None,
        });
        Metered { kinds: kinds.collect(), begun: Instant::now() }
    }

    /// Records the metrics. Entries are written together, so each is attributed an equal share of
    /// the batch's duration.
    pub(super) fn end(self, applied: &[Applied], slow: Duration) {
        let entries = u32::try_from(applied.len()).unwrap_or(u32::MAX).max(1);
        let took = self.begun.elapsed() / entries;
        for (kind, applied) in self.kinds.into_iter().zip(applied) {
            count(kind, applied, took);
        }
        if took > slow {
            METERS.operations.slow(entries);
        }
    }
}

fn count(kind: Option<RequestKind>, applied: &Applied, took: Duration) {
    if let Some(kind) = kind {
        METERS.operations.applied(kind, applied.reply.is_ok(), took);
    }
    let keys = &METERS.keys;
    let (mut puts, mut deletes, mut bytes) = (0, 0, 0);
    for event in &applied.events {
        match event.r#type() {
            EventType::Put => {
                puts += 1;
                bytes += event.kv.as_ref().map_or(0, Message::encoded_len);
            }
            EventType::Delete => deletes += 1,
        }
    }
    let ranges = match &applied.reply {
        Ok(Reply::Txn(txn)) => ranges(&txn.responses),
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

fn ranges(responses: &[ResponseOp]) -> u64 {
    let each = responses.iter().filter_map(|operation| operation.response.as_ref());
    each.map(|response| match response {
        Response::ResponseRange(_) => 1,
        Response::ResponseTxn(txn) => ranges(&txn.responses),
        Response::ResponsePut(_) | Response::ResponseDeleteRange(_) => 0,
    })
    .sum()
}
