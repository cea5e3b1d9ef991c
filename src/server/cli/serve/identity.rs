//! Which member of which cluster a process is: according to its data, or else to flags and other
//! members.

use std::sync::Arc;

use anyhow::Context;

use super::{adopt, auto_rejoin};
use crate::{
    config::{ClusterState, Config, Founding},
    membership::{Role, ids},
    raft::{
        StartError,
        transport::{Cluster, fetch_members},
    },
};
use base::{
    data_dir::DataDir,
    network::{Network, PeerUrl, Tls, UrlError, same_places},
    proto::{command::ForceNewCluster, etcdserverpb::Member},
    types::{Identity, MemberId},
};

/// How other members are reached.
pub(super) struct Reach {
    pub(super) network: Arc<dyn Network>,
    pub(super) tls: Option<Tls>,
}

impl Reach {
    /// The cluster as the member at this URL knows it.
    async fn cluster_at(&self, url: &str) -> Result<Cluster, String> {
        let url: PeerUrl = url.parse().map_err(|error: UrlError| error.to_string())?;
        let fetched = fetch_members(&*self.network, self.tls.as_ref(), &url).await;
        fetched.map_err(|error| error.to_string())
    }
}

/// Which member of which cluster this is, and the members that found the cluster.
pub(super) struct Who {
    pub(super) identity: Identity,
    /// Empty when the cluster exists.
    pub(super) founders: Vec<Member>,
}

pub(super) async fn identify(
    config: &Config,
    data_dir: &DataDir,
    reach: &Reach,
) -> anyhow::Result<Who> {
    if data_dir.identity().is_none() && auto_rejoin::joins(config) {
        let identity = auto_rejoin::join(config, data_dir, reach).await?;
        return Ok(Who { identity, founders: Vec::new() });
    }
    if adopt::is_adopted(data_dir.path()) {
        let identity = match data_dir.identity() {
            Some(identity) => identity,
            None => Box::pin(adopt::adopt(config, data_dir, reach)).await?,
        };
        return Ok(Who { identity, founders: Vec::new() });
    }
    let founders = founders(&config.founding);
    let own = founders.iter().find(|member| member.name == config.name);
    if let Some(identity) = data_dir.identity() {
        // A member that stopped before its cluster was founded founds it now.
        let new = config.founding.state == ClusterState::New
            && ids::cluster_id(founders.iter().map(|member| MemberId(member.id)))
                == identity.cluster;
        return Ok(Who { identity, founders: if new { founders } else { Vec::new() } });
    }
    let own = own.context("--name is not in --initial-cluster")?.clone();
    match config.founding.state {
        ClusterState::New => {
            let cluster = ids::cluster_id(founders.iter().map(|member| MemberId(member.id)));
            let identity = Identity { cluster, member: MemberId(own.id) };
            let others = refuse_second_bootstrap(config, identity, &founders, reach).await?;
            // An empty majority would outvote the restored member. As members that join, they get
            // its state instead.
            let is_restored = others.iter().any(|other| is_restored(other, identity));
            Ok(Who { identity, founders: if is_restored { Vec::new() } else { founders } })
        }
        ClusterState::Existing => {
            let identity = join(config, &own, &founders, reach).await?;
            Ok(Who { identity, founders: Vec::new() })
        }
    }
}

/// The command that makes the member a cluster of its own, if its flags or a forced recovery ask
/// for that.
pub(super) fn forced(
    config: &Config,
    data_dir: &DataDir,
    identity: Identity,
) -> Option<ForceNewCluster> {
    let recovery = data_dir.recovery();
    let peer_ur_ls = config.peers.advertise.iter().map(ToString::to_string).collect();
    let (id, name) = (identity.member.0, config.name.clone());
    let member = Some(Member { id, name, peer_ur_ls, ..Member::default() });
    let request = ForceNewCluster {
        member,
        cluster_id: identity.cluster.0,
        recovery,
        history_id: rand::random(),
    };
    (config.settings.force_new_cluster || recovery.is_some()).then_some(request)
}

/// The members that the flags name, with the ids that etcd would give them.
pub(crate) fn founders(founding: &Founding) -> Vec<Member> {
    let members = founding.members.iter().map(|(name, urls)| {
        let peer_ur_ls: Vec<String> = urls.iter().map(ToString::to_string).collect();
        let id = ids::member_id(&peer_ur_ls, &founding.token, None);
        Member { id: id.0, name: name.clone(), peer_ur_ls, ..Default::default() }
    });
    members.collect()
}

/// A member that comes to a running cluster without data has lost it, and with it the votes that it
/// gave: it must not come back under its old id. Returns the cluster as each other founder has it.
async fn refuse_second_bootstrap(
    config: &Config,
    identity: Identity,
    founders: &[Member],
    reach: &Reach,
) -> anyhow::Result<Vec<Cluster>> {
    let mut answers = Vec::new();
    for other in founders.iter().filter(|member| member.id != identity.member.0) {
        for url in &other.peer_ur_ls {
            // A member that does not answer is taken not to have started either.
            let Ok(cluster) = reach.cluster_at(url).await else { continue };
            let mut own = cluster.members.iter().filter(|it| it.id == identity.member.0);
            if cluster.id == identity.cluster && own.any(|member| has_run(&cluster, member)) {
                return Err(already_bootstrapped(identity.member, config));
            }
            anyhow::ensure!(
                !cluster.former.contains(&identity.cluster),
                "--initial-cluster-state=new: cluster {} exists: it was recovered by force, as {url} \
                 says, and is {} since; add this member to it and start it with \
                 --initial-cluster-state=existing",
                identity.cluster,
                cluster.id
            );
            answers.push(cluster);
        }
    }
    Ok(answers)
}

/// Whether another member holds a state of this cluster although no member has run in it yet.
fn is_restored(cluster: &Cluster, identity: Identity) -> bool {
    cluster.id == identity.cluster
        && !cluster.members.is_empty()
        && !cluster.members.iter().any(|member| has_run(cluster, member))
}

/// A member that has started has told the others; an etcd does so by its client URLs.
fn has_run(cluster: &Cluster, member: &Member) -> bool {
    !member.client_ur_ls.is_empty() || cluster.started.contains(&MemberId(member.id))
}

fn already_bootstrapped(id: MemberId, config: &Config) -> anyhow::Error {
    anyhow::anyhow!(
        "--data-dir={}: member {id} has already been bootstrapped, and its data is not here; if it \
         is lost, remove the member and add it again",
        config.data_dir.display()
    )
}

/// The member of the cluster that has this one's peer URLs.
fn row_of<'a>(own: &Member, cluster: &'a Cluster) -> Option<&'a Member> {
    let by_letters = |member: &&Member| {
        let sorted = |urls: &[String]| {
            let mut urls = urls.to_vec();
            urls.sort();
            urls
        };
        sorted(&member.peer_ur_ls) == sorted(&own.peer_ur_ls)
    };
    // Host names are resolved only if the texts do not match.
    let row = cluster.members.iter().find(by_letters);
    let is_there = |member: &&Member| same_places(&member.peer_ur_ls, &own.peer_ur_ls);
    row.or_else(|| cluster.members.iter().find(is_there))
}

/// Asks the members of a running cluster which of them this one is.
async fn join(
    config: &Config,
    own: &Member,
    founders: &[Member],
    reach: &Reach,
) -> anyhow::Result<Identity> {
    let mut trouble = Vec::new();
    for other in founders.iter().filter(|member| member.name != own.name) {
        for url in &other.peer_ur_ls {
            match reach.cluster_at(url).await {
                Ok(cluster) => match row_of(own, &cluster) {
                    Some(row) if has_run(&cluster, row) => {
                        return Err(already_bootstrapped(MemberId(row.id), config));
                    }
                    Some(row) if config.labels.role() == Role::Read && !row.is_learner => {
                        return Err(StartError::Votes.into());
                    }
                    Some(row) => {
                        let member = MemberId(row.id);
                        return Ok(Identity { cluster: cluster.id, member });
                    }
                    None => trouble.push(format!(
                        "{url}: no member with peer URLs {}: add it first",
                        own.peer_ur_ls.join(",")
                    )),
                },
                Err(error) => trouble.push(error),
            }
        }
    }
    anyhow::bail!(
        "error validating peerURLs: --initial-cluster-state=existing, and no member of \
         --initial-cluster tells who this one is: {}",
        trouble.join("; ")
    )
}
