//! Granting, revoking and checkpointing leases.

use super::{
    ApplyError, Rejection, Reply,
    apply::Effects,
    command::{CommandInfo, Replicated, RequiredPermission, SpaceUse, State},
    kv,
};
use orrery_proto::etcdserverpb::{
    LeaseCheckpointRequest, LeaseGrantRequest, LeaseGrantResponse, LeaseRevokeRequest,
};
use orrery_tables::lease::{self, Lease, TTL_MAX, table};
use orrery_types::{LeaseId, RequestKind};

/// The proposer has already chosen the id and raised the TTL to the minimum.
impl Replicated for LeaseGrantRequest {
    const INFO: CommandInfo =
        CommandInfo::store(RequestKind::LeaseGrant, SpaceUse::Grows, RequiredPermission::User);

    fn apply(self, State { batch, head, .. }: State<'_, '_>) -> Result<Effects, ApplyError> {
        let id = LeaseId::from_wire(self.id);
        let ttl_secs = self.ttl;
        let id = id.ok_or(Rejection::Malformed("lease has no id"))?;
        match u64::try_from(ttl_secs) {
            Ok(secs) if secs > TTL_MAX.as_secs() => {
                return Err(Rejection::LeaseTtlTooLarge(ttl_secs).into());
            }
            Ok(1..) => {}
            Ok(0) | Err(_) => return Err(Rejection::Malformed("lease has no TTL").into()),
        }
        if table::get(batch, id)?.is_some() {
            return Err(Rejection::LeaseExists(id).into());
        }
        let lease = Lease { id, ttl_secs, remaining_secs: None };
        table::put(batch, &lease);
        let reply = Reply::LeaseGrant(LeaseGrantResponse {
            header: kv::header(*head),
            id: id.get(),
            ttl: ttl_secs,
            error: String::new(),
        });
        Ok(Effects { reply, leases: vec![lease::Change::Granted(lease)], ..Effects::done() })
    }
}

/// Deletes the lease and its keys, in key order and in a single revision.
impl Replicated for LeaseRevokeRequest {
    const INFO: CommandInfo = CommandInfo::store(
        RequestKind::LeaseRevoke,
        SpaceUse::NoGrowth,
        RequiredPermission::KeyWrite,
    );

    fn apply(self, state: State<'_, '_>) -> Result<Effects, ApplyError> {
        let id = LeaseId::from_wire(self.id);
        let id = id.ok_or(Rejection::Malformed("revoke has no lease id"))?;
        let attached = table::key_list(state.batch, id)?;
        // A lease with keys must exist, which saves most revokes a second lookup.
        if attached.is_empty() {
            table::get(state.batch, id)?.ok_or(Rejection::LeaseNotFound(id))?;
        }
        state.write(|txn| {
            kv::delete_all(txn, attached);
            table::remove(txn.batch(), id);
            Ok((Reply::Done, vec![lease::Change::Revoked(id)]))
        })
    }
}

/// Records remaining TTLs, skipping leases that no longer exist. As in etcd, 0 means the full TTL.
impl Replicated for LeaseCheckpointRequest {
    const INFO: CommandInfo = CommandInfo::store(
        RequestKind::LeaseCheckpoint,
        SpaceUse::Exempt,
        RequiredPermission::None,
    );

    fn apply(self, State { batch, .. }: State<'_, '_>) -> Result<Effects, ApplyError> {
        let mut leases = Vec::new();
        for checkpoint in self.checkpoints {
            let Some(id) = LeaseId::from_wire(checkpoint.id) else { continue };
            let Some(mut lease) = table::get(batch, id)? else { continue };
            let remaining = checkpoint.remaining_ttl.min(lease.ttl_secs);
            lease.remaining_secs = (remaining > 0).then_some(remaining);
            table::put(batch, &lease);
            leases.push(lease::Change::Checkpointed(lease));
        }
        Ok(Effects { leases, ..Effects::done() })
    }
}
