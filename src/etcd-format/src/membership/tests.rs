//! Tests that membership changes are accepted and rejected as in etcd.

use std::collections::BTreeSet;

use prost::Message;

use super::{
    list::{List, Rules},
    v2_store,
};
use orrery_proto::etcddisk::{
    ConfChange, Entry, InternalRaftRequest, MemberAttributesSet, V2Request, conf_change::Type,
    member_attributes_set::Attributes,
};

const NEW: Rules = Rules::New { max_learners: 2 };

fn old(ids: &[u64]) -> Rules {
    Rules::Old { bucket_ids: ids.iter().copied().collect() }
}

/// Builds an entry from a spec such as `add 2 b`: operation, member ID and peer URLs.
fn change(spec: &str) -> Entry {
    let spec: Vec<&str> = spec.split(' ').collect();
    let (member_id, urls) = (spec[1].parse().unwrap(), format!(r#""peerURLs":{:?}"#, &spec[2..]));
    let (kind, context) = match spec[0] {
        "add" => (Type::Add, format!("{{{urls}}}")),
        "learner" => (Type::AddLearner, format!(r#"{{{urls},"isLearner":true}}"#)),
        "promote" => (Type::Add, r#"{"peerURLs":null,"isPromote":true}"#.to_owned()),
        "update" => (Type::Update, format!("{{{urls}}}")),
        _ => (Type::Remove, String::new()),
    };
    let change = ConfChange { r#type: kind.into(), member_id, context: context.into() };
    Entry { r#type: 1, data: change.encode_to_vec().into(), ..Entry::default() }
}

/// Returns the list after adding member 1 at `a` and applying `changes`.
fn after(rules: &Rules, changes: &str) -> List {
    let mut list = List::default();
    for spec in ["add 1 a"].into_iter().chain(changes.split(", ")) {
        list.apply(&change(spec), rules).unwrap();
    }
    list
}

/// Formats each member's ID, name and URLs, with `?` after a learner.
fn render(list: &List) -> String {
    let members = list.members.values().map(|member| {
        let mark = if member.is_learner { "?" } else { "" };
        format!("{}{}{}{mark}", member.id, member.name, member.peer_ur_ls.concat())
    });
    members.collect::<Vec<_>>().join(" ")
}

#[track_caller]
fn check(rules: &Rules, changes: &str, expected: &str) {
    assert_eq!(render(&after(rules, changes)), expected);
}

#[test]
fn applies_valid_changes() {
    check(&NEW, "add 2 b, learner 3 c, learner 4 d, promote 3, remove 2", "1a 3c 4d?");
    check(&NEW, "update 1 a z", "1az");
    check(&NEW, "learner 2 b, update 2 c", "1a 2c?");
    check(&NEW, "add 2 b, remove 2, add 3 b", "1a 3b");
    check(&old(&[]), "learner 2 b, promote 2, learner 3 c", "1a 2b 3c?");
    check(&old(&[3]), "learner 2 b, update 2 z, learner 3 c, remove 2", "1a 3c?");
}

#[test]
fn ignores_changes_that_etcd_rejects() {
    check(&NEW, "add 2 b a", "1a");
    check(&NEW, "learner 2 a", "1a");
    check(&NEW, "learner 2 b, add 2 c", "1a 2b?");
    check(&NEW, "add 2 b, remove 2, add 2 b", "1a");
    check(&NEW, "add 2 b, update 2 a", "1a 2b");
    check(&NEW, "promote 2, update 3 c, remove 4, add 4 d", "1a 4d");
    check(&NEW, "learner 2 b, learner 3 c, learner 4 d", "1a 2b? 3c?");
    check(&old(&[3]), "learner 2 b, learner 3 c", "1a 2b?");
    check(&old(&[]), "learner 2 b, update 2 z, learner 3 c, remove 2", "1a");
    List::default().apply(&Entry { r#type: 2, ..Entry::default() }, &NEW).unwrap_err();
}

#[test]
fn voters_must_match_raft_config() {
    let reconciled = |rules, changes, voters: &[u64]| {
        let (mut list, possible) = (after(rules, changes), BTreeSet::from_iter(voters.to_vec()));
        list.reconcile(voters, &possible).map(|()| render(&list)).map_err(|err| err.to_string())
    };
    assert_eq!(reconciled(&NEW, "learner 2 b", &[1, 2]).unwrap(), "1a 2b");
    assert_eq!(reconciled(&NEW, "learner 2 b, update 2 c", &[1]).unwrap(), "1a 2c?");
    let error = reconciled(&NEW, "add 2 b", &[1]).unwrap_err();
    assert!(error.starts_with("member 2 is listed by etcd as a voter"), "{error}");
    let old = old(&[]);
    let error = reconciled(&old, "learner 2 b, update 2 c", &[1]).unwrap_err();
    assert!(error.starts_with("member 2 is a learner with updated peer URLs"), "{error}");
}

#[test]
fn reads_names_from_v2_and_v3_requests() {
    let mut list = after(&NEW, "add 2 b");
    let v2 = |path: &str| {
        let value = r#"{"name":"X"}"#.into();
        V2Request { method: "PUT".into(), path: path.into(), value }.encode_to_vec()
    };
    let set =
        MemberAttributesSet { member_id: 2, attributes: Some(Attributes { name: "Y".into() }) };
    let set = Some(set.encode_to_vec().into());
    let v3 = InternalRaftRequest { cluster_member_attr_set: set, ..Default::default() };
    let mut apply = |data: Vec<u8>| {
        list.apply(&Entry { data: data.into(), ..Entry::default() }, &NEW).unwrap();
        (render(&list), list.has_v2_keys)
    };
    assert_eq!(apply(v2("/0/members/1/attributes")), ("1Xa 2b".into(), false));
    assert_eq!(apply(v3.encode_to_vec()), ("1Xa 2Yb".into(), false));
    assert_eq!(apply(v2("/1/key")), ("1Xa 2Yb".into(), true));
}

#[test]
fn reads_members_from_v2_store() {
    let value = |json: &str| serde_json::json!({ "Value": json, "Children": null });
    let store = serde_json::json!({ "Root": { "Children": {
        "0": { "Children": {
            "members": { "Children": {
                "a": { "Children": {
                    "raftAttributes": value(r#"{"peerURLs":["u"]}"#),
                    "attributes": value(r#"{"name":"X","clientURLs":["c"]}"#),
                } },
                "b": { "Children": {
                    "raftAttributes": value(r#"{"peerURLs":["v"],"isLearner":true}"#),
                } },
            } },
            "removed_members": { "Children": { "c": value("") } },
        } },
        "1": { "Children": {} },
    } } });
    let list = v2_store::read(store.to_string().as_bytes()).unwrap();
    assert_eq!(render(&list), "10Xu 11v?");
    assert_eq!((list.removed, list.has_v2_keys), (BTreeSet::from([12]), false));
    v2_store::read(b"{").unwrap_err();
}
