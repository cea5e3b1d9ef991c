//! Decides what an undo does with each key that has changed.

use std::collections::BTreeMap;

use super::allocations::Allocations;
use crate::history::{
    changes::KeyChange,
    reader::{Cluster, State},
    scope::Scope,
};
use orrery_cli::{client::rpc_failure, failure::Failure};
use orrery_proto::{
    etcdserverpb::{LeaseTimeToLiveRequest, lease_client::LeaseClient},
    mvccpb::KeyValue,
};
use orrery_values::{Object, quote};

/// The keys in Kubernetes' registry that have leases: Events, and the API servers' own addresses.
/// Some expire in almost every period.
const EXPIRING: [&[u8]; 3] = [b"events/", b"masterleases/", b"peerserverleases/"];

/// Maximum number of cached lease lookups.
const LEASE_CACHE_MAX: usize = 100_000;

const DELETION: &str = "metadata.deletionTimestamp";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Create,
    Revert,
    Delete,
    Leave,
}

/// What happens to one key.
pub(super) struct Step {
    pub(super) action: Action,
    pub(super) note: Option<String>,
    /// The note says why the key is not safely restored, so the undo fails.
    pub(super) is_problem: bool,
}

/// The state that an undo leads to: `target` within the scope, and `now` elsewhere.
pub(super) struct Outcome<'a> {
    pub(super) scope: &'a Scope,
    pub(super) target: &'a State<'a>,
    pub(super) now: &'a State<'a>,
    pub(super) deletes_new: bool,
}

pub(super) struct Planner<'a> {
    cluster: &'a Cluster,
    outcome: Outcome<'a>,
    /// The prefix of all Kubernetes keys.
    registry: String,
    /// Whether each lease exists.
    leases: BTreeMap<i64, bool>,
    pub(super) allocations: Allocations,
}

impl Action {
    pub(super) fn name(self) -> &'static str {
        match self {
            Action::Create => "create",
            Action::Revert => "revert",
            Action::Delete => "delete",
            Action::Leave => "leave",
        }
    }

    fn step(self, note: Option<String>) -> Step {
        Step { action: self, note, is_problem: false }
    }

    fn noting(self, note: &str) -> Step {
        self.step(Some(note.to_owned()))
    }

    fn failing(self, note: &str) -> Step {
        Step { is_problem: true, ..self.noting(note) }
    }
}

impl Outcome<'_> {
    /// Returns whether an existing key gets its old value, or is deleted.
    pub(super) async fn replaces(&self, key: &[u8]) -> Result<bool, Failure> {
        Ok(self.scope.contains(key) && (self.deletes_new || self.target.get(key).await?.is_some()))
    }

    async fn get(&self, key: &[u8]) -> Result<Option<KeyValue>, Failure> {
        if self.replaces(key).await? { self.target } else { self.now }.get(key).await
    }
}

impl<'a> Planner<'a> {
    pub(super) fn new(cluster: &'a Cluster, outcome: Outcome<'a>) -> Planner<'a> {
        let registry = outcome.scope.registry();
        let allocations = Allocations::new(registry.clone(), outcome.now.revision());
        Planner { cluster, outcome, registry, leases: BTreeMap::new(), allocations }
    }

    pub(super) async fn step(&mut self, change: &KeyChange) -> Result<Step, Failure> {
        if change.new.is_some() && self.allocations.is_bitmap(&change.key) {
            return Ok(Action::Leave.noting("maintained by the API servers"));
        }
        let Some(old) = &change.old else {
            return Ok(match self.outcome.deletes_new {
                true => Action::Delete.step(None),
                false => Action::Leave.noting("new key; --delete-new deletes it"),
            });
        };
        let name = old.key.strip_prefix(self.registry.as_bytes());
        if !self.lease_exists(old.lease).await? {
            let expires = |name: &[u8]| EXPIRING.iter().any(|kind| name.starts_with(kind));
            return Ok(match name.is_some_and(expires) {
                true => Action::Leave.noting("has expired, as Kubernetes intends"),
                false => Action::Leave
                    .failing("cannot be restored: its lease has expired or was revoked"),
            });
        }
        if let Some(reason) = self.allocations.claim(old, &self.outcome).await? {
            return Ok(Action::Leave.failing(&format!("cannot be restored: {reason}")));
        }
        let action = if change.new.is_some() { Action::Revert } else { Action::Create };
        if self.allocations.is_unreadable(old) {
            return Ok(
                action.failing("encrypted, so check that its cluster IP and ports are unique")
            );
        }
        let Some(object) = name.and_then(|_| Object::parse(&old.value)) else {
            return Ok(action.step(None));
        };
        let is_terminating = |kv: &KeyValue| Object::parse(&kv.value)?.get(DELETION);
        Ok(match object.get("kind").as_deref() {
            _ if object.get(DELETION).is_some() => {
                action.noting("was already terminating and will be deleted again")
            }
            Some("Namespace") if change.new.as_ref().and_then(is_terminating).is_some() => action
                .failing(
                    "still being deleted, which may remove restored objects; rerun the command",
                ),
            Some("PersistentVolumeClaim") => action.step(self.volume_note(&object).await?),
            _ => action.step(None),
        })
    }

    /// Returns why a claim will not get its volume back.
    async fn volume_note(&self, claim: &Object) -> Result<Option<String>, Failure> {
        let Some(name) = claim.get("spec.volumeName") else { return Ok(None) };
        let key = format!("{}persistentvolumes/{name}", self.registry);
        let name = quote(name.as_bytes());
        let Some(volume) = self.outcome.get(key.as_bytes()).await? else {
            return Ok(Some(format!("its volume {name} is gone and will not be restored")));
        };
        let owner = Object::parse(&volume.value).and_then(|it| it.get("spec.claimRef.uid"));
        let is_taken = owner.is_some() && owner != claim.get("metadata.uid");
        Ok(is_taken.then(|| format!("its volume {name} is now bound to another claim")))
    }

    async fn lease_exists(&mut self, id: i64) -> Result<bool, Failure> {
        if let Some(exists) = self.leases.get(&id).copied().or((id == 0).then_some(true)) {
            return Ok(exists);
        }
        if self.leases.len() == LEASE_CACHE_MAX {
            self.leases.clear();
        }
        let mut leases = LeaseClient::new(self.cluster.session.clone());
        let resp = leases.lease_time_to_live(LeaseTimeToLiveRequest { id, keys: false }).await;
        Ok(*self.leases.entry(id).or_insert(resp.map_err(rpc_failure)?.get_ref().ttl >= 0))
    }
}
