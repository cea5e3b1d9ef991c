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
    metadata::{Said, Word},
    token::Token,
};
use crate::{
    grpc::credentials,
    node::{Admission, Consistency, Error, Fresh, Freshness, Node, Reader, StatusHandle},
};
use base::types::{Identity, Level, Revision};

/// Default levels for reads that request none. Unless configured, this is [`Consistency::Strong`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Defaults {
    pub member: Consistency,
    /// Whether requests may carry a [`ListenerDefault`].
    pub by_listener: bool,
    /// Keyed by user name or, without authentication, by the client certificate's common name.
    pub identities: BTreeMap<String, Consistency>,
}

impl Defaults {
    fn are_any(&self) -> bool {
        self.member != Consistency::Strong || self.by_listener || !self.identities.is_empty()
    }
}

/// Request extension with the default level of the listener that accepted the request.
#[derive(Clone, Copy, Debug)]
pub struct ListenerDefault(pub Consistency);

/// An invalid consistency request. Clients match these messages, so they must not change.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Wrong {
    #[error("{0} is not text")]
    NotText(&'static str),
    #[error(
        "{header}: {value:?} is not a level (strong, bounded, session, prefix, eventual or \
         latest-committed)"
    )]
    NotALevel { header: &'static str, value: String },
    #[error("{header}: {value:?} is not a whole number from 0 on")]
    NotANumber { header: &'static str, value: String },
    #[error(
        "{header}: {value:?} is neither a revision nor a session token \
         (cluster:epoch:revision)"
    )]
    NotAToken { header: &'static str, value: String },
    #[error("{0} is there more than once, or under two names, with different values")]
    SaidTwice(&'static str),
    #[error(
        "x-consistency: bounded says nothing without x-max-staleness-ms or \
         x-max-staleness-revisions"
    )]
    NoBound,
    #[error("x-max-staleness-ms and x-max-staleness-revisions are for bounded reads, not {0} ones")]
    BoundOf(&'static str),
    #[error(
        "the request asks for {asked}, which is stronger than what this client gets here \
         ({default}); a request may only ask for less, or for latest-committed"
    )]
    Exceeds { asked: Consistency, default: Consistency },
    #[error("the session token is of another cluster")]
    OtherCluster,
    #[error("the session token is of another epoch: the cluster has lost what the session saw")]
    OtherEpoch,
}

/// The resolved freshness requirement of one read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Asked {
    pub(crate) level: Level,
    pub(crate) freshness: Freshness,
    /// The read must also see this revision.
    floor: Option<Revision>,
    /// Derived from the client's deadline, if it has one.
    patience: Option<Duration>,
    /// Whether the response includes freshness metadata.
    is_told: bool,
}

impl Asked {
    /// Returns the requirement of an unmodified etcd client.
    fn plainly(serializable: bool) -> Asked {
        let (level, freshness) = match serializable {
            true => (Level::Prefix, Freshness::Any),
            false => (Level::Strong, Freshness::Linearizable),
        };
        Asked { level, freshness, floor: None, patience: None, is_told: false }
    }

    /// Returns whether any member, including a learner, can serve the read.
    pub(crate) fn is_local(&self) -> bool {
        self.freshness == Freshness::Any && self.floor.is_none()
    }

    /// Waits until this member meets the requirement.
    ///
    /// # Errors
    /// Fails on timeout.
    pub(crate) async fn reach(&self, reader: &Reader) -> Result<(), Error> {
        let patience = self.reach_floor(reader).await?;
        reader.reach(self.freshness, patience).await
    }

    /// Waits for `min_rev` to be applied, and returns the remaining timeout.
    async fn reach_floor(&self, reader: &Reader) -> Result<Option<Duration>, Error> {
        let Some(floor) = self.floor else { return Ok(self.patience) };
        let begun = Instant::now();
        reader.reach(Freshness::AtLeast(floor), self.patience).await?;
        Ok(self.patience.map(|patience| patience.saturating_sub(begun.elapsed())))
    }

    /// Opens a view that meets the requirement, with its staleness if that is to be reported.
    ///
    /// # Errors
    /// Fails on timeout, or if the store cannot be read.
    pub(crate) async fn view(&self, reader: &Reader) -> Result<Fresh, Error> {
        if !self.is_told {
            let view = reader.view(self.freshness).await?;
            return Ok(Fresh { view, staleness: None });
        }
        Box::pin(async { reader.fresh_view(self.freshness, self.reach_floor(reader).await?).await })
            .await
    }
}

/// The freshness information that is reported with a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Facts {
    pub(crate) revision: Revision,
    pub(crate) staleness: Option<Duration>,
}

/// Resolves the freshness requirements of reads. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Levels(Arc<Shared>);

struct Shared {
    defaults: Defaults,
    /// False for in-process reads, which carry the metadata of the RPC that they serve.
    listens: bool,
    identity: Identity,
    status: StatusHandle,
    admission: Admission,
}

impl Levels {
    pub(crate) fn new(node: &Node, defaults: Defaults) -> Levels {
        for default in std::iter::once(&defaults.member).chain(defaults.identities.values()) {
            node.reader.prepare_for(*default);
        }
        Levels::made(node, defaults, true)
    }

    /// Creates the policy for locks and elections, which are correct only with linearizable reads.
    pub(crate) fn always_strong(node: &Node) -> Levels {
        Levels::made(node, Defaults::default(), false)
    }

    fn made(node: &Node, defaults: Defaults, listens: bool) -> Levels {
        Levels(Arc::new(Shared {
            defaults,
            listens,
            identity: node.identity,
            status: node.status.clone(),
            admission: node.admission.clone(),
        }))
    }

    /// Resolves the requirement of a read.
    ///
    /// # Errors
    /// Fails if the metadata is invalid or requests a level above the default.
    pub(crate) async fn of<T>(
        &self,
        request: &Request<T>,
        serializable: bool,
    ) -> Result<Asked, Status> {
        let Shared { defaults, listens, .. } = &*self.0;
        let headers = request.metadata().as_ref();
        let says_something = *listens && metadata::says_something(headers);
        if !says_something && !defaults.are_any() {
            return Ok(Asked::plainly(serializable));
        }
        let default = self.default(request).await?;
        let said = if says_something { self.said(headers)? } else { Said::default() };
        if said == Said::default() && default == Consistency::Strong {
            return Ok(Asked::plainly(serializable));
        }
        Ok(asked(&said, default, serializable, metadata::patience(headers))?)
    }

    /// Resolves the requirement for opening a watch stream. There is none unless the client sets
    /// one.
    ///
    /// # Errors
    /// Fails if the metadata is invalid or requests a level above the default.
    pub(crate) async fn of_stream<T>(&self, request: &Request<T>) -> Result<Asked, Status> {
        let headers = request.metadata().as_ref();
        if !metadata::says_something(headers) {
            return Ok(Asked::plainly(true));
        }
        let said = self.said(headers)?;
        if said == Said::default() {
            return Ok(Asked::plainly(true));
        }
        let default = self.default(request).await?;
        Ok(asked(&said, default, true, metadata::patience(headers))?)
    }

    fn said(&self, headers: &HeaderMap) -> Result<Said, Wrong> {
        let said = Said::read(headers)?;
        if let Some(token) = said.token {
            let Shared { identity, status, .. } = &*self.0;
            token.check(identity.cluster, status.epoch(), |cluster| status.was(cluster))?;
        }
        Ok(said)
    }

    /// Returns the identity's default, else the listener's, else the member's.
    async fn default<T>(&self, request: &Request<T>) -> Result<Consistency, Error> {
        let Shared { defaults, admission, .. } = &*self.0;
        if !defaults.identities.is_empty() {
            let who = credentials::of(request);
            let caller = admission.authenticate(&who).await?;
            let name = match caller.user.as_str() {
                "" => who.common_name.as_deref().unwrap_or_default(),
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
    pub(crate) fn tell(&self, asked: &Asked, facts: Facts, metadata: &mut MetadataMap) {
        if !asked.is_told {
            return;
        }
        let Shared { identity, status, .. } = &*self.0;
        let region = |member| status.labels(member).region;
        let leader = *status.leader().borrow();
        let token = Token {
            cluster: Some(identity.cluster),
            epoch: status.epoch(),
            revision: Some(facts.revision),
        };
        let staleness = facts.staleness.map(|age| age.as_nanos().div_ceil(1_000_000).to_string());
        for (name, value) in [
            ("x-applied-revision", Some(facts.revision.to_string())),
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

fn asked(
    said: &Said,
    default: Consistency,
    serializable: bool,
    patience: Option<Duration>,
) -> Result<Asked, Wrong> {
    let floor = said.token.and_then(|token| token.revision);
    let wanted = wanted(said, default, floor.is_some())?;
    let (freshness, level) = match wanted {
        Some(Wanted::LatestCommitted) => (Freshness::Linearizable, Level::Strong),
        Some(Wanted::Level(asked)) if asked.exceeds(default) => {
            return Err(Wrong::Exceeds { asked, default });
        }
        Some(Wanted::Level(asked)) => (freshness(asked, floor), asked.level()),
        // `serializable` never strengthens a weaker default.
        None if serializable => (Freshness::Any, default.level().min(Level::Prefix)),
        None => (freshness(default, floor), default.level()),
    };
    let floor = floor.filter(|_| !matches!(freshness, Freshness::AtLeast(_)));
    Ok(Asked { level, freshness, floor, patience, is_told: true })
}

fn freshness(consistency: Consistency, floor: Option<Revision>) -> Freshness {
    match consistency {
        Consistency::Strong => Freshness::Linearizable,
        Consistency::Bounded(bound) => Freshness::Within(bound),
        // The first read of a session has no minimum revision.
        Consistency::Session => floor.map_or(Freshness::Any, Freshness::AtLeast),
        Consistency::Prefix | Consistency::Eventual => Freshness::Any,
    }
}

/// The consistency that a request names explicitly.
enum Wanted {
    Level(Consistency),
    /// A linearizable read, allowed regardless of the default.
    LatestCommitted,
}

fn wanted(said: &Said, default: Consistency, has_session: bool) -> Result<Option<Wanted>, Wrong> {
    let bound = said.bound;
    let level = match said.word {
        Some(Word::Level(level)) => level,
        Some(Word::LatestCommitted) if bound.is_some() => return Err(Wrong::BoundOf("committed")),
        Some(Word::LatestCommitted) => return Ok(Some(Wanted::LatestCommitted)),
        None if bound.is_some() => Level::Bounded,
        None if has_session => Level::Session,
        None => return Ok(None),
    };
    if bound.is_some() && level != Level::Bounded {
        return Err(Wrong::BoundOf(level.name()));
    }
    let consistency = match level {
        Level::Strong => Consistency::Strong,
        Level::Bounded => match (bound, default) {
            (Some(bound), _) => Consistency::Bounded(bound),
            (None, Consistency::Bounded(_)) => default,
            (None, _) => return Err(Wrong::NoBound),
        },
        Level::Session => Consistency::Session,
        // A session token implies at least session consistency.
        Level::Prefix | Level::Eventual if has_session => Consistency::Session,
        Level::Prefix => Consistency::Prefix,
        Level::Eventual => Consistency::Eventual,
    };
    Ok(Some(Wanted::Level(consistency)))
}

#[cfg(test)]
mod tests;
