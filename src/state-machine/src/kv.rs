//! The Put, DeleteRange and Compact commands, including lease attachment.

use bytes::Bytes;

use super::{
    ApplyError, Compaction, Rejection, Reply,
    apply::Effects,
    command::{CommandInfo, Replicated, RequiredPermission, SpaceUse, State},
    prefix_quota::Changes,
};
use orrery_proto::{
    etcdserverpb::{
        CompactionRequest, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
        ResponseHeader,
    },
    mvccpb::KeyValue,
};
use orrery_storage::{Caching, KeyList, Rows};
use orrery_tables::{
    lease,
    mvcc::{self, Head, LiveKeys, Version, WriteTxn},
};
use orrery_types::{KeyRange, LeaseId, RequestKind};

/// Number of keys from which a deletion is written in the background. Smaller ones take a few
/// milliseconds. Test builds use a low value, so that all tests exercise both paths.
const BULK_KEYS_MIN: usize = if fail::has_failpoints() { 3 } else { 2048 };

impl Replicated for PutRequest {
    const INFO: CommandInfo =
        CommandInfo::store(RequestKind::Put, SpaceUse::Grows, RequiredPermission::KeyWrite);

    fn apply(self, state: State<'_, '_>) -> Result<Effects, ApplyError> {
        check_put(state.batch, *state.head, &self)?;
        state.check_quotas(|| Changes::from_put(&self))?;
        state.write(|txn| Ok((Reply::Put(put(txn, self)?), Vec::new())))
    }
}

impl Replicated for DeleteRangeRequest {
    const INFO: CommandInfo = CommandInfo::store(
        RequestKind::DeleteRange,
        SpaceUse::NoGrowth,
        RequiredPermission::KeyWrite,
    );

    fn apply(self, state: State<'_, '_>) -> Result<Effects, ApplyError> {
        state.write(|txn| Ok((Reply::DeleteRange(delete_range(txn, self)?), Vec::new())))
    }
}

impl Replicated for CompactionRequest {
    const INFO: CommandInfo =
        CommandInfo::store(RequestKind::Compaction, SpaceUse::NoGrowth, RequiredPermission::Root);

    fn apply(self, State { batch, head, .. }: State<'_, '_>) -> Result<Effects, ApplyError> {
        let to = head.check_compact(self.revision)?;
        let compaction = Compaction { from: head.compact_rev, to };
        head.compact_rev = Some(to);
        head.put(batch);
        Ok(Effects { reply: Reply::Compact(compaction), ..Effects::done() })
    }
}

pub(super) fn check_put(rows: &dyn Rows, head: Head, put: &PutRequest) -> Result<(), ApplyError> {
    if put.key.is_empty() {
        return Err(Rejection::Malformed("put has no key").into());
    }
    if let Some(id) = LeaseId::from_wire(put.lease)
        && lease::table::get(rows, id)?.is_none()
    {
        return Err(Rejection::LeaseNotFound(id).into());
    }
    if (put.ignore_value || put.ignore_lease)
        && mvcc::live(rows, &put.key, head.revision)?.is_none()
    {
        return Err(Rejection::KeyNotFound.into());
    }
    Ok(())
}

pub(super) fn put(
    txn: &mut WriteTxn<'_, '_>,
    request: PutRequest,
) -> Result<PutResponse, orrery_storage::Error> {
    let previous = txn.live(&request.key)?;
    let previous_kv = match previous {
        Some(version) if request.prev_kv || request.ignore_value => Some(version.read(txn.rows())?),
        Some(_) | None => None,
    };
    let value = match &previous_kv {
        Some(kv) if request.ignore_value => kv.value.clone(),
        Some(_) | None => request.value,
    };
    let old_lease = previous.and_then(|version| version.lease);
    let lease = if request.ignore_lease { old_lease } else { LeaseId::from_wire(request.lease) };
    reattach(txn, &request.key, old_lease, lease);
    txn.put(request.key, value, lease, previous);
    let prev_kv = previous_kv.filter(|_| request.prev_kv);
    Ok(PutResponse { header: header(txn.head()), prev_kv })
}

/// Writes a version with the metadata it has in another store.
pub(super) fn put_kv(txn: &mut WriteTxn<'_, '_>, kv: KeyValue, prev: Option<Version>) {
    let old_lease = prev.and_then(|prev| prev.lease);
    let lease = LeaseId::from_wire(kv.lease);
    reattach(txn, &kv.key, old_lease, lease);
    txn.put_kv(kv, prev);
}

fn reattach(txn: &mut WriteTxn<'_, '_>, key: &[u8], from: Option<LeaseId>, to: Option<LeaseId>) {
    if from == to {
        return;
    }
    if let Some(from) = from {
        lease::table::detach(txn.batch(), from, key);
    }
    if let Some(to) = to {
        lease::table::attach(txn.batch(), to, key);
    }
}

pub(super) fn delete_range(
    txn: &mut WriteTxn<'_, '_>,
    request: DeleteRangeRequest,
) -> Result<DeleteRangeResponse, orrery_storage::Error> {
    let range = KeyRange::from_wire(request.key, request.range_end);
    let mut live = LiveKeys::new(txn.rows(), &range, txn.head().revision)?;
    let mut keys = KeyList::default();
    let mut prev_revs = Vec::new();
    while let Some(version) = live.step()? {
        keys.push(&live.borrow_key()?, version.lease);
        prev_revs.extend(request.prev_kv.then_some(version.rev));
    }
    drop(live);
    let prev_kvs = if request.prev_kv {
        mvcc::read_all(&prev_revs, txn.rows(), Caching::Fill)?
    } else {
        Vec::new()
    };
    let deleted = i64::try_from(keys.len()).expect("key count fits in i64");
    delete_all(txn, keys);
    Ok(DeleteRangeResponse { header: header(txn.head()), deleted, prev_kvs })
}

/// Deletes existing keys, and detaches them from their leases.
pub(super) fn delete_all(txn: &mut WriteTxn<'_, '_>, keys: KeyList) {
    if keys.len() >= BULK_KEYS_MIN {
        return txn.delete_bulk(keys);
    }
    for (lease, key) in keys.attached() {
        lease::table::detach(txn.batch(), lease, key);
    }
    for key in keys.iter() {
        txn.delete(Bytes::copy_from_slice(key));
    }
}

/// Deletes an existing key, and detaches it from its lease.
pub(super) fn delete(txn: &mut WriteTxn<'_, '_>, key: Bytes, lease: Option<LeaseId>) {
    if let Some(lease) = lease {
        lease::table::detach(txn.batch(), lease, &key);
    }
    txn.delete(key);
}

/// Returns a header with only the revision set; the API layer fills in the rest.
pub(super) fn header(head: Head) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision: head.revision.get(), ..ResponseHeader::default() })
}
