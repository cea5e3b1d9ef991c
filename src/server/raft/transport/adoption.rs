//! The HTTP endpoint on the peer port through which a member that adopts etcd's data publishes its
//! adoption status. Running members serve it too.

use std::{io, time::Duration};

use bytes::BytesMut;
use futures::{StreamExt, stream::FuturesUnordered};
use serde::{Deserialize, Serialize};

use super::{
    accept::{ACCEPT_PAUSE, HALF_OPEN_MAX, secured},
    dial::bounded,
    http,
};
use base::{
    network::{Listener, Network, PeerUrl, Stream, Tls},
    types::ClusterId,
};

pub(super) const PAGE: &str = "/orrery/adoption";

/// Timeout for one request.
const TIMEOUT: Duration = Duration::from_secs(2);

/// A member's adoption status. The field names are also stored on disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    pub member: u64,
    /// Term and index of the last entry in etcd's log.
    pub last: (u64, u64),
    pub stand: Stand,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Stand {
    #[default]
    Undecided,
    /// An irrevocable vote for this member and, transitively, for the member it votes for.
    For(u64),
    /// This member's data becomes the cluster's data.
    Won,
}

/// Serves the claim forever. Connection errors are ignored: they come from an etcd, or the client
/// retries.
pub async fn tell_claim(
    mut listener: Box<dyn Listener>,
    tls: Option<&Tls>,
    cluster: ClusterId,
    claim: &(dyn Fn() -> Claim + Sync),
) {
    let mut open = FuturesUnordered::new();
    loop {
        let accepted = tokio::select! {
            Some(_) = open.next() => continue,
            accepted = listener.accept_from(), if open.len() < HALF_OPEN_MAX => accepted,
        };
        match accepted {
            Ok((stream, from)) => open.push(bounded(TIMEOUT, async move {
                let stream = match tls {
                    Some(tls) => secured(tls, stream, from).await?,
                    None => stream,
                };
                answer(stream, cluster, claim()).await
            })),
            Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
        }
    }
}

async fn answer(mut stream: Stream, cluster: ClusterId, claim: Claim) -> io::Result<()> {
    let mut head = BytesMut::new();
    http::read_head(&mut stream, &mut head).await?;
    let answer = http::answer(&head, |path| (path == PAGE.as_bytes()).then(|| claim.page()));
    http::respond(stream, cluster, "", answer).await
}

/// Fetches the claim at `url`. Returns `None` unless an adopting or adopted member of `cluster`
/// responds.
pub async fn fetch_claim(
    network: &dyn Network,
    tls: Option<&Tls>,
    (cluster, url): (ClusterId, &PeerUrl),
) -> Option<Claim> {
    let response = bounded(TIMEOUT, http::request(network, tls, url, PAGE)).await.ok()?;
    let page = http::Page::read(&response).ok().filter(|page| page.cluster == cluster)?;
    serde_json::from_slice(page.body).ok()
}

impl Claim {
    pub(super) fn page(self) -> String {
        serde_json::to_string(&self).expect("claim is serializable") + "\n"
    }
}
