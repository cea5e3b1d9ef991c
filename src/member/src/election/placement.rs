//! Leader placement: transfers leadership away from a degraded leader and to the region that the
//! region policy prefers, and lets only eligible members campaign.
//!
//! A transfer loses no commands. Those not yet in the old leader's log wait and are proposed to the
//! new leader. Those in its log carry over, because the new leader campaigns only once it has the
//! whole log. A transfer takes 3 one-way trips to the nearest quorum.

mod step_down;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::{
    sync::{Mutex, MutexGuard},
    time::{Instant, timeout},
};
use tracing::{info, warn};

use crate::Options;
use orrery_concurrency::watch;
use orrery_proto::{
    command::{AccountSet, command::Operation},
    peer::{FollowerStatus, RegionLeadReply, region_lead_reply::Outcome},
};
use orrery_raft::{Follower, Raft};
use orrery_region_policy::{Decision, Health, MemberView, RegionPolicy};
use orrery_requests::{
    health::{Eligibility, HealthMonitor},
    leadership::{leader_ticker, transfer_leader},
    proposal::Proposer,
};
use orrery_tables::membership::{Labels, Members, Role};
use orrery_types::MemberId;

/// Interval between checks of leader placement.
const TICK: Duration = Duration::from_millis(200);

/// Interval between checks for a stalled transfer.
const TRANSFER_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Enforces leader placement. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Placement(Arc<Inner>);

struct Inner {
    raft: Raft,
    health: HealthMonitor,
    labels: Labels,
    members: watch::Receiver<Arc<Members>>,
    policy: watch::Receiver<Option<Arc<RegionPolicy>>>,
    /// Timeout for a leadership transfer, in addition to 2 election timeouts.
    timeout: Duration,
    /// Held during a leadership transfer, or to prevent one.
    transfer_lock: Mutex<()>,
}

impl Placement {
    /// Must be called before Raft runs, so that an ineligible member never campaigns.
    pub(crate) fn new(
        options: &Options,
        raft: &Raft,
        health: &HealthMonitor,
        members: &watch::Receiver<Arc<Members>>,
        policy: &watch::Receiver<Option<Arc<RegionPolicy>>>,
    ) -> Placement {
        let placement = Placement(Arc::new(Inner {
            raft: raft.clone(),
            health: health.clone(),
            labels: options.labels.clone(),
            members: members.clone(),
            policy: policy.clone(),
            timeout: options.request_timeout,
            transfer_lock: Mutex::default(),
        }));
        placement.update_eligibility();
        placement
    }

    /// Runs the background loops.
    pub(crate) async fn run(self, proposer: Proposer) {
        tokio::join!(
            self.eligibility_loop(),
            self.placement_loop(proposer),
            self.election_loop(),
            self.step_down_loop()
        );
    }

    /// Retries stalled transfers, and campaigns as a last resort. Separate from the placement loop,
    /// which blocks during a transfer.
    async fn election_loop(&self) {
        while !self.0.raft.is_stopped() {
            let interval =
                if self.0.raft.elections().may_campaign() { TRANSFER_CHECK_INTERVAL } else { TICK };
            self.0.raft.ticks().sleep(interval).await;
            self.0.raft.transfers().retry_transfer().await;
            self.0.raft.elections().campaign_if_needed().await;
        }
    }

    /// Transfers leadership to `region` unless it is already there. Returns `None` if this member
    /// is not the leader.
    pub(crate) async fn move_to_region(&self, region: &str) -> Option<RegionLeadReply> {
        let followers = self.0.raft.is_leader().then(|| self.0.raft.followers()).flatten()?;
        let stays = self.0.labels.region == region && !self.is_witness();
        let outcome = if stays {
            Outcome::Done
        } else {
            let members = self.0.members.borrow().clone();
            let views = self.member_views(&members, &followers);
            match orrery_region_policy::best_in_region(&views, region) {
                None => Outcome::NoCandidate,
                Some(to) if self.transfer_to(to, region).await => Outcome::Done,
                Some(_) => Outcome::TransferFailed,
            }
        };
        Some(RegionLeadReply { outcome: outcome.into() })
    }

    /// Returns the status of each follower, or `None` if this member is not the leader.
    pub(crate) fn follower_status(&self) -> Option<Vec<FollowerStatus>> {
        let followers = self.0.raft.is_leader().then(|| self.0.raft.followers()).flatten()?;
        let views = followers.into_iter().map(|(id, follower)| FollowerStatus {
            id: id.0,
            connected: follower.connected,
            lag: follower.lag,
        });
        Some(views.collect())
    }

    /// Returns the highest index that all data-bearing voters have, or `None` if this member is not
    /// the leader.
    pub(crate) fn replicated_index(&self) -> Option<u64> {
        let members = self.0.members.borrow().clone();
        let voters = self.0.raft.membership().voters();
        // An initial member votes before it has published its start. An added member that has never
        // started does not vote and needs no log.
        let rows = members.rows.iter().map(|r| (MemberId(r.member.id), r.incarnation.is_some()));
        let ids = rows.filter_map(|(id, started)| (started || voters.contains(&id)).then_some(id));
        self.0.raft.retention().replicated_index(ids.filter(|id| members.is_data_voter(*id)))
    }

    /// Returns whether this member is a witness, which holds no keys and leads only temporarily.
    pub(crate) fn is_witness(&self) -> bool {
        self.0.labels.role() == Role::Witness
    }

    /// Campaigns even if this member would not do so automatically. Returns whether it became
    /// leader.
    pub(crate) async fn campaign(&self) -> bool {
        info!("campaigning on request");
        self.0.raft.elections().campaign().await
    }

    /// Blocks leadership transfers while the guard is held.
    pub(crate) async fn lock_transfers(&self) -> MutexGuard<'_, ()> {
        self.0.transfer_lock.lock().await
    }

    /// Transfers leadership to another voter and returns whether it succeeded.
    pub(crate) async fn step_down(&self) -> bool {
        let _guard = self.lock_transfers().await;
        transfer_leader(&self.0.raft, self.successor(), self.timeout()).await
    }

    /// Returns the transferee for a stopping leader, or `None` if no follower is ready.
    pub(crate) fn successor(&self) -> Option<MemberId> {
        self.best_successor(|id| self.0.health.eligibility(id) != Eligibility::Unhealthy)
            .or_else(|| self.best_successor(|_| true))
    }

    /// Returns the best of the accepted followers: by the region policy if there is one, and
    /// otherwise by health and lag.
    fn best_successor(&self, accepts: impl Fn(MemberId) -> bool) -> Option<MemberId> {
        let mut followers = self.0.raft.followers()?;
        followers.retain(|id, follower| follower.connected && accepts(*id));
        let members = self.0.members.borrow().clone();
        let views = self.member_views(&members, &followers);
        if let Some(policy) = self.policy() {
            return orrery_region_policy::successor(&policy, &views, self.0.raft.id());
        }
        let rank = |id| Some((self.0.health.eligibility(id), followers.get(&id)?.lag, id));
        let ranks = views.iter().filter(|view| view.can_lead).filter_map(|view| rank(view.id));
        ranks.min().map(|(_, _, id)| id)
    }

    /// Enables campaigning if this member holds keys and its region may lead. Either way the member
    /// votes and accepts leadership transfers.
    fn update_eligibility(&self) {
        let members = self.0.members.borrow().clone();
        let ids = || members.rows.iter().map(|row| MemberId(row.member.id));
        let local = self.is_witness().then(|| self.0.raft.id());
        let witnesses = ids().filter(|id| members.role(*id) == Role::Witness).chain(local);
        self.0.raft.membership().set_witnesses(witnesses.collect());
        let is_allowed = |policy: Arc<RegionPolicy>| {
            let leaders = ids().filter(|id| members.is_data_voter(*id));
            let regions = leaders.map(|id| members.labels(id).region.as_str());
            orrery_region_policy::may_campaign(&policy, &self.0.labels.region, regions)
        };
        let eligible = !self.is_witness() && self.policy().is_none_or(is_allowed);
        if eligible != self.0.raft.elections().may_campaign() {
            let region = &self.0.labels.region;
            info!(region, eligible, "campaign eligibility changed");
            self.0.raft.elections().set_may_campaign(eligible);
        }
    }

    /// Updates eligibility whenever the membership or region policy changes.
    async fn eligibility_loop(&self) {
        let mut members = self.0.members.clone();
        let mut policy = self.0.policy.clone();
        loop {
            self.update_eligibility();
            let changed = tokio::select! {
                changed = members.changed() => changed,
                changed = policy.changed() => changed,
            };
            if changed.is_err() {
                return;
            }
        }
    }

    /// Enforces the region policy while this member is the leader.
    async fn placement_loop(&self, proposer: Proposer) {
        if self.is_witness() {
            return;
        }
        let mut ticker = leader_ticker::<FollowerHealth>(&self.0.raft);
        while let Some(health) = ticker.aligned(self.0.raft.ticks(), TICK).await {
            let Some(followers) = self.0.raft.followers() else {
                health.clear();
                continue;
            };
            let is_healthy = |id| self.0.health.eligibility(id) != Eligibility::Unhealthy;
            health.observe(&followers, is_healthy, Instant::now());
            if let Some(policy) = self.policy() {
                self.tick(&policy, &followers, health, &proposer).await;
            }
        }
    }

    async fn tick(
        &self,
        policy: &RegionPolicy,
        followers: &BTreeMap<MemberId, Follower>,
        health: &mut FollowerHealth,
        proposer: &Proposer,
    ) {
        let members = self.0.members.borrow().clone();
        let mut views = self.member_views(&members, followers);
        for member in &mut views {
            health.fill(member);
            // It must not take over yet, but its region has not failed either.
            if let Health::Healthy(time) = &mut member.health
                && self.0.health.eligibility(member.id) == Eligibility::HeldDown
            {
                *time = Duration::ZERO;
            }
        }
        match orrery_region_policy::decide(policy, &views, self.0.raft.id()) {
            Decision::Stay => (),
            Decision::Transfer(to) => {
                let region = members.labels(to).region.clone();
                if !self.transfer_to(to, &region).await {
                    health.reset(to);
                }
            }
            Decision::BecomeWriteRegion => {
                let region = &members.labels(self.0.raft.id()).region;
                if !become_write_region(region, policy, proposer).await {
                    health.clear();
                }
            }
        }
    }

    /// Transfers leadership to `to` and returns whether it succeeded.
    async fn transfer_to(&self, to: MemberId, region: &str) -> bool {
        let Ok(_guard) = timeout(self.timeout(), self.lock_transfers()).await else { return false };
        // Leadership may have moved while waiting for the lock.
        if !self.0.raft.is_leader() {
            return false;
        }
        let start = Instant::now();
        match self.0.raft.transfers().transfer_leader(to, self.timeout()).await {
            Ok(()) => info!(%to, region, took = ?start.elapsed(), "transferred leader to region"),
            Err(error) => {
                warn!(%to, region, %error, "failed to transfer leader to region");
                return false;
            }
        }
        true
    }

    fn timeout(&self) -> Duration {
        self.0.raft.plus_failover(self.0.timeout)
    }

    fn policy(&self) -> Option<Arc<RegionPolicy>> {
        self.0.policy.borrow().clone()
    }

    /// Returns the leader's current view of each listed member.
    fn member_views<'a>(
        &self,
        members: &'a Members,
        followers: &BTreeMap<MemberId, Follower>,
    ) -> Vec<MemberView<'a>> {
        let voters = self.0.raft.membership().voters();
        let views = members.rows.iter().map(|row| {
            let id = MemberId(row.member.id);
            let is_ready = followers.get(&id).is_some_and(|follower| follower.is_ready());
            MemberView {
                id,
                region: &members.labels(id).region,
                can_lead: voters.contains(&id) && members.role(id) != Role::Witness,
                health: if is_ready || id == self.0.raft.id() {
                    Health::Healthy(Duration::ZERO)
                } else {
                    Health::Unhealthy(Duration::ZERO)
                },
            }
        });
        views.collect()
    }
}

/// Fails the write region over to `region`, and returns whether it succeeded.
async fn become_write_region(region: &str, policy: &RegionPolicy, proposer: &Proposer) -> bool {
    let lost = policy.write_region();
    let Ok(updated) = policy.with_write_region(region) else { return false };
    let set = AccountSet { account: Some(updated.to_wire()) };
    match proposer.command(Operation::AccountSet(set)).await {
        Ok(_) => {
            warn!(region, lost, "write region is lost; failed over to this region");
            true
        }
        Err(error) => {
            warn!(%error, region, lost, "failed to take over from lost write region");
            false
        }
    }
}

/// Tracks whether each follower is ready to lead, and since when.
#[derive(Default)]
struct FollowerHealth(BTreeMap<MemberId, (bool, Instant)>);

impl FollowerHealth {
    fn observe(
        &mut self,
        followers: &BTreeMap<MemberId, Follower>,
        is_healthy: impl Fn(MemberId) -> bool,
        now: Instant,
    ) {
        self.0.retain(|id, _| followers.contains_key(id));
        for (id, follower) in followers {
            let is_ready = follower.is_ready() && is_healthy(*id);
            let entry = self.0.entry(*id).or_insert((is_ready, now));
            if entry.0 != is_ready {
                *entry = (is_ready, now);
            }
        }
    }

    fn fill(&self, member: &mut MemberView<'_>) {
        let Some((is_ready, since)) = self.0.get(&member.id) else { return };
        let time = since.elapsed();
        member.health = if *is_ready { Health::Healthy(time) } else { Health::Unhealthy(time) };
    }

    /// Resets a member's healthy time after a failed transfer.
    fn reset(&mut self, id: MemberId) {
        self.0.remove(&id);
    }

    fn clear(&mut self) {
        self.0.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const READY: Follower = Follower { connected: true, lag: 0 };
    const GONE: Follower = Follower { connected: false, lag: 0 };

    #[tokio::test(start_paused = true)]
    async fn health_duration_resets_on_change() {
        #[track_caller]
        fn check(health: &FollowerHealth, expected: Health) {
            let (id, initial) = (MemberId(2), Health::Unhealthy(Duration::ZERO));
            let mut member = MemberView { id, region: "", can_lead: true, health: initial };
            health.fill(&mut member);
            assert_eq!(member.health, expected);
        }
        let secs = Duration::from_secs;
        let mut health = FollowerHealth::default();
        let observe = async |health: &mut FollowerHealth, follower| {
            health.observe(&BTreeMap::from([(MemberId(2), follower)]), |_| true, Instant::now());
            tokio::time::sleep(secs(1)).await;
        };
        observe(&mut health, READY).await;
        observe(&mut health, READY).await;
        check(&health, Health::Healthy(secs(2)));
        observe(&mut health, GONE).await;
        observe(&mut health, GONE).await;
        check(&health, Health::Unhealthy(secs(2)));
        observe(&mut health, READY).await;
        check(&health, Health::Healthy(secs(1)));
        health.reset(MemberId(2));
        observe(&mut health, READY).await;
        check(&health, Health::Healthy(secs(1)));
    }
}
