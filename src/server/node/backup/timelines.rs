//! Selection of the timeline that a leader appends to. A leader only modifies timelines of its own
//! history.

use tracing::warn;

use super::Care;
use crate::{
    backup::{self, End, Error, Line, Target},
    membership::history,
    node::Freshness,
    storage::off_thread,
};
use base::proto::{
    care::{HistoryIdentity, Mark, history_identity::Origin},
    command::{MemberPublish, command::Operation},
};

/// Relation of the local log to the end of a timeline.
enum Relation {
    Continues,
    /// The entries after the timeline's end have been purged.
    Purged,
    /// The timeline has an entry that this cluster never committed.
    Conflicts,
}

impl Care {
    /// Returns the latest timeline and its end if the log continues it, or else starts a new
    /// timeline.
    pub(super) async fn open_line(&self, target: &Target) -> Result<(Line, End), Error> {
        let parts = self.parts();
        let (mut members, own) = (parts.members.clone(), parts.identity.member);
        // If the member stops during the wait, the next call fails.
        drop(members.wait_for(|members| members.knows(own, parts.incarnation)).await);
        self.apply_committed().await?;
        let (mut identity, newest) = self.own_lines(target).await?;
        let (mut uptime_ms, earliest_ms) = (0, newest.as_ref().map_or(0, |it| it.begun_ms + 1));
        if let Some(line) = newest {
            let end = match line.end().await {
                // An earlier attempt wrote only the history record.
                Ok(None) if self.0.backup.borrow().loss.is_none() && line.is_empty().await? => {
                    return Ok((
                        line,
                        End { mark: self.marked_snapshot()?.1, entry: None, uptime_ms },
                    ));
                }
                Err(error @ Error::Unreachable(_)) => return Err(error),
                end => {
                    end.inspect_err(|error| warn!(%error, "starting new backup timeline")).ok().flatten()
                }
            };
            if let Some(end) = end {
                match self.relation(&end).await? {
                    Relation::Continues if self.0.backup.borrow().loss.is_none() => {
                        return Ok((line, end));
                    }
                    Relation::Continues | Relation::Purged => uptime_ms = end.uptime_ms,
                    Relation::Conflicts => identity = Some(self.branch(&line).await?),
                }
            }
        }
        let (_, mark) = self.marked_snapshot()?;
        let begun = Mark { unix_ms: mark.unix_ms.max(earliest_ms), ..mark };
        let mut line = Line::new(target, parts.identity.cluster, &begun, parts.incarnation);
        let identity = identity.unwrap_or_else(|| line.implied_history());
        line.put_history(identity).await?;
        line.history = Some(identity);
        Ok((line, End { mark, entry: None, uptime_ms }))
    }

    /// Returns this history's identity in the backup and its latest timeline. Adds the history
    /// record to any of its timelines that lack one.
    async fn own_lines(
        &self,
        target: &Target,
    ) -> Result<(Option<HistoryIdentity>, Option<Line>), Error> {
        let owner = history::owner(&self.parts().storage.snapshot())?;
        let last = self.0.backup.borrow().line.as_ref().map(Line::name);
        let mut lines = Line::all(target, self.parts().identity.cluster).await?;
        lines.retain(|it| it.belongs_to(&owner) || it.history.is_none() && Some(it.name()) == last);
        let identity = (lines.iter().find_map(|line| line.history))
            .or(owner.history.filter(|it| it.id != 0))
            .or_else(|| lines.first().map(Line::implied_history));
        for line in &mut lines {
            if let (None, Some(identity)) = (line.history, identity) {
                line.put_history(identity).await?;
                line.history = Some(identity);
            }
        }
        Ok((identity, lines.pop()))
    }

    async fn relation(&self, end: &End) -> Result<Relation, Error> {
        // A later leader may have uploaded entries that this member has not applied yet.
        self.apply_committed().await?;
        let (log, id, applied) =
            (self.parts().raft.log(), end.mark.id(), self.marked_snapshot()?.1);
        let read = move || (log.entries(id.index..id.index + 1, 0), log.continues(id));
        let (found, continues) = off_thread(read).await;
        let differs = found.unwrap_or_default().first().is_some_and(|own| {
            own.id != id || end.entry.as_ref().is_some_and(|it| *it != backup::for_backup(own))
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
    async fn branch(&self, from: &Line) -> Result<HistoryIdentity, Error> {
        let (parts, parent) = (self.parts(), from.history.unwrap_or_default());
        let (id, origin) = (rand::random(), Origin::DiskCopy.into());
        let history = HistoryIdentity { id, origin, parent: parent.id, ..Default::default() };
        let own = self.members().get(parts.identity.member).map(|row| row.member.clone());
        let publish = MemberPublish {
            id: parts.identity.member.0,
            name: parts.name.clone(),
            client_urls: own.unwrap_or_default().client_ur_ls,
            incarnation: parts.incarnation,
            labels: Some(parts.labels.clone()),
            history: Some(Box::new(history)),
        };
        let published = parts.proposer.command(Operation::MemberPublish(publish)).await;
        published.map_err(|error| Error::Unreachable(error.to_string()))?;
        warn!(
            history = history.name(),
            parent = parent.name(),
            "backup has entries that this cluster lacks; starting a new history"
        );
        Ok(history)
    }

    async fn apply_committed(&self) -> Result<(), Error> {
        let reached = self.parts().reader.reach(Freshness::Linearizable, None).await;
        reached.map_err(|error| Error::Unreachable(error.to_string()))
    }
}
