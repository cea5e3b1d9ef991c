//! The replicated region policy.

use std::time::Duration;

use super::Rejection;

/// The cluster's regions, their leadership order, and the failover rules.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegionPolicy {
    /// Incremented on each change, starting at 1.
    pub version: u64,
    /// Ordered by failover priority. Names are unique, and at least one location is online.
    pub locations: Vec<Location>,
    /// Allows members outside the write region to campaign.
    pub automatic_failover: bool,
    pub failback: Failback,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Location {
    pub name: String,
    /// Members of an offline region do not become leader.
    pub offline: bool,
}

/// The behaviour when a failed write region recovers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failback {
    /// The region that took over remains the write region, as in Cosmos DB.
    Manual,
    /// The region leads again once healthy for this long. Priorities never change automatically.
    After(Duration),
}

impl RegionPolicy {
    /// Creates a cluster's first policy from regions in priority order.
    ///
    /// # Errors
    /// Fails if `order` is empty.
    pub fn new(order: Vec<String>) -> Result<RegionPolicy, Rejection> {
        if order.is_empty() {
            return Err(Rejection::NoLocations);
        }
        let online = |name| Location { name, offline: false };
        Ok(RegionPolicy {
            version: 1,
            locations: order.into_iter().map(online).collect(),
            automatic_failover: true,
            failback: Failback::Manual,
        })
    }

    /// Returns the first online region, which should host the leader.
    pub fn write_region(&self) -> &str {
        let online = self.locations.iter().find(|location| !location.offline);
        // A valid policy always has an online region.
        online.or(self.locations.first()).map_or("", |location| &location.name)
    }

    pub fn location(&self, name: &str) -> Option<&Location> {
        self.locations.iter().find(|location| location.name == name)
    }

    /// Returns the position among the online regions, or `None` if offline or unknown.
    pub fn rank(&self, name: &str) -> Option<usize> {
        let mut online = self.locations.iter().filter(|location| !location.offline);
        online.position(|location| location.name == name)
    }

    /// Replaces the regions with `order`. Existing regions keep their offline state.
    ///
    /// # Errors
    /// Fails if `order` is empty or its first region is offline.
    pub fn with_locations(&self, order: Vec<String>) -> Result<RegionPolicy, Rejection> {
        let offline = |name: &str| self.location(name).is_some_and(|location| location.offline);
        let locations = order.into_iter().map(|name| Location { offline: offline(&name), name });
        let locations: Vec<Location> = locations.collect();
        match locations.first() {
            None => Err(Rejection::NoLocations),
            Some(first) if first.offline => Err(Rejection::Offline(first.name.clone())),
            Some(_) => Ok(self.next(locations)),
        }
    }

    /// Reorders the existing regions.
    ///
    /// # Errors
    /// Fails if `order` lists a different set of regions, or its first region is offline.
    pub fn with_priorities(&self, order: Vec<String>) -> Result<RegionPolicy, Rejection> {
        if let Some(unknown) = order.iter().find(|name| self.location(name).is_none()) {
            return Err(Rejection::NotInPolicy(unknown.clone()));
        }
        if let Some(missing) = self.locations.iter().find(|loc| !order.contains(&loc.name)) {
            return Err(Rejection::MissingRegion(missing.name.clone()));
        }
        self.with_locations(order)
    }

    /// Makes `name` the write region. The other regions keep their order.
    ///
    /// # Errors
    /// Fails if the region is unknown or offline.
    pub fn with_write_region(&self, name: &str) -> Result<RegionPolicy, Rejection> {
        let (mut locations, others) = self.split(name)?;
        if locations.iter().any(|location| location.offline) {
            return Err(Rejection::Offline(name.to_owned()));
        }
        locations.extend(others);
        Ok(self.next(locations))
    }

    /// Takes a region offline and gives it the lowest priority.
    ///
    /// # Errors
    /// Fails if the region is unknown or no other region is online.
    pub fn with_offline(&self, name: &str) -> Result<RegionPolicy, Rejection> {
        let (_, mut locations) = self.split(name)?;
        if locations.iter().all(|location| location.offline) {
            return Err(Rejection::LastOnline(name.to_owned()));
        }
        locations.push(Location { name: name.to_owned(), offline: true });
        Ok(self.next(locations))
    }

    /// Brings a region online after all other online regions, so it does not regain leadership.
    ///
    /// # Errors
    /// Fails if the region is unknown.
    pub fn with_online(&self, name: &str) -> Result<RegionPolicy, Rejection> {
        let (mut target, mut locations) = self.split(name)?;
        if target.iter().any(|location| !location.offline) {
            return Ok(self.clone());
        }
        target.iter_mut().for_each(|location| location.offline = false);
        let pos = locations.iter().take_while(|location| !location.offline).count();
        locations.splice(pos..pos, target);
        Ok(self.next(locations))
    }

    /// Updates the failover and failback rules. `None` keeps the current value.
    pub fn with_rules(&self, automatic: Option<bool>, failback: Option<Failback>) -> RegionPolicy {
        RegionPolicy {
            automatic_failover: automatic.unwrap_or(self.automatic_failover),
            failback: failback.unwrap_or(self.failback),
            ..self.next(self.locations.clone())
        }
    }

    /// Returns true if the policies are equal, ignoring their versions.
    pub fn is_equivalent(&self, other: &RegionPolicy) -> bool {
        RegionPolicy { version: other.version, ..self.clone() } == *other
    }

    /// Partitions the locations into the one called `name` and the rest.
    fn split(&self, name: &str) -> Result<(Vec<Location>, Vec<Location>), Rejection> {
        let all = self.locations.iter().cloned();
        let (target, others): (Vec<_>, _) = all.partition(|location| location.name == name);
        match target.is_empty() {
            true => Err(Rejection::NotInPolicy(name.to_owned())),
            false => Ok((target, others)),
        }
    }

    fn next(&self, locations: Vec<Location>) -> RegionPolicy {
        RegionPolicy { version: self.version + 1, locations, ..self.clone() }
    }
}
