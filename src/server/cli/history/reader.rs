//! A cluster as it was: from its own history while that reaches back, and otherwise from its
//! backup.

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

/// One member of a running cluster.
pub(crate) struct Cluster {
    pub(crate) wire: Session,
    /// What it said when it was reached.
    pub(crate) was: StatusResponse,
}

/// The keys at one revision.
pub(crate) enum State<'a> {
    Here(&'a Cluster, i64),
    Restored(Box<Restored>),
}

/// A copy in a temporary directory.
pub(crate) struct Restored {
    pub(crate) view: mvcc::View,
    pub(crate) restoration: Restoration,
    pub(crate) line: Line,
    _scratch: Scratch,
}

/// Finds the states of a cluster, within one prefix.
pub(crate) struct Past<'a> {
    cluster: &'a Cluster,
    /// What the member says of itself; `None` for an etcd.
    member: Option<MemberCare>,
    /// A key that this cluster itself holds, and so has its revisions.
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

    /// `None` for an etcd, or an older release.
    pub(crate) async fn status(
        &self,
        request: CareStatusRequest,
    ) -> Result<Option<Vec<MemberCare>>, Failure> {
        match self.care().status(request).await {
            Err(status) if status.code() == Code::Unimplemented => Ok(None),
            answer => Ok(Some(answer.map_err(of_status)?.into_inner().members)),
        }
    }

    /// What the member that was reached says of itself.
    pub(crate) async fn member(&self) -> Result<Option<MemberCare>, Failure> {
        let (all, id) =
            (self.status(Default::default()).await?, self.was.header.unwrap_or_default().member_id);
        Ok(all.into_iter().flatten().find(|member| member.id == id))
    }

    /// This cluster's own history in a backup, unless flags choose one.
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
    /// The member's data is in doubt, or keys with the prefix are another cluster's.
    pub(crate) async fn of(
        cluster: &'a Cluster,
        prefix: &str,
        backup: &'a Backup,
        fallback: Fallback,
    ) -> Result<Past<'a>, Failure> {
        let member = cluster.member().await?;
        let MemberCare { name, damage, standby_prefix, .. } = member.clone().unwrap_or_default();
        if !damage.is_empty() {
            return Err(failed(format!("the data of member {name} is in doubt: {damage}")));
        }
        if let Some(held) = standby_prefix.filter(|held| !prefix.starts_with(held)) {
            return Err(failed(format!(
                "this cluster has the past only of keys that begin with {held}; ask its source about others"
            )));
        }
        let probe =
            Bytes::copy_from_slice(if prefix.is_empty() { &[0] } else { prefix.as_bytes() });
        Ok(Past { cluster, member, probe, backup, fallback })
    }

    /// The current state for `None`. The backup is needed only for what the cluster no longer has.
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
                "this cluster had no keys of its source at that time; give a revision",
            ));
        }
        Ok(state)
    }

    /// Whether a moment is a time before all that the members remember.
    pub(crate) async fn is_before_memory(&self, moment: Moment) -> bool {
        let Moment::Time(unix_ms, ago_ms) = moment else { return false };
        let coverage = self.cluster.care().resolve(ResolveRequest { unix_ms, ago_ms }).await;
        coverage.is_ok_and(|it| it.get_ref().states.is_empty() && it.get_ref().before.is_none())
    }

    async fn at_time(&self, asked: ResolveRequest) -> Result<State<'a>, Failure> {
        const RECORD: &str = "the members' memory";
        let coverage = match self.cluster.care().resolve(asked).await {
            // An earlier release would answer by any member's clock.
            Err(status) if status.code() == Code::Unimplemented => Coverage::of(&[], asked.unix_ms),
            answer => answer.map_err(of_status)?.into_inner(),
        };
        let is_future = coverage.before.is_some() && coverage.after.is_none();
        let may_be_in_backup = coverage.states.is_empty() && !is_future;
        if may_be_in_backup && (self.backup.backup.is_some() || coverage.before.is_none()) {
            let why = format!(
                "no member remembers the revision of {}{}, so it takes a revision or a backup",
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
                let why = format!("revision {revision} has been compacted, so it takes a backup");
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
    /// The state of a store in a scratch directory.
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
