//! Checks and changes the cluster's space quota and compaction retention.

use std::time::Duration;

use indicatif::HumanBytes;
use tokio::time::sleep;
use tracing::info;

use super::Admin;
use orrery_proto::{
    Format,
    capacity::{Capacity, MemberCapacity, SetCapacityRequest, SetCapacityResponse},
    command::command::Operation,
};
use orrery_requests::{Error, Freshness};
use orrery_tables::membership::{Members, Role};

/// Anything smaller is a size without its unit.
const QUOTA_BYTES_MIN: i64 = 1 << 20;

/// A shorter period would have the leader compact continuously.
const PERIOD_MS_MIN: u64 = 1000;

const ACTIVATION_INTERVAL: Duration = Duration::from_secs(1);

impl Admin {
    /// Applies a change, unless it is a dry run or the members' space speaks against it.
    ///
    /// # Errors
    /// Fails if a value is invalid, or if a member cannot confirm the cluster's first change.
    pub async fn set_capacity(
        &self,
        req: SetCapacityRequest,
    ) -> Result<SetCapacityResponse, Error> {
        let change = req.change.unwrap_or_default();
        let values = change.values.unwrap_or_default();
        validate(values).map_err(|reason| Error::Refused(reason.to_owned()))?;
        let members = self.ctx.reader.view(Freshness::Linearizable).await?.members()?;
        let settings = members.capacity.with(change);
        let mut resp = SetCapacityResponse { settings: Some(settings), ..Default::default() };
        // Resetting what was never set must not activate the format.
        if settings == members.capacity {
            return Ok(resp);
        }
        self.ctx.check_support(&members, Format::CAPACITY, "capacity").await?;
        resp.new_format =
            self.ctx.format_upgrader.inactive(Format::CAPACITY).map_or(0, Format::to_wire);
        if settings.quota_bytes != members.capacity.quota_bytes {
            let statuses = self.ctx.status().await;
            for id in members.ids().filter(|id| members.role(*id) != Role::Witness) {
                let space = statuses.iter().find(|s| s.id == id.0).and_then(|s| s.capacity);
                resp.objections.extend(objection(&members.name(id), space, settings));
            }
            resp.objections.sort();
        }
        if !req.dry_run && (req.force || resp.objections.is_empty()) {
            self.ctx.format_upgrader.require(Format::CAPACITY).await?;
            self.ctx.proposer.command(Operation::CapacitySet(change)).await?;
            info!(%change, "changed the cluster's capacity settings");
        }
        Ok(resp)
    }

    /// Activates the format of settings that came from a backup. Until then, an earlier release
    /// would ignore them, and changing them would need all members.
    pub(super) async fn activate_restored_capacity(&self) {
        let mut members = self.ctx.members.clone();
        let is_due = |m: &Members| m.capacity != Capacity::default() && m.format < Format::CAPACITY;
        while members.wait_for(|members| is_due(members)).await.is_ok()
            && !self.ctx.raft.is_stopped()
        {
            if self.ctx.raft.is_leader() {
                // Fails until all members have started.
                let _ = self.ctx.format_upgrader.require(Format::CAPACITY).await;
            }
            sleep(ACTIVATION_INTERVAL).await;
        }
    }

    /// Returns this member's space and settings, or `None` at a witness.
    pub(super) fn capacity(&self) -> Option<MemberCapacity> {
        (self.ctx.labels.role() != Role::Witness).then(|| MemberCapacity {
            cluster: Some(self.ctx.members().capacity),
            flag_quota_bytes: self.ctx.settings.quota_backend_bytes,
            flag_retention: Some(self.ctx.options.retention),
            db_size: self.ctx.storage.sizes().on_disk,
            disk_usable: self.quota.store_disk_usable(),
        })
    }
}

fn validate(values: Capacity) -> Result<(), &'static str> {
    let retention = values.retention.unwrap_or_default();
    match (values.quota_bytes, retention.period_ms, retention.revisions) {
        (Some(..QUOTA_BYTES_MIN), ..) => Err("the quota must be at least 1MiB"),
        (_, 1..PERIOD_MS_MIN, _) => Err("the retention must be at least 1s"),
        (_, 1.., 1..) => Err("the retention is either a period or a number of revisions"),
        _ => Ok(()),
    }
}

/// Returns why `settings` are not known to be safe for the member with this `space`.
fn objection(name: &str, space: Option<MemberCapacity>, settings: Capacity) -> Option<String> {
    let Some(space) = space else {
        return Some(format!("{name} does not respond, so its disk was not checked"));
    };
    let quota = MemberCapacity { cluster: Some(settings), ..space }.quota()?;
    let is_raised = space.quota().is_none_or(|current| quota > current);
    let size = HumanBytes(space.db_size);
    let new = HumanBytes(quota);
    match space.room() {
        _ if space.db_size >= quota => {
            Some(format!("{name} stores {size}, so a quota of {new} would stop writes"))
        }
        Some(room) if is_raised && room < quota => {
            Some(format!("{name} has disk space for a store of {}, not {new}", HumanBytes(room)))
        }
        None if is_raised => Some(format!("{name} does not know its free disk space")),
        _ => None,
    }
}
