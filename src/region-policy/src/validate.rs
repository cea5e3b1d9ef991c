//! Validation of region policy changes.

use std::collections::BTreeSet;

use super::{Location, Rejection, is_valid_name};

/// A member's region and voting status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberLocation<'a> {
    pub member: &'a str,
    /// Empty if unspecified.
    pub region: &'a str,
    pub is_voter: bool,
}

/// Returns the region names sorted by priority.
///
/// # Errors
/// Fails on an invalid or duplicate name, or a duplicate or missing priority.
pub fn sort_by_priority<'a>(
    priorities: impl IntoIterator<Item = (&'a str, u32)>,
) -> Result<Vec<String>, Rejection> {
    let mut regions: Vec<(u32, &str)> =
        priorities.into_iter().map(|(name, priority)| (priority, name)).collect();
    let mut names = BTreeSet::new();
    for (_, name) in &regions {
        if !is_valid_name(name) {
            return Err(Rejection::InvalidName((*name).to_owned()));
        }
        if !names.insert(*name) {
            return Err(Rejection::DuplicateRegion((*name).to_owned()));
        }
    }
    // The sort is stable, so the error lists regions with equal priority in input order.
    regions.sort_by_key(|(priority, _)| *priority);
    let max = u32::try_from(regions.len()).unwrap_or(u32::MAX).saturating_sub(1);
    let mut pairs = regions.iter().zip(regions.iter().skip(1));
    if let Some((&(priority, first), (_, second))) = pairs.find(|(prev, next)| prev.0 == next.0) {
        let (first, second) = (first.to_owned(), (*second).to_owned());
        return Err(Rejection::DuplicatePriority { priority, first, second, max });
    }
    let gap = (0..).zip(&regions).find(|(expected, (priority, _))| expected != priority);
    if let Some((missing, _)) = gap {
        return Err(Rejection::MissingPriority { missing, max });
    }
    Ok(regions.into_iter().map(|(_, name)| name.to_owned()).collect())
}

/// Validates `locations` against the regions of the members.
///
/// # Errors
/// Fails if a region has no member, a voter has no region, or the voters span exactly 2 regions,
/// where losing one can lose quorum.
pub fn check_locations(
    locations: &[Location],
    members: &[MemberLocation<'_>],
) -> Result<(), Rejection> {
    let known: BTreeSet<&str> =
        members.iter().map(|m| m.region).filter(|region| !region.is_empty()).collect();
    if let Some(unknown) = locations.iter().find(|loc| !known.contains(loc.name.as_str())) {
        let known = known.into_iter().collect::<Vec<_>>().join(", ");
        let known = if known.is_empty() { "none (see --region)".to_owned() } else { known };
        return Err(Rejection::UnknownRegion { name: unknown.name.clone(), known });
    }
    let voters = || members.iter().filter(|m| m.is_voter);
    if let Some(voter) = voters().find(|voter| voter.region.is_empty()) {
        return Err(Rejection::VoterWithoutRegion(voter.member.to_owned()));
    }
    let regions: BTreeSet<&str> = voters().map(|voter| voter.region).collect();
    if let [first, second] = regions.iter().collect::<Vec<_>>()[..] {
        let (first, second) = ((*first).to_owned(), (*second).to_owned());
        return Err(Rejection::TwoRegions { first, second });
    }
    Ok(())
}

/// Checks that region `name` can host the leader. `members` must exclude witnesses.
///
/// # Errors
/// Fails if the region has no voter.
pub fn check_write_region(name: &str, members: &[MemberLocation<'_>]) -> Result<(), Rejection> {
    match members.iter().any(|m| m.is_voter && m.region == name) {
        true => Ok(()),
        false => Err(Rejection::NoVoter(name.to_owned())),
    }
}
