//! A member that was removed, and then added again under its peer URLs.
//!
//! Scripts for etcd do that when they find no `member/snap/db`, and expect a new member to start.
//! This one sets its data aside, and becomes that member.

use std::collections::BTreeSet;

use futures::future::join_all;

use super::{
    auto_rejoin,
    identity::{check_entry, find_self},
    peer_dialer::PeerDialer,
};
use crate::config::Config;
use orrery_data_dir::{DataDir, Removal};
use orrery_proto::etcdserverpb::Member;
use orrery_raft::transport::ClusterInfo;
use orrery_types::{Identity, MemberId};

/// A member that has been removed.
#[derive(Clone, Copy)]
pub(super) struct Removed {
    pub(super) identity: Identity,
    /// The ID of the history that its data belongs to.
    pub(super) history: u64,
}

/// The new member that a cluster awaits in the place of a removed one.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Successor {
    identity: Identity,
    /// How the earlier member has left.
    removal: Removal,
}

/// Asks the members in the flags and those at `known_urls` whether their cluster awaits a new
/// member at the peer URLs of `removed`.
pub(super) async fn find_successor(
    config: &Config,
    dialer: &PeerDialer,
    removed: Removed,
    known_urls: Vec<String>,
) -> Option<Successor> {
    let peer_ur_ls: Vec<String> = config.peers.advertise.iter().map(ToString::to_string).collect();
    let configured = config.initial.members.iter().flat_map(|(_, urls)| urls);
    let mut urls: BTreeSet<String> =
        configured.map(ToString::to_string).chain(known_urls).collect();
    urls.retain(|url| !peer_ur_ls.contains(url));
    let own = Member { peer_ur_ls, ..Member::default() };
    let clusters = join_all(urls.iter().map(|url| dialer.fetch_cluster(url))).await;
    clusters.iter().flatten().find_map(|cluster| successor(config, cluster, &own, removed))
}

/// Sets the data of the removed member aside, and binds the directory to `successor`.
pub(super) fn replace(config: &Config, successor: Successor) -> anyhow::Result<()> {
    auto_rejoin::set_aside_removed(config, successor.removal)?;
    let mut data_dir = DataDir::open(&config.data_dir, config.token())?;
    data_dir.bind_role(config.labels.role())?;
    // Without initial members, it cannot bootstrap the cluster that its flags may still describe.
    data_dir.begin_bootstrap()?;
    Ok(data_dir.finish_bootstrap(successor.identity, Vec::new())?)
}

fn successor(
    config: &Config,
    cluster: &ClusterInfo,
    own: &Member,
    removed: Removed,
) -> Option<Successor> {
    let is_same_cluster = cluster.id == removed.identity.cluster;
    if !is_same_cluster && !cluster.former_ids.contains(&removed.identity.cluster) {
        return None;
    }
    let is_same_history = cluster.forced_history.is_none_or(|id| id == removed.history);
    let removal =
        if is_same_cluster && is_same_history { Removal::Agreed } else { Removal::Forced };
    let entry = find_self(own, cluster)?;
    let member = MemberId(entry.id);
    (member != removed.identity.member && check_entry(config, cluster, entry).is_ok())
        .then_some(Successor { identity: Identity { cluster: cluster.id, member }, removal })
}
