//! The Put, DeleteRange and Compact commands, including lease attachment.

use bytes::Bytes;

use super::{
    Compacted, Failure, Rejection, Reply,
    apply::Effects,
    command::{About, Replicated, Right, Space, State},
    prefix_quota::Changes,
};
use crate::{
    lease,
    mvcc::{self, Edit, Head, Live, Version},
    storage::{self, Caching, Rows},
};
use base::{
    proto::{
        etcdserverpb::{
            CompactionRequest, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
            ResponseHeader,
        },
        mvccpb::KeyValue,
    },
    types::{KeyRange, LeaseId, RequestKind},
};

impl Replicated for PutRequest {
    const ABOUT: About = About::store(RequestKind::Put, Space::Takes, Right::ToKeys);

    fn carry_out(self, state: State<'_, '_>) -> Result<Effects, Failure> {
        check_put(state.batch, *state.head, &self)?;
        state.check_limits(|| Changes::of_put(&self))?;
        state.edit(|edit| Ok((Reply::Put(put(edit, self)?), Vec::new())))
    }
}

impl Replicated for DeleteRangeRequest {
    const ABOUT: About = About::store(RequestKind::DeleteRange, Space::TakesNone, Right::ToKeys);

    fn carry_out(self, state: State<'_, '_>) -> Result<Effects, Failure> {
        state.edit(|edit| Ok((Reply::DeleteRange(delete_range(edit, self)?), Vec::new())))
    }
}

impl Replicated for CompactionRequest {
    const ABOUT: About = About::store(RequestKind::Compaction, Space::TakesNone, Right::Root);

    fn carry_out(self, State { batch, head, .. }: State<'_, '_>) -> Result<Effects, Failure> {
        let to = head.check_compact(self.revision)?;
        let compacted = Compacted { from: head.floor, to };
        head.floor = Some(to);
        head.put(batch);
        Ok(Effects { reply: Reply::Compact(compacted), ..Effects::done() })
    }
}

pub(super) fn check_put(rows: &dyn Rows, head: Head, request: &PutRequest) -> Result<(), Failure> {
    if request.key.is_empty() {
        return Err(Rejection::Malformed("put has no key").into());
    }
    if let Some(id) = LeaseId::from_wire(request.lease)
        && lease::table::get(rows, id)?.is_none()
    {
        return Err(Rejection::LeaseNotFound(id).into());
    }
    if (request.ignore_value || request.ignore_lease)
        && mvcc::live(rows, &request.key, head.revision)?.is_none()
    {
        return Err(Rejection::KeyNotFound.into());
    }
    Ok(())
}

pub(super) fn put(
    edit: &mut Edit<'_, '_>,
    request: PutRequest,
) -> Result<PutResponse, storage::Error> {
    let previous = edit.live(&request.key)?;
    let previous_kv = match previous {
        Some(version) if request.prev_kv || request.ignore_value => {
            Some(version.read(edit.rows())?)
        }
        Some(_) | None => None,
    };
    let value = match &previous_kv {
        Some(kv) if request.ignore_value => kv.value.clone(),
        Some(_) | None => request.value,
    };
    let old_lease = previous.and_then(|version| version.lease);
    let lease = match request.ignore_lease {
        true => old_lease,
        false => LeaseId::from_wire(request.lease),
    };
    reattach(edit, &request.key, old_lease, lease);
    edit.put(request.key, value, lease, previous);
    let prev_kv = previous_kv.filter(|_| request.prev_kv);
    Ok(PutResponse { header: header(edit.head()), prev_kv })
}

/// Writes a version with the metadata it has in another store.
pub(super) fn put_as(edit: &mut Edit<'_, '_>, kv: KeyValue, previous: Option<Version>) {
    let (old_lease, lease) = (previous.and_then(|it| it.lease), LeaseId::from_wire(kv.lease));
    reattach(edit, &kv.key, old_lease, lease);
    edit.put_as(kv, previous);
}

fn reattach(edit: &mut Edit<'_, '_>, key: &[u8], from: Option<LeaseId>, to: Option<LeaseId>) {
    if from == to {
        return;
    }
    if let Some(from) = from {
        lease::table::detach(edit.batch(), from, key);
    }
    if let Some(to) = to {
        lease::table::attach(edit.batch(), to, key);
    }
}

pub(super) fn delete_range(
    edit: &mut Edit<'_, '_>,
    request: DeleteRangeRequest,
) -> Result<DeleteRangeResponse, storage::Error> {
    let range = KeyRange::from_wire(request.key, request.range_end);
    let mut live = Live::over(edit.rows(), &range, edit.head().revision)?;
    let (mut keys, mut versions) = (Vec::new(), Vec::new());
    while let Some(version) = live.step()? {
        keys.push(live.key()?);
        versions.push(version);
    }
    drop(live);
    let mut prev_kvs = Vec::new();
    if request.prev_kv {
        let changes: Vec<_> = versions.iter().map(|version| version.at).collect();
        prev_kvs = mvcc::read_all(&changes, edit.rows(), Caching::Fill)?;
    }
    let deleted = i64::try_from(keys.len()).expect("key count fits in i64");
    for (key, version) in keys.into_iter().zip(versions) {
        delete(edit, key, version.lease);
    }
    Ok(DeleteRangeResponse { header: header(edit.head()), deleted, prev_kvs })
}

/// Deletes an existing key, and detaches it from its lease.
pub(super) fn delete(edit: &mut Edit<'_, '_>, key: Bytes, lease: Option<LeaseId>) {
    if let Some(lease) = lease {
        lease::table::detach(edit.batch(), lease, &key);
    }
    edit.delete(key);
}

/// Returns a header with only the revision set; the API layer fills in the rest.
pub(super) fn header(head: Head) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision: head.revision.get(), ..ResponseHeader::default() })
}
