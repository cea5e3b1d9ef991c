//! Addresses and ports that Kubernetes gives to only one object in a cluster. An undo writes around
//! the API server, so it must itself check that they are still free, and reserve them.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{
    Outcome,
    plan::Write,
    writes::{guarded_txn, has_succeeded},
};
use crate::history::{
    changes::Reader,
    reader::{Cluster, State},
    scope::prefix_range,
};
use orrery_cli::{
    client::rpc_failure,
    failure::{Failure, failed},
};
use orrery_proto::mvccpb::KeyValue;
use orrery_values::{ENCRYPTED_PREFIX, Object, RangeAllocation, quote};

const SERVICES: &str = "services/specs/";
const NODES: &str = "minions/";

/// Objects that record a cluster IP's owner. API servers create the missing ones by themselves.
const IP_ADDRESSES: &str = "ipaddresses/";

/// The bitmaps of the allocated ports and, in older Kubernetes releases, cluster IPs.
const BITMAPS: [(Resource, &str); 3] = [
    (Resource::NodePort, "ranges/servicenodeports"),
    (Resource::ClusterIp, "ranges/serviceips"),
    (Resource::ClusterIp, "ranges/secondaryserviceips"),
];

/// The key prefix of each kind that has allocations, and the fields that hold them.
const FIELDS: [(&str, &str, Resource); 6] = [
    (SERVICES, "spec.clusterIP", Resource::ClusterIp),
    (SERVICES, "spec.clusterIPs[]", Resource::ClusterIp),
    (SERVICES, "spec.ports[].nodePort", Resource::NodePort),
    (SERVICES, "spec.healthCheckNodePort", Resource::NodePort),
    (NODES, "spec.podCIDR", Resource::PodCidr),
    (NODES, "spec.podCIDRs[]", Resource::PodCidr),
];

/// Attempts to update a bitmap that API servers change at the same time.
const ATTEMPTS: u32 = 20;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Resource {
    ClusterIp,
    NodePort,
    PodCidr,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Allocation {
    resource: Resource,
    value: String,
}

/// The allocations of the objects that an undo restores.
pub(super) struct Allocations {
    /// The prefix of all Kubernetes keys.
    registry: String,
    /// What the objects that the undo keeps hold, with their keys. Read when first needed.
    kept: Option<BTreeMap<Allocation, Bytes>>,
    /// What the restored objects hold, with their keys.
    restored: BTreeMap<Allocation, Bytes>,
    /// The revision that the plan is based on.
    revision: i64,
}

impl std::fmt::Display for Allocation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let resource = match self.resource {
            Resource::ClusterIp => "cluster IP",
            Resource::NodePort => "node port",
            Resource::PodCidr => "pod CIDR",
        };
        write!(f, "{resource} {}", quote(self.value.as_bytes()))
    }
}

impl Allocations {
    pub(super) fn new(registry: String, revision: i64) -> Allocations {
        Allocations { registry, kept: None, restored: BTreeMap::new(), revision }
    }

    /// Returns whether `key` is a bitmap. Reverting one would free what newer objects hold.
    pub(super) fn is_bitmap(&self, key: &[u8]) -> bool {
        BITMAPS.iter().any(|(_, name)| self.name(key) == name.as_bytes())
    }

    /// Returns whether `kv` is of a kind that has allocations, but cannot be read.
    pub(super) fn is_unreadable(&self, kv: &KeyValue) -> bool {
        self.name(&kv.key).starts_with(SERVICES.as_bytes())
            && kv.value.starts_with(ENCRYPTED_PREFIX)
    }

    /// Takes the allocations of `old` for the plan, or returns why it must not be restored.
    pub(super) async fn claim(
        &mut self,
        old: &KeyValue,
        outcome: &Outcome<'_>,
    ) -> Result<Option<String>, Failure> {
        let held = self.held_by(old);
        let address = self.name(&old.key).strip_prefix(IP_ADDRESSES.as_bytes()).map(|ip| {
            Allocation { resource: Resource::ClusterIp, value: String::from_utf8_lossy(ip).into() }
        });
        if held.is_empty() && address.is_none() {
            return Ok(None);
        }
        if self.kept.is_none() {
            self.kept = Some(self.read_kept(outcome).await?);
        }
        let holder = |allocation| self.kept.as_ref()?.get_key_value(allocation);
        if let Some((allocation, key)) = held.iter().chain(&address).find_map(holder) {
            return Ok(Some(format!("its {allocation} now belongs to {}", quote(key))));
        }
        self.restored.extend(held.into_iter().map(|allocation| (allocation, old.key.clone())));
        Ok(None)
    }

    /// Keeps API servers from giving the restored allocations to new Services. Those that the undo
    /// does not use after all are freed by their periodic repair.
    ///
    /// # Errors
    /// Fails if an allocation was taken since the plan was made.
    pub(super) async fn reserve(&self, cluster: &Cluster) -> Result<(), Failure> {
        if let Some(conflict) = self.conflicts(cluster, self.revision).await?.first() {
            return Err(failed(format!("{conflict}; nothing was changed; rerun the command")));
        }
        for (resource, name) in BITMAPS {
            let items = self.restored.keys().filter(|allocation| allocation.resource == resource);
            let items = Vec::from_iter(items.map(|allocation| allocation.value.as_str()));
            if !items.is_empty() {
                set_bits(cluster, format!("{}{name}", self.registry), &items).await?;
            }
        }
        Ok(())
    }

    /// Describes each restored allocation that is held by another object, which was last written
    /// after the revision `after`.
    pub(super) async fn conflicts(
        &self,
        cluster: &Cluster,
        after: i64,
    ) -> Result<Vec<String>, Failure> {
        let mut conflicts = Vec::new();
        if self.restored.is_empty() {
            return Ok(conflicts);
        }
        let now = State::current(cluster, &self.registry).await?;
        let mut objects = self.objects(&now);
        while let Some(kv) = objects.next().await? {
            for allocation in self.held_by(&kv).into_iter().filter(|_| kv.mod_revision > after) {
                if let Some(key) = self.restored.get(&allocation).filter(|key| **key != kv.key) {
                    let (restored, other) = (quote(key), quote(&kv.key));
                    conflicts.push(format!("{other} has the {allocation} of {restored}"));
                }
            }
        }
        Ok(conflicts)
    }

    async fn read_kept(
        &self,
        outcome: &Outcome<'_>,
    ) -> Result<BTreeMap<Allocation, Bytes>, Failure> {
        let (mut kept, mut objects) = (BTreeMap::new(), self.objects(outcome.now));
        while let Some(kv) = objects.next().await? {
            if !outcome.replaces(&kv.key).await? {
                // A copy does not keep the whole page in memory.
                let key = Bytes::copy_from_slice(&kv.key);
                kept.extend(self.held_by(&kv).into_iter().map(|held| (held, key.clone())));
            }
        }
        Ok(kept)
    }

    fn objects<'a>(&self, state: &'a State<'a>) -> Reader<'a> {
        let range = |kind| prefix_range(format!("{}{kind}", self.registry).as_bytes());
        Reader::new(state, [NODES, SERVICES].map(range).into())
    }

    fn held_by(&self, kv: &KeyValue) -> Vec<Allocation> {
        let name = self.name(&kv.key);
        let mut fields =
            FIELDS.iter().filter(|(kind, ..)| name.starts_with(kind.as_bytes())).peekable();
        let Some(object) = fields.peek().and_then(|_| Object::parse(&kv.value)) else {
            return Vec::new();
        };
        let mut held = Vec::from_iter(fields.flat_map(|&(_, pattern, resource)| {
            object.all(pattern).into_iter().map(move |value| Allocation { resource, value })
        }));
        // A headless Service has the cluster IP `None`.
        held.retain(|allocation| !["", "0", "None"].contains(&allocation.value.as_str()));
        held.sort();
        held.dedup();
        held
    }

    /// Returns `key` relative to the registry, or nothing if it is outside.
    fn name<'a>(&self, key: &'a [u8]) -> &'a [u8] {
        key.strip_prefix(self.registry.as_bytes()).unwrap_or_default()
    }
}

/// Marks `items` as allocated in the bitmap at `key`, if there is one.
async fn set_bits(cluster: &Cluster, key: String, items: &[&str]) -> Result<(), Failure> {
    for _ in 0..ATTEMPTS {
        let Some(kv) = State::Live(cluster, 0).get(key.as_bytes()).await? else { return Ok(()) };
        let Some(mut bitmap) = RangeAllocation::parse(&kv.value) else {
            return Err(failed(format!(
                "{key} cannot be decoded, so the addresses and ports of Services cannot be \
                 reserved; no key was restored"
            )));
        };
        if items.iter().filter(|item| bitmap.allocate(item)).count() == 0 {
            return Ok(());
        }
        let (key, mod_rev) = (kv.key.clone(), kv.mod_revision);
        let old = Some(KeyValue { value: bitmap.encode().into(), ..kv });
        let response = cluster.kv().txn(guarded_txn(&[Write { key, old, mod_rev }])).await;
        if response.map_err(rpc_failure)?.into_inner().responses.iter().all(has_succeeded) {
            return Ok(());
        }
    }
    Err(failed(format!("{key} keeps changing; no key was restored; rerun the command")))
}
