//! Determines the member and cluster IDs: from the data directory, or else from the flags and the
//! other members.

use anyhow::Context;

use super::{adopt, auto_rejoin, lost_files, peer_dialer::PeerDialer};
use crate::config::{ClusterState, Config};
use orrery_data_dir::DataDir;
use orrery_net::urls_equivalent;
use orrery_proto::{command::ForceNewCluster, etcdserverpb::Member};
use orrery_raft::{StartError, transport::ClusterInfo};
use orrery_tables::membership::{Role, ids};
use orrery_types::{Identity, MemberId};

/// This member's identity, and the initial members to bootstrap with.
pub(super) struct Bootstrap {
    pub(super) identity: Identity,
    /// Empty if the cluster already exists.
    pub(super) members: Vec<Member>,
}

pub(super) async fn identify(
    config: &Config,
    data_dir: &DataDir,
    dialer: &PeerDialer,
) -> anyhow::Result<Bootstrap> {
    if data_dir.identity().is_none() && auto_rejoin::should_join(config) {
        let identity = auto_rejoin::join(config, data_dir, dialer).await?;
        return Ok(Bootstrap { identity, members: Vec::new() });
    }
    if let Some((identity, members)) = data_dir.identity().zip(data_dir.initial_members()) {
        // A forced recovery changes the cluster ID, and ends the role of the initial members.
        let is_new = ids::cluster_id(members.iter().map(|m| MemberId(m.id))) == identity.cluster;
        return Ok(Bootstrap { identity, members: if is_new { members } else { Vec::new() } });
    }
    if adopt::is_adopted(data_dir.path()) {
        let identity = match data_dir.identity() {
            Some(identity) => identity,
            None => Box::pin(adopt::adopt(config, data_dir, dialer)).await?,
        };
        return Ok(Bootstrap { identity, members: Vec::new() });
    }
    let members = config.initial.with_ids();
    let own = members.iter().find(|member| member.name == config.name);
    if let Some(identity) = data_dir.identity() {
        // Resume a bootstrap that was interrupted.
        let is_new = config.initial.state == ClusterState::New
            && ids::cluster_id(members.iter().map(|member| MemberId(member.id)))
                == identity.cluster;
        return Ok(Bootstrap { identity, members: if is_new { members } else { Vec::new() } });
    }
    let own = own.context("--name is not in --initial-cluster")?.clone();
    match config.initial.state {
        ClusterState::New => {
            let cluster = ids::cluster_id(members.iter().map(|member| MemberId(member.id)));
            let identity = Identity { cluster, member: MemberId(own.id) };
            let others = check_not_bootstrapped(config, identity, &members, dialer).await?;
            // A majority of empty members would outvote a restored member. Join instead of
            // bootstrapping, to receive its state.
            let is_restored = others.iter().any(|other| is_restored(other, identity));
            if is_restored {
                return Ok(Bootstrap { identity, members: Vec::new() });
            }
            lost_files::check_no_former_data(config, "move that data away")?;
            Ok(Bootstrap { identity, members })
        }
        ClusterState::Existing => {
            let identity = join(config, &own, &members, dialer).await?;
            Ok(Bootstrap { identity, members: Vec::new() })
        }
    }
}

/// Returns the command that turns this member into a single-member cluster, if
/// `--force-new-cluster` or a forced recovery requires it.
pub(super) fn force_new_cluster(
    config: &Config,
    data_dir: &DataDir,
    identity: Identity,
) -> Option<ForceNewCluster> {
    let recovery = data_dir.recovery();
    let peer_ur_ls = config.peers.advertise.iter().map(ToString::to_string).collect();
    let id = identity.member.0;
    let name = config.name.clone();
    let member = Some(Member { id, name, peer_ur_ls, ..Member::default() });
    let cluster_id = identity.cluster.0;
    let request = ForceNewCluster { member, cluster_id, recovery, history_id: rand::random() };
    (config.settings.force_new_cluster || recovery.is_some()).then_some(request)
}

/// Fails if this member has already run in the cluster: it has lost its data, including its votes,
/// and must not return under its old ID. Returns the membership reported by each reachable initial
/// member.
async fn check_not_bootstrapped(
    config: &Config,
    identity: Identity,
    members: &[Member],
    dialer: &PeerDialer,
) -> anyhow::Result<Vec<ClusterInfo>> {
    let mut clusters = Vec::new();
    for other in members.iter().filter(|member| member.id != identity.member.0) {
        for url in &other.peer_ur_ls {
            // Assume that an unreachable member has not started yet.
            let Ok(cluster) = dialer.fetch_cluster(url).await else { continue };
            let mut own = cluster.members.iter().filter(|member| member.id == identity.member.0);
            if cluster.id == identity.cluster && own.any(|member| has_started(&cluster, member)) {
                return Err(already_bootstrapped(identity.member, config));
            }
            anyhow::ensure!(
                !cluster.former_ids.contains(&identity.cluster),
                "--initial-cluster-state=new: cluster {} exists: according to {url}, it was \
                 recovered by force and is now {}; add this member to it and start it with \
                 --initial-cluster-state=existing",
                identity.cluster,
                cluster.id
            );
            clusters.push(cluster);
        }
    }
    Ok(clusters)
}

/// Returns whether a peer holds state for this cluster although no member has started in it yet.
fn is_restored(cluster: &ClusterInfo, identity: Identity) -> bool {
    cluster.id == identity.cluster
        && !cluster.members.is_empty()
        && !cluster.members.iter().any(|member| has_started(cluster, member))
}

/// Returns whether `member` has ever started. An etcd member shows this by publishing client URLs.
pub(super) fn has_started(cluster: &ClusterInfo, member: &Member) -> bool {
    !member.client_ur_ls.is_empty() || cluster.started.contains(&MemberId(member.id))
}

fn already_bootstrapped(id: MemberId, config: &Config) -> anyhow::Error {
    anyhow::anyhow!(
        "--data-dir={}: member {id} has already been bootstrapped, but its data is not here; if \
         it is lost, remove the member and add it again",
        config.data_dir.display()
    )
}

/// Finds the cluster member with this member's peer URLs.
pub(super) fn find_self<'a>(own: &Member, cluster: &'a ClusterInfo) -> Option<&'a Member> {
    let same_urls = |member: &&Member| {
        let sorted = |urls: &[String]| {
            let mut urls = urls.to_vec();
            urls.sort();
            urls
        };
        sorted(&member.peer_ur_ls) == sorted(&own.peer_ur_ls)
    };
    // Resolve host names only if there is no literal match.
    let entry = cluster.members.iter().find(same_urls);
    let same_addrs = |member: &&Member| urls_equivalent(&member.peer_ur_ls, &own.peer_ur_ls);
    entry.or_else(|| cluster.members.iter().find(same_addrs))
}

/// Checks that a member without data may become the member `entry` of `cluster`.
pub(super) fn check_entry(
    config: &Config,
    cluster: &ClusterInfo,
    entry: &Member,
) -> anyhow::Result<()> {
    if has_started(cluster, entry) {
        return Err(already_bootstrapped(MemberId(entry.id), config));
    }
    if config.labels.role() == Role::Read && !entry.is_learner {
        return Err(StartError::AlreadyVoter.into());
    }
    Ok(())
}

/// Fetches this member's identity from the members of a running cluster.
async fn join(
    config: &Config,
    own: &Member,
    members: &[Member],
    dialer: &PeerDialer,
) -> anyhow::Result<Identity> {
    let mut errors = Vec::new();
    for other in members.iter().filter(|member| member.name != own.name) {
        for url in &other.peer_ur_ls {
            match dialer.fetch_cluster(url).await {
                Ok(cluster) => match find_self(own, &cluster) {
                    Some(entry) => {
                        check_entry(config, &cluster, entry)?;
                        let member = MemberId(entry.id);
                        return Ok(Identity { cluster: cluster.id, member });
                    }
                    None => errors.push(format!(
                        "{url}: no member with peer URLs {}: add it first",
                        own.peer_ur_ls.join(",")
                    )),
                },
                Err(error) => errors.push(error),
            }
        }
    }
    anyhow::bail!(
        "error validating peerURLs: --initial-cluster-state=existing, but no member of \
         --initial-cluster could identify this member: {}",
        errors.join("; ")
    )
}
