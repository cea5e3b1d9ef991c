//! Flags of `orrery rate-limit set`, and their application to the current configuration.

use std::path::PathBuf;

use clap::{ArgGroup, Args};
use serde_json::Value;

use super::file;
use crate::failure::{Failure, failed};
use orrery_input::size;
use orrery_proto::{
    rate_limit::{DEFAULT_CONTAINER, DEFAULT_DATABASE},
    throughput::{Budgets, Container, Database, Limit},
};

/// Rates are cluster-wide request units per second (RU/s); 0 removes a rate.
#[derive(Clone, Debug, Default, Args)]
#[command(group = ArgGroup::new("change").required(true).multiple(true))]
#[command(group = ArgGroup::new("bound").multiple(true))]
pub struct Flags {
    /// Database that the tenant belongs to. A database groups tenants that share a --pool
    /// [default: EtcdDB].
    #[arg(long, short = 'd', alias = "database-name")]
    database: Option<String>,
    /// Tenant to create or change [default: EtcdData, which receives all requests that
    /// match no other tenant].
    #[arg(long = "tenant", short = 'n', value_name = "NAME", alias = "name")]
    container: Option<String>,
    /// The tenant's provisioned rate limit in cluster-wide RU/s: at least 400, in steps of 100.
    /// 0 removes it.
    #[arg(long, group = "change", value_name = "RATE", conflicts_with = "max_throughput")]
    throughput: Option<u32>,
    /// The tenant's autoscale maximum in cluster-wide RU/s: at least 1000, in steps of 1000. 0
    /// removes it.
    #[arg(long, group = "change", value_name = "RATE")]
    max_throughput: Option<u32>,
    /// The tenant's weight in its database's pool, which it draws on above its own rate limit.
    #[arg(long, group = "change", value_name = "WEIGHT")]
    share: Option<u32>,
    /// Comma-separated users whose requests are charged to the tenant; "" clears the list.
    #[arg(long, group = "change", value_name = "NAMES", value_delimiter = ',')]
    users: Option<Vec<String>>,
    /// Comma-separated client certificate names whose requests are charged to the tenant;
    /// "" clears the list.
    #[arg(long, group = "change", value_name = "NAMES", value_delimiter = ',')]
    certificates: Option<Vec<String>>,
    /// Comma-separated key prefixes whose requests are charged to the tenant; "" clears the
    /// list.
    #[arg(long, group = "change", value_delimiter = ',')]
    prefixes: Option<Vec<String>>,
    /// Remove the tenant.
    #[arg(long, group = "change")]
    #[arg(conflicts_with_all = ["throughput", "max_throughput", "share", "users", "certificates", "prefixes"])]
    remove: bool,
    /// Size of the database's shared pool in RU/s. 0 removes it.
    #[arg(long, group = "change", value_name = "RATE")]
    pool: Option<u32>,
    /// Key prefix to which the --max-keys and --max-bytes quotas apply.
    #[arg(long, value_name = "PREFIX", requires = "bound")]
    limit: Option<String>,
    /// Maximum number of keys under the --limit prefix. 0 removes this quota.
    #[arg(long, groups = ["change", "bound"], value_name = "COUNT", requires = "limit")]
    max_keys: Option<u64>,
    /// Maximum size of the keys and values under the --limit prefix, excluding history, such as
    /// 1000, 500MB or 2GiB. 0 removes this quota.
    #[arg(long, groups = ["change", "bound"], value_name = "SIZE", requires = "limit")]
    #[arg(value_parser = size::parse)]
    max_bytes: Option<u64>,
    /// Throttle nothing, and only count the requests that would have been throttled.
    #[arg(long, group = "change", num_args = 0..=1, default_missing_value = "true")]
    observe: Option<bool>,
    /// Comma-separated users and certificate names that are never throttled [default: root,
    /// kube-etcd-healthcheck-client].
    #[arg(long, group = "change", value_name = "NAMES", value_delimiter = ',')]
    admins: Option<Vec<String>>,
    /// Rate in RU/s up to which a tenant's heartbeats and leader elections are never throttled
    /// [default: 200000 for node lease renewals; otherwise a quarter of the tenant's rate limit,
    /// and at least 500].
    #[arg(long, group = "change", value_name = "RATE")]
    heartbeats: Option<u32>,
    /// Replace the whole configuration with this JSON file, in the format of `show -w json`, before
    /// applying the other flags. `-` reads standard input.
    #[arg(long, short = 'f', group = "change")]
    file: Option<PathBuf>,
}

/// A change that can be applied to any current configuration.
#[derive(Clone, Debug, Default)]
pub struct Change {
    base: Option<Budgets>,
    flags: Flags,
}

impl Flags {
    pub fn read(self) -> Result<Change, Failure> {
        Ok(Change { base: self.file.as_deref().map(file::read).transpose()?, flags: self })
    }

    fn change_container(&self, budgets: &mut Budgets) -> Result<(), Failure> {
        let database =
            self.database.clone().filter(|name| name != DEFAULT_DATABASE).unwrap_or_default();
        let name = self.container.clone().unwrap_or_else(|| DEFAULT_CONTAINER.to_owned());
        let new = Container { database, name, ..Container::default() };
        let index = budgets.containers.iter().position(|c| c.full_name() == new.full_name());
        if self.remove {
            let index =
                index.ok_or_else(|| failed(format!("there is no tenant {}", new.full_name())))?;
            budgets.containers.remove(index);
            return Ok(());
        }
        let lists = [&self.users, &self.certificates, &self.prefixes];
        let rates = [self.throughput, self.max_throughput, self.share];
        if lists.iter().all(|list| list.is_none()) && rates.iter().all(Option::is_none) {
            return Ok(());
        }
        let container = entry(&mut budgets.containers, index, new);
        if self.throughput.or(self.max_throughput).is_some() {
            container.throughput = self.throughput.unwrap_or(0);
            container.max_throughput = self.max_throughput.unwrap_or(0);
        }
        container.share = self.share.unwrap_or(container.share);
        replace(&mut container.users, &self.users);
        replace(&mut container.certificates, &self.certificates);
        replace(&mut container.prefixes, &self.prefixes);
        Ok(())
    }
}

impl Change {
    /// Parses a change from JSON. A number sets the default tenant's provisioned rate; an object
    /// replaces the whole configuration.
    ///
    /// # Errors
    /// Fails if the JSON or the resulting configuration is invalid.
    pub fn from_json(json: &Value) -> Result<Change, String> {
        let change = match json.as_u64().and_then(|rate| u32::try_from(rate).ok()) {
            Some(rate) => {
                Change { base: None, flags: Flags { throughput: Some(rate), ..Flags::default() } }
            }
            None => Change { base: Some(file::from_json(json)?), flags: Flags::default() },
        };
        change.apply(Budgets::default()).map_err(|failure| failure.message)?;
        Ok(change)
    }

    /// Applies the change to `before` and validates the result.
    pub(super) fn apply(&self, before: Budgets) -> Result<Budgets, Failure> {
        let (flags, mut budgets) = (&self.flags, self.base.clone().unwrap_or(before));
        flags.change_container(&mut budgets)?;
        if let Some(pool) = flags.pool {
            let name = flags.database.clone().unwrap_or_else(|| DEFAULT_DATABASE.to_owned());
            let index = budgets.databases.iter().position(|db| db.name == name);
            entry(&mut budgets.databases, index, Database { name, pool }).pool = pool;
        }
        if let Some(prefix) = flags.limit.clone() {
            let index = budgets.limits.iter().position(|limit| limit.prefix == prefix);
            let limit = entry(&mut budgets.limits, index, Limit { prefix, keys: 0, bytes: 0 });
            limit.keys = flags.max_keys.unwrap_or(limit.keys);
            limit.bytes = flags.max_bytes.unwrap_or(limit.bytes);
        }
        budgets.observe = flags.observe.unwrap_or(budgets.observe);
        budgets.heartbeats = flags.heartbeats.unwrap_or(budgets.heartbeats);
        replace(&mut budgets.admins, &flags.admins);
        // Drop empty entries, which would otherwise keep request metering enabled.
        budgets.databases.retain(|db| db.pool > 0);
        budgets.limits.retain(|limit| limit.keys > 0 || limit.bytes > 0);
        let empty = Container { name: DEFAULT_CONTAINER.to_owned(), ..Default::default() };
        budgets.containers.retain(|container| *container != empty);
        let source =
            flags.file.as_ref().map(|path| format!("{}: ", path.display())).unwrap_or_default();
        budgets.check().map_err(|err| failed(format!("{source}{err}")))?;
        Ok(budgets)
    }
}

/// Returns the element at `index`, or appends `new`.
fn entry<T>(list: &mut Vec<T>, index: Option<usize>, new: T) -> &mut T {
    let index = index.unwrap_or_else(|| {
        list.push(new);
        list.len() - 1
    });
    &mut list[index]
}

fn replace(list: &mut Vec<String>, values: &Option<Vec<String>>) {
    if let Some(values) = values {
        *list =
            values.iter().map(|name| name.trim().to_owned()).filter(|s| !s.is_empty()).collect();
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        flags: Flags,
    }

    fn after(lines: &[&str]) -> Result<Budgets, String> {
        lines.iter().try_fold(Budgets::default(), |budgets, line| {
            let Line { flags } = Line::try_parse_from(format!("set {line}").split(' ')).unwrap();
            flags.read().and_then(|change| change.apply(budgets)).map_err(|failure| failure.message)
        })
    }

    #[test]
    fn keeps_unspecified_settings_and_drops_empty_ones() {
        let shop = "-n shop --users a,b --throughput 400";
        let changed = after(&[shop, "-n shop --max-throughput 2000"]).unwrap().containers.remove(0);
        assert_eq!((changed.users.len(), changed.throughput, changed.max_throughput), (2, 0, 2000));
        let set = [
            shop,
            "--throughput 500 --pool 400 --observe",
            "--limit /a --max-keys 1 --max-bytes 9",
        ];
        let unset = [
            "-n shop --remove",
            "--throughput 0 --pool 0 --observe=false",
            "--limit /a --max-keys 0 --max-bytes 0",
        ];
        assert_eq!(after(&[set, unset].concat()), Ok(Budgets::default()));
        let error = after(&["-n gone --remove"]).unwrap_err();
        assert_eq!(error, "there is no tenant EtcdDB/gone");
    }
}
