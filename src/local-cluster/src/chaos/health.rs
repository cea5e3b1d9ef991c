//! Polls the members' status to find the leader and to wait for the cluster to stabilize.

use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use futures::future::join_all;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

use crate::cluster_dir::{ClusterDir, State};
use orrery_proto::etcdserverpb::{StatusRequest, maintenance_client::MaintenanceClient};

/// Timeout of one status request.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// How long to wait for a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(30);

/// Time allowed for recovery, in addition to the required stable period.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(180);

/// How long a member may take to start.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Time allowed for a member to learn the leader after a fault ends.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(10);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Poll interval while waiting for a member to start.
const START_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Direct connections to all members, bypassing the simulated WAN.
pub(super) struct Members(Vec<(String, Channel)>);

/// A member's Raft status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RaftStatus {
    pub(super) id: u64,
    /// The leader according to this member; 0 if there is none.
    leader: u64,
    term: u64,
    /// Last log index.
    last: u64,
    applied: u64,
}

/// The state of a cluster whose members all report the same leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Agreement {
    leader: u64,
    /// The leader's last log index.
    last: u64,
    /// The lowest applied index of any member.
    applied: u64,
}

/// A period in which all members report the same leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct StablePeriod {
    start: Instant,
    /// The state at the start of the period.
    initial: Agreement,
}

impl Members {
    pub(super) fn new(output: &ClusterDir, state: &State) -> anyhow::Result<Members> {
        let specs = state.plan.members.iter().enumerate();
        // Witnesses do not serve clients, but they do respond to status requests.
        let channels = specs.map(|(i, spec)| {
            let channel = output.connect_lazily(&state.client_url(i));
            Ok((spec.name.clone(), channel.with_context(|| spec.name.clone())?))
        });
        Ok(Members(channels.collect::<anyhow::Result<_>>()?))
    }

    pub(super) fn channel(&self, name: &str) -> anyhow::Result<Channel> {
        let entry = self.0.iter().find(|(member, _)| member == name);
        Ok(entry.with_context(|| format!("unknown member {name}"))?.1.clone())
    }

    /// Returns a member's status, or `None` if it does not respond.
    pub(super) async fn status(&self, name: &str) -> Option<RaftStatus> {
        let mut client = MaintenanceClient::new(self.channel(name).ok()?);
        let status = timeout(STATUS_TIMEOUT, client.status(StatusRequest {})).await.ok()?.ok()?;
        let status = status.into_inner();
        Some(RaftStatus {
            id: status.header?.member_id,
            leader: status.leader,
            term: status.raft_term,
            last: status.raft_index,
            applied: status.raft_applied_index,
        })
    }

    /// Waits until all named members respond, or until [`START_TIMEOUT`].
    pub(super) async fn wait_up(&self, names: &[String]) {
        let all = join_all(names.iter().map(|name| async move {
            while self.status(name).await.is_none() {
                sleep(START_POLL_INTERVAL).await;
            }
        }));
        // `wait_stable` reports any members that are still down.
        let _ = timeout(START_TIMEOUT, all).await;
    }

    async fn statuses(&self) -> Vec<Option<RaftStatus>> {
        join_all(self.0.iter().map(|(name, _)| self.status(name))).await
    }

    /// Counts the named members that have a leader; partitioned members soon lose theirs. If fewer
    /// than `needed` do, waits for members that have only just recovered.
    pub(super) async fn count_with_leader(&self, names: &[&String], needed: usize) -> usize {
        let deadline = Instant::now() + REJOIN_TIMEOUT;
        loop {
            let statuses = join_all(names.iter().map(|name| self.status(name))).await;
            let count = statuses.iter().flatten().filter(|status| status.leader != 0).count();
            if count >= needed || names.len() < needed || Instant::now() > deadline {
                return count;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the member that claims leadership in the highest term. A partitioned former leader
    /// may still claim an earlier term.
    pub(super) async fn leader(&self) -> anyhow::Result<String> {
        let deadline = Instant::now() + LEADER_TIMEOUT;
        while Instant::now() < deadline {
            let statuses = self.statuses().await;
            let leaders = self.0.iter().zip(statuses).filter_map(|((name, _), status)| {
                let status = status.filter(|status| status.leader == status.id)?;
                Some((status.term, name))
            });
            if let Some((_, leader)) = leaders.max() {
                return Ok(leader.clone());
            }
            sleep(POLL_INTERVAL).await;
        }
        bail!("there has been no leader for {LEADER_TIMEOUT:?}")
    }

    /// Waits until all members have reported the same leader for `period` and have applied the log
    /// that it had at the start of that period.
    pub(super) async fn wait_stable(&self, period: Duration) -> anyhow::Result<()> {
        let deadline = Instant::now() + period + RECOVERY_TIMEOUT;
        let mut stable = None;
        loop {
            let statuses = self.statuses().await;
            let (now, agreement) = (Instant::now(), agreement(&statuses));
            stable = StablePeriod::next(stable, agreement, now);
            if let (Some(stable), Some(agreement)) = (stable, agreement)
                && stable.is_complete(agreement, now, period)
            {
                return Ok(());
            }
            if now > deadline {
                let down = self.0.iter().zip(&statuses).filter(|(_, status)| status.is_none());
                let down: Vec<&str> = down.map(|((name, _), _)| name.as_str()).collect();
                match down.as_slice() {
                    [] => bail!("the members did not converge"),
                    down => bail!("no response from {}", down.join(", ")),
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Returns `None` unless all members respond and report the same leader.
fn agreement(statuses: &[Option<RaftStatus>]) -> Option<Agreement> {
    let statuses: Vec<RaftStatus> = statuses.iter().copied().collect::<Option<_>>()?;
    let leader = statuses.iter().find(|status| status.leader == status.id)?;
    let agree = statuses.iter().all(|status| status.leader == leader.id);
    let applied = statuses.iter().map(|status| status.applied).min()?;
    agree.then_some(Agreement { leader: leader.id, last: leader.last, applied })
}

impl StablePeriod {
    /// Continues the period, restarts it if the leader changed, or ends it.
    fn next(prev: Option<Self>, agreement: Option<Agreement>, now: Instant) -> Option<Self> {
        let agreement = agreement?;
        let ongoing = prev.filter(|stable| stable.initial.leader == agreement.leader);
        Some(ongoing.unwrap_or(StablePeriod { start: now, initial: agreement }))
    }

    fn is_complete(self, agreement: Agreement, now: Instant, period: Duration) -> bool {
        now - self.start >= period && agreement.applied >= self.initial.last
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(id: u64, leader: u64, applied: u64) -> Option<RaftStatus> {
        Some(RaftStatus { id, leader, term: 1, last: 10, applied })
    }

    #[test]
    fn agreement_requires_all_members_and_one_leader() {
        let all = [status(1, 2, 8), status(2, 2, 10), status(3, 2, 9)];
        let expected = Some(Agreement { leader: 2, last: 10, applied: 8 });
        assert_eq!(agreement(&all), expected);
        assert_eq!(agreement(&[all[0], all[1], None]), None);
        assert_eq!(agreement(&[all[0], all[1], status(3, 0, 9)]), None);
        assert_eq!(agreement(&[all[0], all[2]]), None);
    }

    #[test]
    fn stable_period_requires_same_leader_and_catch_up() {
        const SECOND: Duration = Duration::from_secs(1);
        let start = Instant::now();
        let agreement = |leader, last, applied| Agreement { leader, last, applied };
        let stable = StablePeriod::next(None, Some(agreement(1, 10, 4)), start).unwrap();
        let later = start + 5 * SECOND;
        let next = StablePeriod::next(Some(stable), Some(agreement(1, 20, 9)), later);
        assert_eq!(next, Some(stable));
        assert!(!stable.is_complete(agreement(1, 20, 9), later, 5 * SECOND));
        assert!(!stable.is_complete(agreement(1, 20, 10), later, 6 * SECOND));
        assert!(stable.is_complete(agreement(1, 20, 10), later, 5 * SECOND));
        let other = StablePeriod::next(Some(stable), Some(agreement(2, 20, 20)), later).unwrap();
        assert_eq!(other.start, later);
        assert_eq!(StablePeriod::next(Some(stable), None, later), None);
    }
}
