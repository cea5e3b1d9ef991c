//! Admin RPCs used by the harness: status, hashes, maintenance and membership changes.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use base::proto::etcdserverpb::{
    DefragmentRequest, HashKvRequest, HashKvResponse, Member, MemberAddRequest, MemberListRequest,
    MemberPromoteRequest, MemberRemoveRequest, MoveLeaderRequest, RangeRequest, SnapshotRequest,
    StatusRequest, StatusResponse, cluster_client::ClusterClient, kv_client::KvClient,
    maintenance_client::MaintenanceClient,
};
use tokio::time::{sleep, timeout};

use crate::{
    access::{self, operator},
    history::MemberIndex,
};

/// A member that does not respond within this time is considered down.
const PATIENCE: Duration = Duration::from_secs(1);

/// Longer than any admin RPC takes on a healthy cluster.
const WORK: Duration = Duration::from_secs(10);

const POLL: Duration = Duration::from_millis(50);

pub async fn status(member: MemberIndex) -> Result<StatusResponse> {
    let mut client = MaintenanceClient::new(operator(member));
    let answer = timeout(PATIENCE, client.status(StatusRequest {})).await;
    Ok(answer.context("timed out")??.into_inner())
}

/// Returns the member that claims leadership in the highest term.
pub async fn leader(members: &[MemberIndex]) -> Option<MemberIndex> {
    let asked = members.iter().map(|at| async move { (*at, status(*at).await) });
    let answers = futures::future::join_all(asked).await;
    let leading = answers.into_iter().filter_map(|(at, answer)| {
        let answer = answer.ok()?;
        let own = answer.header.as_ref()?.member_id;
        (answer.leader == own && own != 0).then_some((answer.raft_term, at))
    });
    leading.max().map(|(_, at)| at)
}

/// Waits for a leader.
///
/// # Errors
/// Fails if there is none within `deadline`.
pub async fn some_leader(members: &[MemberIndex], deadline: Duration) -> Result<MemberIndex> {
    let begin = Instant::now();
    while begin.elapsed() < deadline {
        if let Some(at) = leader(members).await {
            return Ok(at);
        }
        sleep(POLL).await;
    }
    bail!("no leader after {deadline:?}")
}

/// Returns the current revision, using a linearizable read on `member`.
pub async fn revision(member: MemberIndex) -> Result<i64> {
    let mut client = KvClient::new(operator(member));
    let request = RangeRequest { key: "\0".into(), ..Default::default() };
    let answer = timeout(WORK, client.range(request)).await.context("timed out")??;
    Ok(answer.into_inner().header.unwrap_or_default().revision)
}

pub async fn hash(member: MemberIndex, revision: i64) -> Result<HashKvResponse> {
    let mut client = MaintenanceClient::new(operator(member));
    let answer = timeout(WORK, client.hash_kv(HashKvRequest { revision })).await;
    Ok(answer.context("timed out")??.into_inner())
}

pub async fn defragment(member: MemberIndex) -> Result<()> {
    let mut client = MaintenanceClient::new(operator(member));
    let answer = timeout(WORK, client.defragment(DefragmentRequest {})).await;
    answer.context("timed out")??;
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
    timeout(WORK, read).await.context("timed out")?
}

/// Transfers leadership.
pub async fn move_leader(from: MemberIndex, to: MemberIndex) -> Result<()> {
    let target_id = id(to).await?;
    let mut client = MaintenanceClient::new(operator(from));
    let answer = timeout(WORK, client.move_leader(MoveLeaderRequest { target_id })).await;
    answer.context("timed out")??;
    Ok(())
}

async fn id(member: MemberIndex) -> Result<u64> {
    Ok(status(member).await?.header.context("missing header")?.member_id)
}

pub async fn members(through: MemberIndex) -> Result<Vec<Member>> {
    let mut client = ClusterClient::new(operator(through));
    let request = MemberListRequest { linearizable: true };
    let answer = timeout(WORK, client.member_list(request)).await;
    Ok(answer.context("timed out")??.into_inner().members)
}

/// Removes a member, retrying until the cluster is healthy enough to allow it.
///
/// # Errors
/// Fails if no attempt succeeds within `deadline`.
pub async fn remove(through: MemberIndex, id: u64, deadline: Duration) -> Result<()> {
    let begin = Instant::now();
    let mut client = ClusterClient::new(operator(through));
    loop {
        let error = match timeout(WORK, client.member_remove(MemberRemoveRequest { id })).await {
            Ok(Ok(_)) => return Ok(()),
            // An earlier attempt succeeded, but its response was lost.
            Ok(Err(status)) if status.code() == tonic::Code::NotFound => return Ok(()),
            Ok(Err(status)) => status.message().to_owned(),
            Err(_) => "timed out".to_owned(),
        };
        if begin.elapsed() > deadline {
            bail!("not removed after {deadline:?}: {error}");
        }
        sleep(POLL).await;
    }
}

/// Adds a learner, retrying while the cluster is unhealthy. Returns its ID.
///
/// # Errors
/// Fails on timeout or on any other rejection.
pub async fn add_learner(
    through: MemberIndex,
    member: MemberIndex,
    deadline: Duration,
) -> Result<u64> {
    let begin = Instant::now();
    let mut client = ClusterClient::new(operator(through));
    let url = access::peer_url(member);
    let request = MemberAddRequest { peer_ur_ls: vec![url], is_learner: true };
    loop {
        let answer = timeout(WORK, client.member_add(request.clone())).await;
        match answer.context("timed out")? {
            Ok(answer) => {
                let added = answer.into_inner().member;
                return Ok(added.context("response has no member")?.id);
            }
            // Rejected without effect: some member has not been connected long enough.
            Err(status)
                if status.message().ends_with("unhealthy cluster")
                    && begin.elapsed() < deadline =>
            {
                sleep(POLL).await;
            }
            Err(status) => return Err(status.into()),
        }
    }
}

/// Promotes a learner, retrying until it has caught up.
///
/// # Errors
/// Fails if no attempt succeeds within `deadline`.
pub async fn promote(through: MemberIndex, id: u64, deadline: Duration) -> Result<()> {
    let begin = Instant::now();
    let mut client = ClusterClient::new(operator(through));
    loop {
        let error = match timeout(WORK, client.member_promote(MemberPromoteRequest { id })).await {
            Ok(Ok(_)) => return Ok(()),
            Ok(Err(status)) => status.message().to_owned(),
            Err(_) => "timed out".to_owned(),
        };
        if begin.elapsed() > deadline {
            bail!("not promoted after {deadline:?}: {error}");
        }
        sleep(POLL).await;
    }
}
