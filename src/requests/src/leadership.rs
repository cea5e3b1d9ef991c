//! Leadership transfer, and the ticker in which all leader-only background jobs wait.

use std::time::Duration;

use tokio::time::sleep;
use tracing::{info, warn};

use orrery_concurrency::watch;
use orrery_raft::{Leadership, Raft, Ticks};
use orrery_types::MemberId;

/// Ticks a job while this member is the leader, and holds its state. The state is reset whenever
/// the member is found not to be the leader.
pub struct LeaderTicker<State> {
    id: MemberId,
    leadership: watch::Receiver<Leadership>,
    state: State,
}

/// Returns a ticker for `while let Some(state) = ticker.after(INTERVAL).await`, which exits when
/// Raft stops. Losing leadership does not interrupt a tick in progress.
pub fn leader_ticker<State: Default>(raft: &Raft) -> LeaderTicker<State> {
    LeaderTicker::new(raft.id(), raft.leadership())
}

impl<State: Default> LeaderTicker<State> {
    fn new(id: MemberId, mut leadership: watch::Receiver<Leadership>) -> LeaderTicker<State> {
        // This member may already be the leader.
        leadership.mark_changed();
        LeaderTicker { id, leadership, state: State::default() }
    }

    /// Waits for the next tick: the end of an `interval` at which this member is the leader.
    pub async fn after(&mut self, interval: Duration) -> Option<&mut State> {
        loop {
            sleep(interval).await;
            if self.is_leader()? {
                return Some(&mut self.state);
            }
        }
    }

    /// Like [`LeaderTicker::after`], for short intervals: the ticks are aligned, and followers run
    /// no timer.
    pub async fn aligned(&mut self, ticks: Ticks, interval: Duration) -> Option<&mut State> {
        loop {
            self.when(async {}).await?;
            ticks.sleep(interval).await;
            if self.is_leader()? {
                return Some(&mut self.state);
            }
        }
    }

    /// Waits for the next tick: when `due` completes, or as soon as this member becomes the leader.
    pub async fn when(&mut self, due: impl Future<Output = ()>) -> Option<&mut State> {
        tokio::select! {
            () = due => (),
            _ = self.leadership.changed() => (),
        }
        while !self.is_leader()? {
            self.leadership.changed().await.ok()?;
        }
        Some(&mut self.state)
    }

    /// Returns `None` once Raft has stopped.
    fn is_leader(&mut self) -> Option<bool> {
        self.leadership.has_changed().ok()?;
        let is_leader = self.leadership.borrow_and_update().leader == Some(self.id);
        if !is_leader {
            self.state = State::default();
        }
        Some(is_leader)
    }
}

/// Transfers leadership to `to`, or else to the best successor. Returns whether it succeeded.
pub async fn transfer_leader(raft: &Raft, to: Option<MemberId>, election: Duration) -> bool {
    let Some(successor) = to.or_else(|| raft.transfers().transferee()) else { return false };
    match raft.transfers().transfer_leader(successor, election).await {
        Ok(()) => info!(to = %successor, "transferred leadership"),
        Err(error) => {
            warn!(%error, "failed to transfer leadership");
            return false;
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    const INTERVAL: Duration = Duration::from_secs(10);

    /// Member 1 leads from second 0 to 25, and from 42 until Raft stops at 65.
    fn ticker() -> LeaderTicker<u32> {
        let led_by = |id| Leadership { leader: Some(MemberId(id)), term: 1 };
        let (leadership, rx) = watch::channel(led_by(1));
        tokio::spawn(async move {
            for (seconds, next) in [(25, 2), (17, 1), (23, 1)] {
                sleep(Duration::from_secs(seconds)).await;
                leadership.send_replace(led_by(next));
            }
        });
        LeaderTicker::new(MemberId(1), rx)
    }

    #[tokio::test(start_paused = true)]
    async fn ticks_only_as_leader_and_resets_state() {
        let (mut ticker, start, mut ticks) = (ticker(), Instant::now(), Vec::new());
        while let Some(count) = ticker.after(INTERVAL).await {
            *count += 1;
            ticks.push((start.elapsed().as_secs(), *count));
        }
        assert_eq!(ticks, [(10, 1), (20, 2), (50, 1), (60, 2)]);
    }

    #[tokio::test(start_paused = true)]
    async fn ticks_immediately_on_becoming_leader() {
        let (mut ticker, start, mut ticks) = (ticker(), Instant::now(), Vec::new());
        while let Some(count) = ticker.when(sleep(INTERVAL)).await {
            *count += 1;
            ticks.push((start.elapsed().as_secs(), *count));
        }
        assert_eq!(ticks, [(0, 1), (10, 2), (20, 3), (42, 1), (52, 2), (62, 3)]);
    }
}
