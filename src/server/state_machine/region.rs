//! The command that sets the region policy.

use super::{
    Failure, Rejection,
    apply::Effects,
    command::{About, Replicated, State},
    region_policy,
};
use crate::{
    membership::{Members, Role},
    storage::Batch,
};
use base::{
    proto::command::AccountSet,
    region::{self, Account, Stand, check_locations, check_write_region},
    types::MemberId,
};

/// The new version must directly follow the stored one. Member placement is validated only if the
/// set of regions or the write region changes, so an existing policy stays valid after members
/// leave.
impl Replicated for AccountSet {
    const ABOUT: About = About::cluster(None);

    fn carry_out(self, State { batch, .. }: State<'_, '_>) -> Result<Effects, Failure> {
        let message = self.account.as_ref();
        let message = message.ok_or(Rejection::Malformed("region policy is missing"))?;
        let account = Account::from_wire(message)?;
        let before = region_policy::read(batch)?;
        if account.version != before.as_ref().map_or(1, |before| before.version + 1) {
            return Err(region::Rejection::Changed.into());
        }
        let members = Members::read(batch)?;
        let before = before.as_ref();
        if before.is_none_or(|before| !has_same_regions(before, &account)) {
            check_locations(&account.locations, &stands(&members, &Role::ALL))?;
        }
        if before.is_none_or(|before| before.write_region() != account.write_region()) {
            check_write_region(account.write_region(), &stands(&members, &[Role::Voter]))?;
        }
        region_policy::put(batch, &account);
        Ok(Effects::of_members())
    }
}

/// Brings `region` online and makes it the write region, if the policy lists it. For forced
/// recovery, after which no other region has members.
pub(super) fn lead_from(batch: &mut Batch<'_>, region: &str) -> Result<(), Failure> {
    let account = region_policy::read(batch)?;
    let led = account.map(|account| account.with_online(region)?.with_write_region(region));
    if let Some(Ok(account)) = led {
        region_policy::put(batch, &account);
    }
    Ok(())
}

fn has_same_regions(before: &Account, after: &Account) -> bool {
    before.locations.len() == after.locations.len()
        && after.locations.iter().all(|location| before.location(&location.name).is_some())
}

/// Returns the locations of members with one of `roles`. Skips members that have never started and
/// so have not published a region.
fn stands<'a>(members: &'a Members, roles: &[Role]) -> Vec<Stand<'a>> {
    let started = members.rows.iter().filter(|row| row.incarnation.is_some());
    let started = started.filter(|row| roles.contains(&members.role(MemberId(row.member.id))));
    let stand = started.map(|row| Stand {
        member: &row.member.name,
        region: &members.labels(MemberId(row.member.id)).region,
        votes: !row.member.is_learner,
    });
    stand.collect()
}
