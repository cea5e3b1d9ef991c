//! Region policy in the format of an Azure Resource Manager (ARM) database account: the regions
//! that store data, and the write region.

use serde::{Deserialize, Serialize};

use crate::wan::matrix::Matrix;
use orrery_region_policy::MemberLocation;

/// ARM's upper limits for bounded staleness.
const STALENESS_PREFIX_MAX: u64 = 2_147_483_647;
const STALENESS_SECONDS_MAX: u64 = 86_400;

/// An ARM database account. Becomes the cluster's initial region policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Account {
    /// Sorted by failover priority, which equals the index.
    pub(crate) locations: Vec<Location>,
    pub(crate) consistency_policy: ConsistencyPolicy,
    pub(crate) enable_automatic_failover: bool,
    /// Orrery extension: regions whose members serve local reads and never vote.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) read_only_locations: Vec<String>,
    /// Orrery extension: the region of the witness, which votes but stores no data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) witness_location: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Location {
    pub(crate) location_name: String,
    /// 0 is the write region.
    pub(crate) failover_priority: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ConsistencyPolicy {
    pub(crate) default_consistency_level: Level,
    /// Bounded staleness only: the maximum lag of a read, in writes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) max_staleness_prefix: Option<u64>,
    /// Bounded staleness only: the maximum lag of a read, in seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) max_interval_in_seconds: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Level {
    Strong,
    BoundedStaleness,
    Session,
    ConsistentPrefix,
    Eventual,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Regions(#[from] orrery_region_policy::Rejection),
    #[error("{0}; --witness REGION starts one")]
    TwoRegions(orrery_region_policy::Rejection),
    #[error(
        "cannot place a witness in {0}: the region already has members; a witness needs its own \
         region"
    )]
    Witness(String),
    #[error("unknown region {name:?}: use one of {known}, or define it with --matrix")]
    UnknownRegion { name: String, known: String },
    #[error("unknown round-trip time between {0} and {1}: define it with --matrix")]
    RoundTrip(String, String),
    #[error(
        "BoundedStaleness needs maxStalenessPrefix (1 to {STALENESS_PREFIX_MAX}) and \
         maxIntervalInSeconds (1 to {STALENESS_SECONDS_MAX})"
    )]
    Staleness,
}

impl Level {
    /// Parses a level name, ignoring case. Returns `None` if it is unknown.
    pub(crate) fn parse(name: &str) -> Option<Level> {
        match name.to_ascii_lowercase().as_str() {
            "strong" => Some(Level::Strong),
            "boundedstaleness" => Some(Level::BoundedStaleness),
            "session" => Some(Level::Session),
            "consistentprefix" => Some(Level::ConsistentPrefix),
            "eventual" => Some(Level::Eventual),
            _ => None,
        }
    }
}

impl Account {
    /// Creates an account from region names in priority order.
    pub(crate) fn from_regions(names: &[String]) -> Account {
        let location = |(failover_priority, name): (u32, &String)| Location {
            location_name: name.clone(),
            failover_priority,
        };
        Account {
            locations: (0..).zip(names).map(location).collect(),
            consistency_policy: ConsistencyPolicy::STRONG,
            enable_automatic_failover: true,
            read_only_locations: Vec::new(),
            witness_location: None,
        }
    }

    /// Returns the regions that can host the leader, in priority order.
    pub(crate) fn write_regions(&self) -> Vec<String> {
        self.locations.iter().map(|location| location.location_name.clone()).collect()
    }

    /// Validates the account against the latency matrix and the member locations.
    pub(crate) fn check(
        &self,
        matrix: &Matrix,
        members: &[MemberLocation<'_>],
    ) -> Result<(), Error> {
        let priorities =
            self.locations.iter().map(|loc| (loc.location_name.as_str(), loc.failover_priority));
        let policy = orrery_region_policy::RegionPolicy::new(
            orrery_region_policy::sort_by_priority(priorities)?,
        )?;
        let mut names: Vec<&String> = policy.locations.iter().map(|loc| &loc.name).collect();
        for name in &self.read_only_locations {
            if names.contains(&name) {
                return Err(orrery_region_policy::Rejection::DuplicateRegion(name.clone()).into());
            }
            names.push(name);
        }
        if let Some(witness) = &self.witness_location {
            if names.contains(&witness) {
                return Err(Error::Witness(witness.clone()));
            }
            names.push(witness);
        }
        if let Some(name) = names.iter().find(|name| !matrix.names().contains(name)) {
            let known = matrix.names().join(", ");
            return Err(Error::UnknownRegion { name: (*name).clone(), known });
        }
        for (i, region) in names.iter().enumerate() {
            let unknown = |other: &&&String| matrix.round_trip(region, other).is_none();
            if let Some(other) = names[..i].iter().find(unknown) {
                return Err(Error::RoundTrip((*other).clone(), (*region).clone()));
            }
        }
        let result = orrery_region_policy::check_locations(&policy.locations, members);
        result.map_err(|err| match err {
            orrery_region_policy::Rejection::TwoRegions { .. }
                if self.witness_location.is_none() =>
            {
                Error::TwoRegions(err)
            }
            err => Error::Regions(err),
        })?;
        self.consistency_policy.check()
    }
}

impl ConsistencyPolicy {
    pub(crate) const STRONG: Self = Self {
        default_consistency_level: Level::Strong,
        max_staleness_prefix: None,
        max_interval_in_seconds: None,
    };

    /// Returns the server flag that makes this the default read consistency, or `None` for strong
    /// consistency, which is etcd's default.
    pub(crate) fn flag(&self) -> Option<String> {
        let level = match self.default_consistency_level {
            Level::Strong => return None,
            Level::Session => "session".to_owned(),
            Level::ConsistentPrefix => "prefix".to_owned(),
            Level::Eventual => "eventual".to_owned(),
            Level::BoundedStaleness => {
                let ms = self.max_interval_in_seconds.unwrap_or_default() * 1000;
                let revisions = self.max_staleness_prefix.unwrap_or_default();
                format!("bounded,max-staleness-ms={ms},max-staleness-revisions={revisions}")
            }
        };
        Some(format!("--default-consistency={level}"))
    }

    fn check(&self) -> Result<(), Error> {
        if self.default_consistency_level != Level::BoundedStaleness {
            return Ok(());
        }
        let in_range = |value: Option<u64>, max| value.is_some_and(|n| (1..=max).contains(&n));
        let is_valid = in_range(self.max_staleness_prefix, STALENESS_PREFIX_MAX)
            && in_range(self.max_interval_in_seconds, STALENESS_SECONDS_MAX);
        if is_valid { Ok(()) } else { Err(Error::Staleness) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn account(locations: &[(&str, u32)]) -> Account {
        let locations = locations.iter().map(|(name, priority)| Location {
            location_name: (*name).to_owned(),
            failover_priority: *priority,
        });
        Account { locations: locations.collect(), ..Account::from_regions(&[]) }
    }

    fn voter(region: &str) -> MemberLocation<'_> {
        MemberLocation { member: "", region, is_voter: true }
    }

    #[test]
    fn validates_regions_and_priorities() {
        #[track_caller]
        fn check(locations: &[(&str, u32)], expected: &str) {
            let members: Vec<_> = locations.iter().map(|(region, _)| voter(region)).collect();
            let result = account(locations).check(&Matrix::built_in(), &members);
            let msg = result.err().map(|err| err.to_string()).unwrap_or_default();
            assert!(msg.contains(expected) && msg.is_empty() == expected.is_empty(), "{msg}");
        }
        let (east, west, japan) = ("eastus", "westeurope", "japaneast");
        check(&[(east, 0), (west, 1), (japan, 2)], "");
        check(&[(east, 0)], "");
        check(&[], "a region policy needs locations");
        check(&[(east, 0), (west, 2), (japan, 3)], "no region has failover priority 1");
        check(
            &[(east, 0), (west, 1), ("atlantis", 2)],
            "unknown region \"atlantis\": use one of centralus, ",
        );
        check(
            &[("westus2", 0), (east, 1), ("southeastasia", 2)],
            "between westus2 and southeastasia",
        );
        check(&[(east, 0), (west, 1)], "voters are in only two regions, eastus and westeurope");
    }

    #[test]
    fn bounded_staleness_requires_valid_bounds() {
        #[track_caller]
        fn check(prefix: Option<u64>, seconds: Option<u64>, is_valid: bool) {
            let mut account = account(&[("eastus", 0)]);
            account.consistency_policy = ConsistencyPolicy {
                default_consistency_level: Level::BoundedStaleness,
                max_staleness_prefix: prefix,
                max_interval_in_seconds: seconds,
            };
            assert_eq!(account.check(&Matrix::built_in(), &[voter("eastus")]).is_ok(), is_valid);
        }
        check(Some(100), Some(5), true);
        check(None, Some(5), false);
        check(Some(100), Some(0), false);
        check(Some(1 << 40), Some(5), false);
    }
}
