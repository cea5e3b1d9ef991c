//! Finding out that this member's data is damaged, and giving it up once the others can do without.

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

/// Time between two looks at what costs next to nothing.
const LOOK: Duration = Duration::from_secs(1);

/// Time between two questions whether this member may leave.
const ASK_AGAIN: Duration = Duration::from_millis(200);

/// The first reading of all files comes after this part of the interval: a member that is restarted
/// more often would never have one.
const FIRST_SCRUB_PART: u32 = 24;

#[derive(Clone)]
pub(crate) struct Damage {
    pub(crate) what: String,
    /// Otherwise it may be the others whose data is wrong.
    is_certain: bool,
}

pub(crate) fn first_scrub(interval: Duration) -> Duration {
    interval / FIRST_SCRUB_PART
}

impl Care {
    /// Runs until Raft has ended, or this member has given up its data.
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
                        .found("its data directory is gone, or no longer its own".into(), true);
                }
            }
        };
        tokio::join!(looking, self.keep_scrubbing(), self.heal(), self.leave_if_outvoted());
    }

    /// Reads all files regularly, and as soon as a read has met damage.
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
            // Ends the reading with this task.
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

    /// The leader has compared the members.
    pub(crate) fn differs(&self, differs: &Differs) {
        if differs.prefixes.is_empty() {
            if self.0.damage.send_if_modified(|known| known.take_if(|it| !it.is_certain).is_some())
            {
                info!("the keys of this member are those of the majority");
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

    /// Whether a majority of the voters has other keys than this member. It serves none then.
    pub fn is_outvoted(&self) -> bool {
        self.0.outvoted.borrow().is_some()
    }

    /// Returns once [`Care::is_outvoted`] holds, with the difference.
    pub async fn outvoted(&self) -> String {
        let mut outvoted = self.0.outvoted.subscribe();
        let what = outvoted.wait_for(Option::is_some).await.ok().and_then(|what| what.clone());
        what.expect("the sender lives as long as this handle")
    }

    /// A member that can't heal ends, so that its clients move to the others. Those are a quorum:
    /// a majority of all voters has just agreed against it.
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
                error!(what, heals, "the data of this member is damaged");
                METERS.care.damaged.set(1);
                *known = Some(Damage { what, is_certain });
            }
            is_news
        });
    }

    /// Whether this member knows that it is.
    pub(crate) fn is_damaged(&self) -> bool {
        self.0.damage.borrow().as_ref().is_some_and(|damage| damage.is_certain)
    }

    /// Until the leader agrees, the member goes on: the quorum may need it.
    async fn heal(&self) {
        let parts = self.parts();
        if !parts.options.joins {
            return;
        }
        let mut damage = self.0.damage.subscribe();
        drop(damage.wait_for(|it| it.as_ref().is_some_and(|it| it.is_certain)).await);
        // Each is tried once: all of them may be damaged.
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
                        info!("the others can do without this member");
                        parts.end.send_replace(Some(Ended::Damaged));
                        return;
                    }
                    Err(why) if why.to_string() == said => {}
                    Err(why) => {
                        said = why.to_string();
                        warn!(why = said, "the member goes on with its damaged data for now");
                    }
                }
            }
            sleep(ASK_AGAIN).await;
        }
    }
}
