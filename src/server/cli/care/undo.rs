//! `orrery undo`: old values are written as ordinary new ones, so nothing goes back in time. A key
//! that changes after the plan was shown is left alone.

use std::collections::BTreeMap;

use bytes::Bytes;
use clap::Args;
use prost::Message;

use super::{
    Backup,
    diff::{Changed, Scope},
    moment,
    past::{Cluster, State},
};
use crate::backup::Goal;
use base::{
    objects::{self, field},
    proto::{
        etcdserverpb::{
            Compare, DeleteRangeRequest, LeaseTimeToLiveRequest, PutRequest, RangeRequest,
            RequestOp, ResponseOp, TxnRequest,
            compare::{CompareResult, CompareTarget, TargetUnion},
            lease_client::LeaseClient,
            request_op::Request,
            response_op::Response,
        },
        mvccpb::KeyValue,
    },
    tool::{
        client::{Connection, of_status},
        confirm,
        failure::{Failure, failed},
        print,
    },
    types::REGISTRY,
};

/// Keys and bytes of one transaction, well within the defaults of `--max-txn-ops` and
/// `--max-request-bytes`.
const TXN_KEYS: usize = 100;
const TXN_BYTES: usize = 1 << 20;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// A revision, a time such as 2026-12-20T14:03:07Z, or how long ago, such as 10m.
    #[arg(long, value_name = "MOMENT", value_parser = moment)]
    to: Goal,

    #[command(flatten)]
    scope: Scope,

    /// Also delete the keys that were created since. Kubernetes' finalizers don't run for them.
    #[arg(long)]
    delete_new: bool,

    /// Only show what would be done.
    #[arg(long)]
    dry_run: bool,

    /// Do not ask.
    #[arg(long, short = 'y')]
    yes: bool,

    #[command(flatten, next_help_heading = "Reaching the cluster")]
    connection: Connection,

    #[command(flatten)]
    backup: Backup,
}

impl Arguments {
    pub(super) async fn run(self) -> Result<String, Failure> {
        let cluster = Cluster::reach(&self.connection).await?;
        let then = cluster.state(self.to, &self.backup).await?;
        let now = cluster.state(Goal::Newest, &self.backup).await?;
        let (mut text, mut writes, mut leases) =
            (String::new(), Vec::new(), BTreeMap::from([(0, true)]));
        for changed in self.scope.changes(&then, &now).await? {
            let (verb, note) = match (&changed.then, &changed.later) {
                (None, _) if self.delete_new => ("delete", None),
                (None, _) => ("leave", Some("it is new; --delete-new deletes it".to_owned())),
                (Some(old), _) if !lives(&cluster, old.lease, &mut leases).await? => {
                    ("leave", Some("it cannot come back: its lease has ended".to_owned()))
                }
                (Some(old), None) => ("create", warning(old, None, &now).await?),
                (Some(old), later) => ("revert", warning(old, later.as_ref(), &now).await?),
            };
            let note = note.map(|note| format!("  ({note})")).unwrap_or_default();
            text += &format!("{verb:6}  {}{note}\n", objects::key(&changed.key));
            writes.extend((verb != "leave").then_some(changed));
        }
        print(&format!("{text}Keys to be as they were at {then}: {}.\n", writes.len()));
        if self.dry_run || writes.is_empty() {
            return Ok(String::new());
        }
        if !self.yes && !confirm("undo")? {
            return Err(failed("nothing was changed"));
        }
        // Owners were created before what they own, which would otherwise be collected as garbage.
        writes.sort_by_key(|it| it.then.as_ref().map_or(i64::MAX, |kv| kv.create_revision));
        let passed_over = write(&cluster, &writes).await?;
        print(&format!("Done for {} of them.\n", writes.len() - passed_over.len()));
        match passed_over.iter().map(|key| objects::key(key)).collect::<Vec<_>>().as_slice() {
            [] => Ok(String::new()),
            keys => Err(failed(format!(
                "these have changed meanwhile, and were left alone: {}",
                keys.join(", ")
            ))),
        }
    }
}

async fn lives(
    cluster: &Cluster,
    id: i64,
    known: &mut BTreeMap<i64, bool>,
) -> Result<bool, Failure> {
    if let Some(lives) = known.get(&id) {
        return Ok(*lives);
    }
    let mut leases = LeaseClient::new(cluster.wire.clone());
    let answer = leases.lease_time_to_live(LeaseTimeToLiveRequest { id, keys: false }).await;
    Ok(*known.entry(id).or_insert(answer.map_err(of_status)?.get_ref().ttl >= 0))
}

/// What a person must know about an object of Kubernetes that comes back.
async fn warning(
    old: &KeyValue,
    later: Option<&KeyValue>,
    now: &State<'_>,
) -> Result<Option<String>, Failure> {
    if !old.key.starts_with(REGISTRY) {
        return Ok(None);
    }
    let (fields, ends) = (objects::fields(&old.key, &old.value), "metadata.deletionTimestamp");
    let is_ending = |kv: &KeyValue| field(&objects::fields(&kv.key, &kv.value), ends).is_some();
    Ok(match (field(&fields, "kind"), field(&fields, "spec.volumeName")) {
        _ if field(&fields, ends).is_some() => {
            Some("it was being deleted already, and will go again".to_owned())
        }
        (Some("Namespace"), _) if later.is_some_and(is_ending) => {
            Some("it is still being deleted; wait until it is gone".to_owned())
        }
        (Some("PersistentVolumeClaim"), Some(volume)) => {
            let key = Bytes::from([REGISTRY, b"persistentvolumes/", volume.as_bytes()].concat());
            let is_gone = now
                .range(RangeRequest { key, count_only: true, ..Default::default() })
                .await?
                .count
                == 0;
            is_gone.then(|| format!("its volume {volume} is gone, and does not come back"))
        }
        _ => None,
    })
}

/// Returns the keys that were passed over.
async fn write(cluster: &Cluster, mut rest: &[Changed]) -> Result<Vec<Bytes>, Failure> {
    let (mut passed_over, mut most, all) = (Vec::new(), TXN_KEYS, rest.len());
    while !rest.is_empty() {
        let mut txn = TxnRequest::default();
        for next in rest.iter().take(most).map(guarded) {
            if !txn.success.is_empty() && txn.encoded_len() + next.encoded_len() > TXN_BYTES {
                break;
            }
            txn.success.push(next);
        }
        let (these, others) = rest.split_at(txn.success.len());
        match cluster.kv().txn(txn).await {
            Ok(answer) => {
                let answers = these.iter().zip(answer.into_inner().responses);
                let refused = answers.filter(|(_, answer)| !has_succeeded(answer));
                passed_over.extend(refused.map(|(changed, _)| changed.key.clone()));
            }
            // Nothing of it has happened: a lease has ended, or the cluster allows less.
            Err(status)
                if these.len() > 1
                    && ["not found", "too many operations", "too large"]
                        .iter()
                        .any(|it| status.message().contains(it)) =>
            {
                most = these.len() / 2;
                continue;
            }
            Err(status) if status.message().ends_with("lease not found") => {
                passed_over.push(these[0].key.clone())
            }
            Err(status) => {
                let (why, done) = (of_status(status).message, all - rest.len());
                return Err(failed(format!(
                    "{why}, after {done} keys; the same command does the rest"
                )));
            }
        }
        rest = others;
    }
    Ok(passed_over)
}

fn has_succeeded(answer: &ResponseOp) -> bool {
    matches!(&answer.response, Some(Response::ResponseTxn(txn)) if txn.succeeded)
}

/// Happens only if the key is still as it was seen.
fn guarded(Changed { key, then, later }: &Changed) -> RequestOp {
    let unchanged = Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        key: key.clone(),
        target_union: Some(TargetUnion::ModRevision(
            later.as_ref().map_or(0, |kv| kv.mod_revision),
        )),
        ..Compare::default()
    };
    let key = key.clone();
    let request = match then {
        Some(old) => Request::RequestPut(PutRequest {
            key,
            value: old.value.clone(),
            lease: old.lease,
            ..Default::default()
        }),
        None => Request::RequestDeleteRange(DeleteRangeRequest { key, ..Default::default() }),
    };
    let success = vec![RequestOp { request: Some(request) }];
    let txn = TxnRequest { compare: vec![unchanged], success, failure: Vec::new() };
    RequestOp { request: Some(Request::RequestTxn(txn)) }
}
