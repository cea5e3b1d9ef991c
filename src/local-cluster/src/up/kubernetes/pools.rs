//! Node pools from `agentPoolProfiles`. VM size and similar fields are ignored because nodes are
//! simulated.

use anyhow::{Context, ensure};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::up::{
    log::Log,
    model::{self, get_str, get_u64, object},
};

const PROFILES: &str = "agentPoolProfiles";

/// Node count if the API model defines no pools.
const DEFAULT_NODES: u64 = 3;

/// The largest cluster that Kubernetes supports.
const NODES_MAX: u64 = 5000;

/// Maximum length of a pool name, leaving space for the node number.
const NAME_LENGTH_MAX: usize = 58;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Pool {
    name: String,
    count: u64,
}

impl Pool {
    /// Returns the node names.
    pub(super) fn nodes(&self) -> impl Iterator<Item = String> {
        (0..self.count).map(|number| format!("{}-{number}", self.name))
    }

    /// Returns a Node manifest with aks-engine's labels.
    pub(super) fn node(&self, name: &str) -> Value {
        let labels = json!({
            "agentpool": self.name,
            "kubernetes.io/hostname": name,
            "kubernetes.io/role": "agent",
        });
        json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "labels": labels}})
    }
}

pub(super) fn are_defined(document: &Value) -> bool {
    document["properties"].get(PROFILES).is_some()
}

/// Parses the pools in `document`, or returns the default pool if there are none.
pub(super) fn parse(document: &Value, log: &Log) -> anyhow::Result<Vec<Pool>> {
    let Some(profiles) = document["properties"].get(PROFILES) else {
        return Ok(vec![Pool { name: "agent".to_owned(), count: DEFAULT_NODES }]);
    };
    let profiles = profiles.as_array().with_context(|| format!("{PROFILES}: expected a list"))?;
    let mut pools: Vec<Pool> = Vec::new();
    for (i, profile) in profiles.iter().enumerate() {
        let path = format!("{PROFILES}[{i}]");
        let profile = object(profile, &path)?;
        let missing = |name: &str| model::Error::Missing { path: format!("{path}.{name}") };
        let name = get_str(profile, &path, "name")?.ok_or_else(|| missing("name"))?;
        let is_label = orrery_region_policy::is_valid_name(name) && !name.starts_with('-');
        ensure!(
            is_label && name.len() <= NAME_LENGTH_MAX,
            "{path}.name {name:?}: {}, no leading -, at most {NAME_LENGTH_MAX} characters",
            orrery_region_policy::NAME_RULE
        );
        ensure!(pools.iter().all(|pool| pool.name != name), "{path}.name: {name} is listed twice");
        let count = get_u64(profile, &path, "count")?.ok_or_else(|| missing("count"))?;
        pools.push(Pool { name: name.to_owned(), count });
        for field in profile.keys().filter(|key| !["name", "count"].contains(&key.as_str())) {
            log.warn(&format!("apimodel: {path}.{field} is ignored"));
        }
    }
    let nodes = pools.iter().fold(0, |sum: u64, pool| sum.saturating_add(pool.count));
    ensure!(
        (1..=NODES_MAX).contains(&nodes),
        "{PROFILES}: expected 1 to {NODES_MAX} nodes, found {nodes}"
    );
    Ok(pools)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pools(profiles: Value) -> anyhow::Result<Vec<Pool>> {
        parse(&json!({"properties": {PROFILES: profiles}}), &Log::silent())
    }

    #[test]
    fn names_nodes_after_pool() {
        let names =
            |pools: Vec<Pool>| -> Vec<String> { pools.iter().flat_map(Pool::nodes).collect() };
        let none = parse(&json!({"properties": {}}), &Log::silent()).unwrap();
        assert_eq!(names(none), ["agent-0", "agent-1", "agent-2"]);
        let two =
            json!([{"name": "linux", "count": 2, "vmSize": "S"}, {"name": "gpu", "count": 1}]);
        assert_eq!(names(pools(two).unwrap()), ["linux-0", "linux-1", "gpu-0"]);
    }

    #[test]
    fn rejects_invalid_pools_with_field_path() {
        #[track_caller]
        fn check(profiles: Value, expected: &str) {
            let error = pools(profiles).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{error}");
        }
        check(json!(3), "agentPoolProfiles: expected a list");
        check(json!([3]), "agentPoolProfiles[0]: expected an object, found 3");
        check(json!([{"count": 1}]), "agentPoolProfiles[0].name is missing");
        check(json!([{"name": "a"}]), "agentPoolProfiles[0].count is missing");
        check(json!([{"name": "A b", "count": 1}]), "agentPoolProfiles[0].name \"A b\": expected");
        let many = "agentPoolProfiles[0].count: expected a whole number, found \"many\"";
        check(json!([{"name": "a", "count": "many"}]), many);
        let twice = json!([{"name": "a", "count": 1}, {"name": "a", "count": 1}]);
        check(twice, "agentPoolProfiles[1].name: a is listed twice");
        check(json!([]), "agentPoolProfiles: expected 1 to 5000 nodes, found 0");
        check(json!([{"name": "a", "count": u64::MAX}, {"name": "b", "count": 1}]), PROFILES);
    }
}
