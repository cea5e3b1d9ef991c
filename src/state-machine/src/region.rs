//! The command that sets the region policy.

use super::{
    ApplyError, Rejection,
    apply::Effects,
    command::{CommandInfo, Replicated, State},
    region_policy,
};
use orrery_proto::command::AccountSet;
use orrery_region_policy::{MemberLocation, RegionPolicy, check_locations, check_write_region};
use orrery_storage::Batch;
use orrery_tables::membership::{Members, Role};
use orrery_types::MemberId;

/// The new version must directly follow the stored one. Member placement is validated only if the
/// set of regions or the write region changes, so an existing policy stays valid after members
/// leave.
impl Replicated for AccountSet {
    const INFO: CommandInfo = CommandInfo::cluster(None);

    fn apply(self, State { batch, .. }: State<'_, '_>) -> Result<Effects, ApplyError> {
        let message = self.account.as_ref();
        let message = message.ok_or(Rejection::Malformed("region policy is missing"))?;
        let policy = RegionPolicy::from_wire(message)?;
        let old = region_policy::read(batch)?;
        if policy.version != old.as_ref().map_or(1, |old| old.version + 1) {
            return Err(orrery_region_policy::Rejection::Conflict.into());
        }
        let members = Members::read(batch)?;
        let old = old.as_ref();
        if old.is_none_or(|old| !has_same_regions(old, &policy)) {
            check_locations(&policy.locations, &placement(&members, &Role::ALL))?;
        }
        if old.is_none_or(|old| old.write_region() != policy.write_region()) {
            check_write_region(policy.write_region(), &placement(&members, &[Role::Voter]))?;
        }
        region_policy::put(batch, &policy);
        Ok(Effects::members_changed())
    }
}

/// Brings `region` online and makes it the write region, if the policy lists it. For forced
/// recovery, after which no other region has members.
pub(super) fn force_write_region(batch: &mut Batch<'_>, region: &str) -> Result<(), ApplyError> {
    let policy = region_policy::read(batch)?;
    let updated = policy.map(|policy| policy.with_online(region)?.with_write_region(region));
    if let Some(Ok(policy)) = updated {
        region_policy::put(batch, &policy);
    }
    Ok(())
}

fn has_same_regions(old: &RegionPolicy, new: &RegionPolicy) -> bool {
    old.locations.len() == new.locations.len()
        && new.locations.iter().all(|location| old.location(&location.name).is_some())
}

/// Returns the locations of members with one of `roles`. Skips members that have never started and
/// so have not published a region.
fn placement<'a>(members: &'a Members, roles: &[Role]) -> Vec<MemberLocation<'a>> {
    let started = members.rows.iter().filter(|row| row.incarnation.is_some());
    let started = started.filter(|row| roles.contains(&members.role(MemberId(row.member.id))));
    let locations = started.map(|row| MemberLocation {
        member: &row.member.name,
        region: &members.labels(MemberId(row.member.id)).region,
        is_voter: !row.member.is_learner,
    });
    locations.collect()
}
