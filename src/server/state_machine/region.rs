//! The account of regions.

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

/// An account must follow the one that it was based on. The members' regions are checked only if
/// its regions or its write region have changed: what it has said so far stays valid, even if
/// members have left since.
impl Replicated for AccountSet {
    const ABOUT: About = About::cluster(None);

    fn carry_out(self, State { batch, .. }: State<'_, '_>) -> Result<Effects, Failure> {
        let message = self.account.as_ref();
        let message = message.ok_or(Rejection::Malformed("an account without content"))?;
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

/// Makes this region the write region, online or not, if the account has it: no other region has
/// members any more.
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

/// The regions of members in these roles. A member that has never started has not told its region
/// yet.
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
