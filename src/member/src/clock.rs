//! Cluster time: confirmation of the local clock, and resolution of a point in time to a state.
//!
//! The leader's timestamps in the log are the only source of time. Other members can withhold
//! confirmation of the leader's clock, which makes a time unknown, but they never adjust it.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures::future::join_all;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::admin_rpc::{AdminContext, RPC_TIMEOUT};
use orrery_concurrency::watch;
use orrery_proto::{
    care::{
        ClockRequest, Coverage, CoverageRequest, Mark, ResolveRequest, admin_peer_request::Query,
    },
    mark::now_ms,
};
use orrery_requests::{Error, Freshness};
use orrery_tables::membership::Role;
use orrery_types::MemberId;

/// Maximum skew at which two clocks agree. etcd warns at the same threshold.
const DRIFT_MAX_MS: i64 = 1000;

/// Interval between checks for a clock step, and between comparisons of an unconfirmed clock.
const STEP_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Interval between comparisons of a confirmed clock.
const COMPARE_INTERVAL: Duration = Duration::from_secs(10);

/// Checks the local clock against the voters', and resolves points in time. Cheap to clone.
#[derive(Clone)]
pub struct ClusterClock {
    ctx: Arc<AdminContext>,
    /// Whether other members' clocks disagree with the local clock and no quorum confirms it.
    pub(super) drifts: watch::Sender<bool>,
    /// The state when this member first led. The log has no time for it until the next write.
    elected: Arc<OnceLock<Mark>>,
}

impl ClusterClock {
    pub(crate) fn new(ctx: &Arc<AdminContext>) -> Self {
        ClusterClock { ctx: ctx.clone(), drifts: Default::default(), elected: Arc::default() }
    }

    /// Periodically compares the local clock with the voters' clocks until Raft stops.
    pub(crate) async fn run(&self) {
        let raft = &self.ctx.raft;
        let mut confirmed = None::<(Instant, u32)>;
        while !raft.is_stopped() {
            let reading = raft.clock().now();
            let steps = reading.clock.unwrap_or_default().steps;
            if confirmed.is_none_or(|(at, prev)| prev != steps || at.elapsed() >= COMPARE_INTERVAL)
            {
                let votes = join_all(
                    raft.membership().voters().into_iter().map(|id| self.clock_agrees(id)),
                )
                .await;
                let is_majority =
                    |vote| votes.iter().filter(|v| **v == Some(vote)).count() * 2 > votes.len();
                // Without a majority either way, a confirmation stands until the clock steps.
                let was_confirmed = reading.clock.is_some_and(|clock| clock.is_confirmed);
                let is_confirmed = is_majority(true) || was_confirmed && !is_majority(false);
                raft.clock().confirm(&reading, is_confirmed);
                confirmed = is_confirmed.then(|| (Instant::now(), steps));
                let drifts = !is_confirmed && votes.contains(&Some(false));
                match (*self.drifts.send_replace(drifts), drifts) {
                    (false, true) => {
                        raft.clock().note_drift();
                        warn!("local clock differs from other members' clocks")
                    }
                    (true, false) if is_confirmed => info!("local clock is confirmed"),
                    _ => {}
                }
            }
            self.note_election();
            raft.ticks().sleep(STEP_CHECK_INTERVAL).await;
        }
    }

    /// Records the time at which this member first leads with all entries applied.
    fn note_election(&self) {
        let raft = &self.ctx.raft;
        if self.elected.get().is_some() || !raft.is_leader() {
            return;
        }
        let now = raft.clock().now();
        let last = raft.applied().time_index().up_to(u64::MAX);
        let end = raft.log().state().last.map(|id| id.index);
        let mark = last.filter(|mark| Some(mark.index) == end).map(|m| m.with_stamp(Some(&now)));
        if let Some(mark) = mark.filter(Mark::is_timed) {
            self.elected.get_or_init(|| mark);
        }
    }

    /// Returns whether `member`'s clock agrees with the local one, or `None` without a response.
    async fn clock_agrees(&self, member: MemberId) -> Option<bool> {
        if !self.ctx.is_connected(member) {
            return None;
        }
        let sent = now_ms();
        match self.ctx.call(member, Query::Clock(ClockRequest {}), RPC_TIMEOUT).await {
            Ok(resp) => {
                Some((sent - DRIFT_MAX_MS..=now_ms() + DRIFT_MAX_MS).contains(&resp.now?.unix_ms))
            }
            Err(_) => None,
        }
    }

    /// Resolves a point in time on all members and returns the most complete coverage.
    ///
    /// # Errors
    /// Fails if no leader responds.
    pub async fn resolve(&self, req: ResolveRequest) -> Result<Coverage, Error> {
        let ctx = &self.ctx;
        ctx.reader.wait_fresh(Freshness::Linearizable, None).await?;
        let leader = (*ctx.raft.leader().borrow()).ok_or(Error::Timeout)?;
        let now = match ctx.call(leader, Query::Clock(ClockRequest {}), RPC_TIMEOUT * 3).await {
            Ok(resp) => resp.now,
            Err(_) => return Err(Error::Timeout),
        };
        ctx.reader.wait_fresh(Freshness::Linearizable, None).await?;
        let unix_ms = match (req.ago_ms, now.filter(|c| c.clock.is_some_and(|c| c.is_confirmed))) {
            (Some(ago), Some(now)) => now.unix_ms.saturating_sub(ago),
            _ => req.unix_ms,
        };
        let req = CoverageRequest { unix_ms, now, index: ctx.raft.applied().index() };
        let responses = ctx.broadcast(Query::Coverage(req), RPC_TIMEOUT).await;
        let responses = responses.into_iter().filter_map(|(_, resp)| resp.ok()?.coverage);
        // A member that installed a snapshot may cover fewer times, but never disagrees.
        let best = responses.max_by_key(|c| (c.states.len(), std::cmp::Reverse(c.first_index)));
        best.ok_or(Error::Timeout)
    }

    /// Returns the local coverage for `req`.
    pub(crate) async fn coverage(&self, req: CoverageRequest) -> Result<Coverage, Error> {
        let applied = self.ctx.raft.applied();
        if self.ctx.labels.role() == Role::Witness {
            return Err(Error::Refused("a witness holds no keys".to_owned()));
        }
        let result = tokio::time::timeout(RPC_TIMEOUT, applied.wait(req.index)).await;
        result.map_err(|_| Error::Timeout)?.map_err(|_| Error::Stopped)?;
        let mut marks = applied.time_index().marks();
        if let Some(elected) = self.elected.get()
            && let at = marks.partition_point(|mark| mark.index < elected.index)
            // A later leader's first entry moves the mark to its own index.
            && let Some(mark) = marks.get(at).filter(|mark| !mark.is_timed())
            && mark.revision == elected.revision
            && marks.get(at + 1).is_none_or(|next| next.unix_ms >= elected.unix_ms)
        {
            marks.insert(at + 1, elected.with_id(mark.id()));
        }
        marks.extend(marks.last().zip(req.now).map(|(last, now)| last.with_stamp(Some(&now))));
        Ok(Coverage::resolve(&marks, req.unix_ms))
    }
}
