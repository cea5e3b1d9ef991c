//! Access to past states of a cluster: from its MVCC history if that is not compacted, otherwise
//! from its backup.

use bytes::Bytes;
use tonic::Code;

use crate::{
    backup::{Choice, History, Line, Restoration},
    cli::{
        admin::{Backup, Fallback, Moment},
        backup::restore::restore,
        scratch::Scratch,
        session::Session,
    },
    mvcc,
};
use base::{
    proto::{
        care::{CareStatusRequest, Coverage, MemberCare, ResolveRequest, care_client::CareClient},
        etcdserverpb::{
            RangeRequest, RangeResponse, StatusRequest, StatusResponse, kv_client::KvClient,
            maintenance_client::MaintenanceClient,
        },
        mark::time,
    },
    tool::{
        client::{Connection, of_status},
        failure::{Failure, failed},
    },
    types::ClusterId,
};

/// Client for one member of a running cluster.
pub(crate) struct Cluster {
    pub(crate) wire: Session,
    /// The member's status at connection time.
    pub(crate) was: StatusResponse,
}

/// The key space at one revision.
pub(crate) enum State<'a> {
    Here(&'a Cluster, i64),
    Restored(Box<Restored>),
}

/// A state restored from the backup into a temporary directory.
pub(crate) struct Restored {
    pub(crate) view: mvcc::View,
    pub(crate) restoration: Restoration,
    pub(crate) line: Line,
    _scratch: Scratch,
}

/// Resolves revisions and times to states of a cluster, for one key prefix.
pub(crate) struct Past<'a> {
    cluster: &'a Cluster,
    /// The member's admin status; `None` for etcd.
    member: Option<MemberCare>,
    /// A key stored by this cluster rather than its source, so that reading it uses this cluster's
    /// revisions.
    probe: Bytes,
    backup: &'a Backup,
    fallback: Fallback,
}

impl Cluster {
    pub(crate) async fn reach(connection: &Connection) -> Result<Cluster, Failure> {
        let channel = connection.dial_any().await?;
        let wire = Session::open(channel, connection.login()?).await?;
        let was = MaintenanceClient::new(wire.clone())
            .status(StatusRequest {})
            .await
            .map_err(of_status)?;
        Ok(Cluster { wire, was: was.into_inner() })
    }

    pub(crate) fn kv(&self) -> KvClient<Session> {
        KvClient::new(self.wire.clone()).max_decoding_message_size(usize::MAX)
    }

    pub(crate) fn care(&self) -> CareClient<Session> {
        CareClient::new(self.wire.clone()).max_decoding_message_size(usize::MAX)
    }

    /// Returns the members' admin status, or `None` for etcd or an older release.
    pub(crate) async fn status(
        &self,
        request: CareStatusRequest,
    ) -> Result<Option<Vec<MemberCare>>, Failure> {
        match self.care().status(request).await {
            Err(status) if status.code() == Code::Unimplemented => Ok(None),
            answer => Ok(Some(answer.map_err(of_status)?.into_inner().members)),
        }
    }

    /// Returns the admin status of the connected member.
    pub(crate) async fn member(&self) -> Result<Option<MemberCare>, Failure> {
        let (all, id) =
            (self.status(Default::default()).await?, self.was.header.unwrap_or_default().member_id);
        Ok(all.into_iter().flatten().find(|member| member.id == id))
    }

    /// Selects this cluster's own history in a backup, unless flags select another.
    pub(crate) fn choice(&self, backup: &Backup, member: Option<&MemberCare>) -> Choice {
        let own = Some(ClusterId(self.was.header.unwrap_or_default().cluster_id));
        match backup.choice() {
            Choice { id: None, cluster, .. } if cluster.or(own) == own => {
                Choice { cluster: own, id: None, owner: member.and_then(|it| it.owner.clone()) }
            }
            chosen => chosen,
        }
    }
}

impl<'a> Past<'a> {
    /// # Errors
    /// Fails if the member's data may be corrupt, or if the prefix belongs to the source cluster.
    pub(crate) async fn of(
        cluster: &'a Cluster,
        prefix: &str,
        backup: &'a Backup,
        fallback: Fallback,
    ) -> Result<Past<'a>, Failure> {
        let member = cluster.member().await?;
        let MemberCare { name, damage, standby_prefix, .. } = member.clone().unwrap_or_default();
        if !damage.is_empty() {
            return Err(failed(format!("the data of member {name} may be corrupt: {damage}")));
        }
        if let Some(held) = standby_prefix.filter(|held| !prefix.starts_with(held)) {
            return Err(failed(format!(
                "this cluster has history only for keys under {held}; query its source for other keys"
            )));
        }
        let probe =
            Bytes::copy_from_slice(if prefix.is_empty() { &[0] } else { prefix.as_bytes() });
        Ok(Past { cluster, member, probe, backup, fallback })
    }

    /// Returns the state at `point`, or the current state for `None`. Reads the backup only if the
    /// cluster no longer has that state.
    pub(crate) async fn state(&self, moment: Option<Moment>) -> Result<State<'a>, Failure> {
        let state = match moment {
            None => return self.at_revision(0).await,
            Some(Moment::Revision(revision)) => return self.at_revision(revision).await,
            Some(Moment::Time(unix_ms, ago_ms)) => {
                self.at_time(ResolveRequest { unix_ms, ago_ms }).await?
            }
        };
        if state.revision() == 1
            && self.member.as_ref().is_some_and(|it| it.standby_prefix.is_some())
        {
            return Err(failed(
                "this cluster had not copied its source's keys at that time; specify a revision",
            ));
        }
        Ok(state)
    }

    /// Returns whether `point` is a time before the start of the members' time index.
    pub(crate) async fn is_before_memory(&self, moment: Moment) -> bool {
        let Moment::Time(unix_ms, ago_ms) = moment else { return false };
        let coverage = self.cluster.care().resolve(ResolveRequest { unix_ms, ago_ms }).await;
        coverage.is_ok_and(|it| it.get_ref().states.is_empty() && it.get_ref().before.is_none())
    }

    async fn at_time(&self, asked: ResolveRequest) -> Result<State<'a>, Failure> {
        const RECORD: &str = "the cluster's time index";
        let coverage = match self.cluster.care().resolve(asked).await {
            // An older release would resolve the time by an arbitrary member's clock.
            Err(status) if status.code() == Code::Unimplemented => Coverage::of(&[], asked.unix_ms),
            answer => answer.map_err(of_status)?.into_inner(),
        };
        let is_future = coverage.before.is_some() && coverage.after.is_none();
        let may_be_in_backup = coverage.states.is_empty() && !is_future;
        if may_be_in_backup && (self.backup.backup.is_some() || coverage.before.is_none()) {
            let why = format!(
                "the cluster cannot map {}{} to a revision, so a revision or a backup is required",
                time(coverage.unix_ms),
                coverage.after.map_or(String::new(), |it| format!(
                    " (the first covered time is {})",
                    time(it.unix_ms)
                ))
            );
            return self.restored(Moment::Time(coverage.unix_ms, None), &why).await;
        }
        self.at_revision(self.fallback.state(&coverage, RECORD)?.revision).await
    }

    async fn at_revision(&self, revision: i64) -> Result<State<'a>, Failure> {
        let probe = RangeRequest {
            key: self.probe.clone(),
            revision,
            count_only: true,
            ..Default::default()
        };
        match self.cluster.kv().range(probe).await {
            Ok(answer) if revision == 0 => {
                Ok(State::Here(self.cluster, answer.get_ref().header.unwrap_or_default().revision))
            }
            Ok(_) => Ok(State::Here(self.cluster, revision)),
            Err(status) if status.message().ends_with("has been compacted") => {
                let why = format!("revision {revision} has been compacted, so a backup is required");
                self.restored(Moment::Revision(revision), &why).await
            }
            Err(status) => Err(of_status(status)),
        }
    }

    async fn restored(&self, moment: Moment, why: &str) -> Result<State<'a>, Failure> {
        let choice = self.cluster.choice(self.backup, self.member.as_ref());
        let history = History::choose(&self.backup.open(why)?, &choice).await.map_err(failed)?;
        let plan =
            history.plan(self.fallback.goal(&history, moment).await?).await.map_err(failed)?;
        let scratch = Scratch::new(None)?;
        let restoration = Box::pin(restore(&plan, &scratch.storage()?)).await?;
        restoration
            .missing
            .iter()
            .for_each(|missing| eprintln!("Missing in the backup: {missing}."));
        State::restored(restoration, plan.line(), scratch)
    }
}

impl State<'_> {
    /// Wraps a store restored into a scratch directory.
    pub(crate) fn restored(
        restoration: Restoration,
        line: &Line,
        _scratch: Scratch,
    ) -> Result<Self, Failure> {
        let view = mvcc::View::new(restoration.storage().snapshot()).map_err(failed)?;
        Ok(State::Restored(Box::new(Restored { view, restoration, line: line.clone(), _scratch })))
    }

    pub(crate) fn revision(&self) -> i64 {
        match self {
            State::Here(_, revision) => *revision,
            State::Restored(restored) => restored.view.revision().get(),
        }
    }

    pub(crate) async fn range(&self, range: RangeRequest) -> Result<RangeResponse, Failure> {
        match self {
            State::Here(cluster, revision) => {
                let answer =
                    cluster.kv().range(RangeRequest { revision: *revision, ..range }).await;
                Ok(answer.map_err(of_status)?.into_inner())
            }
            State::Restored(restored) => restored.view.range(&range).map_err(failed),
        }
    }
}

impl std::fmt::Display for State<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let whence = if let State::Restored(_) = self { " (from the backup)" } else { "" };
        write!(f, "revision {}{whence}", self.revision())
    }
}
