//! Client for the source cluster of a migration, which may be etcd or Orrery.
//!
//! A different cluster can take over an address at any time. The link returned by
//! [`SourceClient::link`] is therefore a single connection to a single process and never
//! reconnects, so anything verified about it stays true.

mod calls;
mod dial;
mod link;
mod snapshot;

use std::{sync::Arc, time::Duration};

use arc_swap::ArcSwapOption;
use futures::{StreamExt, stream::FuturesUnordered};
use tokio::{sync::Mutex, time::Instant};

pub(crate) use calls::{Answers, Call, Events, WATCH, everything};
pub(crate) use link::{LOGGED_OUT, Link, OWN_USER};

use base::proto::connect;

/// Time for which a failed endpoint search is cached.
const FAILURE_KEPT: Duration = Duration::from_millis(100);

/// The endpoints of a source cluster. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Source {
    links: Arc<[Link]>,
    chosen: Arc<ArcSwapOption<Link>>,
    /// The last failed search. The lock also serializes searches.
    failed: Arc<Mutex<Option<(Instant, Error)>>>,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The connection settings are invalid or incomplete.
    #[error("{0}")]
    Invalid(String),
    /// The request had no effect.
    #[error("{0}")]
    Unsent(String),
    /// No response arrived; the request may have taken effect.
    #[error("{0}")]
    Lost(String),
    /// An error returned by the source, with its gRPC code.
    #[error("{message}")]
    Refused { code: i32, message: String },
}

impl Error {
    /// Returns whether the source rejected the request with a message containing `text`.
    pub(crate) fn says(&self, words: &str) -> bool {
        matches!(self, Error::Refused { message, .. } if message.contains(words))
    }

    pub(crate) fn is_compacted(&self) -> bool {
        self.says("required revision has been compacted")
    }

    pub(crate) fn lacks_lease(&self) -> bool {
        self.says("lease not found")
    }

    /// Returns whether the request exceeded the source's `--max-request-bytes` or `--max-txn-ops`.
    pub(crate) fn exceeds_limits(&self) -> bool {
        self.says("too many operations") || self.says("large")
    }

    /// Returns whether the source is too old to support the RPC.
    pub(crate) fn is_unimplemented(&self) -> bool {
        matches!(self, Error::Refused { code, .. } if *code == tonic::Code::Unimplemented as i32)
    }
}

impl Source {
    /// Creates a client without connecting.
    ///
    /// # Errors
    /// Fails with [`Error::Invalid`] if the settings are unusable.
    pub(crate) fn new(source: &connect::Source) -> Result<Source, Error> {
        let (dialler, login) = (Arc::new(dial::Dialler::new(source)?), link::Login::new(source));
        let links = source.endpoints.iter().map(|url| Link::new(url, &dialler, &login));
        let links: Arc<[Link]> = links.collect::<Result<_, _>>()?;
        if links.is_empty() {
            return Err(Error::Invalid("the connection has no endpoints".to_owned()));
        }
        Ok(Source { links, chosen: Arc::default(), failed: Arc::default() })
    }

    /// Returns one link per endpoint. These links reconnect, so use them only for status requests.
    pub(crate) fn links(&self) -> &[Link] {
        &self.links
    }

    /// Returns the last working link or, if it has failed, the first endpoint that responds and has
    /// a quorum.
    ///
    /// # Errors
    /// Fails with [`Error::Unsent`], listing each endpoint's error.
    pub(crate) async fn link(&self) -> Result<Link, Error> {
        self.search(&[], true).await
    }

    /// Like `link`, but accepts only a cluster with one of `ids`.
    pub(crate) async fn link_to(&self, ids: &[u64]) -> Result<Link, Error> {
        self.search(ids, false).await
    }

    /// Like `link_to`, but falls back to any cluster that responds.
    pub(crate) async fn link_preferring(&self, id: u64) -> Result<Link, Error> {
        self.search(&[id], true).await
    }

    /// Returns the last working link, unless it has since failed.
    pub(crate) fn current(&self) -> Option<Link> {
        self.chosen.load().as_deref().filter(|link| link.check_usable().is_ok()).cloned()
    }

    async fn search(&self, ids: &[u64], takes_others: bool) -> Result<Link, Error> {
        let is_wanted =
            |link: &Link| ids.is_empty() || link.cluster_id().is_none_or(|id| ids.contains(&id));
        let chosen = || self.current().filter(is_wanted);
        if let Some(link) = chosen() {
            return Ok(link);
        }
        let mut failed = self.failed.lock().await;
        if let Some(link) = chosen() {
            return Ok(link);
        }
        if let Some((_, error)) = failed.as_ref().filter(|(at, _)| at.elapsed() < FAILURE_KEPT) {
            return Err(error.clone());
        }
        let mut probes: FuturesUnordered<_> = self.links.iter().map(Link::probe).collect();
        let (mut reasons, mut found) = (Vec::new(), None);
        while !found.as_ref().is_some_and(is_wanted)
            && let Some(probed) = probes.next().await
        {
            match probed {
                Ok(link) if takes_others || is_wanted(&link) => found = Some(link),
                Ok(link) => {
                    let (url, id) = (link.url(), link.cluster_id().unwrap_or_default());
                    reasons.push(format!("{url}: belongs to another cluster, {id:x}"));
                }
                Err(reason) => reasons.push(reason),
            }
        }
        if let Some(link) = found {
            self.chosen.store(Some(Arc::new(link.clone())));
            return Ok(link);
        }
        reasons.sort();
        let error = Error::Unsent(reasons.join("; "));
        *failed = Some((Instant::now(), error.clone()));
        Err(error)
    }
}
