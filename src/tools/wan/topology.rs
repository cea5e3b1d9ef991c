//! The WAN emulator's topology file: regions, members and relays.

use std::{net::SocketAddr, path::PathBuf};

use serde::{Deserialize, Serialize};

use super::matrix::{self, Matrix};
use base::region;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Topology {
    /// The label before `.test` in member hostnames.
    pub(crate) cluster: String,
    /// Path of the control socket. A relative path is resolved against the topology file.
    pub(crate) control: PathBuf,
    pub(crate) regions: Vec<Region>,
    pub(crate) members: Vec<Seat>,
    pub(crate) relays: Vec<Relay>,
    pub(crate) matrix: Matrix,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Region {
    pub(crate) name: String,
    /// Address of the region's HTTP proxy.
    pub(crate) proxy: SocketAddr,
}

/// A member and its location.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Seat {
    pub(crate) name: String,
    pub(crate) region: String,
    pub(crate) zone: String,
    /// The member's real host. The port comes from the CONNECT request.
    pub(crate) host: String,
}

/// Forwards a port in `region` to a member, for clients that cannot use a proxy.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Relay {
    pub(crate) region: String,
    pub(crate) member: String,
    pub(crate) listen: SocketAddr,
    pub(crate) port: u16,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("{what} {name:?} is listed twice")]
    Twice { what: &'static str, name: String },
    #[error("{what} {name:?}: {rule}", rule = region::NAME_RULE)]
    Name { what: &'static str, name: String },
    #[error("{what} {name:?} refers to unknown region {region:?}")]
    Region { what: &'static str, name: String, region: String },
    #[error("a relay refers to unknown member {0:?}")]
    Member(String),
    #[error("unknown round-trip time between {0} and {1}")]
    RoundTrip(String, String),
    #[error("matrix: {0}")]
    Matrix(#[from] matrix::Error),
}

/// Returns a member's hostname, which only the proxies can resolve.
pub(crate) fn host_name(member: &str, region: &str, cluster: &str) -> String {
    format!("{member}.{region}.{cluster}.test")
}

impl Topology {
    pub(super) fn member(&self, name: &str) -> Option<&Seat> {
        self.members.iter().find(|seat| seat.name == name)
    }

    /// Returns the member with this hostname.
    pub(super) fn resolve(&self, host: &str) -> Option<&Seat> {
        let host = host.to_ascii_lowercase();
        let mut members = self.members.iter();
        members.find(|seat| host == host_name(&seat.name, &seat.region, &self.cluster))
    }

    pub(crate) fn check(&self) -> Result<(), Error> {
        self.matrix.check()?;
        let regions = self.regions.iter().map(|region| &region.name);
        let members = self.members.iter().map(|seat| &seat.name);
        each_once("cluster", std::iter::once(&self.cluster))?;
        each_once("region", regions)?;
        each_once("member", members)?;
        let has = |name: &str| self.regions.iter().any(|region| region.name == name);
        let missing = |what, name: &str, region: &str| Error::Region {
            what,
            name: name.to_owned(),
            region: region.to_owned(),
        };
        for seat in &self.members {
            if !has(&seat.region) {
                return Err(missing("member", &seat.name, &seat.region));
            }
        }
        for relay in &self.relays {
            if !has(&relay.region) {
                return Err(missing("relay to", &relay.member, &relay.region));
            }
            if !self.members.iter().any(|seat| seat.name == relay.member) {
                return Err(Error::Member(relay.member.clone()));
            }
        }
        for one in &self.regions {
            for other in &self.regions {
                if self.matrix.round_trip(&one.name, &other.name).is_none() {
                    return Err(Error::RoundTrip(one.name.clone(), other.name.clone()));
                }
            }
        }
        Ok(())
    }
}

fn each_once<'a>(what: &'static str, names: impl Iterator<Item = &'a String>) -> Result<(), Error> {
    let mut seen: Vec<&String> = Vec::new();
    for name in names {
        if !region::is_name(name) {
            return Err(Error::Name { what, name: name.clone() });
        }
        if seen.contains(&name) {
            return Err(Error::Twice { what, name: name.clone() });
        }
        seen.push(name);
    }
    Ok(())
}
