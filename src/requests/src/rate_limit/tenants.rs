//! Maps callers and keys to tenants.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use super::tenant::Tenant;
use orrery_proto::{
    rate_limit::{DEFAULT_CONTAINER, SYSTEM_DATABASE},
    throughput::{Budgets, Container},
};
use orrery_state_machine::rate_limit::segments;
use orrery_storage::metering::Segments;
use orrery_types::KeyRange;

const ADMINS: &str = "admins";
const HEARTBEATS: &str = "heartbeats";

/// The tenants of one version of the rate limit configuration.
pub(super) struct Tenants {
    pub(super) budgets: Budgets,
    /// The configured containers, then the default container if not configured, admins and
    /// heartbeats.
    pub(super) list: Vec<(Container, Arc<Tenant>)>,
    /// Indexes into `list`.
    users: HashMap<String, usize>,
    certificates: HashMap<String, usize>,
    /// The owner of each segment: the longest covering prefix that has a budget, else the longest.
    owners: Vec<Option<usize>>,
    pub(super) segments: Arc<Segments>,
    default: usize,
}

/// Resolves the tenants that pay for one caller's requests. Tenants are identified by index.
#[derive(Clone)]
pub(super) struct Payers {
    pub(super) tenants: Arc<Tenants>,
    /// The tenant of the caller's user or certificate.
    caller: Option<usize>,
}

impl Tenants {
    /// Builds the tenants. Those that exist in `prev` keep their usage and debt.
    pub(super) fn new(budgets: Budgets, region: &str, prev: &[(Container, Arc<Tenant>)]) -> Self {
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
        let positions = |names: fn(&Container) -> &Vec<String>| -> Vec<(String, usize)> {
            let all = containers.iter().enumerate();
            all.flat_map(|(idx, c)| names(c).iter().map(move |name| (name.clone(), idx))).collect()
        };
        let admins =
            budgets.admins().into_iter().map(|name| (name.to_owned(), containers.len() - 2));
        // Later entries win: root stops being an admin once it is assigned to a container.
        let users = admins.clone().chain(positions(|c| &c.users)).collect();
        let certificates = admins.chain(positions(|c| &c.certificates)).collect();
        let mut prefixes = positions(|c| &c.prefixes);
        prefixes.sort_by_key(|(prefix, idx)| (containers[*idx].has_budget(), prefix.len()));
        let owner = |start: &bytes::Bytes| {
            prefixes.iter().rfind(|(prefix, _)| start.starts_with(prefix.as_bytes())).map(|p| p.1)
        };
        let segments = segments(&budgets);
        let owners = segments.starts().iter().map(owner).collect();
        let mut prev: BTreeMap<_, _> = prev.iter().map(|(_, t)| (&t.name, t)).collect();
        let with_tenant = |container: Container| {
            let name = container.full_name();
            let tenant = prev.remove(&name).cloned().unwrap_or_else(|| Tenant::new(name, region));
            tenant.allowances.configure(&budgets, &container);
            (container, tenant)
        };
        let list = containers.into_iter().map(with_tenant).collect();
        for removed in prev.into_values() {
            removed.bucket.set_rate(None);
            removed.metrics.remove();
        }
        Self { budgets, list, users, certificates, owners, segments, default }
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &Arc<Tenant>> {
        self.list.iter().map(|(_, tenant)| tenant)
    }

    pub(super) fn heartbeats(&self) -> &Tenant {
        &self.list[self.list.len() - 1].1
    }

    pub(super) fn payers(self: Arc<Self>, user: &str, certificate: Option<&str>) -> Payers {
        let by_certificate = certificate.and_then(|name| self.certificates.get(name));
        let caller = self.choose([self.users.get(user).copied(), by_certificate.copied()]);
        Payers { tenants: self, caller }
    }

    /// Returns the first candidate with a budget, else the first. Admins have an unlimited budget.
    fn choose(&self, candidates: [Option<usize>; 2]) -> Option<usize> {
        let has_budget =
            |idx: &usize| *idx == self.list.len() - 2 || self.list[*idx].0.has_budget();
        let mut all = candidates.into_iter().flatten();
        all.clone().find(has_budget).or_else(|| all.next())
    }
}

impl Payers {
    pub(super) fn tenant(&self, idx: usize) -> &Tenant {
        &self.tenants.list[idx].1
    }

    /// Returns the tenant that pays for `key`.
    pub(super) fn for_key(&self, key: &[u8]) -> usize {
        self.for_segment(self.tenants.segments.index_of(key))
    }

    /// Returns the tenants that may pay for a range: sorted, distinct and never empty.
    pub(super) fn for_range(&self, keys: Option<&KeyRange>) -> Vec<usize> {
        // Prefixes are non-empty, so the first segment has no owner.
        let segments = keys.map_or(0..1, |keys| self.tenants.segments.overlapping(keys));
        let mut all: Vec<usize> = segments.map(|segment| self.for_segment(segment)).collect();
        all.sort_unstable();
        all.dedup();
        all
    }

    fn for_segment(&self, segment: usize) -> usize {
        let tenants = &self.tenants;
        tenants.choose([self.caller, tenants.owners[segment]]).unwrap_or(tenants.default)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_tenant_with_budget_pays_and_admins_precede_prefixes() {
        let budgets = r#"{"containers": [
            {"name": "user", "users": ["u"], "throughput": 400},
            {"name": "counted", "users": ["c"]},
            {"name": "certificate", "certificates": ["api"], "throughput": 400},
            {"name": "short", "prefixes": ["/a"], "throughput": 400},
            {"name": "long", "prefixes": ["/a/b"], "throughput": 400}]}"#;
        let tenants = Arc::new(Tenants::new(serde_json::from_str(budgets).unwrap(), "", &[]));
        let payer = |user, certificate, key: &str| {
            let payers = tenants.clone().payers(user, certificate);
            payers.tenant(payers.for_key(key.as_bytes())).name.clone()
        };
        assert_eq!(payer("u", Some("api"), "/a"), "EtcdDB/user");
        assert_eq!(payer("c", Some("api"), "/a"), "EtcdDB/certificate");
        assert_eq!(payer("c", None, "/a/c"), "EtcdDB/short");
        assert_eq!(payer("", Some("other"), "/a/b/c"), "EtcdDB/long");
        assert_eq!(payer("c", None, "/b"), "EtcdDB/counted");
        assert_eq!(payer("", None, "/b"), "EtcdDB/EtcdData");
        assert_eq!(payer("root", Some("api"), "/a"), "system/admins");
    }
}
