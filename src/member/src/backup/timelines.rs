//! Selection of the timeline that a leader appends to. A leader only modifies timelines of its own
//! history.

use tracing::warn;

use super::Backup;
use orrery_backup::{BackupStore, BackupTimeline, Error, History, TimelineEnd};
use orrery_proto::{
    care::{HistoryIdentity, Mark, history_identity::Origin},
    command::{MemberPublish, command::Operation},
};
use orrery_requests::Freshness;
use orrery_storage::off_thread;
use orrery_tables::membership::history;

/// Relation of the local log to the end of a timeline.
enum Relation {
    Continues,
    /// The entries after the timeline's end have been purged.
    Purged,
    /// The timeline has an entry that this cluster never committed.
    Conflicts,
}

impl Backup {
    /// Returns the latest timeline and its end if the log continues it, or else starts a new
    /// timeline.
    pub(super) async fn open_timeline(
        &self,
        store: &BackupStore,
    ) -> Result<(BackupTimeline, TimelineEnd), Error> {
        let ctx = &self.ctx;
        let mut members = ctx.members.clone();
        let self_id = ctx.identity.member;
        // If the member stops during the wait, the next call fails.
        drop(members.wait_for(|members| members.has_incarnation(self_id, ctx.incarnation)).await);
        self.catch_up().await?;
        let (mut identity, latest) = self.own_timelines(store).await?;
        let mut uptime_ms = 0;
        let earliest_ms = latest.as_ref().map_or(0, |t| t.start_ms + 1);
        if latest.is_none() {
            check_parent_key(store, identity.unwrap_or_default().parent).await?;
        }
        if let Some(timeline) = latest {
            let end = match timeline.end().await {
                // An earlier attempt wrote only the history record.
                Ok(None)
                    if self.progress.borrow().loss.is_none() && timeline.is_empty().await? =>
                {
                    let (_, mark) = self.marked_snapshot()?;
                    return Ok((timeline, TimelineEnd { mark, entry: None, uptime_ms }));
                }
                // With a wrong key, a new timeline would be unreadable with the operator's copy.
                Err(error @ (Error::Unreachable(_) | Error::WrongKey(_))) => return Err(error),
                end => end
                    .inspect_err(|error| warn!(%error, "starting new backup timeline"))
                    .ok()
                    .flatten(),
            };
            if let Some(end) = end {
                match self.relation(&end).await? {
                    Relation::Continues if self.progress.borrow().loss.is_none() => {
                        return Ok((timeline, end));
                    }
                    Relation::Continues | Relation::Purged => uptime_ms = end.uptime_ms,
                    Relation::Conflicts => identity = Some(self.branch(&timeline).await?),
                }
            }
        }
        let (_, mark) = self.marked_snapshot()?;
        let start = Mark { unix_ms: mark.unix_ms.max(earliest_ms), ..mark };
        let mut timeline =
            BackupTimeline::new(store, ctx.identity.cluster, &start, ctx.incarnation);
        let identity = identity.unwrap_or_else(|| timeline.implied_history());
        timeline.put_history(identity).await?;
        timeline.history = Some(identity);
        Ok((timeline, TimelineEnd { mark, entry: None, uptime_ms }))
    }

    /// Returns this history's identity in the backup and its latest timeline. Adds the history
    /// record to any of its timelines that lack one.
    async fn own_timelines(
        &self,
        store: &BackupStore,
    ) -> Result<(Option<HistoryIdentity>, Option<BackupTimeline>), Error> {
        let owner = history::owner(&self.ctx.storage.snapshot())?;
        let last = self.progress.borrow().timeline.as_ref().map(BackupTimeline::name);
        let mut timelines = BackupTimeline::list(store, self.ctx.identity.cluster).await?;
        timelines.retain(|t| t.belongs_to(&owner) || t.history.is_none() && Some(t.name()) == last);
        let identity = (timelines.iter().find_map(|t| t.history))
            .or(owner.history.filter(|h| h.id != 0))
            .or_else(|| timelines.first().map(BackupTimeline::implied_history));
        for timeline in &mut timelines {
            if let (None, Some(identity)) = (timeline.history, identity) {
                timeline.put_history(identity).await?;
                timeline.history = Some(identity);
            }
        }
        Ok((identity, timelines.pop()))
    }

    async fn relation(&self, end: &TimelineEnd) -> Result<Relation, Error> {
        // A later leader may have uploaded entries that this member has not applied yet.
        self.catch_up().await?;
        let log = self.ctx.raft.log();
        let id = end.mark.id();
        let applied = self.marked_snapshot()?.1;
        let read = move || (log.entries(id.index..id.index + 1, 0), log.continues_from(id));
        let (entries, continues) = off_thread(read).await;
        let differs = entries.unwrap_or_default().first().is_some_and(|local| {
            local.id != id
                || end.entry.as_ref().is_some_and(|e| *e != orrery_backup::for_backup(local))
        });
        Ok(if differs || id.index > applied.index || id.term > applied.term {
            Relation::Conflicts
        } else if continues {
            Relation::Continues
        } else {
            Relation::Purged
        })
    }

    /// Starts a new history, so that writes found only in the backup are not attributed to this
    /// cluster.
    async fn branch(&self, from: &BackupTimeline) -> Result<HistoryIdentity, Error> {
        let ctx = &self.ctx;
        let parent = from.history.unwrap_or_default();
        let id = rand::random();
        let origin = Origin::DiskCopy.into();
        let history = HistoryIdentity { id, origin, parent: parent.id, ..Default::default() };
        let member = self.ctx.members().get(ctx.identity.member).map(|row| row.member.clone());
        let publish = MemberPublish {
            id: ctx.identity.member.0,
            name: ctx.name.clone(),
            client_urls: member.unwrap_or_default().client_ur_ls,
            incarnation: ctx.incarnation,
            labels: Some(ctx.labels.clone()),
            history: Some(Box::new(history)),
        };
        let result = ctx.proposer.command(Operation::MemberPublish(publish)).await;
        result.map_err(|error| Error::Unreachable(error.to_string()))?;
        warn!(
            history = history.name(),
            parent = parent.name(),
            "backup has entries that this cluster lacks; starting a new history"
        );
        Ok(history)
    }

    async fn catch_up(&self) -> Result<(), Error> {
        let result = self.ctx.reader.wait_fresh(Freshness::Linearizable, None).await;
        result.map_err(|error| Error::Unreachable(error.to_string()))
    }
}

/// Fails if the history `parent` is in `store` under a key that this member lacks.
async fn check_parent_key(store: &BackupStore, parent: u64) -> Result<(), Error> {
    let all = if parent == 0 { Vec::new() } else { History::all(store).await? };
    let history = all.iter().find(|history| history.identity.id == parent);
    let Some(timeline) = history.and_then(|history| history.timelines.last()) else {
        return Ok(());
    };
    match timeline.end().await {
        Err(error @ (Error::Unreachable(_) | Error::WrongKey(_))) => Err(error),
        // Damage there does not concern the new history.
        Ok(_) | Err(_) => Ok(()),
    }
}
