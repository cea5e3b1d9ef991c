//! A client of another cluster, etcd or Orrery: the source of a connection.
//!
//! Another cluster may answer at an address at any time. So the link that [`Source::link`] returns
//! is one network connection, to one process, and never reconnects: what has been verified about
//! it stays true.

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

/// How long a search in vain answers for those who would search again.
const FAILURE_KEPT: Duration = Duration::from_millis(100);

/// The endpoints of a source. Clones share their connections.
#[derive(Clone)]
pub(crate) struct Source {
    links: Arc<[Link]>,
    chosen: Arc<ArcSwapOption<Link>>,
    /// Locked by whoever searches for an endpoint that works.
    failed: Arc<Mutex<Option<(Instant, Error)>>>,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// What the connection was given can't be used, or is not enough.
    #[error("{0}")]
    Invalid(String),
    /// The request has had no effect.
    #[error("{0}")]
    Unsent(String),
    /// No answer came; the request may have had its effect.
    #[error("{0}")]
    Lost(String),
    /// The source's own answer, with its gRPC code.
    #[error("{message}")]
    Refused { code: i32, message: String },
}

impl Error {
    /// Whether the source has refused with a text that has these words.
    pub(crate) fn says(&self, words: &str) -> bool {
        matches!(self, Error::Refused { message, .. } if message.contains(words))
    }

    pub(crate) fn is_compacted(&self) -> bool {
        self.says("required revision has been compacted")
    }

    pub(crate) fn lacks_lease(&self) -> bool {
        self.says("lease not found")
    }

    /// Whether the request exceeds `--max-request-bytes` or `--max-txn-ops` there.
    pub(crate) fn exceeds_limits(&self) -> bool {
        self.says("too many operations") || self.says("large")
    }

    /// Whether the source is too old for the call.
    pub(crate) fn is_unimplemented(&self) -> bool {
        matches!(self, Error::Refused { code, .. } if *code == tonic::Code::Unimplemented as i32)
    }
}

impl Source {
    /// Connects to nothing yet.
    ///
    /// # Errors
    /// [`Error::Invalid`].
    pub(crate) fn new(source: &connect::Source) -> Result<Source, Error> {
        let (dialler, login) = (Arc::new(dial::Dialler::new(source)?), link::Login::new(source));
        let links = source.endpoints.iter().map(|url| Link::new(url, &dialler, &login));
        let links: Arc<[Link]> = links.collect::<Result<_, _>>()?;
        if links.is_empty() {
            return Err(Error::Invalid("the connection has no endpoints".to_owned()));
        }
        Ok(Source { links, chosen: Arc::default(), failed: Arc::default() })
    }

    /// One for each endpoint. These reconnect, so they are only for reading its status.
    pub(crate) fn links(&self) -> &[Link] {
        &self.links
    }

    /// The endpoint that has worked last; if it has failed since, the first that answers with a
    /// quorum behind it.
    ///
    /// # Errors
    /// [`Error::Unsent`] with what is wrong at each.
    pub(crate) async fn link(&self) -> Result<Link, Error> {
        self.search(&[], true).await
    }

    /// The same, to a cluster with one of these ids.
    pub(crate) async fn link_to(&self, ids: &[u64]) -> Result<Link, Error> {
        self.search(ids, false).await
    }

    /// The same, or to another cluster if no such one answers.
    pub(crate) async fn link_preferring(&self, id: u64) -> Result<Link, Error> {
        self.search(&[id], true).await
    }

    /// The link that has worked last, unless it has failed since.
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
                    reasons.push(format!("{url}: it is another cluster, {id:x}"));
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
