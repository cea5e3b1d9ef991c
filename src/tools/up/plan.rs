//! The desired cluster (name, regions and members), resolved from flags and the API model.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use serde::{Deserialize, Serialize};

use super::{Arguments, account::Account, log::Log, model::Model};
use crate::wan::{
    self,
    matrix::{Matrix, location_name},
    topology::host_name,
};
use base::{
    region::{self, Stand},
    tool::find_program,
};

/// Defaults for a cluster that no flag specifies.
const REGIONS: [&str; 3] = ["eastus", "westeurope", "japaneast"];
const DNS_PREFIX: &str = "orrery";

/// A single region gets one member in each of 3 zones. Multiple regions get one member each.
const MEMBERS_IN_ONE_REGION: usize = 3;

/// More members slow down writes without adding safety.
const MEMBERS_MAX: usize = 15;

/// The DNS label limit, minus the suffix that follows the region in a member name.
const REGION_LENGTH_MAX: usize = 60;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Plan {
    /// The DNS prefix.
    pub(crate) cluster: String,
    pub(crate) account: Account,
    pub(crate) members: Vec<Seat>,
    /// `None` means one per serving region.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) api_servers: Option<u64>,
    /// Round-trip times, restricted to this cluster's regions.
    pub(crate) matrix: Matrix,
    /// A binary to run instead of Orrery. It is given only etcd's flags.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) server: Option<PathBuf>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Seat {
    pub(crate) name: String,
    pub(crate) region: String,
    pub(crate) zone: String,
    #[serde(default, skip_serializing_if = "Role::is_default")]
    pub(crate) role: Role,
}

/// A member's role, as set by `--role`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Role {
    #[default]
    Voter,
    /// Serves local reads and never votes.
    Read,
    /// Votes but serves no clients.
    Witness,
}

impl Role {
    fn is_default(&self) -> bool {
        *self == Role::Voter
    }

    /// Returns the server flag for this role, or `None` for the default.
    pub(crate) fn flag(self) -> Option<&'static str> {
        match self {
            Role::Voter => None,
            Role::Read => Some("--role=read"),
            Role::Witness => Some("--role=witness"),
        }
    }
}

impl Seat {
    /// Returns the hostname that peers use for this member.
    pub(crate) fn host(&self, cluster: &str) -> String {
        host_name(&self.name, &self.region, cluster)
    }

    fn stand(&self) -> Stand<'_> {
        Stand { member: &self.name, region: &self.region, votes: self.role != Role::Read }
    }
}

impl Plan {
    /// Validates the flags and their files, and builds the plan. Unspecified values are taken from
    /// `current`, if the cluster already exists.
    pub(super) fn make(
        arguments: &Arguments,
        standing: Option<&Plan>,
        log: &Log,
    ) -> anyhow::Result<(Plan, Model)> {
        let matrix = matrix(arguments, standing)?;
        let mut model = match &arguments.api_model {
            None => Model::empty(),
            Some(path) => read(path)?,
        };
        for warning in &model.warnings {
            log.warn(warning);
        }
        for flag in arguments.meaningless() {
            log.warn(&format!("{flag} is ignored"));
        }
        let cluster = dns_prefix(arguments, &model, standing, log)?;
        let mut account = account(arguments, &mut model, standing, log)?;
        if let Some(names) = &arguments.read_regions {
            let named = names.iter().filter(|name| !name.is_empty());
            account.read_only_locations = named.map(|name| location_name(name)).collect();
        }
        if let Some(name) = &arguments.witness {
            account.witness_location = Some(location_name(name)).filter(|name| !name.is_empty());
        }
        let regions = account.write_regions();
        let each = arguments.members_per_region.map(usize::from);
        let each = each.or_else(|| standing?.chosen_members_per_region());
        let each = each.unwrap_or(members_per_region(regions.len()));
        let of = |regions: &[String], each: usize, role: Role| {
            let seats =
                regions.iter().flat_map(|region| (0..each).map(|at| seat(region, at, role)));
            seats.collect::<Vec<Seat>>()
        };
        let mut members = of(&regions, each, Role::Voter);
        members.extend(of(&account.read_only_locations, each, Role::Read));
        members.extend(of(account.witness_location.as_slice(), 1, Role::Witness));
        let stands: Vec<Stand<'_>> = members.iter().map(Seat::stand).collect();
        account.check(&matrix, &stands).with_context(|| origin(arguments))?;
        ensure!(
            members.len() <= MEMBERS_MAX,
            "{} members ({each} per region) exceed the limit of {MEMBERS_MAX}; more members only \
             slow down writes",
            members.len()
        );
        let regions = regions_of(&members);
        if let Some(long) = regions.iter().find(|name| name.len() > REGION_LENGTH_MAX) {
            bail!("region {long}: name exceeds {REGION_LENGTH_MAX} characters");
        }
        let api_servers = match (&arguments.api_model, standing) {
            (None, Some(standing)) => standing.api_servers,
            (_, _) => model.api_servers,
        };
        let server = match &arguments.server {
            None => standing.and_then(|standing| standing.server.clone()),
            Some(named) => Some(server(named)?),
        };
        if server.is_some() {
            check_for_etcd(&members, &account, log)?;
        }
        let matrix = matrix.of(&regions);
        Ok((Plan { members, matrix, api_servers, account, cluster, server }, model))
    }

    /// Returns this plan extended with the members and regions of `other`.
    pub(super) fn joined(&self, other: &Plan) -> Plan {
        let mut members = self.members.clone();
        let is_new = |seat: &&Seat| !self.members.iter().any(|known| known.name == seat.name);
        members.extend(other.members.iter().filter(is_new).cloned());
        Plan { members, matrix: self.matrix.joined(&other.matrix), ..self.clone() }
    }

    /// Returns the members per region, if that differs from the default.
    fn chosen_members_per_region(&self) -> Option<usize> {
        let regions = self.account.write_regions();
        let first = regions.first()?;
        let each = self.members.iter().filter(|seat| seat.region == *first).count();
        (each != members_per_region(regions.len())).then_some(each)
    }

    /// Returns all regions with members, starting with the write regions in priority order.
    pub(crate) fn regions(&self) -> Vec<String> {
        regions_of(&self.members)
    }

    /// Like `regions`, but excludes the witness region.
    pub(crate) fn serving_regions(&self) -> Vec<String> {
        let serves = |region: &String| {
            let mut members = self.members.iter();
            members.any(|seat| seat.region == *region && seat.role != Role::Witness)
        };
        self.regions().into_iter().filter(serves).collect()
    }

    /// Returns the number of Kubernetes API servers.
    pub(crate) fn api_servers(&self) -> u64 {
        self.api_servers.unwrap_or(self.serving_regions().len() as u64)
    }

    /// Returns `None` for regions that never host the leader.
    pub(crate) fn failover_priority(&self, region: &str) -> Option<u32> {
        let mut locations = self.account.locations.iter();
        locations.find(|location| location.location_name == region).map(|it| it.failover_priority)
    }

    /// Returns the heartbeat interval and election timeout for etcd. Uses 1 and 10 times the
    /// longest round trip, as etcd recommends, but never less than its defaults.
    pub(super) fn timing(&self) -> (Duration, Duration) {
        let regions = self.regions();
        let pairs = regions.iter().flat_map(|one| regions.iter().map(move |other| (one, other)));
        let longest = pairs.filter_map(|(one, other)| self.matrix.round_trip(one, other)).max();
        let longest = longest.unwrap_or_default().as_millis() as u64;
        let heartbeat = longest.div_ceil(10) * 10;
        let election = (longest * 10).div_ceil(100) * 100;
        let at_least = |value: u64, least: u64| Duration::from_millis(value.max(least));
        (at_least(heartbeat, 100), at_least(election, 1000))
    }
}

fn members_per_region(regions: usize) -> usize {
    if regions == 1 { MEMBERS_IN_ONE_REGION } else { 1 }
}

fn seat(region: &str, at: usize, role: Role) -> Seat {
    let zone = (at + 1).to_string();
    Seat { name: format!("{region}-{at}"), region: region.to_owned(), zone, role }
}

fn regions_of(members: &[Seat]) -> Vec<String> {
    let mut regions: Vec<String> = Vec::new();
    for seat in members {
        if !regions.contains(&seat.region) {
            regions.push(seat.region.clone());
        }
    }
    regions
}

/// Rejects roles that etcd does not support, and warns about settings that do not apply to it.
fn check_for_etcd(members: &[Seat], account: &Account, log: &Log) -> anyhow::Result<()> {
    if let Some(other) = members.iter().find(|seat| seat.role != Role::Voter) {
        bail!("region {}: --server does not support witnesses or read regions", other.region);
    }
    if *account != Account::of_regions(&account.write_regions()) {
        log.warn("consistencyPolicy and enableAutomaticFailover are ignored with --server");
    }
    Ok(())
}

fn server(named: &Path) -> anyhow::Result<PathBuf> {
    let about = || format!("--server {}: executable not found", named.display());
    find_program(named).with_context(about)
}

pub(super) fn read(path: &Path) -> anyhow::Result<Model> {
    let text = wan::text(path).with_context(|| path.display().to_string())?;
    Model::parse(&text).with_context(|| path.display().to_string())
}

fn matrix(arguments: &Arguments, standing: Option<&Plan>) -> anyhow::Result<Matrix> {
    if let Some(path) = &arguments.matrix {
        let about = || format!("--matrix {}", path.display());
        let text = wan::text(path).with_context(about)?;
        return Matrix::parse(&text).with_context(about);
    }
    let (published, own) = (Matrix::built_in(), standing.map(|plan| &plan.matrix));
    let is_other = |own: &&Matrix| {
        let is_known = |name: &String| published.names().contains(name);
        !own.names().iter().all(is_known) || own.contradiction(&published).is_some()
    };
    Ok(own.filter(is_other).cloned().unwrap_or(published))
}

/// Returns the flag or file that defined the regions, for error messages.
fn origin(arguments: &Arguments) -> String {
    match (&arguments.api_model, arguments.regions.is_empty()) {
        (_, false) => "--regions".to_owned(),
        (Some(path), true) => path.display().to_string(),
        (None, true) => "--location".to_owned(),
    }
}

fn dns_prefix(
    arguments: &Arguments,
    model: &Model,
    standing: Option<&Plan>,
    log: &Log,
) -> anyhow::Result<String> {
    let given = arguments.dns_prefix.clone().filter(|prefix| !prefix.is_empty());
    let given = given.or_else(|| model.dns_prefix.clone());
    let prefix = given.or_else(|| Some(standing?.cluster.clone())).unwrap_or(DNS_PREFIX.to_owned());
    if model.dns_prefix.is_none() && arguments.api_model.is_some() {
        log.warn(&format!("apimodel: missing masterProfile.dnsPrefix will use {prefix:?}"));
    }
    let name = prefix.to_lowercase();
    let is_label = region::is_name(&name) && !name.starts_with('-') && !name.ends_with('-');
    ensure!(is_label, "DNS prefix {prefix:?}: {}, no leading or trailing -", region::NAME_RULE);
    Ok(name)
}

fn account(
    arguments: &Arguments,
    model: &mut Model,
    standing: Option<&Plan>,
    log: &Log,
) -> anyhow::Result<Account> {
    let location = arguments.location.as_deref().map(location_name);
    let location = location.or_else(|| model.location.clone());
    let given = model.account.take();
    ensure!(
        given.is_none() || arguments.regions.is_empty(),
        "--regions conflicts with databaseAccount.locations: specify only one"
    );
    if let Some(account) = given {
        if let Some(location) = location
            && account.locations.first().is_none_or(|first| first.location_name != location)
        {
            log.warn(
                "ignoring the location: it differs from the region with failoverPriority 0 in \
                 databaseAccount.locations",
            );
        }
        return Ok(account);
    }
    let mut regions: Vec<String> = match (arguments.regions.as_slice(), standing) {
        ([], None) => REGIONS.map(str::to_owned).to_vec(),
        ([], Some(standing)) => standing.account.write_regions(),
        (given, _) => given.iter().map(|name| location_name(name)).collect(),
    };
    // The location is the write region, so it goes first. It may displace a default region.
    if let Some(location) = location {
        match regions.iter().position(|region| *region == location) {
            Some(at) => regions[..=at].rotate_right(1),
            None if arguments.regions.is_empty() && standing.is_none() => {
                regions.insert(0, location);
                regions.truncate(REGIONS.len());
            }
            None => bail!("--location {location} is not among the regions {}", regions.join(",")),
        }
    }
    let (account, before) = (Account::of_regions(&regions), standing.map(|plan| &plan.account));
    Ok(match before {
        None => account,
        Some(before) => Account { locations: account.locations, ..before.clone() },
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    fn plan(arguments: &str) -> anyhow::Result<Plan> {
        let arguments = std::iter::once("up").chain(arguments.split_whitespace());
        let arguments = Arguments::try_parse_from(arguments).unwrap();
        Plan::make(&arguments, None, &Log::silent()).map(|(plan, _)| plan)
    }

    #[track_caller]
    fn check(arguments: &str, regions: &[&str], members: &[&str]) {
        let plan = plan(arguments).unwrap();
        assert_eq!(plan.regions(), regions, "{arguments}");
        let names: Vec<&str> = plan.members.iter().map(|seat| seat.name.as_str()).collect();
        assert_eq!(names, members, "{arguments}");
    }

    #[test]
    fn regions_come_from_flags_or_from_nowhere() {
        check("", &REGIONS, &["eastus-0", "westeurope-0", "japaneast-0"]);
        check(
            "--location westeurope",
            &["westeurope", "eastus", "japaneast"],
            &["westeurope-0", "eastus-0", "japaneast-0"],
        );
        check(
            "--location centralus",
            &["centralus", "eastus", "westeurope"],
            &["centralus-0", "eastus-0", "westeurope-0"],
        );
        check("--regions eastus", &["eastus"], &["eastus-0", "eastus-1", "eastus-2"]);
        let regions = ["eastus", "eastus2", "centralus"];
        let members =
            ["eastus-0", "eastus-1", "eastus2-0", "eastus2-1", "centralus-0", "centralus-1"];
        check("--regions eastus,eastus2,centralus --members-per-region 2", &regions, &members);
    }

    #[test]
    fn files_are_read_as_editors_save_them() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = "\u{feff}{\"names\": [\"eastus\", \"b\", \"c\"],
            \"milliseconds\": [[1, 7, 7], [7, 1, 7], [7, 7, 1]]}";
        let utf_16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [text.as_bytes(), &utf_16] {
            std::fs::write(file.path(), bytes).unwrap();
            let plan =
                plan(&format!("--regions eastus,b --witness c --matrix {}", file.path().display()));
            let between = plan.unwrap().matrix.round_trip("eastus", "b");
            assert_eq!(between, Some(Duration::from_millis(7)));
        }
    }

    #[test]
    fn some_only_vote_and_some_only_read() {
        let two = "--regions eastus,westeurope --witness uksouth";
        let regions = ["eastus", "westeurope", "uksouth"];
        check(two, &regions, &["eastus-0", "westeurope-0", "uksouth-0"]);
        let plan = plan(&format!("{two} --read-regions JapanEast --members-per-region 2")).unwrap();
        let roles: Vec<(&str, Role)> =
            plan.members.iter().map(|seat| (seat.name.as_str(), seat.role)).collect();
        let expected = [
            ("eastus-0", Role::Voter),
            ("eastus-1", Role::Voter),
            ("westeurope-0", Role::Voter),
            ("westeurope-1", Role::Voter),
            ("japaneast-0", Role::Read),
            ("japaneast-1", Role::Read),
            ("uksouth-0", Role::Witness),
        ];
        assert_eq!(roles, expected);
    }

    #[test]
    fn members_have_zones_and_hosts_of_their_own() {
        let plan = plan("--regions eastus --dns-prefix Demo").unwrap();
        let zones: Vec<&str> = plan.members.iter().map(|seat| seat.zone.as_str()).collect();
        assert_eq!(zones, ["1", "2", "3"]);
        assert_eq!(plan.members[1].host(&plan.cluster), "eastus-1.eastus.demo.test");
    }

    #[test]
    fn what_cannot_be_planned_is_refused_in_one_line() {
        #[track_caller]
        fn check(arguments: &str, words: &str) {
            let error = format!("{:#}", plan(arguments).unwrap_err());
            assert!(error.contains(words) && !error.contains('\n'), "{arguments}: {error}");
        }
        check("--regions eastus,westeurope", "--regions: voters stand in two regions only");
        check("--regions eastus,westeurope", "in a third region; --witness REGION starts one");
        check("--witness eastus", "witness in eastus: the region already has members");
        check("--read-regions japaneast", "region japaneast is named twice");
        check("--read-regions atlantis", "unknown region \"atlantis\"");
        check("--regions eastus --witness uksouth", "voters stand in two regions only");
        check("--regions eastus,eastus,japaneast", "--regions: region eastus is named twice");
        check("--location atlantis", "--location: unknown region \"atlantis\"");
        check(
            "--regions eastus,westeurope,uksouth --location japaneast",
            "is not among the regions",
        );
        check("--regions eastus --members-per-region 16", "exceed the limit of 15");
        check("--dns-prefix a.b", "DNS prefix \"a.b\": expected 1 to 63 of");
        check("--dns-prefix=-a-", "DNS prefix \"-a-\"");
        check("--api-model no.json", "no.json: No such file");
        check("--matrix no.json", "--matrix no.json: No such file");
        check("--server ./no-etcd", "--server ./no-etcd: executable not found");
        check("--server Cargo.toml", "--server Cargo.toml: executable not found");
        let broken = "../../tests/fixtures/api-model/broken.json";
        check(&format!("--api-model {broken}"), &format!("{broken}: line 1, column 14: not valid"));
    }
}
