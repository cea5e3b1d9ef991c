//! The flags that say which member of which new cluster something is restored as.

use std::{path::PathBuf, time::UNIX_EPOCH};

use clap::Args;

use super::serve::identity::founders;
use crate::{
    config::{ClusterState, Founding, Url},
    etcd_format::{Origin, Restored},
    membership::ids,
    raft,
};
use base::{
    tool::failure::{Failure, failed},
    types::{Identity, MemberId},
};

#[derive(Debug, Args)]
pub(super) struct NewMember {
    /// The data directory to create.
    #[arg(long, value_name = "DIR", default_value = "")]
    data_dir: String,

    /// All members of the new cluster, with their peer URLs.
    #[arg(long, value_name = "NAME=URL,...", default_value = "default=http://localhost:2380")]
    initial_cluster: String,

    /// The new cluster's token, the same for all its members.
    #[arg(long, value_name = "TOKEN", default_value = "etcd-cluster")]
    pub(super) initial_cluster_token: String,

    /// The URLs at which other members reach this one.
    #[arg(long, value_name = "URL,...", default_value = "http://localhost:2380")]
    initial_advertise_peer_urls: String,

    /// This member's name.
    #[arg(long, default_value = "default")]
    name: String,
}

impl NewMember {
    pub(super) fn data_dir(&self) -> PathBuf {
        match self.data_dir.as_str() {
            "" => PathBuf::from(format!("{}.orrery", self.name)),
            path => PathBuf::from(path),
        }
    }

    /// The member and its cluster, with the ids that etcd would compute.
    pub(super) fn cluster(&self) -> Result<(Identity, Restored), Failure> {
        let token = self.initial_cluster_token.clone();
        let founding = Founding::parse(&self.initial_cluster, ClusterState::New, token);
        let founding = founding.map_err(failed)?;
        let advertised = self.initial_advertise_peer_urls.split(',');
        let mut advertised: Vec<Url> = advertised
            .map(Url::parse_advertised)
            .collect::<Result<_, _>>()
            .map_err(|error| failed(format!("--initial-advertise-peer-urls: {error}")))?;
        advertised.sort();
        founding.check(&self.name, &advertised).map_err(failed)?;
        let members = founders(&founding);
        let own = members.iter().find(|member| member.name == self.name);
        let own = own.ok_or_else(|| failed("--name is not in --initial-cluster"))?;
        let voters = || members.iter().map(|member| MemberId(member.id));
        let cluster = ids::cluster_id(voters());
        let identity = Identity { cluster, member: MemberId(own.id) };
        let membership = raft::founding_membership(voters());
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        let origin = Origin::Restore { unix_ms: u64::try_from(now.as_millis()).unwrap_or(0) };
        Ok((identity, Restored { cluster, members: members.clone(), membership, origin }))
    }
}
