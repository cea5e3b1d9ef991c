//! Region policy and leader placement. Pure logic that reads no clocks.
//!
//! Terminology follows Azure Resource Manager where possible. The policy (an *account* in the API)
//! lists *locations* by *failover priority*. Priority 0 is the *write region*, which should host
//! the leader.

mod placement;
mod policy;
mod validate;
mod wire;

#[cfg(test)]
mod tests;

pub use placement::{
    Decision, Health, MemberView, best_in_region, decide, may_campaign, successor,
};
pub use policy::{Failback, Location, RegionPolicy};
pub use validate::{MemberLocation, check_locations, check_write_region, sort_by_priority};

/// The naming rule for regions and zones, for use in error messages.
pub const NAME_RULE: &str = "expected 1 to 63 of a-z, 0-9 and -";

const NAME_LENGTH_MAX: usize = 63;

/// Returns true if `text` is a valid region or zone name. Azure location names are valid.
pub fn is_valid_name(text: &str) -> bool {
    let is_valid = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    (1..=NAME_LENGTH_MAX).contains(&text.len()) && text.bytes().all(is_valid)
}

/// The reason a region policy change was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    #[error(
        "no region policy is configured; create one with `orrery region configure --locations \
         eastus=0,westeurope=1,...`"
    )]
    NoPolicy,
    #[error("a region policy needs locations: list each region with its failover priority")]
    NoLocations,
    #[error("invalid region name {0:?}: {NAME_RULE}")]
    InvalidName(String),
    #[error("region {0} is listed twice")]
    DuplicateRegion(String),
    #[error(
        "failover priority {priority} is given to both {first} and {second}: priorities must be \
         unique, from 0 to {max}"
    )]
    DuplicatePriority { priority: u32, first: String, second: String, max: u32 },
    #[error("no region has failover priority {missing}: priorities must cover 0 to {max}")]
    MissingPriority { missing: u32, max: u32 },
    #[error("region {name} has no members; known regions: {known}")]
    UnknownRegion { name: String, known: String },
    #[error("region {0} is not in the region policy")]
    NotInPolicy(String),
    #[error("region {0} is in the region policy but was not given a priority")]
    MissingRegion(String),
    #[error(
        "voters are in only two regions, {first} and {second}: losing the larger one loses \
         quorum, and the other cannot elect a leader or accept writes; start a voter or a witness \
         in a third region"
    )]
    TwoRegions { first: String, second: String },
    #[error("voter {0} has no region: start it with --region")]
    VoterWithoutRegion(String),
    #[error("region {0} cannot be the write region: it has no voter that can lead")]
    NoVoter(String),
    #[error("region {0} is offline: bring it online first")]
    Offline(String),
    #[error("region {0} is the last online region")]
    LastOnline(String),
    #[error("no voter in region {0} is connected to the leader and caught up; nothing was changed")]
    NoReadyVoter(String),
    #[error("timed out transferring leadership to region {0}; nothing was changed")]
    TransferTimeout(String),
    #[error("the region policy was modified concurrently")]
    Conflict,
}
