//! The desired cluster (name, regions and members), resolved from flags and the API model.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use serde::{Deserialize, Serialize};

use super::{Arguments, account::Account, log::Log, model::ApiModel};
use crate::wan::{
    matrix::{Matrix, location_name},
    topology::host_name,
};
use orrery_cli::find_binary;
use orrery_input::small_file::read_text;
use orrery_region_policy::MemberLocation;

/// Defaults for a cluster that no flag specifies.
const DEFAULT_REGIONS: [&str; 3] = ["eastus", "westeurope", "japaneast"];
const DEFAULT_DNS_PREFIX: &str = "orrery";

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
    pub(crate) members: Vec<MemberSpec>,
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
pub(crate) struct MemberSpec {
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

impl MemberSpec {
    /// Returns the hostname that peers use for this member.
    pub(crate) fn host(&self, cluster: &str) -> String {
        host_name(&self.name, &self.region, cluster)
    }

    fn location(&self) -> MemberLocation<'_> {
        let is_voter = self.role != Role::Read;
        MemberLocation { member: &self.name, region: &self.region, is_voter }
    }
}

impl Plan {
    /// Validates the flags and their files, and builds the plan. Unspecified values are taken from
    /// `current`, if the cluster already exists.
    pub(super) fn resolve(
        args: &Arguments,
        current: Option<&Plan>,
        log: &Log,
    ) -> anyhow::Result<(Plan, ApiModel)> {
        let matrix = matrix(args, current)?;
        let mut model = match &args.api_model {
            None => ApiModel::empty(),
            Some(path) => read(path)?,
        };
        for warning in &model.warnings {
            log.warn(warning);
        }
        for flag in args.ignored_flags() {
            log.warn(&format!("{flag} is ignored"));
        }
        let cluster = dns_prefix(args, &model, current, log)?;
        let mut account = account(args, &mut model, current, log)?;
        if let Some(names) = &args.read_regions {
            let names = names.iter().filter(|name| !name.is_empty());
            account.read_only_locations = names.map(|name| location_name(name)).collect();
        }
        if let Some(name) = &args.witness {
            account.witness_location = Some(location_name(name)).filter(|name| !name.is_empty());
        }
        let regions = account.write_regions();
        let count = args.members_per_region.map(usize::from);
        let count = count.or_else(|| current?.custom_members_per_region());
        let count = count.unwrap_or(members_per_region(regions.len()));
        let build = |regions: &[String], count: usize, role: Role| {
            let specs =
                regions.iter().flat_map(|region| (0..count).map(|i| new_member(region, i, role)));
            specs.collect::<Vec<MemberSpec>>()
        };
        let mut members = build(&regions, count, Role::Voter);
        members.extend(build(&account.read_only_locations, count, Role::Read));
        members.extend(build(account.witness_location.as_slice(), 1, Role::Witness));
        let locations: Vec<MemberLocation<'_>> = members.iter().map(MemberSpec::location).collect();
        account.check(&matrix, &locations).with_context(|| origin(args))?;
        ensure!(
            members.len() <= MEMBERS_MAX,
            "{} members ({count} per region) exceed the limit of {MEMBERS_MAX}; more members only \
             slow down writes",
            members.len()
        );
        let regions = regions_of(&members);
        if let Some(long) = regions.iter().find(|name| name.len() > REGION_LENGTH_MAX) {
            bail!("region {long}: name exceeds {REGION_LENGTH_MAX} characters");
        }
        let api_servers = match (&args.api_model, current) {
            (None, Some(current)) => current.api_servers,
            (_, _) => model.api_servers,
        };
        let server = match &args.server {
            None => current.and_then(|current| current.server.clone()),
            Some(path) => Some(server(path)?),
        };
        if server.is_some() {
            check_for_etcd(&members, &account, log)?;
        }
        let matrix = matrix.subset(&regions);
        Ok((Plan { members, matrix, api_servers, account, cluster, server }, model))
    }

    /// Resolves a plan from the flags of `orrery up`.
    #[cfg(test)]
    pub(super) fn from_flags(flags: &str, current: Option<&Plan>) -> anyhow::Result<Plan> {
        let args = std::iter::once("up").chain(flags.split_whitespace());
        let args: Arguments = clap::Parser::try_parse_from(args).unwrap();
        Plan::resolve(&args, current, &Log::silent()).map(|(plan, _)| plan)
    }

    /// Returns the index of the member called `name`.
    pub(super) fn position(&self, name: &str) -> Option<usize> {
        self.members.iter().position(|member| member.name == name)
    }

    /// Returns this plan extended with the members and regions of `other`.
    pub(super) fn merge(&self, other: &Plan) -> Plan {
        let mut members = self.members.clone();
        let is_new = |m: &&MemberSpec| self.position(&m.name).is_none();
        members.extend(other.members.iter().filter(is_new).cloned());
        Plan { members, matrix: self.matrix.merge(&other.matrix), ..self.clone() }
    }

    /// Returns the members per region, if that differs from the default.
    fn custom_members_per_region(&self) -> Option<usize> {
        let regions = self.account.write_regions();
        let first = regions.first()?;
        let count = self.members.iter().filter(|m| m.region == *first).count();
        (count != members_per_region(regions.len())).then_some(count)
    }

    /// Returns all regions with members, starting with the write regions in priority order.
    pub(crate) fn regions(&self) -> Vec<String> {
        regions_of(&self.members)
    }

    /// Like `regions`, but excludes the witness region.
    pub(crate) fn serving_regions(&self) -> Vec<String> {
        let serves = |region: &String| {
            self.members.iter().any(|m| m.region == *region && m.role != Role::Witness)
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
        locations.find(|location| location.location_name == region).map(|l| l.failover_priority)
    }

    /// Returns the heartbeat interval and election timeout for etcd. Uses 1 and 10 times the
    /// longest round trip, as etcd recommends, but never less than its defaults.
    pub(super) fn timing(&self) -> (Duration, Duration) {
        let regions = self.regions();
        let pairs = regions.iter().flat_map(|a| regions.iter().map(move |b| (a, b)));
        let longest = pairs.filter_map(|(a, b)| self.matrix.round_trip(a, b)).max();
        let longest = longest.unwrap_or_default().as_millis() as u64;
        let heartbeat = longest.div_ceil(10) * 10;
        let election = (longest * 10).div_ceil(100) * 100;
        let at_least = |value: u64, min: u64| Duration::from_millis(value.max(min));
        (at_least(heartbeat, 100), at_least(election, 1000))
    }
}

fn members_per_region(regions: usize) -> usize {
    if regions == 1 { MEMBERS_IN_ONE_REGION } else { 1 }
}

fn new_member(region: &str, i: usize, role: Role) -> MemberSpec {
    let zone = (i + 1).to_string();
    MemberSpec { name: format!("{region}-{i}"), region: region.to_owned(), zone, role }
}

fn regions_of(members: &[MemberSpec]) -> Vec<String> {
    let mut regions: Vec<String> = Vec::new();
    for member in members {
        if !regions.contains(&member.region) {
            regions.push(member.region.clone());
        }
    }
    regions
}

/// Rejects roles that etcd does not support, and warns about settings that do not apply to it.
fn check_for_etcd(members: &[MemberSpec], account: &Account, log: &Log) -> anyhow::Result<()> {
    if let Some(other) = members.iter().find(|m| m.role != Role::Voter) {
        bail!("region {}: --server does not support witnesses or read regions", other.region);
    }
    if *account != Account::from_regions(&account.write_regions()) {
        log.warn("consistencyPolicy and enableAutomaticFailover are ignored with --server");
    }
    Ok(())
}

fn server(path: &Path) -> anyhow::Result<PathBuf> {
    let context = || format!("--server {}: executable not found", path.display());
    find_binary(path).with_context(context)
}

pub(super) fn read(path: &Path) -> anyhow::Result<ApiModel> {
    let text = read_text(path).with_context(|| path.display().to_string())?;
    ApiModel::parse(&text).with_context(|| path.display().to_string())
}

fn matrix(args: &Arguments, current: Option<&Plan>) -> anyhow::Result<Matrix> {
    if let Some(path) = &args.matrix {
        let context = || format!("--matrix {}", path.display());
        let text = read_text(path).with_context(context)?;
        return Matrix::parse(&text).with_context(context);
    }
    let (built_in, custom) = (Matrix::built_in(), current.map(|plan| &plan.matrix));
    let is_custom = |custom: &&Matrix| {
        let is_known = |name: &String| built_in.names().contains(name);
        !custom.names().iter().all(is_known) || custom.conflict(&built_in).is_some()
    };
    Ok(custom.filter(is_custom).cloned().unwrap_or(built_in))
}

/// Returns the flag or file that defined the regions, for error messages.
fn origin(args: &Arguments) -> String {
    match (&args.api_model, args.regions.is_empty()) {
        (_, false) => "--regions".to_owned(),
        (Some(path), true) => path.display().to_string(),
        (None, true) => "--location".to_owned(),
    }
}

fn dns_prefix(
    args: &Arguments,
    model: &ApiModel,
    current: Option<&Plan>,
    log: &Log,
) -> anyhow::Result<String> {
    let explicit = args.dns_prefix.clone().filter(|prefix| !prefix.is_empty());
    let explicit = explicit.or_else(|| model.dns_prefix.clone());
    let default = current.map_or(DEFAULT_DNS_PREFIX, |plan| &plan.cluster);
    let prefix = explicit.unwrap_or_else(|| default.to_owned());
    if model.dns_prefix.is_none() && args.api_model.is_some() {
        log.warn(&format!("apimodel: missing masterProfile.dnsPrefix will use {prefix:?}"));
    }
    let name = prefix.to_lowercase();
    let is_label = orrery_region_policy::is_valid_name(&name)
        && !name.starts_with('-')
        && !name.ends_with('-');
    ensure!(
        is_label,
        "DNS prefix {prefix:?}: {}, no leading or trailing -",
        orrery_region_policy::NAME_RULE
    );
    Ok(name)
}

fn account(
    args: &Arguments,
    model: &mut ApiModel,
    current: Option<&Plan>,
    log: &Log,
) -> anyhow::Result<Account> {
    let location = args.location.as_deref().map(location_name);
    let location = location.or_else(|| model.location.clone());
    let explicit = model.account.take();
    ensure!(
        explicit.is_none() || args.regions.is_empty(),
        "--regions conflicts with databaseAccount.locations: specify only one"
    );
    if let Some(account) = explicit {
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
    let mut regions: Vec<String> = match (args.regions.as_slice(), current) {
        ([], None) => DEFAULT_REGIONS.map(str::to_owned).to_vec(),
        ([], Some(current)) => current.account.write_regions(),
        (explicit, _) => explicit.iter().map(|name| location_name(name)).collect(),
    };
    // The location is the write region, so it goes first. It may displace a default region.
    if let Some(location) = location {
        match regions.iter().position(|region| *region == location) {
            Some(i) => regions[..=i].rotate_right(1),
            None if args.regions.is_empty() && current.is_none() => {
                regions.insert(0, location);
                regions.truncate(DEFAULT_REGIONS.len());
            }
            None => bail!("--location {location} is not among the regions {}", regions.join(",")),
        }
    }
    let (account, before) = (Account::from_regions(&regions), current.map(|plan| &plan.account));
    Ok(match before {
        None => account,
        Some(before) => Account { locations: account.locations, ..before.clone() },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(args: &str) -> anyhow::Result<Plan> {
        Plan::from_flags(args, None)
    }

    #[track_caller]
    fn check(args: &str, regions: &[&str], members: &[&str]) {
        let plan = plan(args).unwrap();
        assert_eq!(plan.regions(), regions, "{args}");
        let names: Vec<&str> = plan.members.iter().map(|m| m.name.as_str()).collect();
        assert_eq!(names, members, "{args}");
    }

    #[test]
    fn regions_come_from_flags_or_defaults() {
        check("", &DEFAULT_REGIONS, &["eastus-0", "westeurope-0", "japaneast-0"]);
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
    fn reads_matrix_with_bom_or_utf16() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = "\u{feff}{\"names\": [\"eastus\", \"b\", \"c\"],
            \"milliseconds\": [[1, 7, 7], [7, 1, 7], [7, 7, 1]]}";
        let utf_16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [text.as_bytes(), &utf_16] {
            std::fs::write(file.path(), bytes).unwrap();
            let plan =
                plan(&format!("--regions eastus,b --witness c --matrix {}", file.path().display()));
            let rtt = plan.unwrap().matrix.round_trip("eastus", "b");
            assert_eq!(rtt, Some(Duration::from_millis(7)));
        }
    }

    #[test]
    fn assigns_witness_and_read_roles() {
        let two = "--regions eastus,westeurope --witness uksouth";
        let regions = ["eastus", "westeurope", "uksouth"];
        check(two, &regions, &["eastus-0", "westeurope-0", "uksouth-0"]);
        let plan = plan(&format!("{two} --read-regions JapanEast --members-per-region 2")).unwrap();
        let roles: Vec<_> = plan.members.iter().map(|m| (m.name.as_str(), m.role)).collect();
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
    fn assigns_distinct_zones_and_hosts() {
        let plan = plan("--regions eastus --dns-prefix Demo").unwrap();
        let zones: Vec<&str> = plan.members.iter().map(|m| m.zone.as_str()).collect();
        assert_eq!(zones, ["1", "2", "3"]);
        assert_eq!(plan.members[1].host(&plan.cluster), "eastus-1.eastus.demo.test");
    }

    #[test]
    fn rejects_invalid_plans() {
        #[track_caller]
        fn check(args: &str, expected: &str) {
            let error = format!("{:#}", plan(args).unwrap_err());
            assert!(error.contains(expected) && !error.contains('\n'), "{args}: {error}");
        }
        check("--regions eastus,westeurope", "--regions: voters are in only two regions");
        check("--regions eastus,westeurope", "in a third region; --witness REGION starts one");
        check("--witness eastus", "witness in eastus: the region already has members");
        check("--read-regions japaneast", "region japaneast is listed twice");
        check("--read-regions atlantis", "unknown region \"atlantis\"");
        check("--regions eastus --witness uksouth", "voters are in only two regions");
        check("--regions eastus,eastus,japaneast", "--regions: region eastus is listed twice");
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
