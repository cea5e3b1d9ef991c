//! Whose a request is.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use super::tenant::Tenant;
use base::{
    proto::throughput::{Budgets, Container},
    throughput::{DEFAULT_CONTAINER, SYSTEM_DATABASE},
};

const ADMINS: &str = "admins";
const HEARTBEATS: &str = "heartbeats";

/// The tenants of one version of the budgets.
pub(super) struct Tenants {
    pub(super) budgets: Budgets,
    /// The containers of the budgets, then the default one if they lack it, admins and heartbeats.
    pub(super) list: Vec<(Container, Arc<Tenant>)>,
    /// Positions in the list; prefixes with the longest first.
    users: HashMap<String, usize>,
    certificates: HashMap<String, usize>,
    prefixes: Vec<(String, usize)>,
    default: usize,
}

impl Tenants {
    /// Tenants that there were before keep what they have used and owe.
    pub(super) fn new(
        budgets: Budgets,
        region: &str,
        before: &[(Container, Arc<Tenant>)],
    ) -> Tenants {
        let named = |database: &str, name: &str, max_throughput| Container {
            database: database.to_owned(),
            name: name.to_owned(),
            max_throughput,
            ..Container::default()
        };
        let mut containers = budgets.containers.clone();
        let default = containers.iter().position(Container::is_default).unwrap_or_else(|| {
            containers.push(named("", DEFAULT_CONTAINER, 0));
            containers.len() - 1
        });
        containers.push(named(SYSTEM_DATABASE, ADMINS, 0));
        containers.push(named(SYSTEM_DATABASE, HEARTBEATS, budgets.heartbeats()));
        let positions = |of: fn(&Container) -> &Vec<String>| -> Vec<(String, usize)> {
            let each = containers.iter().enumerate();
            each.flat_map(|(at, it)| of(it).iter().map(move |name| (name.clone(), at))).collect()
        };
        let admins =
            budgets.admins().into_iter().map(|name| (name.to_owned(), containers.len() - 2));
        // Later ones win: root is no admin once it has a container.
        let users = admins.clone().chain(positions(|it| &it.users)).collect();
        let certificates = admins.chain(positions(|it| &it.certificates)).collect();
        let mut prefixes = positions(|it| &it.prefixes);
        prefixes.sort_by_key(|(prefix, _)| std::cmp::Reverse(prefix.len()));
        let mut before: BTreeMap<_, _> = before.iter().map(|(_, it)| (&it.name, it)).collect();
        let with_tenant = |container: Container| {
            let name = container.full_name();
            let tenant = before.remove(&name).cloned().unwrap_or_else(|| Tenant::new(name, region));
            (container, tenant)
        };
        let list = containers.into_iter().map(with_tenant).collect();
        for gone in before.into_values() {
            gone.bucket.set_rate(None);
            gone.meters.forget();
        }
        Tenants { budgets, list, users, certificates, prefixes, default }
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &Arc<Tenant>> {
        self.list.iter().map(|(_, tenant)| tenant)
    }

    pub(super) fn heartbeats(&self) -> Arc<Tenant> {
        self.list[self.list.len() - 1].1.clone()
    }

    /// The first that has a budget of: the user's, the certificate's, those of the key. Admins have
    /// one without a bound. If none has, the first at all.
    pub(super) fn of(
        &self,
        user: &str,
        certificate: Option<&str>,
        key: Option<&[u8]>,
    ) -> Arc<Tenant> {
        let callers =
            [self.users.get(user), certificate.and_then(|name| self.certificates.get(name))];
        let has_key = |prefix: &String| key.is_some_and(|key| key.starts_with(prefix.as_bytes()));
        let of_key = self.prefixes.iter().filter(|(prefix, _)| has_key(prefix)).map(|(_, at)| at);
        let mut all = callers.into_iter().flatten().chain(of_key).copied().peekable();
        let first = all.peek().copied().unwrap_or(self.default);
        let counts = |at: &usize| *at == self.list.len() - 2 || self.list[*at].0.has_budget();
        self.list[all.find(counts).unwrap_or(first)].1.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_with_a_budget_counts_and_admins_come_before_prefixes() {
        let budgets = r#"{"containers": [
            {"name": "user", "users": ["u"], "throughput": 400},
            {"name": "counted", "users": ["c"]},
            {"name": "certificate", "certificates": ["api"], "throughput": 400},
            {"name": "short", "prefixes": ["/a"], "throughput": 400},
            {"name": "long", "prefixes": ["/a/b"], "throughput": 400}]}"#;
        let tenants = Tenants::new(serde_json::from_str(budgets).unwrap(), "", &[]);
        let of = |user, certificate, key: &str| {
            tenants.of(user, certificate, Some(key.as_bytes())).name.clone()
        };
        assert_eq!(of("u", Some("api"), "/a"), "EtcdDB/user");
        assert_eq!(of("c", Some("api"), "/a"), "EtcdDB/certificate");
        assert_eq!(of("c", None, "/a/c"), "EtcdDB/short");
        assert_eq!(of("", Some("other"), "/a/b/c"), "EtcdDB/long");
        assert_eq!(of("c", None, "/b"), "EtcdDB/counted");
        assert_eq!(of("", None, "/b"), "EtcdDB/EtcdData");
        assert_eq!(of("root", Some("api"), "/a"), "system/admins");
    }
}
