//! Rate limit configuration: defaults and validation, shared by the server and the tools.

pub mod cost;

use std::collections::BTreeSet;

use crate::proto::throughput::{Budgets, BudgetsSet, Container, Limit};

/// The database and container of the default tenant, which gets all unmatched requests.
pub const DEFAULT_DATABASE: &str = "EtcdDB";
pub const DEFAULT_CONTAINER: &str = "EtcdData";

/// The database to which admin and heartbeat requests are attributed.
pub const SYSTEM_DATABASE: &str = "system";

/// Default RU/s reserved for heartbeats: 1.5 times the 13,000 renewals per second of the largest
/// known cluster.
pub const HEARTBEATS: u32 = 200_000;

/// The admins if none are configured.
const ADMINS: [&str; 2] = ["root", "kube-etcd-healthcheck-client"];

/// Maximum length of each list. Bounded because every request is matched against all prefixes.
const ENTRIES_MAX: usize = 1000;

const NAME_BYTES_MAX: usize = 63;

/// An invalid rate limit configuration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Invalid {
    #[error("invalid name {0:?}: use up to 63 letters, digits, dots, hyphens and underscores")]
    Name(String),
    #[error("the database {SYSTEM_DATABASE} is reserved for admins and heartbeats")]
    Reserved,
    #[error("duplicate {0} {1:?}")]
    Twice(&'static str, String),
    #[error("a {0} must not be empty")]
    Empty(&'static str),
    #[error("more than {ENTRIES_MAX} {0} entries")]
    TooMany(&'static str),
    #[error("{what} of {of} is {rate}; it must be at least {least}, in steps of {step}")]
    Rate { what: &'static str, of: String, rate: u32, least: u32, step: u32 },
    #[error("{0} cannot have both a throughput and an autoscale maximum")]
    TwoModes(String),
    #[error("{0} has a share, but its database has no pool")]
    NoPool(String),
    #[error("{0} has no user, certificate or prefix, so it matches no request")]
    Nobody(String),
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
    pub fn own(&self) -> u32 {
        self.throughput.max(self.max_throughput)
    }

    /// Returns true if the tenant's requests can be throttled.
    pub fn has_budget(&self) -> bool {
        self.own() > 0 || self.share > 0
    }

    fn check(&self, budgets: &Budgets) -> Result<(), Invalid> {
        let name = self.full_name();
        check_name(self.database())?;
        check_name(&self.name)?;
        // The minimums and steps match Cosmos DB.
        check_rate("the throughput", &name, self.throughput, (400, 100))?;
        check_rate("the maximum throughput", &name, self.max_throughput, (1000, 1000))?;
        let lists = [&self.users, &self.certificates, &self.prefixes];
        if self.throughput > 0 && self.max_throughput > 0 {
            Err(Invalid::TwoModes(name))
        } else if self.share > 0 && budgets.pool(self.database()) == 0 {
            Err(Invalid::NoPool(name))
        } else if lists.iter().all(|list| list.is_empty()) && !self.is_default() {
            Err(Invalid::Nobody(name))
        } else {
            Ok(())
        }
    }
}

impl BudgetsSet {
    /// Returns the prefix quotas.
    pub fn limits(&self) -> &[Limit] {
        self.budgets.as_ref().map_or(&[], |it| &it.limits)
    }
}

impl Budgets {
    /// Returns true if request costs need to be computed.
    pub fn is_on(&self) -> bool {
        self.observe || !self.containers.is_empty() || !self.limits.is_empty()
    }

    /// Returns a database's pool in RU/s, or 0 if it has none.
    pub fn pool(&self, database: &str) -> u32 {
        self.databases.iter().find(|it| it.name == database).map_or(0, |it| it.pool)
    }

    /// Returns the RU/s reserved for heartbeats, or the default.
    pub fn heartbeats(&self) -> u32 {
        if self.heartbeats == 0 { HEARTBEATS } else { self.heartbeats }
    }

    /// Returns the configured admins, or the defaults.
    pub fn admins(&self) -> Vec<&str> {
        match self.admins.is_empty() {
            true => ADMINS.to_vec(),
            false => self.admins.iter().map(String::as_str).collect(),
        }
    }

    /// # Errors
    /// Returns the first validation error.
    pub fn check(&self) -> Result<(), Invalid> {
        for database in &self.databases {
            check_name(&database.name)?;
            check_rate("the pool", &database.name, database.pool, (400, 100))?;
        }
        check_rate("the reserved rate", "heartbeats", self.heartbeats, (400, 100))?;
        self.containers.iter().try_for_each(|container| container.check(self))?;
        let all = |of: fn(&Container) -> &Vec<String>| self.containers.iter().flat_map(of).cloned();
        check_distinct("database", self.databases.iter().map(|it| it.name.clone()))?;
        check_distinct("container", self.containers.iter().map(Container::full_name))?;
        check_distinct("user or admin", all(|it| &it.users).chain(self.admins.clone()))?;
        check_distinct(
            "certificate or admin",
            all(|it| &it.certificates).chain(self.admins.clone()),
        )?;
        check_distinct("prefix", all(|it| &it.prefixes))?;
        check_distinct("limited prefix", self.limits.iter().map(|it| it.prefix.clone()))
    }
}

/// Returns true if `name` is valid for a database, container or source cluster.
pub fn is_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
    (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed)
}

fn check_name(name: &str) -> Result<(), Invalid> {
    match name {
        SYSTEM_DATABASE => Err(Invalid::Reserved),
        _ if is_name(name) => Ok(()),
        _ => Err(Invalid::Name(quoted(name))),
    }
}

/// Shortens a name for use in an error message.
fn quoted(name: &str) -> String {
    match name.char_indices().nth(2 * NAME_BYTES_MAX) {
        Some((end, _)) => format!("{}…", &name[..end]),
        None => name.to_owned(),
    }
}

/// Validates a rate against its minimum and step. 0 means unset and is always valid.
fn check_rate(
    what: &'static str,
    of: &str,
    rate: u32,
    (least, step): (u32, u32),
) -> Result<(), Invalid> {
    match rate == 0 || rate >= least && rate.is_multiple_of(step) {
        true => Ok(()),
        false => Err(Invalid::Rate { what, of: of.to_owned(), rate, least, step }),
    }
}

fn check_distinct(what: &'static str, all: impl Iterator<Item = String>) -> Result<(), Invalid> {
    let mut seen = BTreeSet::new();
    for one in all {
        if one.is_empty() {
            return Err(Invalid::Empty(what));
        }
        if let Some(again) = seen.replace(one) {
            return Err(Invalid::Twice(what, quoted(&again)));
        }
    }
    if seen.len() > ENTRIES_MAX { Err(Invalid::TooMany(what)) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(json: &str, expected: &str) {
        let checked = serde_json::from_str::<Budgets>(json).unwrap().check();
        assert_eq!(checked.err().map(|it| it.to_string()).unwrap_or_default(), expected);
    }

    #[test]
    fn what_makes_no_sense_is_named() {
        let one = |fields: &str| format!(r#"{{"containers": [{{"name": "a", {fields}}}]}}"#);
        let of_user = |fields: &str| one(&format!(r#""users": ["u"], {fields}"#));
        check(r#"{"containers": [{"name": "EtcdData", "throughput": 400}]}"#, "");
        check(&of_user(r#""maxThroughput": 4000"#), "");
        check(
            &one(r#""throughput": 400"#),
            "EtcdDB/a has no user, certificate or prefix, so it matches no request",
        );
        check(
            &of_user(r#""throughput": 450"#),
            "the throughput of EtcdDB/a is 450; it must be at least 400, in steps of 100",
        );
        check(
            &of_user(r#""throughput": 400, "maxThroughput": 1000"#),
            "EtcdDB/a cannot have both a throughput and an autoscale maximum",
        );
        check(&of_user(r#""share": 1"#), "EtcdDB/a has a share, but its database has no pool");
        check(&of_user(r#""database": "system""#), &Invalid::Reserved.to_string());
        check(&one(r#""prefixes": ["/a", "/a"]"#), r#"duplicate prefix "/a""#);
        check(r#"{"limits": [{"keys": 1}]}"#, "a limited prefix must not be empty");
    }
}
