//! Reads the members from etcd's v2 store, a tree serialized as JSON.
//!
//! | path | contents |
//! | --- | --- |
//! | `/0/members/<id>/raftAttributes` | peer URLs and learner flag |
//! | `/0/members/<id>/attributes` | name and client URLs |
//! | `/0/removed_members/<id>` | empty |
//! | `/1` | client keys |

use std::collections::BTreeMap;

use serde::Deserialize;

use super::list::{self, List};
use orrery_proto::etcdserverpb::Member;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Store {
    root: Node,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Node {
    #[serde(default)]
    value: String,
    /// Null unless the node is a directory.
    children: Option<BTreeMap<String, Node>>,
}

impl Node {
    fn child(&self, name: &str) -> Option<&Node> {
        self.children.as_ref()?.get(name)
    }

    /// Returns the children of the directory at `path`.
    fn list(&self, path: &[&str]) -> impl Iterator<Item = (&String, &Node)> {
        let directory = path.iter().try_fold(self, |node, name| node.child(name));
        directory.and_then(|node| node.children.as_ref()).into_iter().flatten()
    }
}

/// Parses the store. Empty input is an empty store.
pub(super) fn read(json: &[u8]) -> Result<List, String> {
    let mut list = List::default();
    if json.is_empty() {
        return Ok(list);
    }
    let Store { root } = serde_json::from_slice(json).map_err(|error| error.to_string())?;
    let id = |hex: &str| list::parse_id(hex).ok_or_else(|| format!("invalid member ID {hex:?}"));
    for (hex, node) in root.list(&["0", "members"]) {
        let part = |name| list::parse_member(node.child(name)?.value.as_bytes()).ok();
        let raft = part("raftAttributes").ok_or_else(|| format!("member {hex} has no URLs"))?;
        let (id, name) = (id(hex)?, part("attributes").unwrap_or_default().name);
        list.members.insert(id, Member { id, name, ..raft });
    }
    for (hex, _) in root.list(&["0", "removed_members"]) {
        list.removed.insert(id(hex)?);
    }
    list.has_v2_keys = root.list(&["1"]).next().is_some();
    Ok(list)
}

/// Returns the member ID if `path` is a member's `attributes` node.
pub(super) fn attributes_owner(path: &str) -> Option<u64> {
    list::parse_id(path.strip_prefix("/0/members/")?.strip_suffix("/attributes")?)
}

/// Returns whether `path` is a client key.
pub(super) fn is_client_key(path: &str) -> bool {
    path.starts_with("/1/")
}
