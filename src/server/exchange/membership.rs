//! Which member of which cluster an etcd was, and how far its log goes.

use prost::Message;
use serde::Deserialize;

use super::{Error, LeftBehind, names, save::CHOOSY};
use base::{
    proto::{
        etcddisk::{ConfChange, Entry, Metadata, conf_change::Type},
        etcdserverpb::Member,
    },
    types::{ClusterId, Identity, MemberId, Version},
};

/// Types of entries.
const NORMAL: i32 = 0;
const CHANGE: i32 = 1;

/// What a data directory of etcd says of its cluster.
#[derive(Clone, Debug, PartialEq)]
pub struct Membership {
    pub identity: Identity,
    /// Without client URLs: members tell those when they start.
    pub members: Vec<Member>,
    /// Term and index of the last entry.
    pub last: (u64, u64),
    /// Whether its release refuses snapshots of this one, unless a downgrade is enabled.
    pub needs_downgrade: bool,
}

#[derive(Deserialize)]
struct MemberJson {
    id: u64,
    /// Null in a promotion.
    #[serde(rename = "peerURLs", default)]
    peer_urls: Option<Vec<String>>,
    #[serde(rename = "isLearner", default)]
    is_learner: bool,
    #[serde(default)]
    name: String,
}

impl LeftBehind {
    /// Reads the whole log that is needed, so what is damaged in it shows here.
    pub fn membership(&self) -> Result<Membership, Error> {
        let opened = self.open()?;
        let gap = |what: &str| Error::Gap { path: self.wal.clone(), what: what.to_owned() };
        let ids = Metadata::decode(opened.wal.metadata).ok().filter(|ids| ids.member_id != 0);
        let ids = ids.ok_or_else(|| gap("does not say whose it is"))?;
        // Not Raft's own list in the file: after a restore that is still the former cluster's.
        let mut members = Vec::new();
        for row in opened.database.small_bucket(names::MEMBERS)?.values() {
            let unreadable = |what: String| Error::Row { bucket: names::MEMBERS, what };
            members.push(member(row).map_err(|error| unreadable(error.to_string()))?);
        }
        for entry in opened.wal.entries.iter().filter(|entry| entry.r#type != NORMAL) {
            let what = "it is no change of members that etcd makes".to_owned();
            change(&mut members, entry).ok_or(Error::Entry { index: entry.index, what })?;
        }
        if !members.iter().any(|member| member.id == ids.member_id) {
            return Err(gap("is of a member that its cluster does not have"));
        }
        let identity =
            Identity { cluster: ClusterId(ids.cluster_id), member: MemberId(ids.member_id) };
        let cluster = opened.database.small_bucket(names::CLUSTER)?;
        let version = cluster.get(names::CLUSTER_VERSION.as_bytes());
        let version = version.and_then(|it| Version::parse(str::from_utf8(it).ok()?));
        let needs_downgrade = version == Some(CHOOSY);
        Ok(Membership { identity, members, last: opened.wal.last, needs_downgrade })
    }
}

fn member(json: &[u8]) -> serde_json::Result<Member> {
    let MemberJson { id, peer_urls, is_learner, name } = serde_json::from_slice(json)?;
    let peer_ur_ls = peer_urls.unwrap_or_default();
    Ok(Member { id, name, peer_ur_ls, client_ur_ls: Vec::new(), is_learner })
}

/// Makes a change of members that the file may lack; `None` if it can't be read.
fn change(members: &mut Vec<Member>, entry: &Entry) -> Option<()> {
    let change = ConfChange::decode(entry.data.clone()).ok().filter(|_| entry.r#type == CHANGE)?;
    let named = || member(&change.context).ok();
    let known = members.iter_mut().find(|member| member.id == change.member_id);
    match (Type::try_from(change.r#type).ok()?, known) {
        (Type::Remove, _) => members.retain(|member| member.id != change.member_id),
        (Type::Add | Type::AddLearner, None) => members.push(named()?),
        // A promotion.
        (Type::Add, Some(known)) => known.is_learner = false,
        (Type::Update, Some(known)) => known.peer_ur_ls = named()?.peer_ur_ls,
        (Type::AddLearner, Some(_)) | (Type::Update, None) => {}
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_of_members_in_the_log_count() {
        let mut members = Vec::new();
        for (kind, member_id, context) in [
            (Type::Add, 1, r#"{"id":1,"peerURLs":["http://a:1"],"name":"a"}"#),
            (Type::Add, 2, r#"{"id":2,"peerURLs":["http://b:1"]}"#),
            (Type::AddLearner, 3, r#"{"id":3,"peerURLs":["http://c:1"],"isLearner":true}"#),
            (Type::AddLearner, 4, r#"{"id":4,"peerURLs":["http://d:1"],"isLearner":true}"#),
            (Type::Add, 3, r#"{"id":3,"peerURLs":null,"isPromote":true}"#),
            (Type::Update, 1, r#"{"id":1,"peerURLs":["http://a:2"]}"#),
            (Type::Remove, 2, ""),
        ] {
            let asked = ConfChange { r#type: kind.into(), member_id, context: context.into() };
            let data = asked.encode_to_vec().into();
            change(&mut members, &Entry { r#type: CHANGE, data, ..Entry::default() }).unwrap();
        }
        let shown = |it: &Member| format!("{} {} {}", it.name, it.peer_ur_ls[0], it.is_learner);
        let shown: Vec<String> = members.iter().map(shown).collect();
        assert_eq!(shown, ["a http://a:2 false", " http://c:1 false", " http://d:1 true"]);
        assert_eq!(change(&mut members, &Entry { r#type: 2, ..Entry::default() }), None);
    }
}
