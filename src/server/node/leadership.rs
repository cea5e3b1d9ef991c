//! When a job of the leader has its turn: the one place that waits for leadership.

use std::time::Duration;

use tokio::time::sleep;

use crate::raft::{Leadership, Raft};
use base::{sync::watch, types::MemberId};

/// The turns of one job, and what it remembers between them. It forgets that when another member is
/// found to lead, or none.
pub(crate) struct Turns<Memory> {
    id: MemberId,
    leadership: watch::Receiver<Leadership>,
    memory: Memory,
}

/// For a loop `while let Some(memory) = turns.after(PAUSE).await`, which ends with Raft. A turn
/// that has begun is not interrupted by the loss of leadership.
pub(crate) fn while_leading<Memory: Default>(raft: &Raft) -> Turns<Memory> {
    Turns::new(raft.id(), raft.leadership())
}

impl<Memory: Default> Turns<Memory> {
    fn new(id: MemberId, mut leadership: watch::Receiver<Leadership>) -> Turns<Memory> {
        // This member may lead already.
        leadership.mark_changed();
        Turns { id, leadership, memory: Memory::default() }
    }

    /// The next turn, after a pause at whose end this member leads.
    pub(crate) async fn after(&mut self, pause: Duration) -> Option<&mut Memory> {
        loop {
            sleep(pause).await;
            if self.leads()? {
                return Some(&mut self.memory);
            }
        }
    }

    /// The next turn: when it is due, or at once when this member begins to lead.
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

    /// `None` once Raft has ended.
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

    /// Member 1 leads from second 0 to 25, and from 42 until Raft ends at 65.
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
