//! Executes an undo plan. A key that cannot be written does not block the others.

use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use serde_json::json;
use tonic::{Code, Status};

use super::{
    Problems,
    plan::{Plan, Write},
};
use crate::history::{changes::content, reader::Cluster};
use orrery_cli::{
    client::rpc_failure,
    failure::{Failure, failed},
    progress::Progress,
    report::Report,
};
use orrery_proto::{
    EtcdError,
    etcdserverpb::{
        Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, ResponseOp, TxnRequest,
        compare::{CompareTarget, TargetUnion},
        request_op::Request,
        response_op::Response,
    },
    mvccpb::KeyValue,
};

/// Batch limits of a transaction, well below the defaults of `--max-txn-ops` and
/// `--max-request-bytes`.
const TXN_KEYS: usize = 100;
const TXN_BYTES: usize = 512 << 10;

/// Attempts per transaction while the cluster is unavailable, and the delay between them.
const ATTEMPTS: u32 = 20;
const RETRY_DELAY: Duration = Duration::from_millis(500);

const CHANGED: &str = "skipped because of concurrent changes";

struct Writer<'a> {
    cluster: &'a Cluster,
    progress: Progress,
    report: Report,
    planned: u64,
    done: u64,
    problems: &'a mut Problems,
}

/// Writes the plan, and adds the keys that were not written to `problems`.
///
/// # Errors
/// Fails if the cluster or the plan cannot be reached.
pub(super) async fn execute(
    cluster: &Cluster,
    mut plan: Plan,
    mut report: Report,
    problems: &mut Problems,
) -> Result<(), Failure> {
    let (progress, planned) = (Progress::for_keys("writing"), plan.len());
    progress.print(&report.list("left"));
    let mut writer = Writer { cluster, progress, report, planned, done: 0, problems };
    let mut writes = std::iter::from_fn(|| plan.take().transpose()).peekable();
    while writes.peek().is_some() {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while let Some(write) = writes.next_if(|_| batch.len() < TXN_KEYS && bytes < TXN_BYTES) {
            let write = write.map_err(failed)?;
            bytes += write.encoded_len();
            batch.push(write);
        }
        if let Err(status) = writer.write(&batch).await {
            let (reason, done) = (rpc_failure(status).message, writer.done);
            let message = format!("{reason}, after {done} keys; rerun the command to continue");
            return Err(failed(message));
        }
    }
    let text = format!("Keys reverted: {}.\n", writer.done);
    writer.progress.print(&writer.report.fields(text, &json!({ "done": writer.done })));
    Ok(())
}

impl Writer<'_> {
    async fn write(&mut self, batch: &[Write]) -> Result<(), Status> {
        let mut parts = vec![batch];
        while let Some(part) = parts.pop() {
            match (self.send(part).await, part) {
                (Ok(outcomes), _) => {
                    for (write, has_succeeded) in part.iter().zip(outcomes) {
                        // An earlier attempt whose response was lost may have written the key.
                        let is_done = has_succeeded
                            || content(self.get(&write.key).await?.as_ref())
                                == content(write.old.as_ref());
                        self.record(write, Ok(is_done));
                    }
                }
                (Err(status), _) if !is_rejection(&status) => return Err(status),
                (Err(status), [only]) if EtcdError::of(&status) == Some(EtcdError::TooLarge) => {
                    let outcome = self.put_unguarded(only).await;
                    self.record(only, outcome);
                }
                (Err(status), [only]) => self.record(only, Err(status)),
                (Err(_), _) => {
                    let (first, second) = part.split_at(part.len() / 2);
                    parts.extend([second, first]);
                }
            }
        }
        Ok(())
    }

    /// Sends one transaction. Returns, for each key, whether it was unchanged since planning and
    /// was therefore written.
    async fn send(&self, writes: &[Write]) -> Result<Vec<bool>, Status> {
        let txn = guarded_txn(writes);
        let mut attempts = 1..ATTEMPTS;
        let resp = loop {
            match self.cluster.kv().txn(txn.clone()).await {
                Err(status) if is_transient(&status) && attempts.next().is_some() => {
                    tokio::time::sleep(RETRY_DELAY).await
                }
                resp => break resp?.into_inner(),
            }
        };
        Ok(resp.responses.iter().map(has_succeeded).collect())
    }

    /// Writes a value too large to share a request with a compare. If another client writes between
    /// the check and the put, that client's value is put back.
    async fn put_unguarded(&self, write: &Write) -> Result<bool, Status> {
        let is_unchanged =
            |kv: &Option<KeyValue>| kv.as_ref().map_or(0, |kv| kv.mod_revision) == write.mod_rev;
        let (Some(old), true) = (&write.old, is_unchanged(&self.get(&write.key).await?)) else {
            return Ok(false);
        };
        let written = self.cluster.kv().put(put(old)).await?.into_inner();
        let (key, mod_rev) = (write.key.clone(), written.header.unwrap_or_default().revision);
        let before = RangeRequest { key: key.clone(), revision: mod_rev - 1, ..Default::default() };
        let replaced = self.cluster.kv().range(before).await?.into_inner().kvs.pop();
        if is_unchanged(&replaced) {
            return Ok(true);
        }
        self.send(&[Write { key, old: replaced, mod_rev }]).await.map(|_| false)
    }

    async fn get(&self, key: &Bytes) -> Result<Option<KeyValue>, Status> {
        let req = RangeRequest { key: key.clone(), ..RangeRequest::default() };
        Ok(self.cluster.kv().range(req).await?.into_inner().kvs.pop())
    }

    fn record(&mut self, write: &Write, outcome: Result<bool, Status>) {
        self.progress.add(1, self.planned);
        let reason = match outcome {
            Ok(true) => return self.done += 1,
            Ok(false) => CHANGED.to_owned(),
            Err(status) => format!("failed to write ({})", status.message()),
        };
        let text = format!("left    {}\n", orrery_values::quote(&write.key));
        let json = || json!({ "key": orrery_values::key(&write.key), "reason": reason });
        self.progress.print(&self.report.item(text, json));
        self.problems.add(reason, &write.key);
    }
}

/// Builds a transaction that makes each write whose key is unchanged.
pub(super) fn guarded_txn(writes: &[Write]) -> TxnRequest {
    TxnRequest { success: writes.iter().map(guarded_op).collect(), ..Default::default() }
}

/// Returns whether a write of [`guarded_txn`] was made.
pub(super) fn has_succeeded(op: &ResponseOp) -> bool {
    matches!(&op.response, Some(Response::ResponseTxn(txn)) if txn.succeeded)
}

/// Returns whether the transaction was rejected without effect, for a reason that may be specific
/// to some of its keys.
fn is_rejection(status: &Status) -> bool {
    use EtcdError::{LeaseNotFound, PermissionDenied, QuotaExceeded, TooLarge, TooManyOperations};
    matches!(
        EtcdError::of(status),
        Some(LeaseNotFound | TooManyOperations | TooLarge | PermissionDenied | QuotaExceeded)
    )
}

fn is_transient(status: &Status) -> bool {
    status.code() == Code::Unavailable || EtcdError::of(status) == Some(EtcdError::TooManyRequests)
}

fn put(old: &KeyValue) -> PutRequest {
    let KeyValue { key, value, lease, .. } = old.clone();
    PutRequest { key, value, lease, ..Default::default() }
}

/// Builds a nested transaction that writes only if the key is unchanged since planning.
fn guarded_op(Write { key, old, mod_rev }: &Write) -> RequestOp {
    let unchanged = Compare {
        target: CompareTarget::Mod.into(),
        key: key.clone(),
        target_union: Some(TargetUnion::ModRevision(*mod_rev)),
        ..Compare::default()
    };
    let request = match old {
        Some(old) => Request::RequestPut(put(old)),
        None => Request::RequestDeleteRange(DeleteRangeRequest {
            key: key.clone(),
            ..Default::default()
        }),
    };
    let success = vec![RequestOp { request: Some(request) }];
    let txn = TxnRequest { compare: vec![unchanged], success, failure: Vec::new() };
    RequestOp { request: Some(Request::RequestTxn(txn)) }
}
