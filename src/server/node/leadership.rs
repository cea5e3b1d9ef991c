//! Ticker for leader-only background jobs. All such jobs wait for leadership here.

use std::time::Duration;

use tokio::time::sleep;

use crate::raft::{Leadership, Raft};
use base::{sync::watch, types::MemberId};

/// Ticks a job while this member is the leader, and holds its state. The state is reset whenever
/// the member is found not to be the leader.
pub(crate) struct Turns<Memory> {
    id: MemberId,
    leadership: watch::Receiver<Leadership>,
    memory: Memory,
}

/// Returns a ticker for `while let Some(state) = ticker.after(INTERVAL).await`, which exits when
/// Raft stops. Losing leadership does not interrupt a tick in progress.
pub(crate) fn while_leading<Memory: Default>(raft: &Raft) -> Turns<Memory> {
    Turns::new(raft.id(), raft.leadership())
}

impl<Memory: Default> Turns<Memory> {
    fn new(id: MemberId, mut leadership: watch::Receiver<Leadership>) -> Turns<Memory> {
        // This member may already be the leader.
        leadership.mark_changed();
        Turns { id, leadership, memory: Memory::default() }
    }

    /// Waits for the next tick: the end of an `interval` at which this member is the leader.
    pub(crate) async fn after(&mut self, pause: Duration) -> Option<&mut Memory> {
        loop {
            sleep(pause).await;
            if self.leads()? {
                return Some(&mut self.memory);
            }
        }
    }

    /// Waits for the next tick: when `due` completes, or as soon as this member becomes the leader.
    pub(crate) async fn when(&mut self, due: impl Future<Output = ()>) -> Option<&mut Memory> {
        tokio::select! {
            () = due => (),
            _ = self.leadership.changed() => (),
        }
        while !self.leads()? {
            self.leadership.changed().await.ok()?;
        }
        Some(&mut self.memory)
    }

    /// Returns `None` once Raft has stopped.
    fn leads(&mut self) -> Option<bool> {
        self.leadership.has_changed().ok()?;
        let leads = self.leadership.borrow_and_update().leader == Some(self.id);
        if !leads {
            self.memory = Memory::default();
        }
        Some(leads)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    const PAUSE: Duration = Duration::from_secs(10);

    /// Member 1 leads from second 0 to 25, and from 42 until Raft stops at 65.
    fn turns() -> Turns<u32> {
        let led_by = |id| Leadership { leader: Some(MemberId(id)), term: 1 };
        let (leadership, seen) = watch::channel(led_by(1));
        tokio::spawn(async move {
            for (seconds, next) in [(25, 2), (17, 1), (23, 1)] {
                sleep(Duration::from_secs(seconds)).await;
                leadership.send_replace(led_by(next));
            }
        });
        Turns::new(MemberId(1), seen)
    }

    #[tokio::test(start_paused = true)]
    async fn a_job_has_turns_only_while_leading_and_forgets_in_between() {
        let (mut turns, begun, mut had) = (turns(), Instant::now(), Vec::new());
        while let Some(count) = turns.after(PAUSE).await {
            *count += 1;
            had.push((begun.elapsed().as_secs(), *count));
        }
        assert_eq!(had, [(10, 1), (20, 2), (50, 1), (60, 2)]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_job_may_have_its_first_turn_as_soon_as_the_member_leads() {
        let (mut turns, begun, mut had) = (turns(), Instant::now(), Vec::new());
        while let Some(count) = turns.when(sleep(PAUSE)).await {
            *count += 1;
            had.push((begun.elapsed().as_secs(), *count));
        }
        assert_eq!(had, [(0, 1), (10, 2), (20, 3), (42, 1), (52, 2), (62, 3)]);
    }
}
