//! Table and JSON output of `orrery region`.

use std::time::Duration;

use serde::Serialize;

use orrery_cli::{
    failure::{Exit, Failure, failed},
    table::{Column, table},
};
use orrery_proto::region::{
    Account, Location, RegionMember, RegionsShowResponse, RegionsTiming, Role,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    Json,
    Table,
}

/// The region policy, with Azure's field names where they exist.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct PolicyJson<'a> {
    locations: Vec<LocationJson<'a>>,
    #[serde(flatten, skip_serializing_if = "Option::is_none")]
    rules: Option<RulesJson<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    leader: Option<LeaderJson<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    timing: Option<TimingJson>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct TimingJson {
    heartbeat_ms: u64,
    election_timeout_ms: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    longest_round_trip_ms: Option<f64>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct RulesJson<'a> {
    write_region: &'a str,
    enable_automatic_failover: bool,
    failback: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    failback_after_ms: Option<u64>,
    version: u64,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct LocationJson<'a> {
    location_name: &'a str,
    /// `None` for a region that has members but is not in the policy.
    #[serde(skip_serializing_if = "Option::is_none")]
    failover_priority: Option<u32>,
    offline: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    members: Option<Vec<MemberJson>>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct MemberJson {
    id: u64,
    name: String,
    zone: String,
    role: &'static str,
    is_learner: bool,
    is_leader: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    connected: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    lag: Option<u64>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct LeaderJson<'a> {
    id: u64,
    region: &'a str,
}

const HEADINGS: [&str; 7] = ["REGION", "PRIORITY", "STATE", "MEMBER", "ZONE", "ROLE", "LAG"];

/// Placeholder for an empty cell.
pub(crate) const NONE: &str = "-";

impl Format {
    pub(super) fn parse(name: &str) -> Result<Format, Failure> {
        match name {
            "json" => Ok(Format::Json),
            "table" | "simple" => Ok(Format::Table),
            _ => Err(Failure::new(Exit::BadFeature, "unsupported output format")),
        }
    }

    pub(super) fn list(self, resp: &RegionsShowResponse) -> Result<String, Failure> {
        match self {
            Format::Json => json(&list_json(resp)),
            Format::Table => {
                let regions = regions(resp);
                let rows = regions.iter().flat_map(|region| region.rows(resp));
                let timing = resp.timing.as_ref().map(timing).unwrap_or_default();
                let table = table(HEADINGS.map(Column::left), rows);
                Ok(format!("{table}\n{}{timing}", summary(resp)))
            }
        }
    }

    /// Formats the policy after a change, with the time that the change took.
    pub(super) fn policy(self, policy: &Account, elapsed: Duration) -> Result<String, Failure> {
        match self {
            Format::Json => json(&PolicyJson {
                locations: policy.locations.iter().map(location).collect(),
                rules: Some(rules(policy)),
                leader: None,
                timing: None,
            }),
            Format::Table => Ok(format!(
                "write region {}; {} ({} ms)\n",
                write_region(policy),
                priorities(policy),
                elapsed.as_millis()
            )),
        }
    }
}

fn location(location: &Location) -> LocationJson<'_> {
    LocationJson {
        location_name: &location.location_name,
        failover_priority: Some(location.failover_priority),
        offline: location.offline,
        members: None,
    }
}

/// A region that is in the policy or has members.
struct Region<'a> {
    name: &'a str,
    location: Option<&'a Location>,
    members: Vec<&'a RegionMember>,
}

/// Returns the regions by priority, followed by those not in the policy.
fn regions(resp: &RegionsShowResponse) -> Vec<Region<'_>> {
    let locations = resp.account.iter().flat_map(|policy| &policy.locations);
    let mut regions: Vec<Region<'_>> = Vec::new();
    for location in locations {
        let name = location.location_name.as_str();
        regions.push(Region { name, location: Some(location), members: Vec::new() });
    }
    let in_policy = regions.len();
    for member in &resp.members {
        match regions.iter_mut().find(|region| region.name == member.region) {
            Some(region) => region.members.push(member),
            None => {
                let members = vec![member];
                regions.push(Region { name: &member.region, location: None, members });
            }
        }
    }
    regions[in_policy..].sort_by_key(|region| region.name);
    for region in &mut regions {
        region.members.sort_by_key(|member| (member.name.as_str(), member.id));
    }
    regions
}

impl Region<'_> {
    fn rows(&self, resp: &RegionsShowResponse) -> Vec<[String; 7]> {
        let text = |text: &str| if text.is_empty() { NONE.to_owned() } else { text.to_owned() };
        let priority = self.location.map(|location| location.failover_priority.to_string());
        let priority = priority.unwrap_or_else(|| NONE.to_owned());
        let first = [text(self.name), priority, self.state(resp).to_owned()];
        let row = |member: [String; 4]| {
            let [region, priority, state] = first.clone();
            let [name, zone, role, lag] = member;
            [region, priority, state, name, zone, role, lag]
        };
        if self.members.is_empty() {
            return vec![row([NONE; 4].map(str::to_owned))];
        }
        let member = |member: &&RegionMember| {
            let is_leader = member.id == resp.leader;
            let role = match (member.role(), member.is_learner) {
                _ if is_leader => "leader",
                (Role::Voter, true) => "learner",
                (role, _) => role.name(),
            };
            let lag = match resp.leader_answered {
                false => NONE.to_owned(),
                true if !is_leader && !member.connected => "disconnected".to_owned(),
                true => member.lag.to_string(),
            };
            row([text(&member.name), text(&member.zone), role.to_owned(), lag])
        };
        self.members.iter().map(member).collect()
    }

    fn state(&self, resp: &RegionsShowResponse) -> &'static str {
        let is_write =
            resp.account.as_ref().is_some_and(|policy| write_region(policy) == self.name);
        let serves = self.members.iter().any(|member| member.role() != Role::Witness);
        match self.location {
            Some(location) if location.offline => "offline",
            Some(_) if !serves && !self.members.is_empty() => Role::Witness.name(),
            Some(_) if is_write => "write",
            Some(_) => "read",
            None => NONE,
        }
    }
}

fn summary(resp: &RegionsShowResponse) -> String {
    let leader = match (resp.leader, resp.leader_region.as_str()) {
        (0, _) => "no leader".to_owned(),
        (_, "") => "the leader has no region".to_owned(),
        (_, region) => format!("leader region {region}"),
    };
    let rules = resp.account.as_ref().map(|policy| {
        let rules = rules(policy);
        let after = rules.failback_after_ms.map(|after| format!(" after {} s", after / 1000));
        format!(
            "automatic failover {}, failback {}{}",
            if rules.enable_automatic_failover { "on" } else { "off" },
            rules.failback,
            after.unwrap_or_default()
        )
    });
    let none = "no region policy: create one with `orrery region configure`".to_owned();
    format!("{leader}; {}\n", rules.unwrap_or(none))
}

fn timing(timing: &RegionsTiming) -> String {
    let RegionsTiming { heartbeat_ms, election_ms, .. } = timing;
    let round_trip = match round_trip_ms(timing) {
        Some(round_trip) => format!("longest round trip {round_trip:.1} ms"),
        None => "round trips not known yet".to_owned(),
    };
    format!("heartbeats every {heartbeat_ms} ms, election timeout {election_ms} ms; {round_trip}\n")
}

fn round_trip_ms(timing: &RegionsTiming) -> Option<f64> {
    let micros = u32::try_from(timing.round_trip_us).unwrap_or(u32::MAX);
    (micros > 0).then(|| f64::from(micros) / 1000.0)
}

fn list_json(resp: &RegionsShowResponse) -> PolicyJson<'_> {
    let member = |member: &RegionMember| {
        let (id, is_learner, is_leader) = (member.id, member.is_learner, member.id == resp.leader);
        let connected = resp.leader_answered.then_some(member.connected || is_leader);
        let lag = connected.filter(|connected| *connected).map(|_| member.lag);
        let (name, zone, role) = (member.name.clone(), member.zone.clone(), member.role().name());
        MemberJson { id, name, zone, role, is_learner, is_leader, connected, lag }
    };
    let locations = regions(resp).into_iter().map(|region| LocationJson {
        location_name: region.name,
        failover_priority: region.location.map(|location| location.failover_priority),
        offline: region.location.is_some_and(|location| location.offline),
        members: Some(region.members.into_iter().map(member).collect()),
    });
    PolicyJson {
        locations: locations.collect(),
        rules: resp.account.as_ref().map(rules),
        leader: (resp.leader != 0)
            .then_some(LeaderJson { id: resp.leader, region: &resp.leader_region }),
        timing: resp.timing.as_ref().map(|timing| TimingJson {
            heartbeat_ms: timing.heartbeat_ms,
            election_timeout_ms: timing.election_ms,
            longest_round_trip_ms: round_trip_ms(timing),
        }),
    }
}

fn rules(policy: &Account) -> RulesJson<'_> {
    let failback = policy.failback.filter(|failback| failback.automatic);
    RulesJson {
        write_region: write_region(policy),
        enable_automatic_failover: policy.enable_automatic_failover,
        failback: if failback.is_some() { "automatic" } else { "manual" },
        failback_after_ms: failback.map(|failback| failback.after_ms),
        version: policy.version,
    }
}

/// Returns the first region that is online.
pub(super) fn write_region(policy: &Account) -> &str {
    let online = policy.locations.iter().find(|location| !location.offline);
    online.map_or(NONE, |location| &location.location_name)
}

/// Formats the priorities as `eastus=0, westeurope=1`.
fn priorities(policy: &Account) -> String {
    let priority = |location: &Location| {
        let offline = if location.offline { " (offline)" } else { "" };
        format!("{}={}{offline}", location.location_name, location.failover_priority)
    };
    policy.locations.iter().map(priority).collect::<Vec<_>>().join(", ")
}

pub(crate) fn json(value: &impl Serialize) -> Result<String, Failure> {
    serde_json::to_string(value).map(|text| text + "\n").map_err(failed)
}
