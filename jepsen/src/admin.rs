//! Admin RPCs used by the harness: status, hashes, maintenance and membership changes.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use orrery_proto::{
    care::{CareStatusRequest, care_client::CareClient},
    etcdserverpb::{
        DefragmentRequest, HashKvRequest, HashKvResponse, Member, MemberAddRequest,
        MemberListRequest, MemberPromoteRequest, MemberRemoveRequest, MoveLeaderRequest,
        RangeRequest, SnapshotRequest, StatusRequest, StatusResponse,
        cluster_client::ClusterClient, kv_client::KvClient, maintenance_client::MaintenanceClient,
    },
    read_mode::{ReadMode, ReadModeSet},
};
use tokio::time::{sleep, timeout};

use crate::{
    access::{self, operator},
    history::MemberIndex,
};

/// A member that does not respond within this time is considered down.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Longer than any admin RPC takes on a healthy cluster.
const TIMEOUT: Duration = Duration::from_secs(10);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub async fn status(member: MemberIndex) -> Result<StatusResponse> {
    let mut client = MaintenanceClient::new(operator(member));
    let resp = timeout(STATUS_TIMEOUT, client.status(StatusRequest {})).await;
    Ok(resp.context("timed out")??.into_inner())
}

/// Returns the member that claims leadership in the highest term.
pub async fn leader(members: &[MemberIndex]) -> Option<MemberIndex> {
    let requests = members.iter().map(|member| async move { (*member, status(*member).await) });
    let responses = futures::future::join_all(requests).await;
    let leaders = responses.into_iter().filter_map(|(member, resp)| {
        let resp = resp.ok()?;
        let id = resp.header.as_ref()?.member_id;
        (resp.leader == id && id != 0).then_some((resp.raft_term, member))
    });
    leaders.max().map(|(_, member)| member)
}

/// Waits for a leader.
///
/// # Errors
/// Fails if there is none within `deadline`.
pub async fn wait_for_leader(members: &[MemberIndex], deadline: Duration) -> Result<MemberIndex> {
    let start = Instant::now();
    while start.elapsed() < deadline {
        if let Some(member) = leader(members).await {
            return Ok(member);
        }
        sleep(POLL_INTERVAL).await;
    }
    bail!("no leader after {deadline:?}")
}

/// Returns the current revision, using a linearizable read on `member`.
pub async fn revision(member: MemberIndex) -> Result<i64> {
    let mut client = KvClient::new(operator(member));
    let request = RangeRequest { key: "\0".into(), ..Default::default() };
    let resp = timeout(TIMEOUT, client.range(request)).await.context("timed out")??;
    Ok(resp.into_inner().header.unwrap_or_default().revision)
}

pub async fn hash(member: MemberIndex, revision: i64) -> Result<HashKvResponse> {
    let mut client = MaintenanceClient::new(operator(member));
    let resp = timeout(TIMEOUT, client.hash_kv(HashKvRequest { revision })).await;
    Ok(resp.context("timed out")??.into_inner())
}

pub async fn defragment(member: MemberIndex) -> Result<()> {
    let mut client = MaintenanceClient::new(operator(member));
    let resp = timeout(TIMEOUT, client.defragment(DefragmentRequest {})).await;
    resp.context("timed out")??;
    Ok(())
}

/// Downloads a full snapshot and returns its size in bytes.
pub async fn snapshot(member: MemberIndex) -> Result<u64> {
    let mut client = MaintenanceClient::new(operator(member));
    let read = async {
        let mut bytes = 0;
        let mut chunks = client.snapshot(SnapshotRequest {}).await?.into_inner();
        while let Some(chunk) = chunks.message().await? {
            bytes += chunk.blob.len() as u64;
        }
        anyhow::Ok(bytes)
    };
    timeout(TIMEOUT, read).await.context("timed out")?
}

/// Sets the read mode, and waits until all `count` members use it.
///
/// # Errors
/// Fails if they do not, since the run would then test only the read index.
pub async fn set_read_mode(via: MemberIndex, mode: ReadMode, count: usize) -> Result<()> {
    let mut client = CareClient::new(operator(via));
    let set = async {
        client.set_read_mode(ReadModeSet { mode: mode.into() }).await?;
        loop {
            let members = client.status(CareStatusRequest::default()).await?.into_inner().members;
            let reads = members.into_iter().filter_map(|member| member.reads);
            if reads.filter(|r| r.mode() == mode && r.fallback.is_empty()).count() == count {
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(TIMEOUT, set).await.context("timed out")?
}

/// Transfers leadership.
pub async fn move_leader(from: MemberIndex, to: MemberIndex) -> Result<()> {
    let target_id = id(to).await?;
    let mut client = MaintenanceClient::new(operator(from));
    let resp = timeout(TIMEOUT, client.move_leader(MoveLeaderRequest { target_id })).await;
    resp.context("timed out")??;
    Ok(())
}

async fn id(member: MemberIndex) -> Result<u64> {
    Ok(status(member).await?.header.context("missing header")?.member_id)
}

pub async fn members(via: MemberIndex) -> Result<Vec<Member>> {
    let mut client = ClusterClient::new(operator(via));
    let request = MemberListRequest { linearizable: true };
    let resp = timeout(TIMEOUT, client.member_list(request)).await;
    Ok(resp.context("timed out")??.into_inner().members)
}

/// Removes a member, retrying until the cluster is healthy enough to allow it.
///
/// # Errors
/// Fails if no attempt succeeds within `deadline`.
pub async fn remove(via: MemberIndex, id: u64, deadline: Duration) -> Result<()> {
    let start = Instant::now();
    let mut client = ClusterClient::new(operator(via));
    loop {
        let error = match timeout(TIMEOUT, client.member_remove(MemberRemoveRequest { id })).await {
            Ok(Ok(_)) => return Ok(()),
            // An earlier attempt succeeded, but its response was lost.
            Ok(Err(status)) if status.code() == tonic::Code::NotFound => return Ok(()),
            Ok(Err(status)) => status.message().to_owned(),
            Err(_) => "timed out".to_owned(),
        };
        if start.elapsed() > deadline {
            bail!("not removed after {deadline:?}: {error}");
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Adds a learner, retrying while the cluster is unhealthy. Returns its ID.
///
/// # Errors
/// Fails on timeout or on any other rejection.
pub async fn add_learner(via: MemberIndex, member: MemberIndex, deadline: Duration) -> Result<u64> {
    let start = Instant::now();
    let mut client = ClusterClient::new(operator(via));
    let url = access::peer_url(member);
    let request = MemberAddRequest { peer_ur_ls: vec![url], is_learner: true };
    loop {
        let resp = timeout(TIMEOUT, client.member_add(request.clone())).await;
        match resp.context("timed out")? {
            Ok(resp) => {
                let added = resp.into_inner().member;
                return Ok(added.context("response has no member")?.id);
            }
            // Rejected without effect: some member has not been connected long enough.
            Err(status)
                if status.message().ends_with("unhealthy cluster")
                    && start.elapsed() < deadline =>
            {
                sleep(POLL_INTERVAL).await;
            }
            Err(status) => return Err(status.into()),
        }
    }
}

/// Promotes a learner, retrying until it has caught up.
///
/// # Errors
/// Fails if no attempt succeeds within `deadline`.
pub async fn promote(via: MemberIndex, id: u64, deadline: Duration) -> Result<()> {
    let start = Instant::now();
    let mut client = ClusterClient::new(operator(via));
    loop {
        let error = match timeout(TIMEOUT, client.member_promote(MemberPromoteRequest { id })).await
        {
            Ok(Ok(_)) => return Ok(()),
            Ok(Err(status)) => status.message().to_owned(),
            Err(_) => "timed out".to_owned(),
        };
        if start.elapsed() > deadline {
            bail!("not promoted after {deadline:?}: {error}");
        }
        sleep(POLL_INTERVAL).await;
    }
}
