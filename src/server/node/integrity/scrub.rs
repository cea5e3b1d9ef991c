//! Scrubbing and corruption handling. A member with corrupt data leaves once quorum holds without
//! it.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tracing::{error, info, warn};

use crate::{
    node::{
        Ended,
        admin::{ANSWER_TIMEOUT, Care},
        jobs,
    },
    storage::{self, off_thread},
};
use base::{
    kubernetes,
    proto::care::{Differs, LeaveAsked, care_asked::Question},
    telemetry::METERS,
    types::MemberId,
};

/// Interval between cheap checks.
const LOOK: Duration = Duration::from_secs(1);

/// Interval between requests for permission to leave.
const ASK_AGAIN: Duration = Duration::from_millis(200);

/// The first scrub runs after the scrub interval divided by this. Otherwise a frequently restarted
/// member would never scrub.
const FIRST_SCRUB_PART: u32 = 24;

#[derive(Clone)]
pub(crate) struct Damage {
    pub(crate) what: String,
    /// If false, the other members' data may be at fault instead.
    is_certain: bool,
}

pub(crate) fn first_scrub(interval: Duration) -> Duration {
    interval / FIRST_SCRUB_PART
}

impl Care {
    /// Runs the integrity tasks until Raft stops or this member abandons its data.
    pub(crate) async fn keep_sound(&self) {
        let parts = self.parts();
        METERS.care.damaged.set(0);
        let looking = async {
            let Some(is_intact) = &parts.options.is_intact else { return };
            while !parts.raft.is_stopped() {
                sleep(LOOK).await;
                let is_intact = is_intact.clone();
                if !off_thread(move || is_intact()).await {
                    return self
                        .found("its data directory is gone or was replaced".into(), true);
                }
            }
        };
        tokio::join!(looking, self.keep_scrubbing(), self.heal(), self.leave_if_outvoted());
    }

    /// Scrubs all files periodically, and immediately after a read hits corruption.
    async fn keep_scrubbing(&self) {
        let (parts, interval) = (self.parts(), self.parts().settings.scrub_interval);
        let mut due = Instant::now() + first_scrub(interval);
        while !interval.is_zero() && !parts.raft.is_stopped() {
            sleep(LOOK).await;
            if !storage::take_suspicion() && Instant::now() < due {
                continue;
            }
            let (log, storage) = (parts.raft.log(), parts.storage.clone());
            let snapshot = parts.storage.snapshot();
            // Cancels the scan if this task is dropped.
            let wanted = snapshot.while_wanted();
            if let Some(what) =
                off_thread(move || log.damage().or_else(|| storage.damage(snapshot))).await
            {
                return self.found(what, true);
            }
            drop(wanted);
            due = Instant::now() + interval;
        }
    }

    /// Handles the result of the leader's consistency check.
    pub(crate) fn differs(&self, differs: &Differs) {
        if differs.prefixes.is_empty() {
            if self.0.damage.send_if_modified(|known| known.take_if(|it| !it.is_certain).is_some())
            {
                info!("local keys match the majority");
                METERS.care.damaged.set(0);
            }
            return;
        }
        let shown = |prefix: &bytes::Bytes| match prefix.is_empty() {
            true => "other keys".to_owned(),
            false => kubernetes::key(prefix),
        };
        let prefixes = differs.prefixes.iter().map(shown).collect::<Vec<_>>().join(", ");
        let (others, revision) = match differs.is_outvoted {
            true => ("that of the majority", differs.revision),
            false => ("that of others, and no majority agrees,", differs.revision),
        };
        let what = format!("its data differs from {others} in {prefixes}, at revision {revision}");
        if differs.is_outvoted {
            self.0.outvoted.send_replace(Some(what.clone()));
        }
        self.found(what, differs.is_outvoted);
    }

    /// Returns whether the local keys differ from the voter majority's. If so, no keys are served.
    pub fn is_outvoted(&self) -> bool {
        self.0.outvoted.borrow().is_some()
    }

    /// Waits until this member has diverged, and returns the difference.
    pub async fn outvoted(&self) -> String {
        let mut outvoted = self.0.outvoted.subscribe();
        let what = outvoted.wait_for(Option::is_some).await.ok().and_then(|what| what.clone());
        what.expect("sender is owned by self")
    }

    /// Shuts down a diverged member that cannot rejoin, so that its clients fail over. Quorum is
    /// safe, because a majority of all voters has just agreed without it.
    async fn leave_if_outvoted(&self) {
        let parts = self.parts();
        if parts.options.joins {
            return;
        }
        let what = self.outvoted().await;
        if parts.raft.leads() {
            jobs::hand_over(&parts.raft, None, parts.raft.timing().election).await;
        }
        parts.end.send_replace(Some(Ended::Diverged(what)));
    }

    fn found(&self, what: String, is_certain: bool) {
        self.0.damage.send_if_modified(|known| {
            let is_news = known.as_ref().is_none_or(|known| is_certain && !known.is_certain);
            if is_news {
                let heals = is_certain && self.parts().options.joins;
                error!(what, heals, "detected data corruption on this member");
                METERS.care.damaged.set(1);
                *known = Some(Damage { what, is_certain });
            }
            is_news
        });
    }

    /// Returns whether local corruption is confirmed.
    pub(crate) fn is_damaged(&self) -> bool {
        self.0.damage.borrow().as_ref().is_some_and(|damage| damage.is_certain)
    }

    /// After confirmed corruption, asks the leader for permission to leave and rejoin. The member
    /// keeps running until then, because quorum may depend on it.
    async fn heal(&self) {
        let parts = self.parts();
        if !parts.options.joins {
            return;
        }
        let mut damage = self.0.damage.subscribe();
        drop(damage.wait_for(|it| it.as_ref().is_some_and(|it| it.is_certain)).await);
        // Try each successor only once, since all of them may be corrupt.
        let (members, raft, mut said) = (self.members(), &parts.raft, String::new());
        let mut successors: Vec<MemberId> = members
            .ids()
            .filter(|id| *id != raft.id() && members.is_voter_with_keys(*id))
            .collect();
        while !raft.is_stopped() {
            let leader = *raft.leader().borrow();
            let fit = successors.iter().position(|id| raft.leads() && self.is_connected(*id));
            if let Some(at) = fit {
                jobs::hand_over(raft, Some(successors.remove(at)), raft.timing().election).await;
            } else if let Some(leader) = leader {
                match self.ask(leader, Question::Leave(LeaveAsked {}), ANSWER_TIMEOUT * 3).await {
                    Ok(_) => {
                        info!("quorum holds without this member; leaving to rejoin with empty data");
                        parts.end.send_replace(Some(Ended::Damaged));
                        return;
                    }
                    Err(why) if why.to_string() == said => {}
                    Err(why) => {
                        said = why.to_string();
                        warn!(why = said, "cannot leave yet; running with corrupt data");
                    }
                }
            }
            sleep(ASK_AGAIN).await;
        }
    }
}
