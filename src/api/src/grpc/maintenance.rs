//! The Maintenance service.

use std::time::Instant;

use tokio::sync::Semaphore;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};
use tracing::{info, warn};

use crate::grpc::{
    RpcResult, credentials, downgrade::downgrade, error::RpcError, header::Header,
    offload::holding, snapshot, version,
};
use orrery_member::{Admission, Membership, Node, StatusHandle};
use orrery_proto::etcdserverpb::{
    AlarmRequest, AlarmResponse, DefragmentRequest, DefragmentResponse, DowngradeInfo,
    DowngradeRequest, DowngradeResponse, HashKvRequest, HashKvResponse, HashRequest, HashResponse,
    MoveLeaderRequest, MoveLeaderResponse, SnapshotRequest, SnapshotResponse, StatusRequest,
    StatusResponse, alarm_request::AlarmAction, maintenance_server,
};
use orrery_requests::{
    Downgrades, Error, Freshness, Quota, Reader, RequiredRole, SnapshotExporter, redirect,
    uncancelled,
};
use orrery_tables::alarm::{Alarm, Kind};
use orrery_telemetry::METRICS;
use orrery_types::{MemberId, Revision, Version};

/// The request header that asks for a snapshot of the member's own state, without a quorum.
pub const ALLOW_STALE_HEADER: &str = "x-allow-stale";

/// With that header, root's `NAME:PASSWORD`, because no token can be issued without a quorum.
pub const LOGIN_HEADER: &str = "x-login-bin";

/// Limits the hashes of the whole store in progress. Each holds several rows in memory, and may go
/// on after its call is cancelled.
static HASH_TURNS: Semaphore = Semaphore::const_new(2);

pub(crate) struct Maintenance {
    status: StatusHandle,
    reader: Reader,
    membership: Membership,
    downgrades: Downgrades,
    quota: Quota,
    exporter: SnapshotExporter,
    router: orrery_member::RequestRouter,
    admission: Admission,
    header: Header,
}

impl Maintenance {
    pub(crate) fn new(node: &Node, header: Header) -> Maintenance {
        Maintenance {
            status: node.status.clone(),
            reader: node.reader.clone(),
            membership: node.membership.clone(),
            downgrades: node.downgrades.clone(),
            quota: node.quota.clone(),
            exporter: node.exporter.clone(),
            router: node.router.clone(),
            admission: node.admission.clone(),
            header,
        }
    }
}

impl maintenance_server::Maintenance for Maintenance {
    async fn status(&self, _: Request<StatusRequest>) -> RpcResult<StatusResponse> {
        let header = self.header.latest().await?;
        Ok(Response::new(StatusResponse { header, ..status_response(&self.status.current()) }))
    }

    async fn hash_kv(&self, req: Request<HashKvRequest>) -> RpcResult<HashKvResponse> {
        let turn = HASH_TURNS.acquire().await;
        let reader = self.reader.clone();
        let hash = uncancelled(async move {
            let _turn = turn;
            reader.hash_kv(req.into_inner().revision).await
        });
        let (result, rev) = hash.await?;
        let header = self.header.at(rev);
        Ok(Response::new(HashKvResponse {
            header,
            hash: result.hash,
            // etcd reports -1 before the first compaction.
            compact_revision: result.compact_revision.map_or(-1, Revision::get),
            hash_revision: result.hash_revision,
        }))
    }

    /// The response has no header, as in etcd.
    async fn move_leader(&self, req: Request<MoveLeaderRequest>) -> RpcResult<MoveLeaderResponse> {
        redirect::begin_effect();
        self.membership.move_leader(MemberId(req.into_inner().target_id)).await?;
        Ok(Response::new(MoveLeaderResponse { header: None }))
    }

    /// Listing alarms is linearizable, as in etcd, where it goes through the log.
    async fn alarm(&self, req: Request<AlarmRequest>) -> RpcResult<AlarmResponse> {
        let creds = credentials::extract(&req);
        let req = req.into_inner();
        let action = AlarmAction::try_from(req.action);
        let role = match action {
            Ok(AlarmAction::Get) => RequiredRole::User,
            Ok(AlarmAction::Activate | AlarmAction::Deactivate) | Err(_) => {
                RequiredRole::LinearizableRoot
            }
        };
        self.admission.require(&creds, role).await?;
        let mut response = match action {
            Ok(AlarmAction::Get) => {
                let view = self.reader.view(Freshness::Linearizable).await?;
                let alarms = view.alarms().map_err(Error::from)?;
                let alarms = alarms.list(Kind::from_wire(req.alarm));
                AlarmResponse { header: self.header.at(view.keys().revision()), alarms }
            }
            Ok(AlarmAction::Activate | AlarmAction::Deactivate) => {
                let permit = self.admission.admit_root(&creds).await?;
                self.router.propose(&permit, req).await?
            }
            Err(_) => AlarmResponse { header: self.header.latest().await?, alarms: Vec::new() },
        };
        self.header.fill(&mut response.header);
        Ok(Response::new(response))
    }

    /// The response has no header, as in etcd.
    async fn defragment(&self, _: Request<DefragmentRequest>) -> RpcResult<DefragmentResponse> {
        info!("starting defragment");
        let quota = self.quota.clone();
        // It often outlasts the client's deadline, and its outcome is logged even then.
        uncancelled(async move {
            let done = quota.defragment().await;
            done.inspect(|()| info!("finished defragment"))
                .inspect_err(|error| warn!(%error, "failed to defragment"))
        })
        .await?;
        Ok(Response::new(DefragmentResponse { header: None }))
    }

    /// The hash depends on the local storage layout, so it is not comparable between members.
    async fn hash(&self, _: Request<HashRequest>) -> RpcResult<HashResponse> {
        let turn = HASH_TURNS.acquire().await;
        let view = self.reader.view(Freshness::Any).await?;
        let header = self.header.at(view.keys().revision());
        let _guard = view.keys().snapshot().cancel_on_drop();
        let hash = holding(turn, move || {
            let start = Instant::now();
            let hash = view.checksum()?;
            METRICS.keys.hash.observe(start.elapsed());
            Ok(hash)
        })
        .await?;
        Ok(Response::new(HashResponse { header, hash }))
    }

    type SnapshotStream = ReceiverStream<Result<SnapshotResponse, Status>>;

    async fn snapshot(&self, req: Request<SnapshotRequest>) -> RpcResult<Self::SnapshotStream> {
        let creds = credentials::extract(&req);
        if req.metadata().contains_key(ALLOW_STALE_HEADER) {
            let login = req.metadata().get_bin(LOGIN_HEADER).and_then(|it| it.to_bytes().ok());
            let login = String::from_utf8_lossy(login.as_deref().unwrap_or_default());
            let (user, password) = login.split_once(':').unwrap_or_default();
            self.admission.require_root(&creds, user, password).await?;
        } else {
            self.admission.require(&creds, RequiredRole::Root).await?;
            let confirmed = self.reader.wait_fresh(Freshness::Linearizable, None).await;
            confirmed.map_err(|_| RpcError::SnapshotUnconfirmed)?;
        }
        self.router.check_readable()?;
        Ok(Response::new(snapshot::stream(self.exporter.save().await?)))
    }

    async fn downgrade(&self, req: Request<DowngradeRequest>) -> RpcResult<DowngradeResponse> {
        let version = downgrade(&self.downgrades, req.get_ref()).await?;
        let header = self.header.latest().await?;
        Ok(Response::new(DowngradeResponse { header, version }))
    }
}

/// Builds the response, except for its header.
fn status_response(status: &orrery_member::Status) -> StatusResponse {
    let no_leader = || Status::from(Error::NoLeader).message().to_owned();
    let no_leader = status.leader.is_none().then(no_leader);
    let alarms = status.alarms.iter().map(format_alarm);
    StatusResponse {
        header: None,
        version: version::SERVER.to_owned(),
        db_size: to_i64(status.sizes.on_disk),
        leader: status.leader.map_or(0, |leader| leader.0),
        raft_index: status.committed_index,
        raft_term: status.term,
        raft_applied_index: status.applied_index,
        errors: no_leader.into_iter().chain(alarms).collect(),
        db_size_in_use: to_i64(status.sizes.in_use),
        is_learner: status.is_learner,
        storage_version: version_string(status.versions.storage()),
        db_size_quota: status.quota_bytes,
        downgrade_info: Some(DowngradeInfo {
            enabled: status.versions.downgrade.is_some(),
            target_version: version_string(status.versions.downgrade),
        }),
    }
}

/// Formats `version`, or returns an empty string.
fn version_string(version: Option<Version>) -> String {
    version.map(|version| version.to_string()).unwrap_or_default()
}

/// Formats an alarm as Go's protobuf text format does, omitting a zero member id.
fn format_alarm(Alarm { member, kind }: Alarm) -> String {
    let member = (member.0 != 0).then(|| format!("memberID:{}", member.0));
    let kind = format!("alarm:{}", kind.name());
    member.into_iter().chain([kind]).collect::<Vec<_>>().join(" ")
}

fn to_i64(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use orrery_storage::Sizes;
    use orrery_tables::membership::Versions;

    #[test]
    fn status_reports_member_state_and_missing_leader() {
        let status = orrery_member::Status {
            leader: None,
            term: 7,
            committed_index: 12,
            applied_index: 11,
            is_learner: true,
            sizes: Sizes { on_disk: 4096, in_use: 1024 },
            quota_bytes: 2 << 30,
            versions: Versions { cluster: Version::parse("3.7"), downgrade: None },
            alarms: Arc::default(),
        };
        let expected = StatusResponse {
            header: None,
            version: "3.7.0".to_owned(),
            db_size: 4096,
            leader: 0,
            raft_index: 12,
            raft_term: 7,
            raft_applied_index: 11,
            errors: vec!["etcdserver: no leader".to_owned()],
            db_size_in_use: 1024,
            is_learner: true,
            storage_version: "3.7.0".to_owned(),
            db_size_quota: 2 << 30,
            downgrade_info: Some(DowngradeInfo::default()),
        };
        assert_eq!(status_response(&status), expected);
        let with_leader = orrery_member::Status { leader: Some(MemberId(9)), ..status };
        let expected = StatusResponse { leader: 9, errors: Vec::new(), ..expected };
        assert_eq!(status_response(&with_leader), expected);
        let target = Version::parse("3.6");
        let versions = Versions { cluster: target, downgrade: target };
        let downgrading = orrery_member::Status { versions, ..with_leader };
        let info = DowngradeInfo { enabled: true, target_version: "3.6.0".to_owned() };
        let storage_version = "3.6.0".to_owned();
        let expected = StatusResponse { storage_version, downgrade_info: Some(info), ..expected };
        assert_eq!(status_response(&downgrading), expected);
    }
}
