//! The leader lease: promises of voters replace the confirmations of a read index.
//!
//! A voter that holds the leader's vote promises that no later vote of its own will be counted for
//! some time. It still votes at once, which ends renewals, and only the reply waits. A candidate
//! holds back the replies that it receives, and with them its own vote.
//!
//! ```text
//!   0 ms  A sends a liveness message that asks for 420 ms
//!  43 ms  B promises until 463 ms
//!  86 ms  A has the reply, and counts B as confirming until 336 ms: 80% from the sending
//! 400 ms  B votes for C
//! 463 ms  B replies, and C can win
//! ```
//!
//! openraft's own lease plays no part, since fast elections and restarts override it.

use std::collections::{BTreeMap, BTreeSet};

use orrery_clocks::Micros;
use tokio::time::timeout;

use super::{DURATION_MAX, LocalReads, MILLISECOND, lock, micros, sleep};
use crate::{Reads, type_config::vote_from_open};
use orrery_proto::{Format, read_mode::ReadMode};
use orrery_types::{MemberId, Vote};

/// Added to two round trips, it lets a lease survive a retransmission. Between regions, the lease
/// still ends before the votes of a failover arrive.
const MARGIN: Micros = 250 * MILLISECOND;

/// A term and its leader, in the order in which openraft lets them succeed each other.
type Leader = (u64, u64);

fn leader_of(vote: Vote) -> Leader {
    (vote.term, vote.node)
}

/// Promises with their leader and their end on the monotonic clock.
#[derive(Default)]
pub(super) struct Promises {
    given: Option<(Leader, Micros)>,
    received: BTreeMap<MemberId, (Leader, Micros)>,
    /// The latest leader that has begun a transfer.
    released: Option<Leader>,
}

/// A leader's request for a promise.
#[derive(Clone, Copy)]
pub(crate) struct Renewal {
    pub(crate) duration_us: u32,
    /// Until when the leader may rely on it.
    end: Micros,
}

impl LocalReads {
    /// Waits for the end of the promise that this member has given so far.
    pub(crate) async fn outlast_promise(&self) {
        fail::fail_point!("lease-wait-skipped", |_| ());
        // Later promises go to the winner of this election.
        let Some((leader, end)) = lock(&self.promises).given else { return };
        loop {
            let changed = self.changed.notified();
            let left = end - self.clock.monotonic();
            if left <= 0 || lock(&self.promises).released >= Some(leader) {
                return;
            }
            tokio::select! {
                () = sleep(left) => (),
                () = changed => (),
            }
        }
    }

    /// Ends the lease of `leader` for good. The leader calls this before it announces a transfer,
    /// and so the voters may when they learn of it.
    pub(crate) fn release(&self, leader: Vote) {
        let mut promises = lock(&self.promises);
        promises.released = promises.released.max(Some(leader_of(leader)));
        self.changed.notify_waiters();
    }

    /// Records that `voter` has granted a renewal to this member.
    pub(crate) fn record_promise(&self, voter: MemberId, leader: Vote, renewal: Renewal) {
        let promise = (leader_of(leader), renewal.end);
        let mut promises = lock(&self.promises);
        let latest = promises.received.entry(voter).or_insert(promise);
        *latest = promise.max(*latest);
    }

    /// Returns the members whose promise to `leader` holds now. `voters` are its voter sets.
    pub(crate) fn promised(&self, leader: Vote, voters: &[BTreeSet<u64>]) -> Vec<u64> {
        // The successor of a removed leader may be a sole voter, which waits for no reply.
        let is_voter = || voters.iter().all(|set| set.contains(&leader.node));
        let Some(now) = self.lease_time().filter(|_| is_voter()) else { return Vec::new() };
        let promises = lock(&self.promises);
        let leader = leader_of(leader);
        let holds = |(to, end)| to == leader && now < end && promises.released < Some(leader);
        promises.received.iter().filter(|(_, p)| holds(**p)).map(|(id, _)| id.0).collect()
    }

    /// Returns the monotonic time if this member takes part in leases.
    fn lease_time(&self) -> Option<Micros> {
        let mode = Some(*self.mode.borrow()).filter(|mode| *mode == ReadMode::LeaderLease)?;
        Some(self.clock.check(mode).ok()?.monotonic_us)
    }

    fn promise(&self, leader: Leader, duration: Micros) -> Option<()> {
        let end = self.lease_time()? + duration;
        let given = &mut lock(&self.promises).given;
        *given = Some((leader, given.map_or(end, |(_, earlier)| earlier.max(end))));
        Some(())
    }
}

impl Reads<'_> {
    /// Returns the request to send now, if this member may hold a lease.
    pub(crate) fn begin_renewal(self) -> Option<Renewal> {
        let now = self.local.lease_time()?;
        let duration = self.lease_duration();
        // 80% on a clock that is 10% slow end before 100% on one that is 10% fast.
        Some(Renewal { duration_us: duration.try_into().ok()?, end: now + duration * 4 / 5 })
    }

    fn lease_duration(self) -> Micros {
        fail::fail_point!("longest-lease", |_| DURATION_MAX);
        (self.raft.links().quorum_rtt().map_or(0, micros) * 2 + MARGIN).min(DURATION_MAX)
    }

    /// Gives `leader` a promise if this member holds its vote, and returns whether it did.
    pub(crate) async fn promise(self, leader: Vote, duration_us: u32) -> bool {
        let reads = self.local.clone();
        let leader = leader_of(leader);
        let duration = duration_us.into();
        if !(1..=DURATION_MAX).contains(&duration)
            || self.raft.0.peers.formats().persisted() < Format::READ_MODES
        {
            return false;
        }
        // In openraft's core task, no vote can come between the check and the promise.
        let promise = async {
            let raft = self.raft.acquire().await;
            raft.with_raft_state(move |state| {
                leader_of(vote_from_open(state.vote_ref())) == leader
                    && reads.promise(leader, duration).is_some()
            })
            .await
        };
        matches!(timeout(self.raft.timing().election, promise).await, Ok(Ok(true)))
    }
}
