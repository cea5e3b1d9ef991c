//! Selects the consistency level of a read: from the request metadata, or else from the default of
//! the client identity, the listener or the member.
//!
//! A request may weaken its default but not strengthen it, except with `latest-committed`. Most
//! requests come from unmodified etcd clients and set only `serializable`; they cost one scan of
//! the header names.

mod metadata;
mod token;

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use http::HeaderMap;
use tonic::{Request, Status, metadata::MetadataMap};

use self::{
    metadata::{ConsistencyHeaders, LevelName},
    token::Token,
};
use crate::grpc::credentials;
use orrery_member::{Admission, Node, StatusHandle};
use orrery_requests::{Consistency, Error, Freshness, ReadView, Reader};
use orrery_types::{Identity, Level, Revision};

/// Default levels for reads that request none. Unless configured, this is [`Consistency::Strong`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReadDefaults {
    pub member: Consistency,
    /// Whether requests may carry a [`ListenerDefault`].
    pub by_listener: bool,
    /// Keyed by user name or, without authentication, by the client certificate's common name.
    pub identities: BTreeMap<String, Consistency>,
}

impl ReadDefaults {
    fn any_set(&self) -> bool {
        self.member != Consistency::Strong || self.by_listener || !self.identities.is_empty()
    }
}

/// Request extension with the default level of the listener that accepted the request.
#[derive(Clone, Copy, Debug)]
pub struct ListenerDefault(pub Consistency);

/// An invalid consistency request. Clients match these messages, so they must not change.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ConsistencyError {
    #[error("{0} is not text")]
    NotText(&'static str),
    #[error(
        "{header}: {value:?} is not a level (strong, bounded, session, prefix, eventual or \
         latest-committed)"
    )]
    BadLevel { header: &'static str, value: String },
    #[error("{header}: {value:?} is not a whole number from 0 on")]
    BadNumber { header: &'static str, value: String },
    #[error(
        "{header}: {value:?} is neither a revision nor a session token \
         (cluster:epoch:revision)"
    )]
    BadToken { header: &'static str, value: String },
    #[error("{0} is there more than once, or under two names, with different values")]
    Conflict(&'static str),
    #[error(
        "x-consistency: bounded says nothing without x-max-staleness-ms or \
         x-max-staleness-revisions"
    )]
    NoBound,
    #[error("x-max-staleness-ms and x-max-staleness-revisions are for bounded reads, not {0} ones")]
    StrayBound(&'static str),
    #[error(
        "the request asks for {requested}, which is stronger than what this client gets here \
         ({default}); a request may only ask for less, or for latest-committed"
    )]
    Exceeds { requested: Consistency, default: Consistency },
    #[error("the session token is of another cluster")]
    OtherCluster,
    #[error("the session token is of another epoch: the cluster has lost what the session saw")]
    OtherEpoch,
}

/// The resolved freshness requirement of one read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReadRequirement {
    pub(crate) level: Level,
    pub(crate) freshness: Freshness,
    /// The read must also see this revision.
    min_rev: Option<Revision>,
    /// Derived from the client's deadline, if it has one.
    timeout: Option<Duration>,
    /// Whether the response includes freshness metadata.
    report: bool,
}

impl ReadRequirement {
    /// Returns the requirement of an unmodified etcd client.
    fn plain(serializable: bool) -> ReadRequirement {
        let (level, freshness) = if serializable {
            (Level::Prefix, Freshness::Any)
        } else {
            (Level::Strong, Freshness::Linearizable)
        };
        ReadRequirement { level, freshness, min_rev: None, timeout: None, report: false }
    }

    /// Returns whether any member, including a learner, can serve the read.
    pub(crate) fn is_local(&self) -> bool {
        self.freshness == Freshness::Any && self.min_rev.is_none()
    }

    /// Waits until this member meets the requirement.
    ///
    /// # Errors
    /// Fails on timeout.
    pub(crate) async fn wait(&self, reader: &Reader) -> Result<(), Error> {
        let timeout = self.wait_min_rev(reader).await?;
        reader.wait_fresh(self.freshness, timeout).await
    }

    /// Waits for `min_rev` to be applied, and returns the remaining timeout.
    async fn wait_min_rev(&self, reader: &Reader) -> Result<Option<Duration>, Error> {
        let Some(min_rev) = self.min_rev else { return Ok(self.timeout) };
        let start = Instant::now();
        reader.wait_fresh(Freshness::AtLeast(min_rev), self.timeout).await?;
        Ok(self.timeout.map(|timeout| timeout.saturating_sub(start.elapsed())))
    }

    /// Opens a view that meets the requirement, with its staleness if that is to be reported.
    ///
    /// # Errors
    /// Fails on timeout, or if the store cannot be read.
    pub(crate) async fn view(&self, reader: &Reader) -> Result<ReadView, Error> {
        if !self.report {
            let view = reader.view(self.freshness).await?;
            return Ok(ReadView { view, staleness: None });
        }
        Box::pin(async { reader.read_view(self.freshness, self.wait_min_rev(reader).await?).await })
            .await
    }
}

/// The freshness information that is reported with a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReadMetadata {
    pub(crate) revision: Revision,
    pub(crate) staleness: Option<Duration>,
}

/// Resolves the freshness requirements of reads. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ReadPolicy(Arc<Inner>);

struct Inner {
    defaults: ReadDefaults,
    /// Whether request metadata is honoured. False for in-process reads, which carry the metadata
    /// of the RPC that they serve.
    use_headers: bool,
    identity: Identity,
    status: StatusHandle,
    admission: Admission,
}

impl ReadPolicy {
    pub(crate) fn new(node: &Node, defaults: ReadDefaults) -> ReadPolicy {
        for default in std::iter::once(&defaults.member).chain(defaults.identities.values()) {
            node.reader.prepare_for(*default);
        }
        ReadPolicy::build(node, defaults, true)
    }

    /// Creates the policy for locks and elections, which are correct only with linearizable reads.
    pub(crate) fn always_strong(node: &Node) -> ReadPolicy {
        ReadPolicy::build(node, ReadDefaults::default(), false)
    }

    fn build(node: &Node, defaults: ReadDefaults, use_headers: bool) -> ReadPolicy {
        ReadPolicy(Arc::new(Inner {
            defaults,
            use_headers,
            identity: node.identity,
            status: node.status.clone(),
            admission: node.admission.clone(),
        }))
    }

    /// Resolves the requirement of a read.
    ///
    /// # Errors
    /// Fails if the metadata is invalid or requests a level above the default.
    pub(crate) async fn for_read<T>(
        &self,
        request: &Request<T>,
        serializable: bool,
    ) -> Result<ReadRequirement, Status> {
        let Inner { defaults, use_headers, .. } = &*self.0;
        let headers = request.metadata().as_ref();
        let has_headers = *use_headers && metadata::has_headers(headers);
        if !has_headers && !defaults.any_set() {
            return Ok(ReadRequirement::plain(serializable));
        }
        let default = self.default_for(request).await?;
        let parsed = if has_headers { self.parse(headers)? } else { ConsistencyHeaders::default() };
        if parsed == ConsistencyHeaders::default() && default == Consistency::Strong {
            return Ok(ReadRequirement::plain(serializable));
        }
        Ok(resolve(&parsed, default, serializable, metadata::timeout(headers))?)
    }

    /// Resolves the requirement for opening a watch stream. There is none unless the client sets
    /// one.
    ///
    /// # Errors
    /// Fails if the metadata is invalid or requests a level above the default.
    pub(crate) async fn for_watch<T>(
        &self,
        request: &Request<T>,
    ) -> Result<ReadRequirement, Status> {
        let headers = request.metadata().as_ref();
        if !metadata::has_headers(headers) {
            return Ok(ReadRequirement::plain(true));
        }
        let parsed = self.parse(headers)?;
        if parsed == ConsistencyHeaders::default() {
            return Ok(ReadRequirement::plain(true));
        }
        let default = self.default_for(request).await?;
        Ok(resolve(&parsed, default, true, metadata::timeout(headers))?)
    }

    fn parse(&self, headers: &HeaderMap) -> Result<ConsistencyHeaders, ConsistencyError> {
        let parsed = ConsistencyHeaders::parse(headers)?;
        if let Some(token) = parsed.token {
            let Inner { identity, status, .. } = &*self.0;
            token.check(identity.cluster, status.epoch(), |id| status.is_former_id(id))?;
        }
        Ok(parsed)
    }

    /// Returns the identity's default, else the listener's, else the member's.
    async fn default_for<T>(&self, request: &Request<T>) -> Result<Consistency, Error> {
        let Inner { defaults, admission, .. } = &*self.0;
        if !defaults.identities.is_empty() {
            let creds = credentials::extract(request);
            let caller = admission.authenticate(&creds).await?;
            let name = match caller.user.as_str() {
                "" => creds.certificate_user.as_deref().unwrap_or_default(),
                user => user,
            };
            if let Some(default) = defaults.identities.get(name) {
                return Ok(*default);
            }
        }
        let listener = request.extensions().get::<ListenerDefault>();
        Ok(listener.map_or(defaults.member, |ListenerDefault(default)| *default))
    }

    /// Adds the freshness headers to `metadata`, if the requirement calls for them.
    pub(crate) fn set_headers(
        &self,
        req: &ReadRequirement,
        read: ReadMetadata,
        metadata: &mut MetadataMap,
    ) {
        if !req.report {
            return;
        }
        let Inner { identity, status, .. } = &*self.0;
        let region = |member| status.labels(member).region;
        let leader = *status.leader().borrow();
        let token = Token {
            cluster: Some(identity.cluster),
            epoch: status.epoch(),
            revision: Some(read.revision),
        };
        let staleness = read.staleness.map(|age| age.as_nanos().div_ceil(1_000_000).to_string());
        for (name, value) in [
            ("x-applied-revision", Some(read.revision.to_string())),
            ("x-staleness-ms", staleness),
            ("x-region", Some(region(identity.member))),
            ("x-leader-region", leader.map(region)),
            ("x-ms-session-token", Some(token.to_string())),
        ] {
            // Region names are ASCII. The header is omitted for a member without a region.
            let value = value.filter(|value| !value.is_empty()).map(|value| value.parse());
            if let Some(Ok(value)) = value {
                metadata.insert(name, value);
            }
        }
    }
}

fn resolve(
    parsed: &ConsistencyHeaders,
    default: Consistency,
    serializable: bool,
    timeout: Option<Duration>,
) -> Result<ReadRequirement, ConsistencyError> {
    let min_rev = parsed.token.and_then(|token| token.revision);
    let explicit = explicit(parsed, default, min_rev.is_some())?;
    let (freshness, level) = match explicit {
        Some(Explicit::LatestCommitted) => (Freshness::Linearizable, Level::Strong),
        Some(Explicit::Level(requested)) if requested.exceeds(default) => {
            return Err(ConsistencyError::Exceeds { requested, default });
        }
        Some(Explicit::Level(requested)) => (freshness(requested, min_rev), requested.level()),
        // `serializable` never strengthens a weaker default.
        None if serializable => (Freshness::Any, default.level().min(Level::Prefix)),
        None => (freshness(default, min_rev), default.level()),
    };
    let min_rev = min_rev.filter(|_| !matches!(freshness, Freshness::AtLeast(_)));
    Ok(ReadRequirement { level, freshness, min_rev, timeout, report: true })
}

fn freshness(consistency: Consistency, min_rev: Option<Revision>) -> Freshness {
    match consistency {
        Consistency::Strong => Freshness::Linearizable,
        Consistency::Bounded(bound) => Freshness::Within(bound),
        // The first read of a session has no minimum revision.
        Consistency::Session => min_rev.map_or(Freshness::Any, Freshness::AtLeast),
        Consistency::Prefix | Consistency::Eventual => Freshness::Any,
    }
}

/// The consistency that a request names explicitly.
enum Explicit {
    Level(Consistency),
    /// A linearizable read, allowed regardless of the default.
    LatestCommitted,
}

fn explicit(
    parsed: &ConsistencyHeaders,
    default: Consistency,
    has_session: bool,
) -> Result<Option<Explicit>, ConsistencyError> {
    let bound = parsed.bound;
    let level = match parsed.level {
        Some(LevelName::Level(level)) => level,
        Some(LevelName::LatestCommitted) if bound.is_some() => {
            return Err(ConsistencyError::StrayBound("committed"));
        }
        Some(LevelName::LatestCommitted) => return Ok(Some(Explicit::LatestCommitted)),
        None if bound.is_some() => Level::Bounded,
        None if has_session => Level::Session,
        None => return Ok(None),
    };
    if bound.is_some() && level != Level::Bounded {
        return Err(ConsistencyError::StrayBound(level.name()));
    }
    let consistency = match level {
        Level::Strong => Consistency::Strong,
        Level::Bounded => match (bound, default) {
            (Some(bound), _) => Consistency::Bounded(bound),
            (None, Consistency::Bounded(_)) => default,
            (None, _) => return Err(ConsistencyError::NoBound),
        },
        Level::Session => Consistency::Session,
        // A session token implies at least session consistency.
        Level::Prefix | Level::Eventual if has_session => Consistency::Session,
        Level::Prefix => Consistency::Prefix,
        Level::Eventual => Consistency::Eventual,
    };
    Ok(Some(Explicit::Level(consistency)))
}

#[cfg(test)]
mod tests;
