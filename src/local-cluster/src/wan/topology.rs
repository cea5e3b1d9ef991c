//! The WAN emulator's topology file: regions, members and relays.

use std::{net::SocketAddr, path::PathBuf};

use serde::{Deserialize, Serialize};

use super::matrix::{self, Matrix};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Topology {
    /// The label before `.test` in member hostnames.
    pub(crate) cluster: String,
    /// Path of the control socket. A relative path is resolved against the topology file.
    pub(crate) control: PathBuf,
    pub(crate) regions: Vec<Region>,
    pub(crate) members: Vec<Member>,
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
pub(crate) struct Member {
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
    #[error("{kind} {name:?} is listed twice")]
    Duplicate { kind: &'static str, name: String },
    #[error("{kind} {name:?}: {rule}", rule = orrery_region_policy::NAME_RULE)]
    Name { kind: &'static str, name: String },
    #[error("{kind} {name:?} refers to unknown region {region:?}")]
    Region { kind: &'static str, name: String, region: String },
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
    pub(super) fn member(&self, name: &str) -> Option<&Member> {
        self.members.iter().find(|member| member.name == name)
    }

    /// Returns the member with this hostname.
    pub(super) fn resolve(&self, host: &str) -> Option<&Member> {
        let host = host.to_ascii_lowercase();
        let mut members = self.members.iter();
        members.find(|member| host == host_name(&member.name, &member.region, &self.cluster))
    }

    pub(crate) fn check(&self) -> Result<(), Error> {
        self.matrix.check()?;
        let regions = self.regions.iter().map(|region| &region.name);
        let members = self.members.iter().map(|member| &member.name);
        check_names("cluster", std::iter::once(&self.cluster))?;
        check_names("region", regions)?;
        check_names("member", members)?;
        let has_region = |name: &str| self.regions.iter().any(|region| region.name == name);
        let missing = |kind, name: &str, region: &str| Error::Region {
            kind,
            name: name.to_owned(),
            region: region.to_owned(),
        };
        if let Some(member) = self.members.iter().find(|member| !has_region(&member.region)) {
            return Err(missing("member", &member.name, &member.region));
        }
        for relay in &self.relays {
            if !has_region(&relay.region) {
                return Err(missing("relay to", &relay.member, &relay.region));
            }
            if self.member(&relay.member).is_none() {
                return Err(Error::Member(relay.member.clone()));
            }
        }
        for from in &self.regions {
            for to in &self.regions {
                if self.matrix.round_trip(&from.name, &to.name).is_none() {
                    return Err(Error::RoundTrip(from.name.clone(), to.name.clone()));
                }
            }
        }
        Ok(())
    }
}

fn check_names<'a>(
    kind: &'static str,
    names: impl Iterator<Item = &'a String>,
) -> Result<(), Error> {
    let mut seen: Vec<&String> = Vec::new();
    for name in names {
        if !orrery_region_policy::is_valid_name(name) {
            return Err(Error::Name { kind, name: name.clone() });
        }
        if seen.contains(&name) {
            return Err(Error::Duplicate { kind, name: name.clone() });
        }
        seen.push(name);
    }
    Ok(())
}
