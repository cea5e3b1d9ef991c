//! The HTTP endpoint on the peer port through which a member that adopts etcd's data publishes its
//! adoption status. Running members serve it too.

use std::{io, time::Duration};

use bytes::BytesMut;
use futures::{StreamExt, stream::FuturesUnordered};
use serde::{Deserialize, Serialize};

use super::{
    accept::{ACCEPT_BACKOFF, HALF_OPEN_MAX, tls_handshake},
    dial::io_timeout,
    http,
};
use base::{
    network::{Listener, Network, PeerUrl, Stream, Tls, http_head},
    types::ClusterId,
};

pub(super) const PATH: &str = "/orrery/adoption";

/// Timeout for one request.
const TIMEOUT: Duration = Duration::from_secs(2);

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

/// Serves the claim forever. Connection errors are ignored: they come from an etcd, or the client
/// retries.
pub async fn serve_claim(
    mut listener: Box<dyn Listener>,
    tls: Option<&Tls>,
    cluster: ClusterId,
    claim: &(dyn Fn() -> Claim + Sync),
) {
    let mut conns = FuturesUnordered::new();
    loop {
        let accepted = tokio::select! {
            Some(_) = conns.next() => continue,
            accepted = listener.accept_from(), if conns.len() < HALF_OPEN_MAX => accepted,
        };
        match accepted {
            Ok((stream, from)) => conns.push(io_timeout(TIMEOUT, async move {
                let stream = match tls {
                    Some(tls) => tls_handshake(tls, stream, from).await?,
                    None => stream,
                };
                handle(stream, cluster, claim()).await
            })),
            Err(_) => tokio::time::sleep(ACCEPT_BACKOFF).await,
        }
    }
}

async fn handle(mut stream: Stream, cluster: ClusterId, claim: Claim) -> io::Result<()> {
    let head = http_head::read(&mut stream, &mut BytesMut::new(), http::REQUEST_BYTES_MAX).await?;
    let resp = http::route(&head, |path| (path == PATH).then(|| claim.to_json()));
    http::respond(stream, cluster, "", resp).await
}

/// Fetches the claim at `url`. Returns `None` unless an adopting or adopted member of `cluster`
/// responds.
pub async fn fetch_claim(
    network: &dyn Network,
    tls: Option<&Tls>,
    (cluster, url): (ClusterId, &PeerUrl),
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
