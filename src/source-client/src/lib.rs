//! Client for the source cluster of a migration, which may be etcd or Orrery.
//!
//! A different cluster can take over an address at any time. The link returned by
//! [`SourceClient::link`] is therefore a single connection to a single process and never
//! reconnects, so anything verified about it stays true.

mod calls;
mod dial;
mod link;
mod metered_body;
mod snapshot;

use std::{sync::Arc, time::Duration};

use arc_swap::ArcSwapOption;
use futures::{StreamExt, stream::FuturesUnordered};
use tokio::{sync::Mutex, time::Instant};

pub use calls::{ResponseStream, SourceWatch, UnaryRpc, WATCH, watch_all};
pub use link::{Link, MIGRATION_USER};
pub use metered_body::Admit;

use orrery_proto::{EtcdError, connect};

/// Time for which a failed endpoint search is cached.
const FAILURE_TTL: Duration = Duration::from_millis(100);

/// The endpoints of a source cluster. Cheap to clone.
#[derive(Clone)]
pub struct SourceClient {
    links: Arc<[Link]>,
    active: Arc<ArcSwapOption<Link>>,
    /// The last failed search. The lock also serializes searches.
    last_failure: Arc<Mutex<Option<(Instant, Error)>>>,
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
    NoResponse(String),
    /// An error returned by the source, with its gRPC code.
    #[error("{message}")]
    Rejected { code: i32, message: String },
}

impl Error {
    /// Returns whether the source rejected the request with `error`.
    pub fn is(&self, error: EtcdError) -> bool {
        self.rejection() == Some(error)
    }

    fn rejection(&self) -> Option<EtcdError> {
        let Error::Rejected { message, .. } = self else { return None };
        EtcdError::parse(message)
    }

    pub fn is_compacted(&self) -> bool {
        self.is(EtcdError::Compacted)
    }

    pub fn is_lease_not_found(&self) -> bool {
        self.is(EtcdError::LeaseNotFound)
    }

    /// Returns whether the request exceeded the source's `--max-request-bytes` or `--max-txn-ops`.
    pub fn exceeds_limits(&self) -> bool {
        self.is(EtcdError::TooManyOperations) || self.is(EtcdError::TooLarge)
    }

    /// Returns whether the source is too old to support the RPC.
    pub fn is_unimplemented(&self) -> bool {
        matches!(self, Error::Rejected { code, .. } if *code == tonic::Code::Unimplemented as i32)
    }
}

impl SourceClient {
    /// Creates a client without connecting.
    ///
    /// # Errors
    /// Fails with [`Error::Invalid`] if the settings are unusable.
    pub fn new(source: &connect::Source) -> Result<SourceClient, Error> {
        let (dialer, login) = (Arc::new(dial::Dialer::new(source)?), link::Login::new(source));
        let links = source.endpoints.iter().map(|url| Link::new(url, &dialer, &login));
        let links: Arc<[Link]> = links.collect::<Result<_, _>>()?;
        if links.is_empty() {
            return Err(Error::Invalid("the connection has no endpoints".to_owned()));
        }
        Ok(SourceClient { links, active: Arc::default(), last_failure: Arc::default() })
    }

    /// Returns one link per endpoint. These links reconnect, so use them only for status requests.
    pub fn links(&self) -> &[Link] {
        &self.links
    }

    /// Returns the last working link or, if it has failed, the first endpoint that responds and has
    /// a quorum.
    ///
    /// # Errors
    /// Fails with [`Error::Unsent`], listing each endpoint's error.
    pub async fn link(&self) -> Result<Link, Error> {
        self.search(&[], true).await
    }

    /// Like `link`, but accepts only a cluster with one of `ids`.
    pub async fn link_to(&self, ids: &[u64]) -> Result<Link, Error> {
        self.search(ids, false).await
    }

    /// Like `link_to`, but falls back to any cluster that responds.
    pub async fn link_preferring(&self, id: u64) -> Result<Link, Error> {
        self.search(&[id], true).await
    }

    /// Returns the last working link, unless it has since failed.
    pub fn current(&self) -> Option<Link> {
        self.active.load().as_deref().filter(|link| link.check_usable().is_ok()).cloned()
    }

    async fn search(&self, ids: &[u64], allow_others: bool) -> Result<Link, Error> {
        let is_wanted =
            |link: &Link| ids.is_empty() || link.cluster_id().is_none_or(|id| ids.contains(&id));
        let active = || self.current().filter(is_wanted);
        if let Some(link) = active() {
            return Ok(link);
        }
        let mut last_failure = self.last_failure.lock().await;
        if let Some(link) = active() {
            return Ok(link);
        }
        if let Some((_, err)) = last_failure.as_ref().filter(|(at, _)| at.elapsed() < FAILURE_TTL) {
            return Err(err.clone());
        }
        let mut probes: FuturesUnordered<_> = self.links.iter().map(Link::probe).collect();
        let (mut reasons, mut found) = (Vec::new(), None);
        while !found.as_ref().is_some_and(is_wanted)
            && let Some(result) = probes.next().await
        {
            match result {
                Ok(link) if allow_others || is_wanted(&link) => found = Some(link),
                Ok(link) => {
                    let (url, id) = (link.url(), link.cluster_id().unwrap_or_default());
                    reasons.push(format!("{url}: belongs to another cluster, {id:x}"));
                }
                Err(reason) => reasons.push(reason),
            }
        }
        if let Some(link) = found {
            self.active.store(Some(Arc::new(link.clone())));
            return Ok(link);
        }
        reasons.sort();
        let error = Error::Unsent(reasons.join("; "));
        *last_failure = Some((Instant::now(), error.clone()));
        Err(error)
    }
}
