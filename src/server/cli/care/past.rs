//! A cluster as it was: from its own history while that reaches back, and otherwise from its
//! backup.

use std::{fs::Permissions, os::unix::fs::PermissionsExt};

use bytes::Bytes;
use tempfile::TempDir;
use tonic::{Code, service::interceptor::InterceptedService, transport::Channel};

use super::{Backup, restore::restore};
use crate::{
    backup::{Goal, Plan, Restoration},
    mvcc,
    storage::{Place, Storage},
};
use base::{
    proto::{
        care::{CareStatusRequest, MemberCare, MomentRequest, care_client::CareClient},
        etcdserverpb::{
            RangeRequest, RangeResponse, StatusRequest, StatusResponse, kv_client::KvClient,
            maintenance_client::MaintenanceClient,
        },
        mvccpb::KeyValue,
    },
    tool::{
        client::{AsUser, Connection, of_status},
        failure::{Failure, failed},
    },
    types::ClusterId,
};

const PAGE_KEYS: i64 = 1000;

pub(super) type Wire = InterceptedService<Channel, AsUser>;

/// One member of a running cluster.
pub(super) struct Cluster {
    pub(super) wire: Wire,
    /// What it said when it was reached.
    pub(super) was: StatusResponse,
}

/// The keys at one revision.
pub(super) enum State<'a> {
    Here(&'a Cluster, i64),
    Restored(Box<Restored>),
}

/// A copy in a temporary directory.
pub(super) struct Restored {
    pub(super) view: mvcc::View,
    pub(super) restoration: Restoration,
    pub(super) plan: Plan,
    _dir: TempDir,
}

impl Cluster {
    pub(super) async fn reach(connection: &Connection) -> Result<Cluster, Failure> {
        let channel = connection.dial_any().await?;
        let wire = InterceptedService::new(channel.clone(), connection.as_user(channel).await?);
        let was = MaintenanceClient::new(wire.clone())
            .status(StatusRequest {})
            .await
            .map_err(of_status)?;
        Ok(Cluster { wire, was: was.into_inner() })
    }

    pub(super) fn kv(&self) -> KvClient<Wire> {
        KvClient::new(self.wire.clone()).max_decoding_message_size(usize::MAX)
    }

    pub(super) fn care(&self) -> CareClient<Wire> {
        CareClient::new(self.wire.clone()).max_decoding_message_size(usize::MAX)
    }

    /// `None` for an etcd, or an older release.
    pub(super) async fn status(&self) -> Result<Option<Vec<MemberCare>>, Failure> {
        match self.care().status(CareStatusRequest {}).await {
            Err(status) if status.code() == Code::Unimplemented => Ok(None),
            answer => Ok(Some(answer.map_err(of_status)?.into_inner().members)),
        }
    }

    /// `backup` is needed only for what the cluster itself no longer has.
    pub(super) async fn state(&self, goal: Goal, backup: &Backup) -> Result<State<'_>, Failure> {
        let revision = match goal {
            Goal::Revision(revision) => revision,
            Goal::Time(unix_ms) => match self.care().moment(MomentRequest { unix_ms }).await {
                Ok(mark) if mark.get_ref().revision > 0 => mark.get_ref().revision,
                Err(status) if status.code() != Code::Unimplemented => {
                    return Err(of_status(status));
                }
                Ok(_) | Err(_) => {
                    let why = format!(
                        "no member remembers the revision of {goal}, so it takes a revision or a backup"
                    );
                    return self.restored(goal, backup, &why).await;
                }
            },
            Goal::Newest | Goal::Index(_) => 0,
        };
        let any =
            RangeRequest { key: Bytes::from_static(&[0]), revision, ..RangeRequest::default() };
        match self.kv().range(any).await {
            Ok(answer) if revision == 0 => {
                Ok(State::Here(self, answer.get_ref().header.unwrap_or_default().revision))
            }
            Ok(_) => Ok(State::Here(self, revision)),
            Err(status) if status.message().ends_with("has been compacted") => {
                let why = format!("revision {revision} has been compacted, so it takes a backup");
                self.restored(Goal::Revision(revision), backup, &why).await
            }
            Err(status) => Err(of_status(status)),
        }
    }

    async fn restored(&self, goal: Goal, backup: &Backup, why: &str) -> Result<State<'_>, Failure> {
        let cluster =
            backup.cluster.unwrap_or(ClusterId(self.was.header.unwrap_or_default().cluster_id));
        let plan = Plan::find(&backup.open(why)?, Some(cluster), goal).await.map_err(failed)?;
        plan.stretch
            .missing
            .iter()
            .for_each(|missing| eprintln!("Missing in the backup: {missing}."));
        let dir = tempfile::Builder::new()
            .prefix("orrery-past-")
            .permissions(Permissions::from_mode(0o700))
            .tempdir()
            .map_err(failed)?;
        let storage = Storage::open(Place::Directory(dir.path())).map_err(failed)?;
        let restoration = restore(&plan, &storage).await?;
        let view = mvcc::View::new(storage.snapshot()).map_err(failed)?;
        Ok(State::Restored(Box::new(Restored { view, restoration, plan, _dir: dir })))
    }
}

impl State<'_> {
    pub(super) fn revision(&self) -> i64 {
        match self {
            State::Here(_, revision) => *revision,
            State::Restored(restored) => restored.view.revision().get(),
        }
    }

    pub(super) async fn range(&self, range: RangeRequest) -> Result<RangeResponse, Failure> {
        match self {
            State::Here(cluster, revision) => {
                let answer =
                    cluster.kv().range(RangeRequest { revision: *revision, ..range }).await;
                Ok(answer.map_err(of_status)?.into_inner())
            }
            State::Restored(restored) => restored.view.range(&range).map_err(failed),
        }
    }

    /// All of a range, page by page.
    pub(super) async fn read(
        &self,
        (key, range_end): (Bytes, Bytes),
    ) -> Result<Vec<KeyValue>, Failure> {
        let (mut next, mut all) = (
            RangeRequest { key, range_end, limit: PAGE_KEYS, ..RangeRequest::default() },
            Vec::new(),
        );
        loop {
            let page = self.range(next.clone()).await?;
            all.extend(page.kvs);
            match all.last().filter(|_| page.more) {
                Some(last) => next.key = [&last.key[..], &[0]].concat().into(),
                None => return Ok(all),
            }
        }
    }
}

impl std::fmt::Display for State<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let whence = if let State::Restored(_) = self { " (from the backup)" } else { "" };
        write!(f, "revision {}{whence}", self.revision())
    }
}
