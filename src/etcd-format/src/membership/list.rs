//! Applies WAL entries to etcd's member list, with exactly etcd's validation rules.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message;
use serde::Deserialize;

use super::v2_store;
use crate::{Error, replay::NORMAL};
use orrery_proto::{
    etcddisk::{
        ConfChange, Entry, InternalRaftRequest, MemberAttributesSet, V2Request, conf_change::Type,
    },
    etcdserverpb::Member,
};

/// Raft's `EntryConfChange` entry type.
const CONF_CHANGE: i32 = 1;

#[derive(Debug, Default)]
pub(super) struct List {
    pub(super) members: BTreeMap<u64, Member>,
    pub(super) removed: BTreeSet<u64>,
    pub(super) has_v2_keys: bool,
    /// Learners whose peer URLs were updated under [`Rules::Old`].
    updated_learners: BTreeSet<u64>,
}

/// Learner rules, which differ between etcd releases.
pub(super) enum Rules {
    /// Up to 3.5, at most one learner is allowed. Some patch releases list a learner as a voter
    /// after its peer URLs are updated, although Raft does not count it, and then accept another
    /// learner.
    Old {
        /// Member IDs in the bbolt file, which show whether another learner was accepted.
        bucket_ids: BTreeSet<u64>,
    },
    New {
        max_learners: u64,
    },
}

/// A proposed membership change.
pub(super) struct Change {
    pub(super) kind: Type,
    /// Only the ID is set for a removal or promotion.
    pub(super) member: Member,
    is_promotion: bool,
}

/// A member, or some of its attributes.
#[derive(Default, Deserialize)]
#[serde(default)]
struct MemberJson {
    id: u64,
    /// Null in a promotion.
    #[serde(rename = "peerURLs")]
    peer_urls: Option<Vec<String>>,
    #[serde(rename = "isLearner")]
    is_learner: bool,
    #[serde(rename = "isPromote")]
    is_promote: bool,
    name: String,
}

impl From<MemberJson> for Member {
    fn from(MemberJson { id, peer_urls, is_learner, name, .. }: MemberJson) -> Member {
        let peer_ur_ls = peer_urls.unwrap_or_default();
        Member { id, name, peer_ur_ls, client_ur_ls: Vec::new(), is_learner }
    }
}

/// Parses a member from etcd's JSON. Missing fields are left empty.
pub(super) fn parse_member(json: &[u8]) -> serde_json::Result<Member> {
    serde_json::from_slice::<MemberJson>(json).map(Member::from)
}

/// Parses a member ID from a key.
pub(super) fn parse_id(hex: &str) -> Option<u64> {
    u64::from_str_radix(hex, 16).ok()
}

impl Change {
    /// # Errors
    /// Fails if the entry is not a configuration change that etcd would propose.
    pub(super) fn decode(entry: &Entry) -> Result<Change, Error> {
        let read = || {
            let change = ConfChange::decode(entry.data.clone()).ok()?;
            let kind =
                Type::try_from(change.r#type).ok().filter(|_| entry.r#type == CONF_CHANGE)?;
            let json: MemberJson = match kind {
                Type::Remove => MemberJson::default(),
                _ => serde_json::from_slice(&change.context).ok()?,
            };
            let is_promotion = json.is_promote;
            let member = Member { id: change.member_id, ..json.into() };
            Some(Change { kind, member, is_promotion })
        };
        let reason = "unsupported configuration change";
        read().ok_or_else(|| Error::Entry { index: entry.index, reason: reason.to_owned() })
    }
}

impl List {
    /// Applies an entry as etcd does: a change that fails validation has no effect.
    pub(super) fn apply(&mut self, entry: &Entry, rules: &Rules) -> Result<(), Error> {
        if entry.r#type == NORMAL {
            self.publish(entry);
            return Ok(());
        }
        let Change { kind, member, is_promotion } = Change::decode(entry)?;
        let id = member.id;
        let others = self.members.values().filter(|other| other.id != id);
        let url_taken =
            others.flat_map(|other| &other.peer_ur_ls).any(|url| member.peer_ur_ls.contains(url));
        let allowed = !member.is_learner || self.can_add_learner(id, rules);
        match (kind, self.members.get_mut(&id)) {
            _ if self.removed.contains(&id) => {}
            (Type::Remove, Some(_)) => {
                self.members.remove(&id);
                self.removed.insert(id);
            }
            (Type::Add | Type::AddLearner, Some(old)) if is_promotion => old.is_learner = false,
            (Type::Add | Type::AddLearner, None) if !is_promotion && !url_taken && allowed => {
                self.members.insert(id, member);
            }
            (Type::Update, Some(old)) if !url_taken => {
                old.peer_ur_ls = member.peer_ur_ls;
                if old.is_learner && matches!(rules, Rules::Old { .. }) {
                    self.updated_learners.insert(id);
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn can_add_learner(&self, id: u64, rules: &Rules) -> bool {
        let mut learners = self.members.values().filter(|member| member.is_learner);
        match rules {
            Rules::New { max_learners } => (learners.count() as u64) < *max_learners,
            Rules::Old { bucket_ids } => {
                learners.all(|m| self.updated_learners.contains(&m.id) && bucket_ids.contains(&id))
            }
        }
    }

    /// Records the member's name if the entry publishes member attributes.
    fn publish(&mut self, entry: &Entry) {
        let v2 = match InternalRaftRequest::decode(entry.data.clone()) {
            Ok(InternalRaftRequest { cluster_member_attr_set: Some(set), .. }) => {
                let set = MemberAttributesSet::decode(set).unwrap_or_default();
                return self.set_name(set.member_id, set.attributes.unwrap_or_default().name);
            }
            Ok(InternalRaftRequest { v2: Some(v2), .. }) => v2,
            // Only v3 requests have a header.
            Ok(InternalRaftRequest { header: Some(_), .. }) => return,
            Ok(_) | Err(_) => entry.data.clone(),
        };
        let Ok(V2Request { method, path, value }) = V2Request::decode(v2) else { return };
        if matches!(method.as_str(), "PUT" | "POST") {
            self.has_v2_keys |= v2_store::is_client_key(&path);
            if let (Some(id), Ok(published)) =
                (v2_store::attributes_owner(&path), parse_member(&value))
            {
                self.set_name(id, published.name);
            }
        }
    }

    fn set_name(&mut self, id: u64, name: String) {
        if let Some(member) = self.members.get_mut(&id) {
            member.name = name;
        }
    }

    /// Checks the list against Raft's configuration, whose quorums acknowledged the writes.
    /// `voters` are those of the Raft snapshot, and `possible` includes all that may have become
    /// voters since.
    ///
    /// # Errors
    /// Fails if etcd lists, or may list, a voter that Raft does not count.
    pub(super) fn reconcile(
        &mut self,
        voters: &[u64],
        possible: &BTreeSet<u64>,
    ) -> Result<(), Error> {
        for member in self.members.values_mut() {
            // The bucket may have missed a promotion before an upgrade; 3.6 corrects that, too.
            member.is_learner &= !voters.contains(&member.id);
            let reason = match member.is_learner {
                false if !possible.contains(&member.id) => {
                    "is listed by etcd as a voter, but is not one in Raft's configuration"
                }
                true if self.updated_learners.contains(&member.id) => {
                    "is a learner with updated peer URLs, which this etcd may list as a voter"
                }
                _ => continue,
            };
            return Err(Error::Member { member: member.id, reason });
        }
        Ok(())
    }
}
