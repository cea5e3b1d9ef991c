//! Rate limit configuration: defaults and validation, shared by the server and the tools.

pub mod cost;

use std::collections::BTreeSet;

use crate::throughput::{Budgets, BudgetsSet, Container, Limit, ThroughputResponse};

/// The database and container of the default tenant, which gets all unmatched requests.
pub const DEFAULT_DATABASE: &str = "EtcdDB";
pub const DEFAULT_CONTAINER: &str = "EtcdData";

/// The database to which admin and heartbeat requests are attributed.
pub const SYSTEM_DATABASE: &str = "system";

/// Default RU/s reserved for heartbeats: 1.5 times the 13,000 renewals per second of the largest
/// known cluster.
pub const HEARTBEAT_RATE: u32 = 200_000;

/// The admins if none are configured.
const DEFAULT_ADMINS: [&str; 2] = ["root", "kube-etcd-healthcheck-client"];

/// Maximum length of each list. Bounded because every request is matched against all prefixes.
const ENTRIES_MAX: usize = 1000;

const NAME_BYTES_MAX: usize = 63;

/// An invalid rate limit configuration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    #[error("invalid name {0:?}: use up to 63 letters, digits, dots, hyphens and underscores")]
    Name(String),
    #[error("the database {SYSTEM_DATABASE} is reserved for admins and heartbeats")]
    Reserved,
    #[error("duplicate {0} {1:?}")]
    Duplicate(&'static str, String),
    #[error("a {0} must not be empty")]
    Empty(&'static str),
    #[error("more than {ENTRIES_MAX} {0} entries")]
    TooMany(&'static str),
    #[error("{field} of {owner} is {rate}; it must be at least {min}, in steps of {step}")]
    Rate { field: &'static str, owner: String, rate: u32, min: u32, step: u32 },
    #[error("{0} cannot have both a throughput and an autoscale maximum")]
    ConflictingModes(String),
    #[error("{0} has a share, but its database has no pool")]
    NoPool(String),
    #[error("{0} has no user, certificate or prefix, so it matches no request")]
    NoSelector(String),
}

impl Container {
    pub fn database(&self) -> &str {
        if self.database.is_empty() { DEFAULT_DATABASE } else { &self.database }
    }

    /// Returns `database/container`.
    pub fn full_name(&self) -> String {
        format!("{}/{}", self.database(), self.name)
    }

    pub fn is_default(&self) -> bool {
        (self.database(), self.name.as_str()) == (DEFAULT_DATABASE, DEFAULT_CONTAINER)
    }

    /// Returns the RU/s guaranteed to the tenant, excluding its share of the pool.
    pub fn base_rate(&self) -> u32 {
        self.throughput.max(self.max_throughput)
    }

    /// Returns true if the tenant's requests can be throttled.
    pub fn has_budget(&self) -> bool {
        self.base_rate() > 0 || self.share > 0
    }

    fn check(&self, budgets: &Budgets) -> Result<(), ConfigError> {
        let name = self.full_name();
        check_name(self.database())?;
        check_name(&self.name)?;
        // The minimums and steps match Cosmos DB.
        check_rate("the throughput", &name, self.throughput, (400, 100))?;
        check_rate("the maximum throughput", &name, self.max_throughput, (1000, 1000))?;
        let lists = [&self.users, &self.certificates, &self.prefixes];
        if self.throughput > 0 && self.max_throughput > 0 {
            Err(ConfigError::ConflictingModes(name))
        } else if self.share > 0 && budgets.pool(self.database()) == 0 {
            Err(ConfigError::NoPool(name))
        } else if lists.iter().all(|list| list.is_empty()) && !self.is_default() {
            Err(ConfigError::NoSelector(name))
        } else {
            Ok(())
        }
    }
}

impl ThroughputResponse {
    /// Returns the budgets in force, which are empty if none were set.
    pub fn budgets(&self) -> Budgets {
        self.in_force.as_ref().and_then(|set| set.budgets.clone()).unwrap_or_default()
    }

    /// Returns the usage of each prefix, fullest first, with the percentage used of its key or byte
    /// quota, whichever is higher.
    pub fn quota_use(&self) -> Vec<(u64, &Limit)> {
        let percent = |used: u64, limit| used.saturating_mul(100).checked_div(limit).unwrap_or(0);
        let highest = |usage: &Limit, limit: &Limit| {
            percent(usage.keys, limit.keys).max(percent(usage.bytes, limit.bytes))
        };
        let pairs = self.in_force.iter().flat_map(|config| config.limits()).zip(&self.stored);
        let mut all: Vec<_> = pairs.map(|(limit, usage)| (highest(usage, limit), usage)).collect();
        all.sort_by_key(|(percent, _)| std::cmp::Reverse(*percent));
        all
    }
}

impl BudgetsSet {
    /// Returns the prefix quotas.
    pub fn limits(&self) -> &[Limit] {
        self.budgets.as_ref().map_or(&[], |b| &b.limits)
    }
}

impl Budgets {
    /// Returns true if request costs need to be computed.
    pub fn is_enabled(&self) -> bool {
        self.observe || !self.containers.is_empty() || !self.limits.is_empty()
    }

    /// Returns a database's pool in RU/s, or 0 if it has none.
    pub fn pool(&self, database: &str) -> u32 {
        self.databases.iter().find(|db| db.name == database).map_or(0, |db| db.pool)
    }

    /// Returns the RU/s reserved for heartbeats, or the default.
    pub fn heartbeats(&self) -> u32 {
        if self.heartbeats == 0 { HEARTBEAT_RATE } else { self.heartbeats }
    }

    /// Describes the budget in RU/s of the tenant `database/container`, such as "400 + share 2".
    pub fn describe(&self, tenant: &str) -> String {
        let Some(container) = self.containers.iter().find(|c| c.full_name() == tenant) else {
            return match tenant.split_once('/') {
                Some((SYSTEM_DATABASE, name)) if name != "admins" => self.heartbeats().to_string(),
                _ => "none".to_owned(),
            };
        };
        let own = match (container.throughput, container.max_throughput) {
            (0, 0) => None,
            (0, max) => Some(format!("{} to {max}", max / 10)),
            (rate, _) => Some(rate.to_string()),
        };
        let share = (container.share > 0).then(|| format!("share {}", container.share));
        let parts: Vec<String> = own.into_iter().chain(share).collect();
        if parts.is_empty() { "none".to_owned() } else { parts.join(" + ") }
    }

    /// Returns the configured admins, or the defaults.
    pub fn admins(&self) -> Vec<&str> {
        match self.admins.is_empty() {
            true => DEFAULT_ADMINS.to_vec(),
            false => self.admins.iter().map(String::as_str).collect(),
        }
    }

    /// # Errors
    /// Returns the first validation error.
    pub fn check(&self) -> Result<(), ConfigError> {
        for database in &self.databases {
            check_name(&database.name)?;
            check_rate("the pool", &database.name, database.pool, (400, 100))?;
        }
        check_rate("the reserved rate", "heartbeats", self.heartbeats, (400, 100))?;
        self.containers.iter().try_for_each(|container| container.check(self))?;
        let all =
            |list: fn(&Container) -> &Vec<String>| self.containers.iter().flat_map(list).cloned();
        let admins = || self.admins.clone();
        check_distinct("database", self.databases.iter().map(|db| db.name.clone()))?;
        check_distinct("tenant", self.containers.iter().map(Container::full_name))?;
        check_distinct("user or admin", all(|c| &c.users).chain(admins()))?;
        check_distinct("certificate or admin", all(|c| &c.certificates).chain(admins()))?;
        check_distinct("prefix", all(|c| &c.prefixes))?;
        check_distinct("limited prefix", self.limits.iter().map(|l| l.prefix.clone()))
    }
}

/// Returns true if `name` is valid for a database, container or source cluster.
pub fn is_valid_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
    (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed)
}

fn check_name(name: &str) -> Result<(), ConfigError> {
    match name {
        SYSTEM_DATABASE => Err(ConfigError::Reserved),
        _ if is_valid_name(name) => Ok(()),
        _ => Err(ConfigError::Name(truncate(name))),
    }
}

/// Shortens a name for use in an error message.
fn truncate(name: &str) -> String {
    match name.char_indices().nth(2 * NAME_BYTES_MAX) {
        Some((end, _)) => format!("{}…", &name[..end]),
        None => name.to_owned(),
    }
}

/// Validates a rate against its minimum and step. 0 means unset and is always valid.
fn check_rate(
    field: &'static str,
    owner: &str,
    rate: u32,
    (min, step): (u32, u32),
) -> Result<(), ConfigError> {
    match rate == 0 || rate >= min && rate.is_multiple_of(step) {
        true => Ok(()),
        false => Err(ConfigError::Rate { field, owner: owner.to_owned(), rate, min, step }),
    }
}

fn check_distinct(
    field: &'static str,
    names: impl Iterator<Item = String>,
) -> Result<(), ConfigError> {
    let mut seen = BTreeSet::new();
    for name in names {
        if name.is_empty() {
            return Err(ConfigError::Empty(field));
        }
        if let Some(dup) = seen.replace(name) {
            return Err(ConfigError::Duplicate(field, truncate(&dup)));
        }
    }
    if seen.len() > ENTRIES_MAX { Err(ConfigError::TooMany(field)) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(json: &str, expected: &str) {
        let result = serde_json::from_str::<Budgets>(json).unwrap().check();
        assert_eq!(result.err().map(|err| err.to_string()).unwrap_or_default(), expected);
    }

    #[test]
    fn validates_config() {
        let tenant = |fields: &str| format!(r#"{{"containers": [{{"name": "a", {fields}}}]}}"#);
        let with_user = |fields: &str| tenant(&format!(r#""users": ["u"], {fields}"#));
        check(r#"{"containers": [{"name": "EtcdData", "throughput": 400}]}"#, "");
        check(&with_user(r#""maxThroughput": 4000"#), "");
        check(
            &tenant(r#""throughput": 400"#),
            "EtcdDB/a has no user, certificate or prefix, so it matches no request",
        );
        check(
            &with_user(r#""throughput": 450"#),
            "the throughput of EtcdDB/a is 450; it must be at least 400, in steps of 100",
        );
        check(
            &with_user(r#""throughput": 400, "maxThroughput": 1000"#),
            "EtcdDB/a cannot have both a throughput and an autoscale maximum",
        );
        check(&with_user(r#""share": 1"#), "EtcdDB/a has a share, but its database has no pool");
        check(&with_user(r#""database": "system""#), &ConfigError::Reserved.to_string());
        check(&tenant(r#""prefixes": ["/a", "/a"]"#), r#"duplicate prefix "/a""#);
        check(r#"{"limits": [{"keys": 1}]}"#, "a limited prefix must not be empty");
    }
}
