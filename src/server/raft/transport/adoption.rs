//! The peer port of a member that adopts etcd's data: one page, on which it tells the others where
//! it stands. A member that runs has that page too.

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

/// For one question with its answer.
const TIMEOUT: Duration = Duration::from_secs(2);

/// What a member says of itself. These names are on disk, too.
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
    /// For good: for this member, and for whomever that is for.
    For(u64),
    /// It has the data that the cluster goes on with.
    Won,
}

/// Tells whoever asks, for ever. Connections that fail are those of an etcd, or are made again.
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

/// `None` unless a member of this cluster answers there that adopts or has adopted.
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
        serde_json::to_string(&self).expect("plain fields become JSON") + "\n"
    }
}
