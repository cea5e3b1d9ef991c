//! Polls the members' status to find the leader and to wait for the cluster to stabilize.

use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use futures::future::join_all;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

use crate::cluster_dir::{Output, State};
use base::proto::etcdserverpb::{StatusRequest, maintenance_client::MaintenanceClient};

/// Timeout of one status request.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// How long to wait for a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(30);

/// Time allowed for recovery, in addition to the required stable period.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(180);

/// How long a member may take to start.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Time allowed for a member to learn the leader after a fault ends.
const RETURN_TIMEOUT: Duration = Duration::from_secs(10);

const PAUSE: Duration = Duration::from_millis(100);

/// Poll interval while waiting for a member to start.
const LOOK: Duration = Duration::from_millis(20);

/// Direct connections to all members, bypassing the simulated WAN.
pub(super) struct Members(Vec<(String, Channel)>);

/// A member's Raft status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Standing {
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
struct Agreed {
    leader: u64,
    /// The leader's last log index.
    last: u64,
    /// The lowest applied index of any member.
    applied: u64,
}

/// A period in which all members report the same leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Calm {
    began: Instant,
    /// The state at the start of the period.
    with: Agreed,
}

impl Members {
    pub(super) fn of(output: &Output, state: &State) -> anyhow::Result<Members> {
        let seats = state.plan.members.iter().enumerate();
        // Witnesses do not serve clients, but they do respond to status requests.
        let channels = seats.map(|(at, seat)| {
            let channel = output.connect_lazily(&state.client_url(at));
            Ok((seat.name.clone(), channel.with_context(|| seat.name.clone())?))
        });
        Ok(Members(channels.collect::<anyhow::Result<_>>()?))
    }

    pub(super) fn channel(&self, name: &str) -> anyhow::Result<Channel> {
        let found = self.0.iter().find(|(member, _)| member == name);
        Ok(found.with_context(|| format!("unknown member {name}"))?.1.clone())
    }

    /// Returns a member's status, or `None` if it does not respond.
    pub(super) async fn standing(&self, name: &str) -> Option<Standing> {
        let mut client = MaintenanceClient::new(self.channel(name).ok()?);
        let status = timeout(STATUS_TIMEOUT, client.status(StatusRequest {})).await.ok()?.ok()?;
        let status = status.into_inner();
        Some(Standing {
            id: status.header?.member_id,
            leader: status.leader,
            term: status.raft_term,
            last: status.raft_index,
            applied: status.raft_applied_index,
        })
    }

    /// Waits until all named members respond, or until [`START_TIMEOUT`].
    pub(super) async fn answer(&self, names: &[String]) {
        let all = join_all(names.iter().map(|name| async move {
            while self.standing(name).await.is_none() {
                sleep(LOOK).await;
            }
        }));
        // `wait_stable` reports any members that are still down.
        let _ = timeout(START_TIMEOUT, all).await;
    }

    async fn standings(&self) -> Vec<Option<Standing>> {
        join_all(self.0.iter().map(|(name, _)| self.standing(name))).await
    }

    /// Counts the named members that have a leader; partitioned members soon lose theirs. If fewer
    /// than `needed` do, waits for members that have only just recovered.
    pub(super) async fn led(&self, names: &[&String], enough: usize) -> usize {
        let deadline = Instant::now() + RETURN_TIMEOUT;
        loop {
            let standings = join_all(names.iter().map(|name| self.standing(name))).await;
            let led = standings.iter().flatten().filter(|standing| standing.leader != 0).count();
            if led >= enough || names.len() < enough || Instant::now() > deadline {
                return led;
            }
            sleep(PAUSE).await;
        }
    }

    /// Returns the member that claims leadership in the highest term. A partitioned former leader
    /// may still claim an earlier term.
    pub(super) async fn leader(&self) -> anyhow::Result<String> {
        let deadline = Instant::now() + LEADER_TIMEOUT;
        while Instant::now() < deadline {
            let standings = self.standings().await;
            let leaders = self.0.iter().zip(standings).filter_map(|((name, _), standing)| {
                let standing = standing.filter(|it| it.leader == it.id)?;
                Some((standing.term, name))
            });
            if let Some((_, leader)) = leaders.max() {
                return Ok(leader.clone());
            }
            sleep(PAUSE).await;
        }
        bail!("there has been no leader for {LEADER_TIMEOUT:?}")
    }

    /// Waits until all members have reported the same leader for `period` and have applied the log
    /// that it had at the start of that period.
    pub(super) async fn be_calm(&self, lasting: Duration) -> anyhow::Result<()> {
        let deadline = Instant::now() + lasting + RECOVERY_TIMEOUT;
        let mut calm = None;
        loop {
            let standings = self.standings().await;
            let (now, agreed) = (Instant::now(), agreed(&standings));
            calm = Calm::next(calm, agreed, now);
            if let (Some(calm), Some(agreed)) = (calm, agreed)
                && calm.is_enough(agreed, now, lasting)
            {
                return Ok(());
            }
            if now > deadline {
                let silent = self.0.iter().zip(&standings).filter(|(_, it)| it.is_none());
                let silent: Vec<&str> = silent.map(|((name, _), _)| name.as_str()).collect();
                match silent.as_slice() {
                    [] => bail!("the members did not converge"),
                    silent => bail!("no response from {}", silent.join(", ")),
                }
            }
            sleep(PAUSE).await;
        }
    }
}

/// Returns `None` unless all members respond and report the same leader.
fn agreed(standings: &[Option<Standing>]) -> Option<Agreed> {
    let standings: Vec<Standing> = standings.iter().copied().collect::<Option<_>>()?;
    let leader = standings.iter().find(|it| it.leader == it.id)?;
    let agree = standings.iter().all(|it| it.leader == leader.id);
    let applied = standings.iter().map(|it| it.applied).min()?;
    agree.then_some(Agreed { leader: leader.id, last: leader.last, applied })
}

impl Calm {
    /// Continues the period, restarts it if the leader changed, or ends it.
    fn next(before: Option<Calm>, agreed: Option<Agreed>, now: Instant) -> Option<Calm> {
        let agreed = agreed?;
        let lasts = before.filter(|calm| calm.with.leader == agreed.leader);
        Some(lasts.unwrap_or(Calm { began: now, with: agreed }))
    }

    fn is_enough(self, agreed: Agreed, now: Instant, lasting: Duration) -> bool {
        now - self.began >= lasting && agreed.applied >= self.with.last
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn standing(id: u64, leader: u64, applied: u64) -> Option<Standing> {
        Some(Standing { id, leader, term: 1, last: 10, applied })
    }

    #[test]
    fn members_agree_when_all_answer_and_know_the_same_leader() {
        let all = [standing(1, 2, 8), standing(2, 2, 10), standing(3, 2, 9)];
        let wanted = Some(Agreed { leader: 2, last: 10, applied: 8 });
        assert_eq!(agreed(&all), wanted);
        assert_eq!(agreed(&[all[0], all[1], None]), None);
        assert_eq!(agreed(&[all[0], all[1], standing(3, 0, 9)]), None);
        assert_eq!(agreed(&[all[0], all[2]]), None);
    }

    #[test]
    fn calm_lasts_as_long_as_the_leader_and_until_the_last_has_caught_up() {
        const SECOND: Duration = Duration::from_secs(1);
        let start = Instant::now();
        let agreed = |leader, last, applied| Agreed { leader, last, applied };
        let calm = Calm::next(None, Some(agreed(1, 10, 4)), start).unwrap();
        let later = start + 5 * SECOND;
        assert_eq!(Calm::next(Some(calm), Some(agreed(1, 20, 9)), later), Some(calm));
        assert!(!calm.is_enough(agreed(1, 20, 9), later, 5 * SECOND));
        assert!(!calm.is_enough(agreed(1, 20, 10), later, 6 * SECOND));
        assert!(calm.is_enough(agreed(1, 20, 10), later, 5 * SECOND));
        let other = Calm::next(Some(calm), Some(agreed(2, 20, 20)), later).unwrap();
        assert_eq!(other.began, later);
        assert_eq!(Calm::next(Some(calm), None, later), None);
    }
}
