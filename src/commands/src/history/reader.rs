//! Access to past states of a cluster: from its MVCC history if that is not compacted, otherwise
//! from its backup.

use bytes::Bytes;
use clap::Args;
use tonic::Code;

use crate::{scratch::Scratch, session::Session};
use orrery_backup::{BackupTimeline, History, HistoryFilter, Restore};
use orrery_cli::{
    client::{Connection, rpc_failure},
    failure::{Failure, failed},
};
use orrery_proto::{
    EtcdError,
    care::{CareStatusRequest, Coverage, MemberCare, ResolveRequest, care_client::CareClient},
    etcdserverpb::{
        Member, MemberListRequest, RangeRequest, RangeResponse, StatusRequest, StatusResponse,
        cluster_client::ClusterClient, kv_client::KvClient, maintenance_client::MaintenanceClient,
    },
    mark::format_time,
    mvccpb::KeyValue,
};
use orrery_restore::point_in_time::{BackupArgs, Fallback, PointInTime};
use orrery_tables::mvcc;
use orrery_types::ClusterId;

// The options that say where states are read from. clap would show a doc comment as help.
#[derive(Debug, Args)]
pub(crate) struct Sources {
    #[command(flatten)]
    fallback: Fallback,

    #[command(flatten, next_help_heading = "Connection options")]
    connection: Connection,

    #[command(flatten)]
    backup: BackupArgs,
}

impl Sources {
    pub(crate) async fn connect(&self) -> Result<Cluster, Failure> {
        Cluster::connect(&self.connection).await
    }
}

/// Client for one member of a running cluster.
pub(crate) struct Cluster {
    pub(crate) session: Session,
    /// The member's status at connection time.
    pub(crate) initial_status: StatusResponse,
}

/// The key space at one revision.
pub(crate) enum State<'a> {
    Live(&'a Cluster, i64),
    Restored(Box<RestoredState>),
}

/// A state restored from the backup into a temporary directory.
pub(crate) struct RestoredState {
    pub(crate) view: mvcc::View,
    pub(crate) restoration: Restore,
    pub(crate) timeline: BackupTimeline,
    _scratch: Scratch,
}

/// Resolves revisions and times to states of a cluster, for one key prefix.
pub(crate) struct StateResolver<'a> {
    cluster: &'a Cluster,
    /// The member's admin status; `None` for etcd.
    member: Option<MemberCare>,
    /// A key stored by this cluster rather than its source, so that reading it uses this cluster's
    /// revisions.
    probe: Bytes,
    backup: &'a BackupArgs,
    fallback: Fallback,
}

impl Cluster {
    pub(crate) async fn connect(connection: &Connection) -> Result<Cluster, Failure> {
        let channel = connection.dial_any().await?;
        let session = Session::open(channel, connection.login()?).await?;
        let status = MaintenanceClient::new(session.clone()).status(StatusRequest {}).await;
        Ok(Cluster { session, initial_status: status.map_err(rpc_failure)?.into_inner() })
    }

    pub(crate) fn kv(&self) -> KvClient<Session> {
        KvClient::new(self.session.clone()).max_decoding_message_size(usize::MAX)
    }

    pub(crate) fn admin(&self) -> CareClient<Session> {
        CareClient::new(self.session.clone()).max_decoding_message_size(usize::MAX)
    }

    /// Returns the members' admin status, or `None` for etcd.
    pub(crate) async fn status(
        &self,
        request: CareStatusRequest,
    ) -> Result<Option<Vec<MemberCare>>, Failure> {
        match self.admin().status(request).await {
            Err(status) if status.code() == Code::Unimplemented => Ok(None),
            resp => Ok(Some(resp.map_err(rpc_failure)?.into_inner().members)),
        }
    }

    /// Returns the name of every member, with its entry of `statuses` if it has one.
    pub(crate) async fn by_member<'a>(
        &self,
        statuses: &'a [MemberCare],
    ) -> Result<Vec<(String, Option<&'a MemberCare>)>, Failure> {
        let mut client = ClusterClient::new(self.session.clone());
        let list = client.member_list(MemberListRequest::default()).await.map_err(rpc_failure)?;
        let entry = |Member { id, name, .. }| {
            let name = if name.is_empty() { format!("{id:x}") } else { name };
            (name, statuses.iter().find(|status| status.id == id))
        };
        Ok(list.into_inner().members.into_iter().map(entry).collect())
    }

    /// Returns the admin status of the connected member.
    pub(crate) async fn member(&self) -> Result<Option<MemberCare>, Failure> {
        let members = self.status(Default::default()).await?;
        let id = self.initial_status.header.unwrap_or_default().member_id;
        Ok(members.into_iter().flatten().find(|member| member.id == id))
    }

    /// Selects this cluster's own history in a backup, unless flags select another.
    pub(crate) fn selector(
        &self,
        backup: &BackupArgs,
        member: Option<&MemberCare>,
    ) -> HistoryFilter {
        let own = Some(ClusterId(self.initial_status.header.unwrap_or_default().cluster_id));
        match backup.selector() {
            HistoryFilter { id: None, cluster, .. } if cluster.or(own) == own => {
                let owner = member.and_then(|member| member.owner.clone());
                HistoryFilter { cluster: own, id: None, owner }
            }
            explicit => explicit,
        }
    }
}

impl<'a> StateResolver<'a> {
    /// # Errors
    /// Fails if the member's data may be corrupt, or if the prefix belongs to the source cluster.
    pub(crate) async fn new(
        cluster: &'a Cluster,
        prefix: &str,
        &Sources { ref backup, fallback, .. }: &'a Sources,
    ) -> Result<StateResolver<'a>, Failure> {
        let member = cluster.member().await?;
        let MemberCare { name, damage, standby_prefix, .. } = member.clone().unwrap_or_default();
        if !damage.is_empty() {
            return Err(failed(format!("the data of member {name} may be corrupt: {damage}")));
        }
        if let Some(migrated) = standby_prefix.filter(|migrated| !prefix.starts_with(migrated)) {
            return Err(failed(format!(
                "this cluster has history only for keys under {migrated}; query its source for other keys"
            )));
        }
        let probe =
            Bytes::copy_from_slice(if prefix.is_empty() { &[0] } else { prefix.as_bytes() });
        Ok(StateResolver { cluster, member, probe, backup, fallback })
    }

    /// Returns the state at `point`, or the current state for `None`. Reads the backup only if the
    /// cluster no longer has that state.
    pub(crate) async fn state(&self, point: Option<PointInTime>) -> Result<State<'a>, Failure> {
        let state = match point {
            None => return self.at_revision(0).await,
            Some(PointInTime::Revision(revision)) => return self.at_revision(revision).await,
            Some(PointInTime::Time(unix_ms, ago_ms)) => {
                self.at_time(ResolveRequest { unix_ms, ago_ms }).await?
            }
        };
        let is_standby = self.member.as_ref().is_some_and(|member| member.standby_prefix.is_some());
        if state.revision() == 1 && is_standby {
            return Err(failed(
                "this cluster had not copied its source's keys at that time; specify a revision",
            ));
        }
        Ok(state)
    }

    /// Returns whether `point` is a time before the start of the members' time index.
    pub(crate) async fn predates_time_index(&self, point: PointInTime) -> bool {
        let PointInTime::Time(unix_ms, ago_ms) = point else { return false };
        let coverage = self.cluster.admin().resolve(ResolveRequest { unix_ms, ago_ms }).await;
        coverage.is_ok_and(|r| r.get_ref().states.is_empty() && r.get_ref().before.is_none())
    }

    async fn at_time(&self, req: ResolveRequest) -> Result<State<'a>, Failure> {
        const SOURCE: &str = "the cluster's time index";
        let coverage = match self.cluster.admin().resolve(req).await {
            // etcd has no time index.
            Err(status) if status.code() == Code::Unimplemented => {
                Coverage::resolve(&[], req.unix_ms)
            }
            resp => resp.map_err(rpc_failure)?.into_inner(),
        };
        let is_future = coverage.before.is_some() && coverage.after.is_none();
        let may_be_in_backup = coverage.states.is_empty() && !is_future;
        if may_be_in_backup && (self.backup.backup.is_some() || coverage.before.is_none()) {
            let first = coverage.after.map(|mark| format_time(mark.unix_ms));
            let reason = format!(
                "the cluster cannot map {}{} to a revision, so a revision or a backup is required",
                format_time(coverage.unix_ms),
                first.map_or(String::new(), |time| format!(" (the first covered time is {time})"))
            );
            return self.read_backup(PointInTime::Time(coverage.unix_ms, None), &reason).await;
        }
        self.at_revision(self.fallback.state(&coverage, SOURCE)?.revision).await
    }

    async fn at_revision(&self, revision: i64) -> Result<State<'a>, Failure> {
        let key = self.probe.clone();
        let probe = RangeRequest { key, revision, count_only: true, ..Default::default() };
        match self.cluster.kv().range(probe).await {
            Ok(resp) if revision == 0 => {
                Ok(State::Live(self.cluster, resp.get_ref().header.unwrap_or_default().revision))
            }
            Ok(_) => Ok(State::Live(self.cluster, revision)),
            Err(status) if EtcdError::of(&status) == Some(EtcdError::Compacted) => {
                let reason =
                    format!("revision {revision} has been compacted, so a backup is required");
                self.read_backup(PointInTime::Revision(revision), &reason).await
            }
            Err(status) => Err(rpc_failure(status)),
        }
    }

    async fn read_backup(&self, point: PointInTime, reason: &str) -> Result<State<'a>, Failure> {
        let selector = self.cluster.selector(self.backup, self.member.as_ref());
        let history =
            History::select(&self.backup.open(reason)?, &selector).await.map_err(failed)?;
        let plan =
            history.plan(self.fallback.resolve(&history, point).await?).await.map_err(failed)?;
        let scratch = Scratch::new(None)?;
        let restoration = Box::pin(orrery_restore::load(&plan, &scratch.storage()?)).await?;
        for missing in &restoration.missing {
            eprintln!("Missing in the backup: {missing}.");
        }
        State::restored(restoration, plan.timeline(), scratch)
    }
}

impl<'a> State<'a> {
    /// Returns the latest state. `probe` is a key that the user may read.
    pub(crate) async fn current(cluster: &'a Cluster, probe: &str) -> Result<Self, Failure> {
        let req = RangeRequest { key: probe.to_owned().into(), ..Default::default() };
        let header = State::Live(cluster, 0).range(req).await?.header;
        Ok(State::Live(cluster, header.unwrap_or_default().revision))
    }

    /// Wraps a store restored into a scratch directory.
    pub(crate) fn restored(
        restoration: Restore,
        timeline: &BackupTimeline,
        _scratch: Scratch,
    ) -> Result<Self, Failure> {
        let view = mvcc::View::new(restoration.storage().snapshot()).map_err(failed)?;
        let state = RestoredState { view, restoration, timeline: timeline.clone(), _scratch };
        Ok(State::Restored(Box::new(state)))
    }

    pub(crate) fn revision(&self) -> i64 {
        match self {
            State::Live(_, revision) => *revision,
            State::Restored(restored) => restored.view.revision().get(),
        }
    }

    pub(crate) async fn get(&self, key: &[u8]) -> Result<Option<KeyValue>, Failure> {
        let req = RangeRequest { key: Bytes::copy_from_slice(key), ..Default::default() };
        Ok(self.range(req).await?.kvs.pop())
    }

    pub(crate) async fn range(&self, range: RangeRequest) -> Result<RangeResponse, Failure> {
        match self {
            State::Live(cluster, revision) => {
                let resp = cluster.kv().range(RangeRequest { revision: *revision, ..range }).await;
                Ok(resp.map_err(rpc_failure)?.into_inner())
            }
            State::Restored(restored) => restored.view.range(&range).map_err(failed),
        }
    }
}

impl std::fmt::Display for State<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let origin = if let State::Restored(_) = self { " (from the backup)" } else { "" };
        write!(f, "revision {}{origin}", self.revision())
    }
}
