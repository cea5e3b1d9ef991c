//! The Alarm command, and enforcement of active alarms.
//!
//! Only the replicated alarm table is consulted at apply time. Free space differs between members,
//! so it is checked at admission.

use super::{
    ApplyError, Rejection, Reply,
    apply::Effects,
    command::{CommandInfo, Replicated, SpaceUse, State, command_info},
    kv,
};
use orrery_proto::{
    command::command::Operation,
    etcdserverpb::{
        AlarmRequest, AlarmResponse, Compare, PutRequest, RequestOp, TxnRequest,
        alarm_request::AlarmAction,
        compare::{CompareResult, CompareTarget},
        request_op::Request,
    },
};
use orrery_tables::alarm::{Alarm, Alarms, Kind};
use orrery_types::{MemberId, RequestKind};

/// Rejects operations that an active alarm forbids. As in etcd, this precedes the other checks.
pub(super) fn check(alarms: &Alarms, operation: &Operation) -> Result<(), Rejection> {
    let is_corrupt = alarms.has(Kind::CORRUPT);
    let is_full = alarms.has(Kind::NO_SPACE);
    // Fast path: avoids inspecting transactions.
    if !is_corrupt && !is_full {
        return Ok(());
    }
    let takes_space = !matches!(operation, Operation::Txn(txn) if !txn_takes_space(txn));
    match command_info(operation).space {
        SpaceUse::Exempt => Ok(()),
        SpaceUse::Grows | SpaceUse::NoGrowth if is_corrupt => Err(Rejection::Corrupt),
        SpaceUse::Grows if is_full && takes_space => Err(Rejection::NoSpace),
        SpaceUse::Grows | SpaceUse::NoGrowth => Ok(()),
    }
}

/// Returns whether NOSPACE rejects `txn`: it has a put in either branch, and is not Kubernetes'
/// compaction transaction.
pub fn txn_takes_space(txn: &TxnRequest) -> bool {
    has_put(txn) && !is_kubernetes_compaction(txn)
}

fn has_put(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(|operation| match &operation.request {
        Some(Request::RequestPut(_)) => true,
        Some(Request::RequestTxn(txn)) => has_put(txn),
        Some(Request::RequestRange(_) | Request::RequestDeleteRange(_)) | None => false,
    })
}

/// The key whose version Kubernetes API servers use to decide which of them compacts.
pub const COMPACTION_KEY: &[u8] = b"compact_rev_key";

/// Digits of the largest revision.
const REVISION_DIGITS_MAX: usize = 19;

/// Matches `if version(compact_rev_key) == n then put compact_rev_key <revision> else get
/// compact_rev_key`. If it were rejected, no API server could compact and a full store would stay
/// full.
fn is_kubernetes_compaction(txn: &TxnRequest) -> bool {
    let TxnRequest { compare, success, failure } = txn;
    let ([if_version], [then_put], [or_get]) = (&compare[..], &success[..], &failure[..]) else {
        return false;
    };
    is_version_compare(if_version) && is_revision_put(then_put) && is_key_get(or_get)
}

fn is_version_compare(compare: &Compare) -> bool {
    compare.key == COMPACTION_KEY
        && compare.range_end.is_empty()
        && compare.target == CompareTarget::Version as i32
        && compare.result == CompareResult::Equal as i32
}

fn is_revision_put(operation: &RequestOp) -> bool {
    let Some(Request::RequestPut(put)) = &operation.request else { return false };
    let PutRequest { key, value, lease, .. } = put;
    let is_revision = value.len() <= REVISION_DIGITS_MAX && value.iter().all(u8::is_ascii_digit);
    key == COMPACTION_KEY && is_revision && *lease == 0
}

fn is_key_get(operation: &RequestOp) -> bool {
    let Some(Request::RequestRange(range)) = &operation.request else { return false };
    range.key == COMPACTION_KEY && range.range_end.is_empty()
}

/// Replies with the alarm that was activated or deactivated, if any.
impl Replicated for AlarmRequest {
    const INFO: CommandInfo = CommandInfo::cluster(Some(RequestKind::Alarm));

    fn apply(self, state: State<'_, '_>) -> Result<Effects, ApplyError> {
        let State { batch, head, alarms, .. } = state;
        let kind = Kind::from_wire(self.alarm);
        let alarm = kind.map(|kind| Alarm { kind, member: MemberId(self.member_id) });
        let before = alarms.clone();
        let list = match (AlarmAction::try_from(self.action), alarm) {
            (Ok(AlarmAction::Get), _) => alarms.list(kind),
            (Ok(AlarmAction::Activate), Some(alarm)) => {
                alarms.activate(batch, alarm);
                vec![alarm.to_wire()]
            }
            (Ok(AlarmAction::Deactivate), Some(alarm)) => {
                let was_active = alarms.deactivate(batch, alarm);
                if was_active { vec![alarm.to_wire()] } else { Vec::new() }
            }
            (Ok(AlarmAction::Activate | AlarmAction::Deactivate), None) | (Err(_), _) => Vec::new(),
        };
        let reply = Reply::Alarm(AlarmResponse { header: kv::header(*head), alarms: list });
        Ok(Effects { reply, alarms_changed: *alarms != before, ..Effects::done() })
    }
}

#[cfg(test)]
mod tests;
