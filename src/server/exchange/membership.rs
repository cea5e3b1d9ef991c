//! Which member of which cluster an etcd was, and how far its log goes.

use prost::Message;
use serde::Deserialize;

use super::{Error, LeftBehind, names};
use base::{
    proto::{etcddisk::Metadata, etcdserverpb::Member},
    types::{ClusterId, Identity, MemberId},
};

/// What a data directory of etcd says of its cluster.
#[derive(Clone, Debug, PartialEq)]
pub struct Membership {
    pub identity: Identity,
    /// Without client URLs: members tell those when they start.
    pub members: Vec<Member>,
    /// Term and index of the last entry.
    pub last: (u64, u64),
}

#[derive(Deserialize)]
struct MemberJson {
    id: u64,
    #[serde(rename = "peerURLs", default)]
    peer_urls: Vec<String>,
    #[serde(rename = "isLearner", default)]
    is_learner: bool,
    #[serde(default)]
    name: String,
}

/// Raft's own list. The bucket of members may have more, from before a restore.
#[derive(Deserialize)]
struct ConfState {
    voters: Option<Vec<u64>>,
    learners: Option<Vec<u64>>,
}

impl LeftBehind {
    /// Reads the whole log that is needed, so what is damaged in it shows here.
    pub fn membership(&self) -> Result<Membership, Error> {
        let opened = self.open()?;
        if let Some(entry) = opened.wal.entries.iter().find(|entry| entry.r#type != 0) {
            let what = "it changes the members; let etcd run until that is done".to_owned();
            return Err(Error::Entry { index: entry.index, what });
        }
        let gap = |what: &str| Error::Gap { path: self.wal.clone(), what: what.to_owned() };
        let ids = Metadata::decode(opened.wal.metadata).ok().filter(|ids| ids.member_id != 0);
        let ids = ids.ok_or_else(|| gap("does not say whose it is"))?;
        let meta = opened.database.small_bucket(names::META)?;
        let listed = meta.get(names::CONF_STATE.as_bytes());
        let listed: Option<ConfState> = listed.map(|row| json(names::META, row)).transpose()?;
        let listed =
            listed.map(|it| [it.voters, it.learners].map(Option::unwrap_or_default).concat());
        let mut members = Vec::new();
        for row in opened.database.small_bucket(names::MEMBERS)?.values() {
            let MemberJson { id, peer_urls, is_learner, name } = json(names::MEMBERS, row)?;
            if listed.as_ref().is_none_or(|listed| listed.contains(&id)) {
                let client_ur_ls = Vec::new();
                members.push(Member { id, name, peer_ur_ls: peer_urls, client_ur_ls, is_learner });
            }
        }
        if !members.iter().any(|member| member.id == ids.member_id) {
            return Err(gap("is of a member that its cluster does not have"));
        }
        let identity =
            Identity { cluster: ClusterId(ids.cluster_id), member: MemberId(ids.member_id) };
        Ok(Membership { identity, members, last: opened.wal.last })
    }
}

fn json<'a, T: Deserialize<'a>>(bucket: &'static str, row: &'a [u8]) -> Result<T, Error> {
    serde_json::from_slice(row).map_err(|error| Error::Row { bucket, what: error.to_string() })
}
