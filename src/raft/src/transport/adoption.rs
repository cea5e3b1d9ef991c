//! The HTTP endpoint on the peer port through which a member that adopts etcd's data publishes its
//! adoption status. Running members serve it too.

use serde::{Deserialize, Serialize};

use super::{
    dial::io_timeout,
    document::{self, TIMEOUT},
    http,
};
use orrery_net::{Listener, Network, PeerUrl, Tls};
use orrery_types::ClusterId;

pub(super) const PATH: &str = "/orrery/adoption";

/// A member's adoption status. The field names are also stored on disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    pub member: u64,
    /// Term and index of the last entry in etcd's log.
    pub last: (u64, u64),
    pub stand: AdoptionVote,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AdoptionVote {
    #[default]
    Undecided,
    /// An irrevocable vote for this member and, transitively, for the member it votes for.
    For(u64),
    /// This member's data becomes the cluster's data.
    Won,
}

/// Serves the claim forever.
pub async fn serve_claim(
    listener: Box<dyn Listener>,
    tls: Option<&Tls>,
    cluster: ClusterId,
    claim: &(dyn Fn() -> Claim + Sync),
) {
    document::serve(listener, tls, cluster, PATH, &|| claim().to_json()).await;
}

/// Fetches the claim at `url`. Returns `None` unless an adopting or adopted member of `cluster`
/// responds.
pub async fn fetch_claim(
    network: &dyn Network,
    tls: Option<&Tls>,
    cluster: ClusterId,
    url: &PeerUrl,
) -> Option<Claim> {
    let response = io_timeout(TIMEOUT, http::request(network, tls, url, PATH)).await.ok()?;
    let resp = http::Response::parse(&response).ok().filter(|resp| resp.cluster == cluster)?;
    serde_json::from_slice(resp.body).ok()
}

impl Claim {
    pub(super) fn to_json(self) -> String {
        serde_json::to_string(&self).expect("claim is serializable") + "\n"
    }
}
